//! Tests with one node's real log and mark, and scripted messages from the other nodes.

use std::path::PathBuf;

use super::rules::first_term;
use super::*;
use crate::store::identity::{DataDir, Phase};
use crate::store::{Completion, Engine, Entry, Payload};
use crate::test_support::{identity, open_log};
use crate::transport::LeaderProof;

const LEADER: Vote = Vote { term: 3, node: 2, committed: true };

struct Host(tempfile::TempDir);

struct Running {
    continuity: Arc<Continuity>,
    log: Arc<dyn LogStore>,
    _dir: DataDir,
}

fn id(index: u64) -> LogId {
    LogId { term: LEADER.term, node: LEADER.node, index }
}

fn vote_request(term: u64, last: LogId) -> RequestVote {
    RequestVote {
        vote: Vote { term, node: 3, committed: false },
        last: Some(last),
        transfer: false,
        marked: true,
    }
}

/// Returns a heartbeat from a leader whose log ends with `last` and is fully committed.
fn heartbeat(vote: Vote, last: LogId, sent_at: u64, confirmed_at: u64) -> Append {
    let proof = Some(LeaderProof { sent_at, confirmed_at: Some(confirmed_at), last: Some(last) });
    Append { vote, previous: Some(last), entries: Vec::new(), committed: Some(last), proof }
}

impl Host {
    /// Returns a host whose node has acknowledged entries 0 to 9, and whose directory `copy` was made after entry 4.
    async fn with_copy() -> Host {
        let host = Host(tempfile::tempdir().unwrap());
        let node = host.start(Origin::New).await;
        node.continuity.admit_append(&heartbeat(LEADER, id(0), 1, 0)).unwrap();
        node.append(0..5).await;
        drop(node);
        host.copy("data", "copy");
        let node = host.start(Origin::Disk).await;
        node.flush(|done| node.log.save_vote(LEADER, done)).await;
        node.append(5..10).await;
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn copy(&self, from: &str, to: &str) {
        let _ = std::fs::remove_dir_all(self.path(to));
        copy_tree(&self.path(from), &self.path(to));
    }

    async fn start(&self, origin: Origin) -> Running {
        let dir = DataDir::acquire(&self.path("data"), None).unwrap();
        let identity = identity(1, Phase::Joining);
        let log = Arc::new(open_log(&dir, &identity, Engine::Wal).unwrap());
        let opened = Continuity::open(Some(&self.path("run")), &identity, origin, log, None).await;
        let (continuity, log) = opened.unwrap();
        Running { continuity, log, _dir: dir }
    }
}

/// Copies like an archiver, giving each file an earlier modification time. Does not run `cp`, because until its `exec`
/// a child process would hold the directory locks of all other tests.
fn copy_tree(from: &Path, to: &Path) {
    if from.is_dir() {
        std::fs::create_dir(to).unwrap();
        for name in std::fs::read_dir(from).unwrap().map(|entry| entry.unwrap().file_name()) {
            copy_tree(&from.join(&name), &to.join(&name));
        }
    } else {
        std::fs::copy(from, to).unwrap();
        std::fs::File::open(to).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
}

impl Running {
    async fn flush(&self, operation: impl FnOnce(Completion)) {
        let (done, flushed) = oneshot::channel();
        operation(Box::new(move |result| drop(done.send(result))));
        flushed.await.unwrap().unwrap();
    }

    async fn append(&self, indexes: std::ops::Range<u64>) {
        let entries = indexes.map(|index| Entry { id: id(index), payload: Payload::Blank }).collect();
        self.flush(|done| self.log.append(entries, done)).await;
    }
}

#[tokio::test]
async fn restart_and_truncation_leave_the_log_intact() {
    let host = Host::with_copy().await;
    let node = host.start(Origin::Disk).await;
    assert!(node.continuity.may_campaign());
    node.flush(|done| node.log.truncate(Some(id(6)), done)).await;
    drop(node);
    assert_eq!(host.start(Origin::Disk).await.continuity.integrity(), Integrity::Intact { era: 0 });
}

#[tokio::test]
async fn restored_node_votes_by_its_mark_until_it_has_caught_up() {
    let host = Host::with_copy().await;
    host.copy("copy", "data");
    host.start(Origin::Disk).await.append(5..7).await;
    let node = host.start(Origin::Disk).await;
    assert_eq!(
        node.continuity.integrity(),
        Integrity::Behind { era: 0, mark: id(9) },
        "also after a restart"
    );
    assert_eq!(node.log.bounds().vote, Some(LEADER), "the vote is restored");
    assert!(!node.continuity.may_campaign());
    for marked in [true, false] {
        assert!(!node.continuity.admits_vote_request(&RequestVote { marked, ..vote_request(4, id(8)) }));
        assert!(node.continuity.admits_vote_request(&RequestVote { marked, ..vote_request(4, id(9)) }));
    }
    node.append(7..10).await;
    assert!(node.continuity.may_campaign());
}

#[tokio::test]
async fn rebooted_node_follows_only_a_leader_confirmed_without_it() {
    let host = Host::with_copy().await;
    std::fs::remove_dir_all(host.path("run")).unwrap();
    let node = host.start(Origin::Disk).await;
    assert!(
        !node.continuity.may_campaign() && !node.continuity.admits_vote_request(&vote_request(4, id(99)))
    );
    assert!(node.continuity.admit_snapshot(LEADER, Some(id(12))).is_err());
    for (sent_at, confirmed_at) in [(100, 90), (200, 90), (300, 100)] {
        assert!(node.continuity.admit_append(&heartbeat(LEADER, id(12), sent_at, confirmed_at)).is_err());
    }
    let confirmed = heartbeat(LEADER, id(12), 400, 350);
    assert!(node.continuity.admit_append(&Append { committed: Some(id(11)), ..confirmed.clone() }).is_err());
    node.continuity.admit_append(&confirmed).unwrap();
    assert_eq!(node.continuity.integrity(), Integrity::Behind { era: 0, mark: id(12) });
}

#[tokio::test]
async fn mark_restored_with_the_data_directory_is_rejected() {
    let host = Host::with_copy().await;
    host.copy("run", "run-copy");
    host.copy("run-copy", "run");
    assert_eq!(host.start(Origin::Disk).await.continuity.integrity(), Integrity::Unverified);
}

#[tokio::test]
async fn new_era_without_committed_entries_marks_log_diverged() {
    let host = Host::with_copy().await;
    let node = host.start(Origin::Disk).await;
    node.log.save_committed(Some(id(9)));
    let founding = vote_request(first_term(7) + 1, id(9));
    assert!(node.continuity.admits_vote_request(&founding));
    node.continuity.record_grant(&founding).unwrap();
    assert!(!node.continuity.may_campaign(), "its log is not in the new era yet");

    let leader = Vote { committed: true, ..founding.vote };
    let entry = |index| LogId { term: leader.term, node: leader.node, index };
    node.continuity.admit_append(&heartbeat(leader, entry(10), 1, 0)).unwrap();
    assert!(node.continuity.admit_append(&heartbeat(leader, entry(9), 2, 1)).is_err());
    assert!(*node.continuity.diverged.borrow());
}
