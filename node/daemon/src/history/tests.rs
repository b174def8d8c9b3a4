//! Tests of the store and of its thread, on real sled databases.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crypto::Secret;
use ipsec::policy::Identity;
use ipsec::record::CloseReason;
use ipsec::types::{Epoch, Segment};
use node_config::history::Retention;
use raft::state::{Carrier, State, Transition};
use raft::{Journal, JournalEntry};

use super::store::StoreError;
use super::*;
use crate::proto::{HistoryCopy, HistoryGap};
use crate::test_support::until;

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

fn node_key(octet: u8) -> Secret {
    Secret::from(vec![octet; 32])
}

fn new_store() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = files::open(dir.path(), &[node_key(1)]).unwrap();
    (dir, store)
}

/// Returns an IKE SA of segment 0 that was created at the time `at`.
fn sa(spi: u64, peer: &str, at: u64) -> Carrier {
    Carrier {
        spi: Spi(spi),
        established_at: Millis(at),
        epoch: Epoch(1),
        connection: "staff".into(),
        peer_id: Identity::parse(peer),
        outer: "198.51.100.7:4500".parse().unwrap(),
        inner: vec!["10.99.0.7".parse().unwrap()],
        is_bare: false,
    }
}

fn entry(at: u64, transition: Transition) -> JournalEntry {
    JournalEntry::Applied { index: at, at: Millis(at), transition }
}

fn session(spi: u64, peer: &str, start: u64, end: u64) -> [JournalEntry; 2] {
    let ended = Transition::Ended(sa(spi, peer, start), CloseReason::PeerDeleted);
    [entry(start, Transition::Started(sa(spi, peer, start))), entry(end, ended)]
}

/// Returns a session that is rekeyed twice, taken over, and moved.
fn eventful() -> Vec<JournalEntry> {
    let assigned = |epoch, node: &str| Transition::Assigned {
        segment: Segment(0),
        epoch: Epoch(epoch),
        node: node.into(),
    };
    let last = Carrier { epoch: Epoch(2), outer: "203.0.113.9:4500".parse().unwrap(), ..sa(3, "anna", 300) };
    vec![
        entry(50, assigned(1, "edge-1")),
        entry(100, Transition::Started(sa(9, "anna", 100))),
        entry(200, Transition::Rekeyed { old: (Spi(9), Millis(100)), new: sa(2, "anna", 200) }),
        entry(300, Transition::Rekeyed { old: (Spi(2), Millis(200)), new: sa(3, "anna", 300) }),
        entry(400, assigned(2, "edge-2")),
        entry(500, Transition::Moved(last.clone())),
        entry(600, Transition::Ended(last, CloseReason::Terminated)),
        entry(700, assigned(3, "edge-3")),
    ]
}

fn apply(store: &mut Store, entries: &[JournalEntry]) {
    entries.iter().for_each(|entry| store.apply(entry, Millis(1_000)).unwrap());
}

fn any() -> SessionsRequest {
    SessionsRequest { to: u64::MAX, limit: PAGE_MAX, ..SessionsRequest::default() }
}

fn all(store: &Store) -> Vec<SessionRecord> {
    store.search(&any()).unwrap().sessions
}

fn ids(store: &Store, query: &SessionsRequest) -> Vec<u64> {
    store.search(query).unwrap().sessions.iter().map(SessionRecord::id).collect()
}

fn copy(from: &Store, to: &mut Store) {
    let mut copy = HistoryCopy::default();
    loop {
        let page = from.export(&copy).unwrap();
        page.sessions.into_iter().for_each(|session| to.import(session).unwrap());
        copy.cursor = page.cursor;
        if copy.cursor.is_empty() {
            return;
        }
    }
}

#[test]
fn one_record_spans_rekeys_moves_and_owners_and_replay_changes_nothing() {
    let (_dir, mut store) = new_store();
    apply(&mut store, &eventful());
    let once = all(&store);
    let [record] = &once[..] else { panic!("{once:?}") };
    assert_eq!((record.id(), record.start, record.start_known), (9, 100, true));
    assert_eq!(record.end.as_ref().map(|end| (end.at, &*end.reason)), Some((600, "terminated")));
    assert_eq!(record.owners.iter().map(|owner| &*owner.node).collect::<Vec<_>>(), ["edge-1", "edge-2"]);
    assert_eq!(record.addresses().collect::<Vec<_>>(), ["10.99.0.7", "198.51.100.7", "203.0.113.9"]);
    for first in 0..eventful().len() {
        apply(&mut store, &eventful()[first..]);
        assert_eq!((all(&store), store.state.ended), (once.clone(), 1), "replayed from {first}");
    }
}

#[test]
fn node_that_missed_the_start_gets_it_from_a_copy() {
    let ((_early_dir, mut early), (_late_dir, mut late)) = (new_store(), new_store());
    apply(&mut early, &eventful()[..4]);
    apply(&mut late, &[JournalEntry::Skipped { index: 300 }]);
    apply(&mut late, &eventful()[4..]);
    assert_eq!((all(&late)[0].start, all(&late)[0].start_known), (300, false));
    assert_eq!(late.gaps(), [HistoryGap { from: 0, to: 1_000 }]);

    let merged = session::merge_all([all(&early), all(&late)].concat());
    copy(&early, &mut late);
    apply(&mut early, &eventful()[4..]);
    assert_eq!((all(&late), merged), (all(&early), all(&early)));
    assert_eq!(late.db.len(), early.db.len(), "no entry of the provisional record remains");
}

#[test]
fn snapshot_is_a_gap_only_if_it_skips_entries() {
    let (_dir, mut store) = new_store();
    apply(&mut store, &session(1, "anna", 10, 20));
    apply(&mut store, &[JournalEntry::Reached { index: 25 }, JournalEntry::Skipped { index: 25 }]);
    assert_eq!(store.gaps(), []);
    apply(&mut store, &[JournalEntry::Skipped { index: 26 }]);
    assert_eq!(store.gaps(), [HistoryGap { from: 20, to: 1_000 }]);
}

#[test]
fn vanished_sa_ends_its_session_unless_it_was_rekeyed() {
    let (_dir, mut store) = new_store();
    apply(&mut store, &eventful()[1..2]);
    store.reconcile(Segment(0), &State::default(), Millis(900)).unwrap();
    assert_eq!((all(&store)[0].lost.as_ref().map(|lost| lost.at), store.state.ended), (Some(900), 1));
    apply(&mut store, &eventful()[2..3]);
    assert_eq!((all(&store)[0].ending(), store.state.ended), (None, 0));
}

#[test]
fn bytes_are_exact_only_if_one_count_covers_the_session() {
    let (_dir, mut store) = new_store();
    apply(&mut store, &eventful());
    for (spi, epoch, bytes_in, to_end, expected) in [
        (9, 1, 100, false, (100, false)),
        (3, 1, 150, true, (150, true)),
        (2, 1, 120, false, (150, true)),
        (3, 2, 7, true, (157, false)),
    ] {
        let count = SessionBytes { epoch, bytes_in, bytes_out: 0, from_start: epoch == 1, to_end };
        let record = store.count(Spi(spi), count, Millis(800)).unwrap().unwrap();
        assert_eq!((record.total_bytes().unwrap().0, record.has_exact_bytes()), expected);
    }
}

#[test]
fn indexes_find_what_a_scan_finds_on_any_page_size() {
    let (_dir, mut store) = new_store();
    for n in 1..=120 {
        let (peer, start) = (["anna", "Bob", "carl"][n as usize % 3], n / 2 * HOUR);
        let entries = session(n, peer, start, start + (1 << (n % 31)));
        apply(&mut store, &entries[..if n % 10 == 0 { 1 } else { 2 }]);
    }
    let everything = all(&store);
    assert_eq!(everything.len(), 120);
    for (peer, address, hits) in [
        (None, None, 120),
        (Some("bob"), None, 40),
        (None, Some("10.99.0.7"), 120),
        (Some("anna"), Some("198.51.100.7"), 40),
        (Some("ann"), None, 0),
        (None, Some("10.99.0.8"), 0),
    ] {
        let query = SessionsRequest { peer: peer.map(Into::into), address: address.map(Into::into), ..any() };
        assert_eq!(ids(&store, &query).len(), hits, "{query:?}");
        for (from, limit) in [(7 * HOUR, 1), (30 * HOUR + 1, 3), (999 * HOUR, 500)] {
            let mut query = SessionsRequest { from, to: from + 60_000, limit, ..query.clone() };
            let expected: Vec<u64> =
                everything.iter().filter(|it| it.matches(&query)).map(|it| it.id()).collect();
            let mut found = Vec::new();
            loop {
                found.extend(ids(&store, &query));
                query.before = store.search(&query).unwrap().next;
                if query.before.is_none() {
                    break;
                }
            }
            assert_eq!(found, expected, "{query:?}");
        }
    }
}

#[test]
fn retention_removes_ended_sessions_with_all_their_entries() {
    let (_dir, mut store) = new_store();
    apply(&mut store, &session(9, "open", 1, 2)[..1]);
    let entries = store.db.len();
    (1..=4).for_each(|n| apply(&mut store, &session(n, "anna", n * HOUR, n * HOUR + 5)));
    let retention = Retention { age_ms: 10 * HOUR, sessions: 3 };
    assert_eq!(store.expire(retention, Millis(5 * HOUR)).unwrap(), Some(Millis(12 * HOUR + 5)));
    assert_eq!(ids(&store, &any()), [4, 3, 2, 9]);
    assert_eq!(store.gaps(), [HistoryGap { from: 0, to: HOUR + 5 }]);
    assert_eq!(store.expire(retention, Millis(99 * HOUR)).unwrap(), None);
    assert_eq!((ids(&store, &any()), store.db.len()), (vec![9], entries));
}

#[test]
fn sessions_expire_at_their_true_age_whatever_the_clock_does() {
    // Each step has cluster time and monotonic time in days, and the sessions that remain. Monotonic time 0 is a start.
    type Step = (u64, u64, usize);
    let cases: [(&str, &[Step]); 6] = [
        ("steady", &[(189, 89, 1), (191, 91, 0)]),
        ("ahead and back", &[(5_000, 1, 1), (5_030, 31, 1), (132, 32, 1), (191, 91, 0)]),
        ("back and ahead", &[(3, 1, 1), (102, 2, 1), (191, 91, 0)]),
        ("ahead at a start", &[(5_000, 0, 1), (5_001, 1, 1), (102, 0, 1), (192, 90, 0)]),
        ("ahead for good", &[(5_000, 1, 1), (5_088, 89, 1), (5_091, 92, 0)]),
        ("ahead across a start", &[(5_000, 1, 1), (5_049, 50, 1), (5_049, 0, 1), (5_091, 42, 0)]),
    ];
    let retention = Retention::default();
    for (case, steps) in cases {
        let (_dir, mut store) = new_store();
        apply(&mut store, &session(1, "anna", 99 * DAY, 100 * DAY));
        for &(utc, monotonic, kept) in [(100, 0, 1)].iter().chain(steps) {
            if monotonic == 0 {
                store.retention_reading = None;
            }
            let now = store.retention_time(Millis(utc * DAY), Millis(monotonic * DAY), retention.age_ms);
            store.expire(retention, now).unwrap();
            assert_eq!(all(&store).len(), kept, "{case}, day {utc}");
        }
        assert_eq!(store.state.jumped_at, None, "{case}");
    }
}

#[test]
fn gaps_and_copies_begin_in_the_present_after_a_reversed_jump() {
    let (_dir, mut store) = new_store();
    store.state.copy_from = None;
    store.retention_time(Millis(100 * DAY), Millis(0), 90 * DAY);
    store.retention_time(Millis(5_000 * DAY), Millis(DAY), 90 * DAY);
    apply(&mut store, &session(1, "anna", 5_000 * DAY, 5_000 * DAY + 1));
    store.add_gap(store.state.applied_at, Millis(5_001 * DAY));
    store.retention_time(Millis(102 * DAY), Millis(2 * DAY), 90 * DAY);
    assert_eq!(store.gaps(), [HistoryGap { from: 101 * DAY, to: 102 * DAY }]);
    assert_eq!((store.state.applied_at, store.state.copy_from), (101 * DAY, Some(101 * DAY - 60_000)));
}

#[tokio::test]
async fn recorder_keeps_sessions_while_the_clock_is_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(dir.path());
    running.record(1).await;
    running.clock.set(crate::cluster::time::local_offset() + (2_000_000 * HOUR) as i64);
    running.record(2).await;
    assert_eq!(running.record(3).await.sessions.len(), 3);
}

/// sled has no background thread here, so the writes themselves must reclaim space.
#[test]
fn file_stops_growing_at_the_retention_limit() {
    const KEPT: u64 = 1_000;
    let (_dir, mut store) = new_store();
    let mut sizes = Vec::new();
    for n in 1..=12 * KEPT {
        let spi = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let inner = vec![std::net::Ipv4Addr::from(0x0a00_0000 | (spi >> 48) as u32).into()];
        let sa = Carrier { inner, ..sa(spi, &format!("user{}@example.org", n % 3_000), n) };
        let ended = Transition::Ended(sa.clone(), CloseReason::PeerDeleted);
        apply(&mut store, &[entry(n, Transition::Started(sa)), entry(n + 9, ended)]);
        if n % 250 == 0 {
            store.expire(Retention { age_ms: HOUR, sessions: KEPT }, Millis(n)).unwrap();
            store.flush().unwrap();
        }
        if n % KEPT == 0 {
            sizes.push(store.db.size_on_disk().unwrap() / KEPT);
        }
    }
    println!("bytes on disk for each kept session: {sizes:?}");
    assert_eq!(store.state.ended, KEPT);
    assert!(sizes[11] < 12_000, "{sizes:?}");
}

#[test]
fn copy_is_paged_and_skips_unchanged_sessions() {
    let ((_full_dir, mut full), (_empty_dir, mut empty)) = (new_store(), new_store());
    (1..=1_200).for_each(|n| apply(&mut full, &session(n, "anna", n, n + 1)[..1 + n as usize % 2]));
    copy(&full, &mut empty);
    assert_eq!((empty.db.len(), all(&empty)), (full.db.len(), all(&full)));
    assert_eq!(full.export(&HistoryCopy { from: 1_198, cursor: Vec::new() }).unwrap().sessions.len(), 4);
}

#[test]
fn files_hide_identities_and_need_a_key_of_the_node() {
    let (dir, mut store) = new_store();
    apply(&mut store, &session(1, "anna.example.org", 10, 20));
    store.flush().unwrap();
    let file = std::fs::read(dir.path().join("history/db")).unwrap();
    for text in ["anna.example.org", "10.99.0.7", "198.51.100.7"] {
        assert!(!file.windows(text.len()).any(|octets| octets == text.as_bytes()), "{text}");
    }
    // sled releases its lock some time after the drop, so each step works on a copy.
    let mut dir = dir;
    for (keys, opens) in [(vec![2, 1], true), (vec![2], true), (vec![1], false)] {
        let next = tempfile::tempdir().unwrap();
        std::fs::create_dir(next.path().join("history")).unwrap();
        for name in ["history/db", "history/conf", "history/key"] {
            std::fs::copy(dir.path().join(name), next.path().join(name)).unwrap();
        }
        match files::open(next.path(), &keys.into_iter().map(node_key).collect::<Vec<_>>()) {
            Ok(store) => assert!(opens && all(&store).len() == 1),
            Err(error) => assert!(!opens && matches!(error, StoreError::Damaged(_)), "{error}"),
        }
        dir = next;
    }
}

/// A history with its thread, and the sending end of its journal.
struct Running {
    history: History,
    clock: ClusterClock,
    journal: mpsc::Sender<JournalEntry>,
    dropped: Arc<std::sync::atomic::AtomicU64>,
    observe: Observe,
}

impl Running {
    fn start(dir: &Path) -> Running {
        let ((journal, entries), dropped) =
            (mpsc::channel(16_384), Arc::<std::sync::atomic::AtomicU64>::default());
        let (history, observe) = (History::default(), Observe::new());
        let clock = ClusterClock::default();
        history.spawn_recorder(Setup {
            data_dir: dir.to_owned(),
            retention: Retention { age_ms: 1_000_000 * HOUR, sessions: 10_000 },
            node_keys: Box::new(|| Ok(vec![node_key(1)])),
            clock: clock.clone(),
            observe: observe.clone(),
            journal: Journal {
                capacity: Arc::new(entries.max_capacity().into()),
                entries,
                dropped: dropped.clone(),
            },
        });
        Running { history, clock, journal, dropped, observe }
    }

    /// Sends a session, and returns the whole history.
    async fn record(&self, spi: u64) -> SessionsResponse {
        session(spi, "anna", 10, 20).into_iter().for_each(|entry| self.journal.try_send(entry).unwrap());
        self.history.search(any()).await
    }

    fn codes(&self) -> Vec<String> {
        self.observe.health().into_iter().map(|health| health.code).collect()
    }
}

#[tokio::test]
async fn damaged_or_locked_store_is_set_aside_and_recording_continues() {
    let garbage = vec![0x5a; 600_000];
    let damages: [(&str, &[u8]); 6] = [
        ("db", &garbage),
        ("db", b""),
        ("conf", b"this is not a configuration"),
        ("key", b"x"),
        ("opening", b"..."),
        ("locked", b""),
    ];
    for (file, content) in damages {
        let (dir, holder) = new_store();
        let path = dir.path().join("history");
        if file != "locked" {
            // A new inode is free of the holder's lock.
            std::fs::copy(path.join("db"), path.join("copy")).unwrap();
            std::fs::rename(path.join("copy"), path.join("db")).unwrap();
            std::fs::write(path.join(file), content).unwrap();
        }
        let running = Running::start(dir.path());
        assert_eq!(running.record(1).await.sessions.len(), 1, "{file}");
        // The codes are updated after each job.
        running.record(1).await;
        assert_eq!(running.codes(), ["history-damaged"], "{file}");
        drop(holder);
        std::fs::remove_dir_all(dir.path().join("history.damaged")).unwrap();
        running.record(2).await;
        until(|| running.codes().is_empty()).await;
    }
}

#[test]
fn unreadable_directory_is_not_damage() {
    let (dir, _store) = new_store();
    let set_mode =
        |mode| std::fs::set_permissions(dir.path().join("history"), PermissionsExt::from_mode(mode));
    set_mode(0o000).unwrap();
    let data_dir = dir.path().to_owned();
    // Root ignores the mode. Capabilities belong to a thread, so other tests keep theirs.
    let unprivileged = std::thread::spawn(move || {
        node_io::sandbox::limit_capabilities(rustix::thread::CapabilitySet::empty()).unwrap();
        files::open(&data_dir, &[node_key(1)]).err()
    });
    let error = unprivileged.join().unwrap();
    set_mode(0o700).unwrap();
    std::assert_matches!(error, Some(StoreError::Unusable(_)));
}

#[tokio::test]
async fn panic_replaces_the_store_and_leaves_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(dir.path());
    assert_eq!(running.record(1).await.gaps, []);
    let outcome: Option<()> = running.history.read(|_| panic!("panic requested by test")).await;
    assert_eq!(outcome, None);
    let after = running.record(2).await;
    assert_eq!((after.sessions.len(), after.gaps.len()), (1, 1));
    until(|| running.codes() == ["history-damaged"]).await;

    // A second failure is not repaired at once.
    let _: Option<()> = running.history.read(|_| panic!("panic requested by test")).await;
    assert!(running.record(3).await.unavailable);
    until(|| running.codes() == ["history-damaged", "history-stopped"]).await;
    assert_eq!(running.observe.metrics().history_dropped.get(), 2);
}

#[tokio::test]
async fn overflow_is_counted_and_leaves_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(dir.path());
    running.record(1).await;
    running.dropped.store(5, Relaxed);
    let after = running.record(2).await;
    assert_eq!(after.gaps.iter().map(|gap| gap.from).collect::<Vec<_>>(), [20]);
    assert_eq!(running.observe.metrics().history_dropped.get(), 5);
}

#[tokio::test]
#[ignore = "slow"]
async fn backlog_is_reported_as_a_gap_and_not_copied_until_it_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(dir.path());
    let (release, held) = std::sync::mpsc::channel::<()>();
    let (entered, is_held) = oneshot::channel();
    let hold = running.history.read(move |_| Ok((entered.send(()), held.recv())));
    let during_backlog = async {
        is_held.await.unwrap();
        let entries = (1..=1_500).flat_map(|n| session(n, "anna", n, n + 1));
        entries.for_each(|entry| running.journal.try_send(entry).unwrap());
        let both = |store: &mut Store| Ok((store.search(&any())?, store.export(&HistoryCopy::default())?));
        let (pages, ()) =
            tokio::join!(running.history.run(Priority::Urgent, false, both), async { drop(release) });
        pages.unwrap()
    };
    let (_, (found, copied)) = tokio::join!(hold, during_backlog);
    assert_eq!(found.gaps.iter().map(|gap| gap.from).collect::<Vec<_>>(), [found.sessions[0].start + 1]);
    assert!(copied.unavailable);

    let metrics = running.observe.metrics();
    until(|| metrics.history_sessions.get() == 1_500).await;
    assert_eq!((metrics.history_backlog.get(), metrics.history_dropped.get()), (0, 0));
    assert_eq!(running.history.search(any()).await.gaps, []);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn stop_writes_the_whole_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(dir.path());
    let entries = (1..=2_000).flat_map(|n| session(n, "anna", n, n + 1));
    entries.for_each(|entry| running.journal.try_send(entry).unwrap());
    running.history.flush().await;
    assert_eq!(running.journal.capacity(), running.journal.max_capacity());
}

#[tokio::test]
#[ignore = "slow"]
async fn counts_are_written_although_the_journal_never_empties() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(dir.path());
    let add_sessions = |journal: &mpsc::Sender<JournalEntry>, spis: std::ops::RangeInclusive<u64>| {
        spis.flat_map(|n| session(n, "anna", n, n + 1)).for_each(|entry| journal.try_send(entry).unwrap());
    };
    // Jobs run between batches, so each of these leaves more entries than the next batch takes.
    let (journal, history) = (running.journal.clone(), running.history.clone());
    let first = move |_: &mut Store| {
        add_sessions(&journal, 1..=600);
        let bytes = SessionBytes { epoch: 1, bytes_in: 7, bytes_out: 0, from_start: true, to_end: true };
        history.count(Spi(600), bytes);
        Ok(())
    };
    running.history.run(Priority::Urgent, false, first).await.unwrap();
    let journal = running.journal.clone();
    let second = move |_: &mut Store| {
        add_sessions(&journal, 601..=3_000);
        Ok(())
    };
    running.history.run(Priority::Urgent, false, second).await.unwrap();
    let (journal, of_600) = (running.journal.clone(), SessionsRequest { from: 599, to: 602, ..any() });
    let third =
        move |store: &mut Store| Ok((store.search(&of_600)?, journal.capacity() < journal.max_capacity()));
    let (found, has_backlog) = running.history.run(Priority::Urgent, false, third).await.unwrap();
    assert!(has_backlog);
    assert_eq!(
        Vec::from_iter(found.sessions.iter().filter_map(SessionRecord::total_bytes)),
        [(7, 0)],
        "{found:?}"
    );
}

/// Releases 91ce7d2 (version 3), 1b94dbf (version 4) and f09ae3d4 (version 5) each ran a cluster of one node, served two
/// strongSwan clients for a few packets, and were stopped. `conf`, `db` and `key` are from `data_dir/history`, `node-key`
/// is the key that `Cluster::derive_keys` derives for the history, and `sessions.json` is the release's
/// `pontoon sessions -o json`.
#[test]
fn golden_histories_of_releases_list_the_same_sessions() {
    for name in ["history.v3", "history.v4", "history.v5"] {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
        let read = |file: &str| std::fs::read(golden.join(file)).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let history = dir.path().join("history");
        std::fs::create_dir(&history).unwrap();
        for file in ["conf", "db", "key"] {
            std::fs::write(history.join(file), read(file)).unwrap();
        }
        let store = files::open(dir.path(), &[Secret::from(read("node-key"))]).unwrap();
        let records = all(&store);
        let [bob, anna] = &records[..] else { panic!("{name}: {records:?}") };
        let listing: serde_json::Value = serde_json::from_slice(&read("sessions.json")).unwrap();
        assert_listed_as(bob, &listing["sessions"][0]);
        assert_listed_as(anna, &listing["sessions"][1]);

        let by_peer = SessionsRequest { peer: Some("anna".into()), ..any() };
        assert_eq!(ids(&store, &by_peer), [anna.id()], "{name}");
        let by_address = SessionsRequest { address: Some("192.0.2.7".into()), ..any() };
        assert_eq!(ids(&store, &by_address), [bob.id(), anna.id()], "{name}");
    }
}

/// Compares an ended session with its entry in the output of `pontoon sessions -o json`.
fn assert_listed_as(record: &SessionRecord, listed: &serde_json::Value) {
    let time = |ms: u64| {
        humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + Duration::from_millis(ms)).to_string()
    };
    let end = record.end.as_ref().unwrap();
    let (bytes_in, bytes_out) = record.total_bytes().unwrap();
    let outer: Vec<_> = record.outer.iter().map(|it| format!("{}:{}", it.ip, it.port)).collect();
    let nodes: Vec<_> = record.owners.iter().map(|it| it.node.as_str()).collect();
    let found = serde_json::json!({
        "id": format!("{:016x}", record.id()),
        "peer_id": record.peer_id,
        "connection": record.connection,
        "outer_addresses": outer,
        "inner_addresses": record.inner,
        "start": time(record.start),
        "end": time(end.at),
        "reason": end.reason,
        "bytes_in": bytes_in,
        "bytes_out": bytes_out,
        "bytes_exact": record.has_exact_bytes(),
        "nodes": nodes,
    });
    for (field, value) in found.as_object().unwrap() {
        assert_eq!(value, &listed[field], "{field}");
    }
}
