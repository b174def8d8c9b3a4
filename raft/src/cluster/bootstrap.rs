//! Turns an uninitialized node into a member, by creating a cluster or joining one.
//!
//! ```text
//!   init   CA, key, certificate ────────> credentials ─> identity (founding) ─> log ─> CreateCluster
//!   join   Admission (see `join`)      ─> credentials ─> identity (joining)  ─> log <─ the leader
//! ```
//!
//! Each step has no effect until the next one is written, so a crash at any point leaves either an uninitialized node
//! or one that resumes at its next start.

use crypto::rng::{OsRng, Rng};
use ipsec::types::Millis;

use crate::cluster::{Cluster, FOUNDER, OpenError, Uninitialized, start};
use crate::continuity::Origin;
use crate::pki;
use crate::pki::{Credentials, NodeKey};
use crate::state::{ClusterId, NewMember, NodeId};
use crate::store::credentials::{self, StoredCredentials};
use crate::store::identity::{Identity, Phase};
use crate::store::{Peer, StoreError};

/// The identity and credentials that a cluster grants to a joining node.
#[derive(Clone, Debug, PartialEq)]
pub struct Admission {
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub node: NodeId,
    pub me: Peer,
    pub credentials: Credentials,
}

impl Uninitialized {
    /// Returns the key for joining the cluster whose CA has this hash. The key is reused after an interruption.
    pub fn joining_key(&self, ca: &[u8; 32]) -> Result<NodeKey, StoreError> {
        credentials::joining_key(&self.dir, ca)
    }

    /// Binds this node to the cluster that admitted it. The leader then replicates the log to it.
    pub async fn join(self, admission: Admission) -> Result<Cluster, OpenError> {
        let Admission { cluster, cluster_name, node, me, credentials } = admission;
        credentials::save(&self.dir, &self.dir.keyring()?, &StoredCredentials { credentials, ca_key: None })?;
        let identity = Identity { cluster, cluster_name, node, me, phase: Phase::Joining };
        let keyring = self.dir.bind(&identity)?;
        start(&self.options, &self.engine, self.dir, identity, keyring, Origin::New).await
    }

    /// Creates a cluster with this node as its first member. `at` is the proposer's UTC time.
    pub async fn init(self, name: &str, me: NewMember, at: Millis) -> Result<Cluster, OpenError> {
        let mut id = [0; 16];
        OsRng.fill(&mut id);
        let identity = Identity {
            cluster: ClusterId(id),
            cluster_name: name.to_owned(),
            node: FOUNDER,
            me: Peer { name: me.name.clone(), address: me.address.clone() },
            phase: Phase::Founding,
        };
        let ca = pki::create_ca(identity.cluster)?;
        let key = NodeKey::generate()?;
        let certificate = pki::issue(identity.cluster, &ca, FOUNDER, &key.public())?;
        let credentials = Credentials { ca_certificate: ca.certificate, certificate, key: key.to_pkcs8() };
        let stored = StoredCredentials { credentials, ca_key: Some(ca.key) };
        credentials::save(&self.dir, &self.dir.keyring()?, &stored)?;
        let keyring = self.dir.bind(&identity)?;
        let cluster = start(&self.options, &self.engine, self.dir, identity, keyring, Origin::New).await?;
        cluster.recovered(self.options.timing.proposal).await?;
        cluster.finish_init(me, at).await?;
        Ok(cluster)
    }
}
