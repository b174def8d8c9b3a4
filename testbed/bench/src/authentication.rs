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
use testbed_net::charon::{Charon, Connection};
use testbed_net::client::{ClientCredentials, ESP, IKE};
use testbed_net::fixtures::single_node::{ALICE, CertificateAuth, Gateway};
use testbed_net::world::{TestEnv, eventually};
use testbed_support::outcome::{Context, Result, Stop};

use super::options::Options;
use super::replication::one_and_three_nodes;
use super::site::{Setups, Site, Target, gateway};
use super::table::{Cell, Table};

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

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let clusters = one_and_three_nodes(env, None)?;
    let strongswan = Site::strongswan_if_installed(env)?;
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
        for (_, cluster) in &clusters {
            cluster.any()?.apply(&prepared.pontoon.toml())?;
            cluster.edges().try_for_each(|edge| cluster.node(edge).wait_ready())?;
        }
        let mut targets = Target::of_clusters(&clusters)?;
        // strongSwan's password plugin is not installed on every machine.
        if let Some(site @ Site { charon: Some(charon), .. }) = &strongswan
            && (method != Method::Password || Charon::require_passwords().is_ok())
        {
            eventually(TIMEOUT, || charon.load(&prepared.strongswan))?;
            targets.push(Target::of_site(site));
        }
        for row in Setups::measure(&targets, &prepared.clients, &loads, rounds).context(name)? {
            let key = [name.into(), row.gateway.into(), Cell::Text(row.concurrency.to_string())];
            table.row(key.into_iter().chain(row.cells()).collect());
        }
    }
    Ok(vec![table])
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
