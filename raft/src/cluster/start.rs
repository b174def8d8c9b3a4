//! Starts a `Cluster` from the data on disk: reads and cross-checks the log and the snapshot, starts Raft, and passes
//! the membership to the links.

use super::{recovery, *};
use crate::blocking::run_in_background;
use crate::continuity::{Continuity, save_vote};
use crate::store::Vote;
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
    // This reads the whole log and the snapshot, so it must not block the runtime. The log is not opened in the
    // background, because its threads would keep the low priority.
    let open_log = {
        let (keyring, timings) = (keyring.clone(), timings.clone());
        let (identity, engine) = (identity.clone(), engine.clone());
        move || (engine.open(&dir, &identity, keyring, timings), dir)
    };
    let (log, dir) = run_blocking(open_log).await.map_err(|error| OpenError::Raft(error.to_string()))?;
    let open = {
        let (identity, keyring, published) = (identity.clone(), keyring.clone(), published.clone());
        move || match log.and_then(|log| open_files(log, &dir, &identity, keyring, published)) {
            Ok((log, machine, snapshots)) => Ok((dir, log, machine, snapshots)),
            Err(error) => Err(dir.quarantine(error)),
        }
    };
    let opened = run_in_background(open).await;
    let (dir, log, machine, snapshots) = opened.map_err(|error| OpenError::Raft(error.to_string()))??;
    if identity.phase == Phase::Joining {
        // Must precede any acknowledgement: from now on, an empty log means data loss.
        identity.phase = Phase::Member;
        dir.bind(&identity)?;
    }
    if let Some(last) =
        machine.last().filter(|_| identity.phase == Phase::Founding && log.bounds().vote.is_none())
    {
        // The snapshot of a seed has a term, and no entry may be of a later term than the vote.
        save_vote(&*log, Vote { term: last.term, node: last.node, committed: true }).await?;
    }
    let stored = credentials::load(&dir, &keyring).map_err(|error| dir.quarantine(error))?;
    rotation::install(&*options.links, &stored)?;
    let (weak, stop_reason) = (Arc::downgrade(&log), log.stop_reason());
    let links = options.links.clone();
    let mark_dir = options.mark_dir.as_deref();
    let (continuity, log) = Continuity::open(mark_dir, &identity, origin, log, machine.last()).await?;
    let started = RaftNode::start(&identity, &options.timing, links, log, machine, continuity).await;
    let too_old = || published.too_old().borrow().clone();
    let raft = started.map_err(|why| too_old().map_or(OpenError::Raft(why), OpenError::Store))?;
    if identity.phase == Phase::Founding {
        raft.initialize([(identity.node, identity.me.clone())].into()).await.map_err(OpenError::Raft)?;
        identity.phase = Phase::Member;
        dir.bind(&identity)?;
    }
    raft.campaign_if_alone().await.map_err(OpenError::Raft)?;
    let (batcher, changes) = batch::Batcher::new();
    let inner = Arc::new(Inner {
        identity,
        raft,
        published,
        links: options.links.clone(),
        timing: options.timing,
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
        generation: Mutex::default(),
        keyring,
        dir,
    });
    let mut tasks = JoinSet::new();
    tasks.spawn_boxed(maintenance::take_snapshots(Arc::downgrade(&inner)));
    tasks.spawn_boxed(recovery::run(Arc::downgrade(&inner)));
    let members = inner.published.members_changed();
    let raft_members = inner.raft.membership_changes();
    tasks.spawn_boxed(track_membership(Arc::downgrade(&inner), members, raft_members));
    let cluster = Cluster { inner };
    let Identity { cluster: id, node, .. } = *cluster.identity();
    let membership = cluster.membership();
    crate::task::spawn(changes.run(cluster.downgrade()));
    tasks.spawn_boxed(maintenance::rotate_keys(cluster.downgrade()));
    *cluster.inner.tasks.lock().await = tasks;
    options.links.attach(Attachment { id, node, membership, cluster: cluster.handler() });
    Ok(cluster)
}

/// A node's opened log, state machine and snapshots.
type Files = (Arc<dyn LogStore>, StateMachine, Arc<Snapshots>);

fn open_files(
    log: Arc<dyn LogStore>,
    dir: &DataDir,
    identity: &Identity,
    keyring: Arc<Keyring>,
    published: Arc<Published>,
) -> Result<Files, StoreError> {
    let snapshots = Arc::new(Snapshots::open(&dir.file("snapshots"), identity, keyring)?);
    let machine = StateMachine::open(snapshots.clone(), published)?;
    check_snapshot(dir, &*log, &machine)?;
    Ok((log, machine, snapshots))
}

/// Checks that a snapshot covers the purged part of the log. Otherwise, acknowledged entries are lost.
fn check_snapshot(dir: &DataDir, log: &dyn LogStore, machine: &StateMachine) -> Result<(), StoreError> {
    let covered = machine.last().map(|last| last.index);
    match log.bounds().purged {
        Some(purged) if covered < Some(purged.index) => {
            let what = format!("the log starts after entry {purged}, but no snapshot covers that entry");
            Err(StoreError::damaged(dir.path(), what))
        }
        _ => Ok(()),
    }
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
