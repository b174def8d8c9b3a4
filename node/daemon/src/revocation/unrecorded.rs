//! Reports what a CA's directory may have done without the cluster.
//!
//! Until the two have been compared, that is unknown (`certificates-uncompared`). Two cases show by themselves: a peer presents a
//! certificate that has no record, and a CRL revokes one of two certificates of a name (`certificates-unrecorded`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crypto::certificate::{IssuerId, PathLink, Revocations};
use ipsec::policy::Gateway;
use ipsec::record::IkeRecord;
use node_api::PresentedCertificate;
use node_api::text::abridged;
use node_config::active::CurrentGateway;
use node_config::crl_cache::local_time_s;
use node_observe::{HealthCode, Observe};
use node_pki::record;
use raft::blocking::run_blocking;
use raft::state::{IssuedCertificate, State, Touched};
use raft::{Applied, Cluster};
use tokio::sync::broadcast::error::RecvError;

/// The most peers that the health code names.
const PEERS_NAMED_MAX: usize = 10;

pub const UNCOMPARED: &str = "the cluster may lack certificates and revocations that its CA's directory has";

/// The most certificates without a record that are remembered.
const CERTIFICATES_MAX: usize = 1_000;

/// The certificates that peers have presented, and that have no record. A peer that disconnects can come back, so its certificate
/// stays for as long as its CA is trusted.
#[derive(Clone, Default)]
pub struct Unrecorded {
    /// The CAs whose certificates are added.
    issuers: BTreeSet<IssuerId>,
    /// The identity of each one's holder, and the Unix time at which its path expires.
    holders: BTreeMap<PathLink, (String, i64)>,
}

/// What `watch` has last reported.
pub type Remembered = Arc<parking_lot::Mutex<Unrecorded>>;

impl Unrecorded {
    /// Returns the names by which the certificates are revoked, in alphabetical order.
    fn holders(&self) -> Vec<String> {
        Vec::from_iter(BTreeSet::from_iter(self.presented().into_iter().map(|it| it.record.name)))
    }

    pub fn presented(&self) -> Vec<PresentedCertificate> {
        let describe = |(link, (peer_id, until)): (&PathLink, &(String, i64))| {
            let own = IssuedCertificate {
                issuer: link.issuer.0,
                serial: link.serial.clone(),
                name: record::name_of_peer(peer_id, &link.serial),
                alternative_names: Vec::new(),
                is_gateway: false,
                issued_at: u64::try_from(local_time_s()).unwrap_or(0),
                expires_at: u64::try_from(*until).unwrap_or(0),
                revoked_at: None,
            };
            PresentedCertificate { peer_id: peer_id.clone(), record: record::to_json(&own) }
        };
        self.holders.iter().map(describe).collect()
    }

    /// Forgets what has been recorded since, or is no longer accepted. From now on, it adds the certificates of `issuers`.
    pub fn update(&mut self, state: &State, gateway: &Gateway, issuers: BTreeSet<IssuerId>) {
        self.issuers = issuers;
        if !self.holders.is_empty() {
            let trusted = trusted_cas(gateway);
            let is_in_crl = |link: &PathLink| {
                gateway.revocations.lists_of(link.issuer).iter().any(|it| it.contains(&link.serial))
            };
            let now_s = local_time_s();
            self.holders.retain(|link, (_, until)| {
                trusted.contains(&link.issuer) && now_s <= *until && !is_in_crl(link)
            });
            let link =
                |it: &IssuedCertificate| PathLink { issuer: IssuerId(it.issuer), serial: it.serial.clone() };
            state.certificates().iter().for_each(|it| _ = self.holders.remove(&link(it)));
        }
    }

    /// Visits all tunnels.
    pub fn add_tunnels(&mut self, state: &State) {
        if !self.issuers.is_empty() {
            state.records().for_each(|record| _ = self.on_tunnel(state, record));
        }
    }

    /// Returns whether that has changed the holders.
    fn on_applied(&mut self, state: &State, touched: &Touched) -> bool {
        let Touched::Ike(spi) = touched else { return false };
        state.record(*spi).is_some_and(|record| self.on_tunnel(state, record))
    }

    fn on_tunnel(&mut self, state: &State, record: &IkeRecord) -> bool {
        let Some(path) = &record.certified else { return false };
        let Some(link) = path.links.first() else { return false };
        let is_new = self.issuers.contains(&link.issuer)
            && self.holders.len() < CERTIFICATES_MAX
            && state.certificates().of_sa(record).is_none()
            && !self.holders.contains_key(link);
        if is_new {
            self.holders.insert(link.clone(), (record.peer_id.to_string(), path.until));
        }
        is_new
    }
}

/// An intermediate CA counts too, although a connection may name only its root.
fn trusted_cas(gateway: &Gateway) -> BTreeSet<IssuerId> {
    gateway.crl_discovery.iter().flat_map(|it| it.authorities.certificates()).map(IssuerId::of).collect()
}

/// Returns whether the cluster has the key of a CA, or valid records of a trusted one, whose directory has never been compared with it.
pub fn is_uncompared(state: &State, gateway: &Gateway) -> bool {
    let now_s = u64::try_from(local_time_s()).unwrap_or(0);
    let valid = state.certificates().iter().filter(|it| it.revoked_at.is_none() && it.expires_at >= now_s);
    let mut cas = BTreeSet::from_iter(valid.map(|it| it.issuer));
    let in_use = trusted_cas(gateway).into_iter().map(|it| it.0).filter(|ca| cas.remove(ca));
    gateway.issuing_ca.iter().map(|ca| ca.id.0).chain(in_use).any(|ca| !state.compared_cas().contains(&ca))
}

/// Returns the names that have a valid certificate, with the serial numbers of their others that only a CRL revokes.
pub fn half_revoked(state: &State, revocations: &Revocations) -> BTreeMap<String, Vec<Vec<u8>>> {
    let now_s = u64::try_from(local_time_s()).unwrap_or(0);
    let (mut in_crl, mut valid) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
    for record in state.certificates().iter().filter(|it| it.revoked_at.is_none() && it.expires_at >= now_s) {
        let name = record.name.to_ascii_lowercase();
        if revocations.lists_of(IssuerId(record.issuer)).iter().any(|list| list.contains(&record.serial)) {
            in_crl.entry(name).or_default().push(record.serial.clone());
        } else {
            valid.insert(name);
        }
    }
    in_crl.retain(|name, _| valid.contains(name));
    in_crl
}

fn report(observe: &Observe, unrecorded: &[String], half_revoked: &[String]) {
    let list = |names: &[String]| (!names.is_empty()).then(|| abridged(names, PEERS_NAMED_MAX, ", "));
    let texts = [
        list(unrecorded).map(|it| format!("the cluster has no record of the certificates of {it}")),
        list(half_revoked).map(|it| {
            format!("a CRL revokes a certificate of {it}, but another in the cluster's records is valid")
        }),
    ];
    let texts = Vec::from_iter(texts.into_iter().flatten());
    observe.check(HealthCode::CertificatesUnrecorded, !texts.is_empty(), || texts.join("; "));
}

/// Keeps both health codes current. Runs until the process exits.
pub(super) async fn watch(
    cluster: Cluster,
    gateway: CurrentGateway,
    observe: Observe,
    remembered: Remembered,
) {
    let (mut enforced, mut applied) = (gateway.enforced(), cluster.applied());
    let mut ticker = crate::runtime::aligned_ticker(super::TICK);
    let (mut unrecorded, mut half_revoked_names) = (Unrecorded::default(), Vec::new());
    // The work is done at most once in a tick, and not again for each login.
    let (mut needs_tunnels, mut needs_records, mut needs_report) = (true, true, true);
    loop {
        tokio::select! {
            Ok(()) = enforced.changed() => (needs_tunnels, needs_records) = (true, true),
            notification = applied.recv() => match notification {
                Ok(Applied::Command { touched, .. }) => {
                    needs_records |= touched.contains(&Touched::Certificates);
                    if unrecorded.issuers.is_empty() {
                        continue;
                    }
                    let state = cluster.state();
                    needs_report |= touched.iter().filter(|it| unrecorded.on_applied(&state, it)).count() > 0;
                }
                Ok(Applied::Snapshot { .. }) | Err(RecvError::Lagged(_)) => (needs_tunnels, needs_records) = (true, true),
                Err(RecvError::Closed) => std::future::pending().await,
            },
            _ = ticker.tick(), if needs_records || needs_report => {
                if needs_records {
                    let (state, policy) = (cluster.state(), Arc::clone(&gateway.load()));
                    let find = move || {
                        // An offline directory issues without the cluster, so only the CA with a key is watched.
                        unrecorded.update(&state, &policy, policy.issuing_ca.iter().map(|ca| ca.id).collect());
                        if needs_tunnels {
                            unrecorded.add_tunnels(&state);
                        }
                        let names = Vec::from_iter(half_revoked(&state, &policy.revocations).into_keys());
                        (unrecorded, names, is_uncompared(&state, &policy))
                    };
                    let is_uncompared;
                    (unrecorded, half_revoked_names, is_uncompared) = run_blocking(find).await.unwrap_or_default();
                    observe.check(HealthCode::CertificatesUncompared, is_uncompared, || UNCOMPARED.to_owned());
                }
                remembered.lock().clone_from(&unrecorded);
                report(&observe, &unrecorded.holders(), &half_revoked_names);
                (needs_tunnels, needs_records, needs_report) = (false, false, false);
            }
        }
    }
}
