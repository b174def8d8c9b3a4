//! Tests which changes `apply` refuses, what it writes, and that changes survive encoding.

use super::*;
use crate::record::{Session, samples};

type Store = BTreeMap<Spi, Arc<IkeRecord>>;

fn store(records: &[&IkeRecord]) -> Store {
    records.iter().map(|&record| (record.spi, Arc::new(record.clone()))).collect()
}

fn change(record: &IkeRecord, steps: Vec<Step>) -> Change {
    let guard = Guard { segment: record.segment(), epoch: Epoch(3), incarnation: Incarnation(9) };
    Change { guard, spi: record.spi, revision: record.revision, at: Millis(0), steps }
}

fn apply(store: &Store, change: &Change) -> Result<Writes, Refusal> {
    change.apply(Sizes::of_cluster_version(1), &|spi| store.get(&spi).cloned())
}

#[test]
fn second_change_on_same_revision_is_stale() {
    let record = samples::record(1);
    let mut records = store(&[&record]);
    let first = change(&record, vec![Step::Responded { message_id: record.expected, octets: vec![1] }]);
    let second = change(&record, vec![Step::Responded { message_id: record.expected, octets: vec![2] }]);
    let writes = apply(&records, &first).unwrap();
    let written = writes[&record.spi].clone().unwrap();
    assert_eq!(written.revision, record.revision.next());
    records.insert(record.spi, Arc::new(written));
    assert_eq!(apply(&records, &second), Err(Refusal::Stale));
}

//= test IK-13
//= test IK-16
#[test]
fn message_ids_are_sequential_with_one_outstanding_request() {
    let record = samples::record(1);
    let records = store(&[&record]);
    let request = |id| {
        Step::Requested(Box::new(Outstanding { message_id: id, octets: vec![7], purpose: Purpose::Liveness }))
    };
    let next = record.next_request;
    for (steps, result) in [
        (vec![request(next)], Ok(())),
        (vec![request(next.next().unwrap())], Err(Refusal::OutOfOrder)),
        (vec![request(next), request(next.next().unwrap())], Err(Refusal::OutOfOrder)),
        (vec![request(next), Step::Concluded { message_id: next }, request(next.next().unwrap())], Ok(())),
        (vec![Step::Concluded { message_id: next }], Err(Refusal::OutOfOrder)),
        (
            vec![Step::Responded { message_id: record.expected.next().unwrap(), octets: vec![] }],
            Err(Refusal::OutOfOrder),
        ),
    ] {
        assert_eq!(apply(&records, &change(&record, steps.clone())).map(|_| ()), result, "{steps:?}");
    }
}

#[test]
fn refused_step_discards_earlier_steps() {
    let record = samples::record(1);
    let records = store(&[&record]);
    let steps = vec![
        Step::Responded { message_id: record.expected, octets: vec![1] },
        Step::RemoveChild { spi_in: ChildSpi(0x0100_ffff), why: CloseReason::PeerDeleted },
    ];
    assert_eq!(apply(&records, &change(&record, steps)), Err(Refusal::NotFound));
    assert_eq!(*records[&record.spi], record);
}

#[test]
fn rekeyed_ike_sa_inherits_children_addresses_and_session() {
    let record = IkeRecord { session: Some(Box::new(samples::session())), ..samples::record(1) };
    let mut successor = samples::record(1);
    successor.spi = Spi(record.spi.0 + 1);
    successor.children.clear();
    successor.inner_addresses.clear();
    successor.session = None;
    let records = store(&[&record]);
    let steps = vec![Step::AddIke(Box::new(successor.clone())), Step::Inherit { by: successor.spi }];
    let writes = apply(&records, &change(&record, steps)).unwrap();
    let (old, new) = (writes[&record.spi].as_ref().unwrap(), writes[&successor.spi].as_ref().unwrap());
    assert_eq!(old.phase, Phase::Replaced { successor: successor.spi });
    assert!(old.children.is_empty() && old.inner_addresses.is_empty() && old.session.is_none());
    assert_eq!(new.session, record.session);
    assert_eq!(new.children, record.children, "sequence numbers and keys are unchanged");
    assert_eq!(new.inner_addresses, record.inner_addresses);
}

//= test RA-13
#[test]
fn session_limit_requires_radius_session() {
    let record = samples::record(1);
    let steps = vec![Step::LimitSession(Millis(5))];
    let refused = apply(&store(&[&record]), &change(&record, steps.clone()));
    assert_eq!(refused, Err(Refusal::NotInThisPhase));
    let record = IkeRecord { session: Some(Box::new(samples::session())), ..record };
    let writes = apply(&store(&[&record]), &change(&record, steps)).unwrap();
    let session = writes[&record.spi].as_ref().and_then(|record| record.session.as_deref().cloned());
    assert_eq!(session, Some(Session { until: Some(Millis(5)), ..samples::session() }));
}

#[test]
fn first_close_reason_is_kept() {
    let record = samples::record(1);
    let records = store(&[&record]);
    let close = |why| Step::SetPhase(Phase::Closing { why });
    let writes =
        apply(&records, &change(&record, vec![close(CloseReason::Expired), close(CloseReason::Terminated)]))
            .unwrap();
    assert_eq!(writes[&record.spi].as_ref().unwrap().phase, Phase::Closing { why: CloseReason::Expired });
}

#[test]
fn supersede_removes_silently_or_closes() {
    let (old, new) = (samples::record(1), samples::record(2));
    let records = store(&[&old]);
    for (silently, remains) in [(true, false), (false, true)] {
        let mut establish = change(
            &new,
            vec![Step::Supersede { spi: old.spi, silently }, Step::Establish(Box::new(new.clone()))],
        );
        establish.revision = Revision(0);
        let writes = apply(&records, &establish).unwrap();
        assert_eq!(writes[&old.spi].is_some(), remains);
        if let Some(old) = &writes[&old.spi] {
            assert_eq!(old.phase, Phase::Closing { why: CloseReason::Superseded });
            assert!(old.children.is_empty() && old.inner_addresses.is_empty());
        }
    }
}

#[test]
fn golden_required_logins() {
    samples::assert_golden_change("require-logins.v6.bin", 1, vec![Step::RequireLogins(41)]);
}

#[test]
fn changes_and_records_round_trip() {
    let record = samples::record(1);
    let all = vec![
        Step::Establish(Box::new(record.clone())),
        Step::Supersede { spi: Spi(5), silently: true },
        Step::Responded { message_id: MessageId(3), octets: vec![1, 2] },
        Step::Requested(Box::new(samples::child_rekey())),
        Step::Requested(Box::new(samples::ike_rekey())),
        Step::Concluded { message_id: MessageId(4) },
        Step::RekeyCollision { nonce: vec![8; 32], spi: 77 },
        Step::AddChild(Box::new(samples::child(1))),
        Step::SetChildPhase { spi_in: ChildSpi(300), phase: ChildPhase::Replaced },
        Step::RemoveChild { spi_in: ChildSpi(300), why: CloseReason::Rekeyed },
        Step::AddIke(Box::new(record.clone())),
        Step::Inherit { by: Spi(6) },
        Step::SetPhase(Phase::Replaced { successor: Spi(7) }),
        Step::Moved(record.path),
        Step::SetMobility(samples::mobility()),
        Step::Requested(Box::new(samples::routability())),
        Step::Requested(Box::new(samples::new_child())),
        Step::Requested(Box::new(samples::authentication())),
        Step::Authenticated(record.peer_supports),
        Step::SetKeys(Box::new(record.keys.clone()), Vec::new()),
        Step::Requested(Box::new(samples::follow_up())),
        Step::Await(Some(Box::new(samples::awaited()))),
        Step::Await(None),
        Step::Certified(Box::new(samples::certified())),
        Step::LimitSession(Millis(5)),
        Step::Identified(record.local_id.clone()),
        Step::Synchronised { expected: MessageId(9), next_request: MessageId(7), skip: 100_000 },
        Step::Remove { why: CloseReason::PeerSilent },
    ];
    let change = change(&record, all);
    assert_eq!(Change::decode(&change.encode()).unwrap(), change);
    assert!(Change::decode(&change.encode()[1..]).is_err());
    let mobile = IkeRecord { mobility: Some(samples::mobility()), ..record.clone() };
    let by_radius = IkeRecord { session: Some(Box::new(samples::session())), ..record.clone() };
    let waiting = IkeRecord { follow_up: Some(Box::new(samples::awaited())), ..record.clone() };
    let certified = IkeRecord { certified: Some(samples::certified()), ..record.clone() };
    for record in [record, mobile, by_radius, waiting, certified] {
        assert_eq!(IkeRecord::decode(&record.encode()).unwrap(), record);
    }
}

#[test]
fn set_mobility_requires_mobike() {
    let fixed = samples::record(1);
    let mobility = samples::mobility();
    let steps = vec![Step::SetMobility(mobility)];
    let refused = apply(&store(&[&fixed]), &change(&fixed, steps.clone()));
    assert_eq!(refused, Err(Refusal::NotInThisPhase));
    let before = Mobility { path: fixed.path, unverified: None, announced: 0 };
    let mobile = IkeRecord { mobility: Some(before), ..fixed };
    let writes = apply(&store(&[&mobile]), &change(&mobile, steps)).unwrap();
    let written = writes[&mobile.spi].as_ref().unwrap();
    assert_eq!((written.path, written.ike_path()), (mobile.path, mobility.path), "the ESP path is unchanged");
}

/// Snapshots contain the record that `Step::RecordCoa` leaves.
#[test]
fn golden_record_with_coas() {
    let latest_coas = vec![Coa { at: Millis(5), id: 6 }, Coa { at: Millis(5), id: 7 }];
    let session = Some(Box::new(Session { latest_coas, ..samples::session() }));
    let record = IkeRecord { session, ..samples::record(7) };
    let old = crate::golden::same("session-latest-coas.v5.bin", &record.encode());
    assert_eq!(IkeRecord::decode(&old), Ok(record));
}
