//! Finds what a CA's directory has done without the cluster: certificates that have no record, so that no command can
//! revoke them, and revocations that have missed a certificate of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crypto::certificate::{Certificate, IssuerId, Revocations};
use ipsec::policy::Gateway;
use ipsec::record::IkeRecord;
use node_api::text::abridged;
use node_config::active::CurrentGateway;
use node_config::crl_cache::local_time_s;
use node_observe::{HealthCode, Observe};
use raft::blocking::run_blocking;
use raft::state::{State, Touched};
use raft::{Applied, Cluster};
use tokio::sync::broadcast::error::RecvError;

/// The most peers that the health code names.
const PEERS_NAMED_MAX: usize = 10;

/// The most certificates without a record that are remembered.
const CERTIFICATES_MAX: usize = 1_000;

/// The certificates from the cluster's CA that are known to exist, and have no record: the gateway's, and those that peers have
/// presented. A peer that disconnects can come back, so its certificate stays.
pub struct Unrecorded {
    issuer: IssuerId,
    /// The holder of each serial number.
    holders: BTreeMap<Vec<u8>, String>,
}

impl Unrecorded {
    /// Visits the tunnels in `records`. Returns `None` if the cluster does not issue.
    pub fn find<'a>(
        state: &State,
        gateway: &Gateway,
        records: impl Iterator<Item = &'a IkeRecord>,
    ) -> Option<Unrecorded> {
        let ca = gateway.issuing_ca.as_ref()?;
        let signer = Certificate::from_pem(ca.certificates.as_bytes()).ok()?.into_iter().next()?;
        let own = gateway.connections.iter().filter_map(|it| it.credential()).map(|it| it.certificate());
        let own =
            own.filter(|it| it.names_issuer(&signer)).map(|it| (it.serial.clone(), "the gateway".to_owned()));
        let mut found = Unrecorded { issuer: ca.id, holders: own.collect() };
        found.on_records(state);
        records.for_each(|record| _ = found.on_tunnel(state, record));
        Some(found)
    }

    /// Returns the holders in alphabetical order.
    pub fn holders(&self) -> Vec<String> {
        let distinct: BTreeSet<&String> = self.holders.values().collect();
        distinct.into_iter().cloned().collect()
    }

    /// Returns whether that has changed the holders, as do the next two.
    fn on_applied(&mut self, state: &State, touched: &Touched) -> bool {
        match touched {
            Touched::Ike(spi) => state.record(*spi).is_some_and(|record| self.on_tunnel(state, record)),
            Touched::Certificates => self.on_records(state),
            _ => false,
        }
    }

    fn on_tunnel(&mut self, state: &State, record: &IkeRecord) -> bool {
        let Some(link) = record.certified.as_ref().and_then(|it| it.links.first()) else { return false };
        link.issuer == self.issuer
            && self.holders.len() < CERTIFICATES_MAX
            && state.certificates().of_sa(record).is_none()
            && self.holders.insert(link.serial.clone(), record.peer_id.to_string()).is_none()
    }

    fn on_records(&mut self, state: &State) -> bool {
        !self.holders.is_empty()
            && state.certificates().iter().filter_map(|it| self.holders.remove(&it.serial)).count() > 0
    }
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
        list(unrecorded).map(|it| {
            format!("the cluster has no record of the certificates of {it}, and cannot revoke them")
        }),
        list(half_revoked).map(|it| {
            format!("a CRL revokes a certificate of {it}, but another in the cluster's records is valid")
        }),
    ];
    let texts = Vec::from_iter(texts.into_iter().flatten());
    observe.check(HealthCode::CertificatesUnrecorded, !texts.is_empty(), || texts.join("; "));
}

/// Keeps `certificates-unrecorded` current. Runs until the process exits.
pub(super) async fn watch(cluster: Cluster, gateway: CurrentGateway, observe: Observe) {
    let mut enforced = gateway.enforced();
    loop {
        let (mut applied, state, policy) = (cluster.applied(), cluster.state(), Arc::clone(&gateway.load()));
        let find = move || {
            let unrecorded = Unrecorded::find(&state, &policy, state.records().map(|it| &**it));
            (unrecorded, Vec::from_iter(half_revoked(&state, &policy.revocations).into_keys()))
        };
        let (mut unrecorded, half_revoked) = run_blocking(find).await.unwrap_or_default();
        // The text lists the peers, so it is not built again for each login.
        let (mut ticker, mut has_changed) = (crate::runtime::aligned_ticker(super::TICK), true);
        let has_watch = unrecorded.is_some() || !half_revoked.is_empty();
        loop {
            tokio::select! {
                Ok(()) = enforced.changed() => break,
                _ = ticker.tick(), if has_changed => {
                    report(&observe, &unrecorded.as_ref().map(Unrecorded::holders).unwrap_or_default(), &half_revoked);
                    has_changed = false;
                }
                notification = applied.recv(), if has_watch => match notification {
                    Ok(Applied::Command { touched, .. }) => {
                        if !half_revoked.is_empty() && touched.contains(&Touched::Certificates) {
                            break;
                        }
                        let Some(unrecorded) = &mut unrecorded else { continue };
                        let state = cluster.state();
                        touched.iter().for_each(|it| has_changed |= unrecorded.on_applied(&state, it));
                    }
                    Ok(Applied::Snapshot { .. }) | Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => std::future::pending::<()>().await,
                },
                else => std::future::pending::<()>().await,
            }
        }
    }
}
