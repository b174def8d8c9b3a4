//! The cost of each authentication method: complete connects by the built-in client with a pre-shared key, two kinds of
//! certificates, and a password, to one node, three nodes, and strongSwan.
//!
//! All gateways are configured for a method and then measured alternately. Each client does as much work as the gateway
//! and shares the machine with it, so the rates reflect both; the gateway's CPU time is measured separately.

use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{Credential, TrustStore};
use crypto::mschapv2::PasswordHash;
use ipsec::client::{Certificates, User};
use node_io::clock::{Clock, SystemClock};
use testbed_net::ca::{Ca, Issued, Key};
use testbed_net::charon::{Charon, Connection, Settings};
use testbed_net::client::{ClientCredentials, ClientPool, ConnectStats, ESP, IKE};
use testbed_net::fixtures::single_node::{ALICE, CertificateAuth, Gateway};
use testbed_net::world::cluster::{Cluster, ClusterSpec};
use testbed_net::world::netns::Netns;
use testbed_net::world::{TestEnv, World, eventually};
use testbed_support::outcome::{Context, Result, Stop};

use super::measure::{CpuUsage, measure_setups};
use super::options::Options;
use super::setup::gateway;
use super::table::{Cell, Table, quantile, sorted};

const PASSWORD: &str = "through the looking-glass";
/// Time allowed for strongSwan to release the addresses of disconnected clients.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An authentication method. Both sides use it, except that with passwords the gateway uses a certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Psk,
    Certificates(Key),
    Password,
}

const METHODS: [(&str, Method); 4] = [
    ("pre-shared key", Method::Psk),
    ("ECDSA P-256", Method::Certificates(Key::P256)),
    ("RSA 2048", Method::Certificates(Key::Rsa)),
    ("EAP-MSCHAPv2, RSA 2048", Method::Password),
];

/// The configuration of one method for pontoon, for strongSwan as the gateway, and for the clients.
struct Prepared {
    pontoon: Gateway,
    strongswan: Connection,
    clients: ClientCredentials,
}

enum Contender {
    Pontoon { name: &'static str, cluster: Cluster },
    // Drop order: the daemon before its namespaces.
    Strongswan { charon: Charon, world: World, with_passwords: bool },
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let mut contenders = Vec::new();
    for (name, nodes) in [("one node", 1), ("three nodes", 3)] {
        let cluster =
            Cluster::start(env, ClusterSpec { nodes, ..ClusterSpec::default() }, &gateway().toml())?;
        contenders.push(Contender::Pontoon { name, cluster });
    }
    match strongswan(env) {
        Ok(contender) => contenders.push(contender),
        Err(stop) if stop.is_skip() => println!("   strongSwan is skipped: {stop}"),
        Err(stop) => return Err(stop),
    }
    let loads = options.choose([(1, 20), (64, 128)], [(1, 100), (64, 512)]);
    let rounds = options.rounds(1, 3);
    let mut table = Table::new(
        format!(
            "built-in clients, {IKE} / {ESP}, {rounds} alternating rounds; all SAs deleted after each round"
        ),
        &["proof", "gateway", "at once", "set-ups/s", "p50 ms", "p99 ms", "gateway CPU ms each"],
    )
    .note(
        "p50, p99: from IKE_SA_INIT to the last IKE_AUTH response; pontoon's SA is on disk by then, \
         strongSwan's in memory",
    )
    .note("gateway CPU: sum over all nodes");
    let root = Ca::root("test");
    for (name, method) in METHODS {
        let prepared = method.prepare(env, &root)?;
        let supported: Vec<&Contender> =
            contenders.iter().filter(|contender| contender.supports(method)).collect();
        supported.iter().try_for_each(|contender| contender.configure(&prepared))?;
        let mut samples: Vec<Rounds> = Vec::new();
        samples.resize_with(loads.len() * supported.len(), Rounds::default);
        for _ in 0..rounds {
            for (row, &(concurrency, count)) in loads.iter().enumerate() {
                for (place, contender) in supported.iter().enumerate() {
                    let connected = contender.connect(&prepared.clients, count, concurrency);
                    let (connected, usage) = connected.context(format!("{name}, {}", contender.name()))?;
                    samples[row * supported.len() + place].add(&connected, &usage);
                }
            }
        }
        for (at, samples) in samples.iter().enumerate() {
            let ((concurrency, _), contender) =
                (loads[at / supported.len()], supported[at % supported.len()]);
            table.row(vec![
                name.into(),
                contender.name().into(),
                Cell::Text(concurrency.to_string()),
                Cell::spread(&samples.per_second),
                Cell::spread(&samples.p50_ms),
                Cell::spread(&samples.p99_ms),
                Cell::spread(&samples.cpu_ms),
            ]);
        }
    }
    Ok(vec![table])
}

/// The rounds of one row.
#[derive(Default)]
struct Rounds {
    per_second: Vec<f64>,
    p50_ms: Vec<f64>,
    p99_ms: Vec<f64>,
    cpu_ms: Vec<f64>,
}

impl Rounds {
    fn add(&mut self, connected: &ConnectStats, usage: &CpuUsage) {
        let took_ms = sorted(&connected.took_ms);
        let count = took_ms.len() as f64;
        self.per_second.push(count / connected.elapsed.as_secs_f64());
        self.p50_ms.extend(quantile(&took_ms, 0.5));
        self.p99_ms.extend(quantile(&took_ms, 0.99));
        self.cpu_ms.push(usage.threads_cpu_s * 1e3 / count);
    }
}

impl Method {
    fn prepare(self, env: &TestEnv, root: &Ca) -> Result<Prepared> {
        // All clients share one identity, so allow any number of SAs per user.
        let mut pontoon = Gateway { unique: "never", ..gateway() };
        let mut strongswan = Connection::gateway().suites(IKE, ESP);
        let mut clients = ClientCredentials::default();
        let key = match self {
            Method::Psk => return Ok(Prepared { pontoon, strongswan, clients }),
            Method::Certificates(key) => key,
            Method::Password => Key::Rsa,
        };
        let own = root.issue("gateway", &["gw"], key);
        let certified = CertificateAuth::new(env.path(&format!("certificates-{key:?}")), &own, root)?;
        let mut trust_store = TrustStore::default();
        trust_store.add(root.certificate.as_bytes()).map_err(|_| Stop::from("cannot read the root CA"))?;
        clients.name = Some(ALICE.to_owned());
        clients.certificates = Certificates {
            own: None,
            trust_store: Some(Arc::new(trust_store)),
            epoch_s: SystemClock.utc().since(SystemClock.now()) / 1_000,
        };
        if self == Method::Password {
            pontoon.certified = Some(certified.with_password(PASSWORD)?);
            strongswan = strongswan.for_user(&own, (ALICE, PASSWORD));
            clients.user = Some(User { name: ALICE.to_owned(), password: PasswordHash::of(PASSWORD) });
        } else {
            pontoon.certified = Some(certified);
            strongswan = strongswan.with_certificate(&own, root);
            clients.certificates.own = Some(Arc::new(credential(&root.issue(ALICE, &[ALICE], key))?));
        }
        Ok(Prepared { pontoon, strongswan, clients })
    }
}

fn credential(issued: &Issued) -> Result<Credential> {
    let read = Credential::from_pem(issued.certificate.as_bytes(), issued.key.as_bytes());
    read.map_err(|why| Stop::from(format!("the client's certificate: {why:?}")))
}

fn strongswan(env: &TestEnv) -> Result<Contender> {
    Charon::require()?;
    let world = World::new(env)?;
    world.assign_service_addresses()?;
    let with_passwords = Charon::require_passwords().is_ok();
    // As in `setup`: DoS protection would reject most clients, which share one address.
    let settings = Settings { dos_protection: false, passwords: with_passwords, ..Settings::default() };
    let charon = Charon::start(&world.gateway, &world.path("gateway"), &settings)?;
    Ok(Contender::Strongswan { charon, world, with_passwords })
}

impl Contender {
    fn name(&self) -> &'static str {
        match self {
            Contender::Pontoon { name, .. } => name,
            Contender::Strongswan { .. } => "strongSwan",
        }
    }

    /// Returns whether it supports `method`. strongSwan's password plugin is not installed on every machine.
    fn supports(&self, method: Method) -> bool {
        match self {
            Contender::Pontoon { .. } => true,
            Contender::Strongswan { with_passwords, .. } => method != Method::Password || *with_passwords,
        }
    }

    fn configure(&self, prepared: &Prepared) -> Result {
        match self {
            Contender::Pontoon { cluster, .. } => {
                cluster.any()?.apply(&prepared.pontoon.toml())?;
                cluster.edges().try_for_each(|edge| cluster.node(edge).wait_ready())
            }
            Contender::Strongswan { charon, .. } => eventually(TIMEOUT, || charon.load(&prepared.strongswan)),
        }
    }

    fn client(&self) -> &Netns {
        match self {
            Contender::Pontoon { cluster, .. } => &cluster.client,
            Contender::Strongswan { world, .. } => &world.client,
        }
    }

    fn pids(&self) -> Result<Vec<u32>> {
        match self {
            Contender::Pontoon { cluster, .. } => {
                let pid = |edge| cluster.node(edge).pid().context("a node is not running");
                cluster.edges().map(pid).collect()
            }
            Contender::Strongswan { charon, .. } => Ok(vec![charon.pid()]),
        }
    }

    fn connect(
        &self,
        clients: &ClientCredentials,
        count: usize,
        concurrency: usize,
    ) -> Result<(ConnectStats, CpuUsage)> {
        let (pids, clients) = (self.pids()?, clients.clone());
        self.client().within(move || {
            measure_setups(&pids, ClientPool::with_credentials(clients)?, count, concurrency)
        })?
    }
}
