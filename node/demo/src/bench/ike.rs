//! `pontoon bench ike`: the cost of key exchanges, signatures and complete connections on one core.
//!
//! A connection runs from the first request to an established Child SA, between the built-in client and the gateway's
//! engine with its replicated state in memory. Each side is timed separately.

use crypto::kex::{Group, PrivateKey};
use crypto::rng::OsRng;
use crypto::signature::{KeyType, SigningKey, VerifyingKey};
use node_api::output::Rows;
use node_config::suite_names;
use node_config::units::grouped;
use rcgen::PublicKeyData as _;
use serde::Serialize;

use super::authentication::AuthMethod;
use super::gateway::Gateway;
use super::results::{CaseResult, Cost, Deadline, Sample, mean_us, measure_cases, timed};
use super::{RunStatus, authentication};

const KEYS: [KeyType; 4] = [KeyType::P256, KeyType::P384, KeyType::Ed25519, KeyType::Rsa];

/// A message of the typical length of IKE's signed octets (RFC 7296, 2.15).
const SIGNED: [u8; 500] = [0x5a; 500];

#[derive(Debug, Serialize)]
pub struct IkeResults {
    rounds: u32,
    ike: Vec<IkeResult>,
}

#[derive(Debug, Serialize)]
struct IkeResult {
    what: Operation,
    name: String,
    cost: Option<Cost>,
    fault: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Operation {
    /// Generating a key pair and computing the shared secret.
    KeyExchange,
    Sign,
    Verify,
    /// The gateway's share of a connection; `ConnectClient` is the client's.
    ConnectGateway,
    ConnectClient,
}

const OPERATIONS: [(Operation, &str); 5] = [
    (Operation::KeyExchange, "key exchange"),
    (Operation::Sign, "sign"),
    (Operation::Verify, "verify"),
    (Operation::ConnectGateway, "connect (gateway)"),
    (Operation::ConnectClient, "connect (client)"),
];

pub fn measure(rounds: u32, deadline: Deadline) -> (IkeResults, RunStatus) {
    let exchanges = measure_cases(Group::ALL, rounds, deadline, |&group| key_exchange(group));
    let signatures = measure_cases(KEYS, rounds, deadline, |&kind| signature(kind));
    let connects = measure_cases(AuthMethod::ALL, rounds, deadline, |&method| connect(method));
    let status = RunStatus::of(&exchanges).merge(RunStatus::of(&signatures)).merge(RunStatus::of(&connects));
    let mut ike =
        to_results(exchanges, [Operation::KeyExchange], |group| suite_names::group(group).to_owned());
    ike.extend(to_results(signatures, [Operation::Sign, Operation::Verify], |kind| {
        authentication::key_name(kind).to_owned()
    }));
    ike.extend(to_results(connects, [Operation::ConnectGateway, Operation::ConnectClient], AuthMethod::name));
    // Sort by operation; the stable sort keeps the order of the cases.
    ike.sort_by_key(|figure| OPERATIONS.iter().position(|(what, _)| *what == figure.what));
    (IkeResults { rounds, ike }, status)
}

fn to_results<C: Copy, const N: usize>(
    taken: Vec<CaseResult<C, N>>,
    operations: [Operation; N],
    name: impl Fn(C) -> String,
) -> Vec<IkeResult> {
    let each = taken.into_iter().flat_map(|CaseResult { case, costs, .. }| {
        let (costs, fault) = (costs.clone().ok(), costs.err());
        let name = name(case);
        std::array::from_fn::<_, N, _>(|at| {
            let cost = costs.map(|costs| costs[at]);
            IkeResult { what: operations[at], name: name.clone(), cost, fault: fault.clone() }
        })
    });
    each.collect()
}

/// Measures the responder's side of a key exchange.
fn key_exchange(group: Group) -> Result<[f64; 1], String> {
    let theirs = PrivateKey::generate(group, &mut OsRng);
    let respond = || group.respond(&theirs.public(), &mut OsRng).map_err(|it| it.to_string());
    let (answer, shared) = respond()?;
    if theirs.agree(&answer).map_err(|it| it.to_string())? != shared {
        return Err("the shared secrets differ".to_owned());
    }
    let us = mean_us(|| {
        let (answered, sample) = timed(1, respond);
        answered.map(|_| sample)
    });
    Ok([us?])
}

fn signature(kind: KeyType) -> Result<[f64; 2], String> {
    let pair = authentication::generate_key(kind)?;
    let pem = crypto::container::pem("PRIVATE KEY", &pair.serialize_der());
    let key = SigningKey::from_pem(pem.as_bytes()).map_err(|why| why.to_string())?;
    let public =
        VerifyingKey::from_spki(&pair.subject_public_key_info()).ok_or("cannot parse the public key")?;
    // The first scheme is the one that peers most likely support.
    let scheme = *key.schemes().first().ok_or("the key supports no signature scheme")?;
    let mut signature = Vec::new();
    let sign = mean_us(|| {
        let (made, sample) = timed(1, || key.sign(scheme, &SIGNED));
        signature = made.ok_or("signing failed")?;
        Ok(sample)
    })?;
    let verify = mean_us(|| {
        let (good, sample) = timed(1, || public.verify(scheme, &SIGNED, &signature));
        if good { Ok(sample) } else { Err("signature verification failed".to_owned()) }
    })?;
    Ok([sign, verify])
}

fn connect(method: AuthMethod) -> Result<[f64; 2], String> {
    let (source, test_client) = method.prepare()?;
    let mut gateway = Gateway::new(&source)?;
    let mut client_time = Sample::default();
    let gateway_time = mean_us(|| {
        let connected = gateway.connect(&test_client)?;
        client_time = Sample { times: client_time.times + 1, took: client_time.took + connected.client_time };
        Ok(Sample { times: 1, took: connected.gateway_time })
    })?;
    Ok([gateway_time, client_time.took.as_secs_f64() * 1e6 / client_time.times.max(1) as f64])
}

impl IkeResults {
    /// Formats one table per operation.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for (what, title) in OPERATIONS {
            let mut rows = Rows::new(&[title, "per second>", "cpu us>", ""]);
            for IkeResult { name, cost, fault, .. } in self.ike.iter().filter(|figure| figure.what == what) {
                let [per_second, cpu_us] = cost.map_or_else(
                    || ["-", "-"].map(str::to_owned),
                    |cost| [grouped(cost.per_second.round() as u64), format!("{:.1}", cost.cpu_us)],
                );
                rows.push(vec![name.clone(), per_second, cpu_us, fault.clone().unwrap_or_default()]);
            }
            text += if text.is_empty() { "" } else { "\n" };
            text += &rows.table();
        }
        text
    }

    pub fn rows(&self) -> Rows {
        node_api::rows!(for it in &self.ike =>
            what, name,
            per_second = it.cost.map(|cost| format!("{:.1}", cost.per_second)),
            cpu_us = it.cost.map(|cost| format!("{:.1}", cost.cpu_us)),
            fault = it.fault.as_deref().unwrap_or_default(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_algorithm_can_be_measured() {
        for group in Group::ALL {
            assert!(key_exchange(group).is_ok_and(|[us]| us > 0.0), "{group:?}");
        }
        for kind in KEYS {
            assert!(signature(kind).is_ok_and(|us| us.iter().all(|us| *us > 0.0)), "{kind:?}");
        }
    }

    #[test]
    fn text_has_one_table_per_operation() {
        let figure = |what, name: &str, us: Option<f64>| IkeResult {
            what,
            name: name.into(),
            cost: us.and_then(|us| Cost::from_rounds(&[us])),
            fault: us.is_none().then(|| "it is broken".to_owned()),
        };
        let exchange = |name, us| figure(Operation::KeyExchange, name, us);
        let ike = vec![
            exchange("x25519", Some(50.0)),
            exchange("ecp256", None),
            figure(Operation::Sign, "rsa-2048", Some(800.0)),
        ];
        let results = IkeResults { rounds: 5, ike };
        let text = results.text();
        let begins = "\
KEY EXCHANGE  PER SECOND  CPU US
x25519            20,000    50.0
ecp256                 -       -  it is broken

SIGN      PER SECOND  CPU US
rsa-2048       1,250   800.0
";
        assert!(text.starts_with(begins), "{text}");
        assert!(results.rows().tsv().contains("sign\trsa-2048\t1250.0\t800.0\t\n"));
    }
}
