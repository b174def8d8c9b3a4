//! Starts a `Cluster` from the data on disk: opens the log and the snapshot, starts Raft, and passes
//! the membership to the links.

use super::files::{Files, Opener};
use super::{recovery, stalled_leader, *};
use crate::continuity::Continuity;
use crate::task::SpawnBoxed;

pub(crate) async fn start(
    options: &Options,
    engine: &Arc<dyn LogEngine>,
    dir: DataDir,
    mut identity: Identity,
    keyring: Keyring,
    origin: Origin,
) -> Result<Cluster, OpenError> {
    if dir.discard_diverged_log(&mut identity)? {
        tracing::warn!("discarded a log that conflicts with the cluster's; fetching the leader's");
    }
    let timings = Arc::new(Timings::default());
    let published = Published::new();
    let keyring = Arc::new(keyring);
    let opener = Opener {
        engine: engine.clone(),
        dir,
        identity: identity.clone(),
        keyring: keyring.clone(),
        timings: timings.clone(),
    };
    let Files { dir, log, machine, snapshots } = opener.open(published.clone()).await?;
    let inherited = storage_key::Generation::after(log.bounds().last.max(machine.last()));
    if identity.phase == Phase::Joining {
        // Must precede any acknowledgement: from now on, an empty log means data loss.
        identity.phase = Phase::Member;
        dir.bind(&identity)?;
    }
    let stored = credentials::load(&dir, &keyring).map_err(|error| dir.quarantine(error))?;
    rotation::install(&*options.links, &stored)?;
    let (weak, stop_reason) = (Arc::downgrade(&log), log.stop_reason());
    let links = options.links.clone();
    let mark_dir = options.mark_dir.as_deref();
    let (continuity, log) = Continuity::open(mark_dir, &identity, origin, log, machine.last()).await?;
    let started = RaftNode::start(&identity, &options.timing, links, log, machine, continuity).await;
    let explain =
        |why| super::stop_cause(&published, &stop_reason).map_or(OpenError::Raft(why), OpenError::Store);
    let raft = started.map_err(explain)?;
    if identity.phase == Phase::Founding {
        raft.initialize([(identity.node, identity.me.clone())].into()).await.map_err(explain)?;
        identity.phase = Phase::Member;
        dir.bind(&identity)?;
    }
    raft.campaign_if_alone().await.map_err(explain)?;
    let (batcher, changes) = batch::Batcher::new();
    let inner = Arc::new(Inner {
        identity,
        raft,
        published,
        links: options.links.clone(),
        timing: options.timing,
        stall_patience: Default::default(),
        timings,
        snapshots,
        progress: Progress::default(),
        membership: watch::Sender::default(),
        log: weak,
        stop_reason,
        proposals: Semaphore::new(PROPOSALS_MAX),
        batcher,
        tasks: Mutex::default(),
        ca_fingerprint: pki::fingerprint(&stored.credentials.ca_certificate).into(),
        generation: Mutex::new(Some(inherited)),
        reverted: watch::Sender::default(),
        keyring,
        dir,
    });
    let mut tasks = JoinSet::new();
    tasks.spawn_boxed(maintenance::take_snapshots(Arc::downgrade(&inner)));
    tasks.spawn_boxed(recovery::run(Arc::downgrade(&inner)));
    tasks.spawn_boxed(stalled_leader::run(Arc::downgrade(&inner)));
    let members = inner.published.members_changed();
    let raft_members = inner.raft.membership_changes();
    tasks.spawn_boxed(track_membership(Arc::downgrade(&inner), members, raft_members));
    let cluster = Cluster { inner };
    let Identity { cluster: id, node, .. } = *cluster.identity();
    let membership = cluster.membership();
    crate::task::spawn(changes.run(cluster.downgrade()));
    tasks.spawn_boxed(storage_key::rotate_periodically(cluster.downgrade()));
    *cluster.inner.tasks.lock().await = tasks;
    options.links.attach(Attachment { id, node, membership, cluster: cluster.handler() });
    Ok(cluster)
}

/// Keeps the member map up to date. The replicated members provide the current addresses. openraft's membership adds
/// nodes that the local state does not include yet, as on a node that has just joined.
async fn track_membership(
    inner: Weak<Inner>,
    mut members: watch::Receiver<()>,
    mut raft_members: MembershipWatch,
) {
    loop {
        let Some(inner) = inner.upgrade() else { return };
        members.borrow_and_update();
        let mut membership = raft_members.current();
        for member in inner.published.state().members().iter() {
            membership.insert(member.id, Peer { name: member.name.clone(), address: member.address.clone() });
        }
        // Notify even if the map is the same: a snapshot may show that a connected node was removed long ago.
        inner.membership.send_replace(Arc::new(membership));
        drop(inner);
        let alive = tokio::select! {
            changed = members.changed() => changed.is_ok(),
            alive = raft_members.changed() => alive,
        };
        if !alive {
            return;
        }
    }
}
