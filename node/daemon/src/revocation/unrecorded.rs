//! Reports what a CA's directory may have done without the cluster.
//!
//! Until the two have been compared, that is unknown (`certificates-uncompared`). Two cases show by themselves: a peer presents a
//! certificate that has no record, and a CRL revokes one of two certificates of a name (`certificates-unrecorded`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crypto::certificate::{IssuerId, Revocations};
use ipsec::policy::Gateway;
use ipsec::record::IkeRecord;
use node_api::text::abridged;
use node_config::active::CurrentGateway;
use node_config::crl_cache::local_time_s;
use node_observe::{HealthCode, Observe};
use raft::blocking::run_blocking;
use raft::state::{IssuedCertificate, State, Touched};
use raft::{Applied, Cluster};
use tokio::sync::broadcast::error::RecvError;

/// The most peers that the health code names.
const PEERS_NAMED_MAX: usize = 10;

pub const UNCOMPARED: &str = "the cluster may lack certificates and revocations that its CA's directory has";

/// The most certificates without a record that are remembered.
const CERTIFICATES_MAX: usize = 1_000;

/// The certificates from the cluster's CA that peers have presented, and that have no record. A peer that disconnects can come
/// back, so its certificate stays.
#[derive(Clone)]
pub struct Unrecorded {
    issuer: IssuerId,
    /// The holder of each serial number, and the Unix time at which its path expires.
    holders: BTreeMap<Vec<u8>, (String, i64)>,
}

/// What `watch` has last reported.
pub type Remembered = Arc<parking_lot::Mutex<Option<Unrecorded>>>;

impl Unrecorded {
    /// Visits all tunnels.
    fn find(state: &State, issuer: IssuerId) -> Unrecorded {
        let mut found = Unrecorded { issuer, holders: BTreeMap::new() };
        state.records().for_each(|record| _ = found.on_tunnel(state, record));
        found
    }

    /// Returns the holders in alphabetical order.
    pub fn holders(&self) -> Vec<String> {
        let distinct: BTreeSet<&String> = self.holders.values().map(|(holder, _)| holder).collect();
        distinct.into_iter().cloned().collect()
    }

    /// Returns records by which the certificates can be revoked. A distinguished name stands for its common name.
    pub fn records(&self) -> Vec<IssuedCertificate> {
        let record = |(serial, (holder, until)): (&Vec<u8>, &(String, i64))| IssuedCertificate {
            issuer: self.issuer.0,
            serial: serial.clone(),
            name: holder.split(", ").find_map(|part| part.strip_prefix("CN=")).unwrap_or(holder).to_owned(),
            alternative_names: Vec::new(),
            is_gateway: false,
            issued_at: u64::try_from(local_time_s()).unwrap_or(0),
            expires_at: u64::try_from(*until).unwrap_or(0),
            revoked_at: None,
        };
        self.holders.iter().map(record).collect()
    }

    /// Returns `earlier` without what has been recorded since, and with the present tunnels if `needs_tunnels`.
    pub fn update(
        earlier: Option<Unrecorded>,
        state: &State,
        issuer: IssuerId,
        needs_tunnels: bool,
    ) -> Unrecorded {
        let Some(mut own) = earlier.filter(|it| it.issuer == issuer) else {
            return Unrecorded::find(state, issuer);
        };
        state.certificates().iter().for_each(|it| _ = own.holders.remove(&it.serial));
        if needs_tunnels {
            own.holders.extend(
                Unrecorded::find(state, issuer)
                    .holders
                    .into_iter()
                    .take(CERTIFICATES_MAX - own.holders.len()),
            );
        }
        own
    }

    /// Returns whether that has changed the holders.
    fn on_applied(&mut self, state: &State, touched: &Touched) -> bool {
        let Touched::Ike(spi) = touched else { return false };
        state.record(*spi).is_some_and(|record| self.on_tunnel(state, record))
    }

    fn on_tunnel(&mut self, state: &State, record: &IkeRecord) -> bool {
        let Some(path) = &record.certified else { return false };
        let Some(link) = path.links.first() else { return false };
        link.issuer == self.issuer
            && self.holders.len() < CERTIFICATES_MAX
            && state.certificates().of_sa(record).is_none()
            && self.holders.insert(link.serial.clone(), (record.peer_id.to_string(), path.until)).is_none()
    }
}

/// Returns whether the cluster has the key of a CA, or valid records of a trusted one, whose directory has never been compared with it.
pub fn is_uncompared(state: &State, gateway: &Gateway) -> bool {
    let now_s = u64::try_from(local_time_s()).unwrap_or(0);
    let valid = state.certificates().iter().filter(|it| it.revoked_at.is_none() && it.expires_at >= now_s);
    let mut cas = BTreeSet::from_iter(valid.map(|it| it.issuer));
    let stores = gateway.connections.iter().filter_map(|it| it.remote_auth.trust_store());
    let trusted = stores.flat_map(|store| store.certificates()).map(|it| IssuerId::of(it).0);
    let in_use = trusted.filter(|ca| cas.remove(ca));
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
    let (mut unrecorded, mut half_revoked_names) = (None::<Unrecorded>, Vec::new());
    // The work is done at most once in a tick, and not again for each login.
    let (mut needs_tunnels, mut needs_records, mut needs_report) = (true, true, true);
    loop {
        tokio::select! {
            Ok(()) = enforced.changed() => (needs_tunnels, needs_records) = (true, true),
            notification = applied.recv() => match notification {
                Ok(Applied::Command { touched, .. }) => {
                    needs_records |= touched.contains(&Touched::Certificates);
                    let Some(unrecorded) = &mut unrecorded else { continue };
                    let state = cluster.state();
                    needs_report |= touched.iter().filter(|it| unrecorded.on_applied(&state, it)).count() > 0;
                }
                Ok(Applied::Snapshot { .. }) | Err(RecvError::Lagged(_)) => (needs_tunnels, needs_records) = (true, true),
                Err(RecvError::Closed) => std::future::pending().await,
            },
            _ = ticker.tick(), if needs_records || needs_report => {
                if needs_records {
                    let (state, policy, earlier) = (cluster.state(), Arc::clone(&gateway.load()), unrecorded.take());
                    let find = move || {
                        let unrecorded = policy.issuing_ca.as_ref().map(|ca| Unrecorded::update(earlier, &state, ca.id, needs_tunnels));
                        let names = Vec::from_iter(half_revoked(&state, &policy.revocations).into_keys());
                        (unrecorded, names, is_uncompared(&state, &policy))
                    };
                    let is_uncompared;
                    (unrecorded, half_revoked_names, is_uncompared) = run_blocking(find).await.unwrap_or_default();
                    observe.check(HealthCode::CertificatesUncompared, is_uncompared, || UNCOMPARED.to_owned());
                }
                remembered.lock().clone_from(&unrecorded);
                report(&observe, &unrecorded.as_ref().map(Unrecorded::holders).unwrap_or_default(), &half_revoked_names);
                (needs_tunnels, needs_records, needs_report) = (false, false, false);
            }
        }
    }
}
