//! Finds the tunnels whose certificates are from the cluster's CA, but not among its records. No command can revoke or
//! suspend such a certificate.

use std::collections::{BTreeMap, BTreeSet};

use crypto::certificate::IssuerId;
use ipsec::record::IkeRecord;
use ipsec::types::Spi;
use node_api::text::abridged;
use node_config::active::CurrentGateway;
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
    /// Whether the health code shows `peers`.
    is_reported: bool,
}

impl Unrecorded {
    /// Visits all tunnels.
    pub fn find(state: &State, issuer: IssuerId) -> Unrecorded {
        let mut found = Unrecorded { issuer, peers: BTreeMap::new(), is_reported: false };
        state.records().for_each(|record| found.update(state, record.spi));
        found
    }

    /// Returns the identities in alphabetical order.
    pub fn peers(&self) -> Vec<String> {
        let distinct: BTreeSet<&String> = self.peers.values().collect();
        distinct.into_iter().cloned().collect()
    }

    fn update(&mut self, state: &State, spi: Spi) {
        let issued = state.record(spi).filter(|record| issuer_of(record) == Some(self.issuer));
        let has_changed = match issued.filter(|record| state.certificates().of_sa(record).is_none()) {
            Some(record) => self.peers.insert(spi, record.peer_id.to_string()).is_none(),
            None => self.peers.remove(&spi).is_some(),
        };
        self.is_reported &= !has_changed;
    }

    fn on_applied(&mut self, state: &State, touched: &[Touched]) {
        for touched in touched {
            match touched {
                Touched::Ike(spi) => self.update(state, *spi),
                Touched::Certificates => {
                    let suspects: Vec<Spi> = self.peers.keys().copied().collect();
                    suspects.into_iter().for_each(|spi| self.update(state, spi));
                }
                _ => {}
            }
        }
    }

    fn report(&mut self, observe: &Observe) {
        self.is_reported = true;
        observe.check(HealthCode::CertificatesUnrecorded, !self.peers.is_empty(), || {
            let peers = abridged(&self.peers(), PEERS_NAMED_MAX, ", ");
            format!("the cluster has no record of the certificates of {peers}, and cannot revoke them")
        });
    }
}

/// Returns the CA that has issued the peer's certificate.
pub fn issuer_of(record: &IkeRecord) -> Option<IssuerId> {
    Some(record.certified.as_ref()?.links.first()?.issuer)
}

/// Keeps `certificates-unrecorded` current. Runs until the process exits.
pub(super) async fn watch(cluster: Cluster, gateway: CurrentGateway, observe: Observe) {
    let mut enforced = gateway.enforced();
    loop {
        let (mut applied, state) = (cluster.applied(), cluster.state());
        let issuer = gateway.load().issuing_ca.as_ref().map(|ca| ca.id);
        let found = run_blocking(move || issuer.map(|issuer| Unrecorded::find(&state, issuer))).await;
        let Ok(Some(mut unrecorded)) = found else {
            observe.check(HealthCode::CertificatesUnrecorded, false, String::new);
            if enforced.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            continue;
        };
        // The text lists the peers, so it is not built again for each login.
        let mut ticker = crate::runtime::aligned_ticker(super::TICK);
        loop {
            tokio::select! {
                Ok(()) = enforced.changed() => break,
                _ = ticker.tick(), if !unrecorded.is_reported => unrecorded.report(&observe),
                notification = applied.recv() => match notification {
                    Ok(Applied::Command { touched, .. }) => unrecorded.on_applied(&cluster.state(), &touched),
                    Ok(Applied::Snapshot { .. }) | Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => std::future::pending::<()>().await,
                },
            }
        }
    }
}
