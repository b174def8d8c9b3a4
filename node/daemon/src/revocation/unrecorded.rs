//! Finds what a CA's directory has done without the cluster: tunnels whose certificates have no record, so that no command can
//! revoke them, and revocations that have missed a certificate of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crypto::certificate::{IssuerId, Revocations};
use ipsec::record::IkeRecord;
use ipsec::types::Spi;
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

/// The peers of the tunnels whose certificates from `issuer` have no record.
pub struct Unrecorded {
    issuer: IssuerId,
    peers: BTreeMap<Spi, String>,
}

impl Unrecorded {
    /// Visits all tunnels.
    pub fn find(state: &State, issuer: IssuerId) -> Unrecorded {
        let mut found = Unrecorded { issuer, peers: BTreeMap::new() };
        state.records().for_each(|record| _ = found.update(state, record.spi));
        found
    }

    /// Returns the identities in alphabetical order.
    pub fn peers(&self) -> Vec<String> {
        let distinct: BTreeSet<&String> = self.peers.values().collect();
        distinct.into_iter().cloned().collect()
    }

    /// Returns whether that has changed the peers.
    fn update(&mut self, state: &State, spi: Spi) -> bool {
        let issued = state.record(spi).filter(|record| issuer_of(record) == Some(self.issuer));
        match issued.filter(|record| state.certificates().of_sa(record).is_none()) {
            Some(record) => self.peers.insert(spi, record.peer_id.to_string()).is_none(),
            None => self.peers.remove(&spi).is_some(),
        }
    }

    fn on_applied(&mut self, state: &State, touched: &Touched) -> bool {
        let suspects = match touched {
            Touched::Ike(spi) => return self.update(state, *spi),
            Touched::Certificates => Vec::from_iter(self.peers.keys().copied()),
            _ => return false,
        };
        suspects.into_iter().filter(|spi| self.update(state, *spi)).count() > 0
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

/// Returns the CA that has issued the peer's certificate.
pub fn issuer_of(record: &IkeRecord) -> Option<IssuerId> {
    Some(record.certified.as_ref()?.links.first()?.issuer)
}

/// Keeps `certificates-unrecorded` current. Runs until the process exits.
pub(super) async fn watch(cluster: Cluster, gateway: CurrentGateway, observe: Observe) {
    let mut enforced = gateway.enforced();
    loop {
        let (mut applied, state, policy) = (cluster.applied(), cluster.state(), Arc::clone(&gateway.load()));
        let find = move || {
            let unrecorded = policy.issuing_ca.as_ref().map(|ca| Unrecorded::find(&state, ca.id));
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
                    report(&observe, &unrecorded.as_ref().map(Unrecorded::peers).unwrap_or_default(), &half_revoked);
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
