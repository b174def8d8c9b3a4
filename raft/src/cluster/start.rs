//! From what a node has on disk to a running `Cluster`: log and snapshot are read and must fit together, Raft starts, and the
//! links learn who is where.

use super::{recovery, *};
use crate::continuity::Continuity;

pub(crate) async fn start(
    options: &Options,
    engine: &Arc<dyn LogEngine>,
    dir: DataDir,
    mut identity: Identity,
    vault: Vault,
    origin: Origin,
) -> Result<Cluster, OpenError> {
    if dir.discard_condemned_log(&mut identity)? {
        tracing::warn!("discarded a log that conflicts with the cluster's; fetching the leader's");
    }
    let timings = Arc::new(Timings::default());
    let published = Published::new();
    let vault = Arc::new(vault);
    // Reads all of the log and the snapshot, so not on a thread that others wait for.
    let open = {
        let (vault, timings, published) = (vault.clone(), timings.clone(), published.clone());
        let (identity, engine) = (identity.clone(), engine.clone());
        move || match open_files(&*engine, &dir, &identity, vault, timings, published) {
            Ok((log, machine, snapshots)) => Ok((dir, log, machine, snapshots)),
            Err(error) => Err(dir.quarantine(error)),
        }
    };
    let opened = aside(open).await;
    let (dir, log, machine, snapshots) = opened.map_err(|error| OpenError::Raft(error.to_string()))??;
    if identity.phase == Phase::Joining {
        // Before anything can be acknowledged: from here on an empty log is a lost one.
        identity.phase = Phase::Member;
        dir.bind(&identity)?;
    }
    let Kept { credentials, .. } = credentials::load(&dir, &vault).map_err(|error| dir.quarantine(error))?;
    options.links.identify(&credentials)?;
    let (weak, obituary) = (Arc::downgrade(&log), log.obituary());
    let links = options.links.clone();
    let mark_dir = options.mark_dir.as_deref();
    let (continuity, log) = Continuity::open(mark_dir, &identity, origin, log, machine.last()).await?;
    let started = Node::start(&identity, &options.timing, links, log, machine, continuity).await;
    let outgrown = || published.outgrown().borrow().clone();
    let raft = started.map_err(|why| outgrown().map_or(OpenError::Raft(why), OpenError::Store))?;
    if identity.phase == Phase::Founding {
        raft.initialize([(identity.node, identity.me.clone())].into()).await.map_err(OpenError::Raft)?;
        identity.phase = Phase::Member;
        dir.bind(&identity)?;
    }
    raft.campaign_if_alone().await.map_err(OpenError::Raft)?;
    let inner = Arc::new(Inner {
        identity,
        raft,
        published,
        links: options.links.clone(),
        timing: options.timing,
        timings,
        snapshots,
        progress: Progress::default(),
        roll: watch::Sender::default(),
        log: weak,
        obituary,
        proposals: Semaphore::new(PROPOSALS_MAX),
        authority: pki::fingerprint(&credentials.authority),
        vault,
        dir,
    });
    tokio::spawn(maintenance::take_snapshots(Arc::downgrade(&inner)));
    tokio::spawn(recovery::run(Arc::downgrade(&inner)));
    let members = inner.published.members_changed();
    let votes = inner.raft.membership_changes();
    tokio::spawn(call_the_roll(Arc::downgrade(&inner), members, votes));
    let cluster = Cluster { inner };
    let Identity { cluster: id, node, .. } = *cluster.identity();
    let roll = cluster.roll();
    tokio::spawn(maintenance::rotate_keys(cluster.downgrade()));
    options.links.attach(Attachment { id, node, roll, cluster: cluster.handler() });
    Ok(cluster)
}

/// What a node has on disk, opened.
type Files = (Arc<dyn LogStore>, Machine, Arc<Snapshots>);

fn open_files(
    engine: &dyn LogEngine,
    dir: &DataDir,
    identity: &Identity,
    vault: Arc<Vault>,
    timings: Arc<Timings>,
    published: Arc<Published>,
) -> Result<Files, StoreError> {
    let log = engine.open(dir, identity, vault.clone(), timings)?;
    let snapshots = Arc::new(Snapshots::open(&dir.file("snapshots"), identity, vault)?);
    let machine = Machine::open(snapshots.clone(), published)?;
    check_snapshot(dir, &*log, &machine)?;
    Ok((log, machine, snapshots))
}

/// The log begins where a snapshot ends: without that snapshot something acknowledged is lost.
fn check_snapshot(dir: &DataDir, log: &dyn LogStore, machine: &Machine) -> Result<(), StoreError> {
    let covered = machine.last().map(|last| last.index);
    match log.bounds().purged {
        Some(purged) if covered < Some(purged.index) => {
            let what = format!("the log begins behind entry {purged}, and no snapshot reaches so far");
            Err(StoreError::damaged(dir.path(), what))
        }
        _ => Ok(()),
    }
}

/// Keeps the roll up to date. The replicated members tell where each node is now; openraft's know a node that was
/// added before its own state tells of it, as a newcomer does.
async fn call_the_roll(inner: Weak<Inner>, mut members: watch::Receiver<()>, mut votes: Membership) {
    loop {
        let Some(inner) = inner.upgrade() else { return };
        members.borrow_and_update();
        let mut roll = votes.current();
        for member in inner.published.state().members().iter() {
            roll.insert(member.id, Peer { name: member.name.clone(), address: member.address.clone() });
        }
        inner.roll.send_if_modified(|known| {
            let news = **known != roll;
            *known = Arc::new(roll);
            news
        });
        drop(inner);
        let alive = tokio::select! {
            changed = members.changed() => changed.is_ok(),
            alive = votes.changed() => alive,
        };
        if !alive {
            return;
        }
    }
}
