//! A member's part of `pontoon rotate`: follows the phases of `state::Rotation`.
//!
//! ```text
//!   barrier ─> credentials for the phase ─> disk ─> links ─> Confirm
//! ```
//!
//! The links follow the credentials on disk and not the state, which goes back at every start. The barrier keeps a
//! replayed phase from being enforced again. Every step can be repeated, so a crash or a new leader needs no special case.

use std::error::Error;

use crypto::Secret;
use crypto::rng::{OsRng, Rng};
use ipsec::types::Millis;
use tokio::time::{sleep, timeout};

use super::{Cluster, Inner};
use crate::blocking::run_blocking;
use crate::pki::{self, Credentials, NodeKey, PkiError, Trust};
use crate::state::limits::COOKIE_SECRET_LEN;
use crate::state::{Command, KeyHash, NodeId, Rotate, RotationPhase, State};
use crate::store::credentials::{self, StoredCredentials};
use crate::transport::{Lane, Links};
use crate::types::Role;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// What this process has done.
#[derive(Default)]
struct Done {
    /// The last round that the links enforce, and the key to announce in it.
    round: Option<u64>,
    next_key: Option<KeyHash>,
    is_pinned: bool,
    /// The last round for which a storage key was generated.
    storage_round: Option<u64>,
}

impl Cluster {
    /// Returns a task that takes part in rotations for as long as the node runs. `now` returns the cluster time.
    pub fn follow_rotation(
        &self,
        now: Box<dyn Fn() -> Millis + Send>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (weak, mut changed) = (self.downgrade(), self.inner.published.members_changed());
        let retry_interval = self.inner.timing.election_max;
        let stored = credentials::load(&self.inner.dir, &self.inner.keyring);
        let mut done = Done { is_pinned: stored.is_ok_and(|it| it.trust.is_pinned()), ..Done::default() };
        async move {
            let mut last_error = None;
            while let Some(cluster) = weak.upgrade() {
                changed.borrow_and_update();
                // Pins without a rotation remain after a discontinuity.
                let is_active = cluster.state().rotation().is_active() || done.is_pinned;
                if is_active {
                    let at = now();
                    let error = step(&cluster, &mut done, at).await.err().map(|error| error.to_string());
                    if let Some(why) = error.as_ref().filter(|_| error != last_error) {
                        tracing::warn!(%why, "cannot continue the key rotation; will retry");
                    }
                    last_error = error;
                }
                drop(cluster);
                if is_active {
                    let _ = timeout(retry_interval, changed.changed()).await;
                } else if changed.changed().await.is_err() {
                    return;
                }
            }
        }
    }
}

/// Passes stored credentials to the links.
pub(super) fn install(links: &dyn Links, stored: &StoredCredentials) -> std::result::Result<(), PkiError> {
    let is_retired = |it: &&Credentials| stored.trust.other_ca.as_ref() != Some(&it.ca_certificate);
    links.set_credentials(&stored.credentials, &stored.trust)?;
    links.set_former_credentials(&stored.former.iter().filter(is_retired).cloned().collect::<Vec<_>>())
}

async fn step(cluster: &Cluster, done: &mut Done, now: Millis) -> Result<()> {
    if done.round != Some(cluster.state().rotation().round) {
        enforce(cluster, done).await?;
    }
    let (state, node) = (cluster.state(), cluster.node());
    let (round, phase) = (state.rotation().round, state.rotation().phase);
    if done.round != Some(round) {
        return Ok(());
    }
    let leads = cluster.status().role == Role::Leader;
    let command = if state.rotation().awaits(node) {
        match phase {
            RotationPhase::Switch => wait_for_new_sessions(cluster).await,
            RotationPhase::Retire => replace_storage_key(cluster, done).await?,
            _ => {}
        }
        Rotate::Confirm { round, node, next_key: done.next_key }
    } else if leads && phase == RotationPhase::Pin && state.unconfirmed_members().next().is_none() {
        let ca = pki::create_ca(cluster.identity().cluster)?;
        Rotate::Issue { round, ca, cookie_secret: Secret::from(OsRng.vec(COOKIE_SECRET_LEN)) }
    } else if leads && phase == RotationPhase::Reauthenticate {
        Rotate::Reauthenticate(now)
    } else {
        return Ok(());
    };
    cluster.propose(Command::Rotate(command)).await?;
    Ok(())
}

/// Makes the disk and the links follow the current round.
async fn enforce(cluster: &Cluster, done: &mut Done) -> Result<()> {
    cluster.barrier().await?;
    let (state, status) = (cluster.state(), cluster.status());
    // The change of voters that drops a removed member may need that member's vote.
    let has_removed_voter =
        status.voter_sets.iter().flatten().any(|voter| state.members().get(*voter).is_none());
    if has_removed_voter || status.committed < Some(status.voters_at.index) {
        return Ok(());
    }
    let (round, phase, inner) = (state.rotation().round, state.rotation().phase, cluster.inner.clone());
    let _files = cluster.inner.generation.lock().await;
    let stored =
        run_blocking(move || update_file(&inner, &state)).await.map_err(|error| error.to_string())??;
    install(&*cluster.inner.links, &stored)?;
    *cluster.inner.ca_fingerprint.lock() = pki::fingerprint(&stored.credentials.ca_certificate);
    done.next_key =
        stored.next_key.as_ref().map(NodeKey::from_pkcs8).transpose()?.map(|key| key.public().hash());
    (done.round, done.is_pinned) = (Some(round), stored.trust.is_pinned());
    tracing::info!(?phase, "entered a phase of the key rotation");
    Ok(())
}

fn update_file(node: &Inner, state: &State) -> Result<StoredCredentials> {
    let mut stored = credentials::load(&node.dir, &node.keyring)?;
    update_keys(&mut stored, state, node.identity.node)?;
    let rotation = state.rotation();
    stored.trust = Trust::default();
    if matches!(rotation.phase, RotationPhase::Pin | RotationPhase::Trust | RotationPhase::Switch) {
        let keys = state.members().iter().map(|member| (member.id, member.key));
        stored.trust.pins = keys.chain(rotation.other_keys.clone()).collect();
        stored.trust.other_ca = rotation.other_ca.as_ref().map(|ca| ca.certificate.clone());
    }
    credentials::save(&node.dir, &node.keyring, &stored)?;
    Ok(stored)
}

/// Switches to the key that the state has for `node`, and generates the next one if it is due.
fn update_keys(stored: &mut StoredCredentials, state: &State, node: NodeId) -> Result<()> {
    let (cluster, member) = state.cluster().zip(state.members().get(node)).ok_or("this node was removed")?;
    if stored.credentials.subject()?.key != member.key {
        let key = stored.next_key.take().as_ref().map(NodeKey::from_pkcs8).transpose()?;
        let key = key.filter(|key| key.public().hash() == member.key);
        let key = key.ok_or(
            "the cluster has a key for this node that is not on its disk: remove the node as compromised",
        )?;
        let certificate = pki::issue(cluster.id, &cluster.ca, node, &key.public())?;
        stored.first_key.get_or_insert_with(|| stored.credentials.key.clone());
        stored.replace(Credentials {
            ca_certificate: cluster.ca.certificate.clone(),
            certificate,
            key: key.to_pkcs8(),
        });
    }
    if state.rotation().phase == RotationPhase::Pin && stored.next_key.is_none() {
        stored.next_key = Some(NodeKey::generate()?.to_pkcs8());
    }
    Ok(())
}

/// Waits for a limited time until this node's datagrams use sessions of its new key. The next phase drops the others,
/// which would interrupt its lease.
async fn wait_for_new_sessions(cluster: &Cluster) {
    let Inner { links, timing, .. } = &*cluster.inner;
    let members = cluster.membership().borrow().clone();
    let connected = async {
        while members
            .iter()
            .any(|(node, peer)| *node != cluster.node() && links.link(*node, peer, Lane::Urgent).is_none())
        {
            sleep(timing.heartbeat).await;
        }
    };
    let _ = timeout(timing.lag_max(), connected).await;
    sleep(timing.election_max).await;
}

async fn replace_storage_key(cluster: &Cluster, done: &mut Done) -> Result<()> {
    let mut current = cluster.inner.generation.lock().await;
    let generation = match current.take().filter(|_| done.storage_round == done.round) {
        Some(begun) => begun,
        None => cluster.begin_generation().await?,
    };
    done.storage_round = done.round;
    Ok(cluster.end_old_generations(current.insert(generation)).await?)
}
