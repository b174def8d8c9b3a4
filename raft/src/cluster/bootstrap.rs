//! Turns an uninitialized node into a member, by creating a cluster or joining one.
//!
//! ```text
//!   init   CA, key, certificate ────────> credentials ─> identity (founding) ─> log ─> CreateCluster
//!   join   Admission (see `join`)      ─> credentials ─> identity (joining)  ─> log <─ the leader
//! ```
//!
//! Each step has no effect until the next one is written, so a crash at any point leaves either an uninitialized node
//! or one that resumes at its next start. `restore` creates the cluster in one step, through `store::seed`.

use crypto::rng::{OsRng, Rng};
use ipsec::types::Millis;

use crate::cluster::{Cluster, FOUNDER, OpenError, Opened, Uninitialized, start};
use crate::continuity::Origin;
use crate::pki;
use crate::pki::{Credentials, NodeKey, PkiError};
use crate::state::{Backup, ClusterId, CreateCluster, NewMember, NodeId, State};
use crate::store::credentials::{self, StoredCredentials};
use crate::store::identity::{Identity, Phase};
use crate::store::seed::Seed;
use crate::store::{Peer, StoreError};
use crate::types::ProposeError;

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
        credentials::save(&self.dir, &self.dir.keyring()?, &StoredCredentials::new(credentials))?;
        let identity = Identity { cluster, cluster_name, node, me, phase: Phase::Joining };
        let keyring = self.dir.bind(&identity)?;
        start(&self.options, &self.engine, self.dir, identity, keyring, Origin::New).await
    }

    /// Creates a cluster with this node as its first member. `at` is the proposer's UTC time.
    pub async fn init(self, name: &str, me: NewMember, at: Millis) -> Result<Cluster, OpenError> {
        let (create, credentials) = new_cluster(name, FOUNDER, me.clone(), at)?;
        let identity = Identity {
            cluster: create.id,
            cluster_name: name.to_owned(),
            node: FOUNDER,
            me: Peer { name: me.name.clone(), address: me.address.clone() },
            phase: Phase::Founding,
        };
        let stored = StoredCredentials { ca_key: Some(create.ca.key), ..StoredCredentials::new(credentials) };
        credentials::save(&self.dir, &self.dir.keyring()?, &stored)?;
        let keyring = self.dir.bind(&identity)?;
        let cluster = start(&self.options, &self.engine, self.dir, identity, keyring, Origin::New).await?;
        cluster.recovered(self.options.timing.proposal).await?;
        cluster.finish_init(me, at).await?;
        Ok(cluster)
    }

    /// Creates a cluster with the content of `backup`, and with this node as its first member.
    pub async fn restore(self, backup: &Backup, me: NewMember, at: Millis) -> Result<Cluster, OpenError> {
        let (create, credentials) = new_cluster(&backup.cluster_name, FOUNDER, me, at)?;
        let state = State::from_backup(backup, &create).map_err(ProposeError::Refused)?;
        let seed = Seed { state, term: 1, credentials: StoredCredentials::new(credentials) };
        seed.write(&self.dir, &self.dir.keyring()?)?;
        match Cluster::open_in(self.options, self.engine, self.dir).await? {
            Opened::Member(cluster) => Ok(cluster),
            Opened::Uninitialized(_) => {
                Err(OpenError::Raft("the seed of the cluster has disappeared".into()))
            }
        }
    }
}

/// Generates the id and the CA of a cluster, and the credentials of its first member.
pub(super) fn new_cluster(
    name: &str,
    founder: NodeId,
    founder_member: NewMember,
    at: Millis,
) -> Result<(CreateCluster, Credentials), PkiError> {
    let mut id = ClusterId([0; 16]);
    OsRng.fill(&mut id.0);
    let ca = pki::create_ca(id)?;
    let key = NodeKey::generate()?;
    let certificate = pki::issue(id, &ca, founder, &key.public())?;
    let credentials =
        Credentials { ca_certificate: ca.certificate.clone(), certificate, key: key.to_pkcs8() };
    let (name, founder_key) = (name.to_owned(), key.public().hash());
    Ok((CreateCluster { name, id, founder, founder_member, founder_key, ca, at }, credentials))
}
