//! What each way of proving who one is costs: whole connects by our own client, by pre-shared key, certificates of two kinds, and
//! name and password; to one node, to three, and to strongSwan.
//!
//! All gateways get the configuration of a method, then they are measured in turn. Each client does as much work as the
//! gateway and shares the machine with it, so rates are of both together; the gateway's processor time is its own.

use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{Authorities, Credential};
use crypto::mschapv2::PasswordHash;
use ipsec::client::{Certificates, User};
use node::io::clock::{Clock, SystemClock};

use super::Extent;
use super::measure::{Figures, measure_all};
use super::setup::gateway;
use super::table::{Cell, Table, quantile, sorted};
use crate::fixtures::single_node::{ALICE, Certified, Gateway};
use crate::net::charon::{Charon, Connection, Settings};
use crate::net::client::{Connected, Crowd, ESP, IKE, Proof};
use crate::net::world::cluster::{Cluster, Shape};
use crate::net::world::netns::Netns;
use crate::net::world::{Bed, World, eventually};
use crate::support::ca::{Authority, Issued, Key};
use crate::support::outcome::{Context, Result, Stop};

const PASSWORD: &str = "through the looking-glass";
/// How long strongSwan may take to give up the addresses of clients that have gone.
const PATIENCE: Duration = Duration::from_secs(10);

/// Both sides in the same way, but for passwords: there the gateway has a certificate.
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

/// One method for all contenders: ours, strongSwan as the gateway, and their clients.
struct Prepared {
    ours: Gateway,
    strongswan: Connection,
    clients: Proof,
}

enum Contender {
    Ours { name: &'static str, cluster: Cluster },
    // What runs before the world that it runs in.
    Strongswan { charon: Charon, world: World, with_passwords: bool },
}

pub fn run(bed: &Bed, extent: Extent) -> Result<Vec<Table>> {
    let mut contenders = Vec::new();
    for (name, nodes) in [("one node", 1), ("three nodes", 3)] {
        let cluster = Cluster::start(bed, Shape { nodes, ..Shape::default() }, &gateway().toml())?;
        contenders.push(Contender::Ours { name, cluster });
    }
    match strongswan(bed) {
        Ok(contender) => contenders.push(contender),
        Err(stop) if stop.is_skip() => println!("   strongSwan is left out: {stop}"),
        Err(stop) => return Err(stop),
    }
    let loads = extent.choose([(1, 20), (64, 128)], [(1, 100), (64, 512)]);
    let rounds = extent.choose(1, 3);
    let mut table = Table::new(
        format!("our own clients, {IKE} / {ESP}, {rounds} rounds in turn; all deleted after each round"),
        &["proof", "gateway", "at once", "set-ups/s", "p50 ms", "p99 ms", "gateway CPU ms each"],
    )
    .note("p50, p99: from IKE_SA_INIT to the last reply of IKE_AUTH; ours is on disk by then, strongSwan's in memory")
    .note("gateway CPU: of all nodes together");
    let root = Authority::root("test");
    for (name, method) in METHODS {
        let prepared = method.prepare(bed, &root)?;
        let able: Vec<&Contender> = contenders.iter().filter(|contender| contender.knows(method)).collect();
        able.iter().try_for_each(|contender| contender.configure(&prepared))?;
        let mut found: Vec<Found> = Vec::new();
        found.resize_with(loads.len() * able.len(), Found::default);
        for _ in 0..rounds {
            for (row, &(at_once, count)) in loads.iter().enumerate() {
                for (place, contender) in able.iter().enumerate() {
                    let connected = contender.connect(&prepared.clients, count, at_once);
                    let (connected, figures) = connected.context(format!("{name}, {}", contender.name()))?;
                    found[row * able.len() + place].add(&connected, &figures);
                }
            }
        }
        for (at, found) in found.iter().enumerate() {
            let ((at_once, _), contender) = (loads[at / able.len()], able[at % able.len()]);
            table.row(vec![
                name.into(),
                contender.name().into(),
                Cell::Text(at_once.to_string()),
                Cell::spread(&found.per_second),
                Cell::spread(&found.p50_ms),
                Cell::spread(&found.p99_ms),
                Cell::spread(&found.cpu_ms),
            ]);
        }
    }
    Ok(vec![table])
}

/// The rounds of one row.
#[derive(Default)]
struct Found {
    per_second: Vec<f64>,
    p50_ms: Vec<f64>,
    p99_ms: Vec<f64>,
    cpu_ms: Vec<f64>,
}

impl Found {
    fn add(&mut self, connected: &Connected, figures: &Figures) {
        let took_ms = sorted(&connected.took_ms);
        let count = took_ms.len() as f64;
        self.per_second.push(count / connected.elapsed.as_secs_f64());
        self.p50_ms.extend(quantile(&took_ms, 0.5));
        self.p99_ms.extend(quantile(&took_ms, 0.99));
        self.cpu_ms.push(figures.threads_cpu_s * 1e3 / count);
    }
}

impl Method {
    fn prepare(self, bed: &Bed, root: &Authority) -> Result<Prepared> {
        // All clients are one user, who has as many devices as he likes.
        let mut ours = Gateway { unique: "never", ..gateway() };
        let mut strongswan = Connection::gateway().suites(IKE, ESP);
        let mut clients = Proof::default();
        let key = match self {
            Method::Psk => return Ok(Prepared { ours, strongswan, clients }),
            Method::Certificates(key) => key,
            Method::Password => Key::Rsa,
        };
        let own = root.issue("gateway", &["gw"], key);
        let certified = Certified::new(bed.path(&format!("certificates-{key:?}")), &own, root)?;
        let mut authorities = Authorities::default();
        authorities.add(root.certificate.as_bytes()).map_err(|_| Stop::from("the root cannot be read"))?;
        clients.name = Some(ALICE.to_owned());
        clients.certificates = Certificates {
            own: None,
            authorities: Some(Arc::new(authorities)),
            epoch_s: SystemClock.utc().since(SystemClock.now()) / 1_000,
        };
        if self == Method::Password {
            ours.certified = Some(certified.with_password(PASSWORD)?);
            strongswan = strongswan.for_user(&own, (ALICE, PASSWORD));
            clients.user = Some(User { name: ALICE.to_owned(), password: PasswordHash::of(PASSWORD) });
        } else {
            ours.certified = Some(certified);
            strongswan = strongswan.certified(&own, root);
            clients.certificates.own = Some(Arc::new(credential(&root.issue(ALICE, &[ALICE], key))?));
        }
        Ok(Prepared { ours, strongswan, clients })
    }
}

fn credential(issued: &Issued) -> Result<Credential> {
    let read = Credential::from_pem(issued.certificate.as_bytes(), issued.key.as_bytes());
    read.map_err(|why| Stop::from(format!("the client's certificate: {why:?}")))
}

fn strongswan(bed: &Bed) -> Result<Contender> {
    Charon::require()?;
    let world = World::new(bed)?;
    world.give_service_addresses_to_kernel()?;
    let with_passwords = Charon::require_passwords().is_ok();
    // As in `setup`: it would turn most of a crowd behind one address away.
    let settings = Settings { dos_protection: false, passwords: with_passwords, ..Settings::default() };
    let charon = Charon::start(&world.gateway, &world.path("gateway"), &settings)?;
    Ok(Contender::Strongswan { charon, world, with_passwords })
}

impl Contender {
    fn name(&self) -> &'static str {
        match self {
            Contender::Ours { name, .. } => name,
            Contender::Strongswan { .. } => "strongSwan",
        }
    }

    /// strongSwan has a plugin for passwords that not every machine has.
    fn knows(&self, method: Method) -> bool {
        match self {
            Contender::Ours { .. } => true,
            Contender::Strongswan { with_passwords, .. } => method != Method::Password || *with_passwords,
        }
    }

    fn configure(&self, prepared: &Prepared) -> Result {
        match self {
            Contender::Ours { cluster, .. } => {
                cluster.any()?.apply(&prepared.ours.toml())?;
                cluster.edges().try_for_each(|edge| cluster.node(edge).wait_ready())
            }
            Contender::Strongswan { charon, .. } => {
                eventually(PATIENCE, || charon.load(&prepared.strongswan))
            }
        }
    }

    fn client(&self) -> &Netns {
        match self {
            Contender::Ours { cluster, .. } => &cluster.client,
            Contender::Strongswan { world, .. } => &world.client,
        }
    }

    fn pids(&self) -> Result<Vec<u32>> {
        match self {
            Contender::Ours { cluster, .. } => {
                let pid = |edge| cluster.node(edge).pid().context("a node does not run");
                cluster.edges().map(pid).collect()
            }
            Contender::Strongswan { charon, .. } => Ok(vec![charon.pid()]),
        }
    }

    fn connect(&self, clients: &Proof, count: usize, at_once: usize) -> Result<(Connected, Figures)> {
        let (pids, clients) = (self.pids()?, clients.clone());
        self.client().within(move || -> Result<(Connected, Figures)> {
            let mut crowd = Crowd::proving(clients)?;
            let mut connected = None;
            let figures = measure_all(&pids, || {
                connected = Some(crowd.connect(count, at_once)?);
                Ok(0)
            })?;
            crowd.disconnect()?;
            Ok((connected.context("nothing was measured")?, figures))
        })?
    }
}
