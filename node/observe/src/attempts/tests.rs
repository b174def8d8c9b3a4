//! Tests of the attempt lists, their rate limit and the remedies.

use std::net::Ipv4Addr;

use super::*;

fn address(number: usize) -> IpAddr {
    Ipv4Addr::from_bits(0xcb00_0000 + number as u32).into()
}

fn outcome(peer: &str, cause: Option<Cause>) -> Outcome {
    Outcome { peer_id: Some(peer.to_owned()), address: Some(address(0)), cause, ..Outcome::default() }
}

/// Reports one unverified failure, and returns whether it was described.
fn refuse(log: &AttemptLog, address: IpAddr, cause: Cause, now: Instant) -> bool {
    let admitted = log.admit_unverified(address, cause, now);
    if admitted {
        log.record_unverified(Outcome { address: Some(address), cause: Some(cause), ..Outcome::default() });
    }
    admitted
}

#[test]
fn attempts_are_found_by_identity_and_address_and_repeats_are_counted() {
    let log = AttemptLog::default();
    for cause in [Some(Cause::PskWrong), Some(Cause::PskWrong), None] {
        log.record(outcome("Anna@example.org", cause));
    }
    let listed = |peer| -> Vec<(Option<String>, u64)> {
        log.list("a", peer).attempts.into_iter().map(|it| (it.cause, it.count)).collect()
    };
    let both = [(None, 1), (Some("psk-wrong".to_owned()), 2)];
    assert_eq!(listed(Some("anna")), both);
    assert_eq!(listed(Some("203.0.0.0")), both);
    assert_eq!(listed(None), both[1..]);
    assert_eq!((listed(Some("bob")), listed(Some("203.0.0.1"))), (vec![], vec![]));
}

#[test]
fn floods_and_logins_evict_no_failure_of_a_real_peer() {
    let (log, start) = (AttemptLog::default(), Instant::now());
    log.record(outcome("anna", Some(Cause::PskWrong)));
    let (windows, packets) = (40, 1_000);
    let mut described = 0;
    for number in 0..windows * packets {
        let now = start + WINDOW * (number / packets) as u32;
        described += usize::from(refuse(&log, address(number), Cause::Ikev1, now));
    }
    (0..=ESTABLISHED_KEPT).for_each(|number| log.record(outcome(&number.to_string(), None)));

    assert_eq!(described, windows * UNVERIFIED_PER_WINDOW as usize);
    let all = log.list("a", None);
    assert_eq!(all.unrecorded as usize, windows * packets - described);
    assert_eq!(all.attempts.len() + all.omitted as usize, UNVERIFIED_KEPT + 1);
    assert!(all.attempts.iter().any(|it| it.peer_id.as_deref() == Some("anna")));
    assert!(refuse(&log, address(0), Cause::IkeProposal, start), "each cause has its own limit");
    let lists = log.0.lock();
    assert_eq!(
        (lists.established.entries.len(), lists.unverified.positions.len()),
        (ESTABLISHED_KEPT, UNVERIFIED_KEPT)
    );
}

#[test]
fn one_unverified_address_is_counted_without_using_up_the_limit() {
    let (log, now) = (AttemptLog::default(), Instant::now());
    assert_eq!((0..100).filter(|_| refuse(&log, address(1), Cause::Ikev1, now)).count(), 1);
    assert_eq!(log.list("a", None).attempts[0].count, 100);
    assert!(refuse(&log, address(2), Cause::Ikev1, now));
}

#[test]
fn proposal_remedy_names_a_proposal_that_can_be_configured() {
    for (offered, expected) in [
        (
            "aes128-sha256-prfsha256-ecp256",
            "or add \"aes128-sha256-prfsha256-ecp256\" to connections.NAME.ike",
        ),
        ("3des-aes128-sha1-prfsha1-modp1024", "add the weak \"aes128-sha1-prfsha1-modp1024\""),
        ("aes256gcm16-prfsha384-modp768", "(without modp768): pontoon implements none"),
    ] {
        let accepted = Some("aes256gcm16-prfsha384-ecp384".to_owned());
        let outcome = Outcome { offered: Some(offered.to_owned()), accepted, ..Outcome::default() };
        let fix = remedy::of(Cause::IkeProposal, &outcome);
        assert!(fix.contains(expected), "{fix}");
    }
}

#[test]
fn remedy_puts_no_shell_syntax_from_a_peer_into_a_command() {
    for (name, shown) in [("anna@example.org", "anna@example.org"), ("a;reboot", "NAME"), ("--help", "NAME")]
    {
        let fix = remedy::of(Cause::UserUnknown, &outcome(name, None));
        assert!(fix.ends_with(&format!("pontoon user add {shown}")), "{fix}");
    }
}

#[test]
fn flood_from_one_source_hides_no_failure_of_another() {
    let (log, now) = (AttemptLog::default(), Instant::now());
    let fail = |address: IpAddr, user: String| {
        let (address, peer_id) = (Some(address), Some(user));
        log.record(Outcome { address, peer_id, cause: Some(Cause::UserUnknown), ..Outcome::default() });
    };
    let flooder = |number: usize| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, number as u16]);
    let bystander = IpAddr::from([198, 51, 100, 7]);
    fail(bystander, "anna".into());
    (0..2 * FAILED_KEPT).for_each(|number| fail(flooder(number), format!("user{number}")));
    assert_eq!(log.list("a", Some("anna")).attempts.len(), 1);
    assert_eq!((0..10_000).filter(|&number| log.admit_event(flooder(number), now)).count(), 512);
    assert!(log.admit_event(bystander, now));
}
