//! `pontoon bench ike`: what key exchanges, signatures and whole connects cost on one core.
//!
//! A connect is all of it, from the first request to a tunnel with a child SA: our own client and the gateway's engine with
//! its replicated state, in memory. Each side's time is its own.

use crypto::kex::{Group, PrivateKey};
use crypto::rng::OsRng;
use crypto::signature::{Kind, SigningKey, VerifyingKey};
use rcgen::PublicKeyData as _;
use serde::Serialize;

use super::authentication::Method;
use super::gateway::Gateway;
use super::results::{Cost, Lap, Limit, Taken, each_us, in_turn, lap};
use super::{Course, apart, authentication};
use crate::config::units::grouped;
use crate::observe::ike_events::words;
use crate::output::Rows;

const KEYS: [Kind; 4] = [Kind::P256, Kind::P384, Kind::Ed25519, Kind::Rsa];

/// As long as what IKE signs (RFC 7296, 2.15).
const SIGNED: [u8; 500] = [0x5a; 500];

#[derive(Debug, Serialize)]
pub struct Figures {
    rounds: u32,
    ike: Vec<Figure>,
}

#[derive(Debug, Serialize)]
struct Figure {
    what: What,
    name: String,
    cost: Option<Cost>,
    fault: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum What {
    /// A key pair, and the secret shared with the peer's.
    KeyExchange,
    Sign,
    Verify,
    /// The gateway's part in a connect, and the client's.
    ConnectGateway,
    ConnectClient,
}

const WHATS: [(What, &str); 5] = [
    (What::KeyExchange, "key exchange"),
    (What::Sign, "signature made"),
    (What::Verify, "signature checked"),
    (What::ConnectGateway, "connect, the gateway"),
    (What::ConnectClient, "connect, the client"),
];

pub fn measure(rounds: u32, limit: Limit) -> (Figures, Course) {
    let exchanges = in_turn(Group::ALL, rounds, limit, |&group| key_exchange(group));
    let signatures = in_turn(KEYS, rounds, limit, |&kind| signature(kind));
    let connects = in_turn(Method::ALL, rounds, limit, |&method| connect(method));
    let course = Course::of(&exchanges).and(Course::of(&signatures)).and(Course::of(&connects));
    let mut ike = figures(exchanges, [What::KeyExchange], |group| words::group(group).to_owned());
    ike.extend(figures(signatures, [What::Sign, What::Verify], |kind| authentication::word(kind).to_owned()));
    ike.extend(figures(connects, [What::ConnectGateway, What::ConnectClient], Method::word));
    // By what it is, and then in the order of the cases.
    ike.sort_by_key(|figure| WHATS.iter().position(|(what, _)| *what == figure.what));
    (Figures { rounds, ike }, course)
}

fn figures<C: Copy, const N: usize>(
    taken: Vec<Taken<C, N>>,
    whats: [What; N],
    name: impl Fn(C) -> String,
) -> Vec<Figure> {
    let each = taken.into_iter().flat_map(|Taken { case, costs, .. }| {
        let (costs, fault) = apart(costs);
        let name = name(case);
        std::array::from_fn::<_, N, _>(|at| {
            let cost = costs.map(|costs| costs[at]);
            Figure { what: whats[at], name: name.clone(), cost, fault: fault.clone() }
        })
    });
    each.collect()
}

/// The whole part of a gateway that is called.
fn key_exchange(group: Group) -> Result<[f64; 1], String> {
    let theirs = PrivateKey::generate(group, &mut OsRng);
    let respond = || group.respond(&theirs.public(), &mut OsRng).map_err(|it| it.to_string());
    let (answer, shared) = respond()?;
    if theirs.agree(&answer).map_err(|it| it.to_string())? != shared {
        return Err("the two sides do not agree".to_owned());
    }
    let us = each_us(|| {
        let (answered, lap) = lap(1, respond);
        answered.map(|_| lap)
    });
    Ok([us?])
}

fn signature(kind: Kind) -> Result<[f64; 2], String> {
    let pair = authentication::key(kind)?;
    let pem = authentication::pem("PRIVATE KEY", &pair.serialize_der());
    let key = SigningKey::from_pem(pem.as_bytes()).map_err(|why| why.to_string())?;
    let public =
        VerifyingKey::from_spki(&pair.subject_public_key_info()).ok_or("the public key is not read")?;
    // The one that peers are most likely to have.
    let scheme = *key.schemes().first().ok_or("it signs nothing")?;
    let mut signature = Vec::new();
    let sign = each_us(|| {
        let (made, lap) = lap(1, || key.sign(scheme, &SIGNED));
        signature = made.ok_or("it does not sign")?;
        Ok(lap)
    })?;
    let verify = each_us(|| {
        let (good, lap) = lap(1, || public.verify(scheme, &SIGNED, &signature));
        if good { Ok(lap) } else { Err("its own signature is refused".to_owned()) }
    })?;
    Ok([sign, verify])
}

fn connect(method: Method) -> Result<[f64; 2], String> {
    let (source, guest) = method.prepare()?;
    let mut gateway = Gateway::new(&source)?;
    let mut by_client = Lap::default();
    let by_gateway = each_us(|| {
        let connected = gateway.connect(&guest)?;
        by_client = Lap { times: by_client.times + 1, took: by_client.took + connected.by_client };
        Ok(Lap { times: 1, took: connected.by_gateway })
    })?;
    Ok([by_gateway, by_client.took.as_secs_f64() * 1e6 / by_client.times.max(1) as f64])
}

impl Figures {
    /// A table for each kind.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for (what, title) in WHATS {
            let mut rows = Rows::new(&[title, "per second>", "cpu us>", ""]);
            for Figure { name, cost, fault, .. } in self.ike.iter().filter(|figure| figure.what == what) {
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
        let mut rows = Rows::new(&["what", "name", "per_second", "cpu_us", "fault"]);
        for Figure { what, name, cost, fault } in &self.ike {
            let number = |of: fn(&Cost) -> f64| {
                cost.as_ref().map_or_else(|| "-".into(), |it| format!("{:.1}", of(it)))
            };
            rows.push(vec![
                crate::api::word(what),
                name.clone(),
                number(|cost| cost.per_second),
                number(|cost| cost.cpu_us),
                fault.clone().unwrap_or_default(),
            ]);
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_algorithm_has_a_figure() {
        for group in Group::ALL {
            assert!(key_exchange(group).is_ok_and(|[us]| us > 0.0), "{group:?}");
        }
        for kind in KEYS {
            assert!(signature(kind).is_ok_and(|us| us.iter().all(|us| *us > 0.0)), "{kind:?}");
        }
    }

    #[test]
    fn a_table_for_each_kind() {
        let figure = |what, name: &str, us: Option<f64>| Figure {
            what,
            name: name.into(),
            cost: us.and_then(|us| Cost::of(&[us])),
            fault: us.is_none().then(|| "it is broken".to_owned()),
        };
        let exchange = |name, us| figure(What::KeyExchange, name, us);
        let ike = vec![
            exchange("x25519", Some(50.0)),
            exchange("ecp256", None),
            figure(What::Sign, "rsa-2048", Some(800.0)),
        ];
        let figures = Figures { rounds: 5, ike };
        let text = figures.text();
        let begins = "\
KEY EXCHANGE  PER SECOND  CPU US
x25519            20,000    50.0
ecp256                 -       -  it is broken

SIGNATURE MADE  PER SECOND  CPU US
rsa-2048             1,250   800.0
";
        assert!(text.starts_with(begins), "{text}");
        assert!(figures.rows().tsv().contains("sign\trsa-2048\t1250.0\t800.0\t\n"));
    }
}
