//! The throttle of password guesses in IKE_AUTH, with local passwords and with RADIUS.

use ipsec::ike::{Cause, DropReason, Event};

use crate::ca::Key;
use crate::certificates::Corp;
use crate::common::lab::{AUTH_FAILED, Lab};
use crate::eap::{ANNA, PASSWORD, log_in, policy, try_log_in};
use crate::radius;

/// Returns the causes of the attempts that got no response.
fn unanswered(lab: &Lab) -> Vec<Cause> {
    let cause =
        |it: &Event| if let Event::Abandoned { diagnosis, .. } = it { Some(diagnosis.cause) } else { None };
    lab.events.iter().filter_map(cause).collect()
}

#[test]
fn delayed_login_continues_at_a_retransmission() {
    let corp = Corp::new(Key::P256);
    let mut lab = Lab::with(policy(&corp));
    let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
    lab.steps(&mut client, &mut request, 3);
    for domain in 0..10 {
        let name = format!("D{domain}\\ANNA@example.org");
        assert_eq!(try_log_in(&mut lab, &corp, &name, "wrong").ended(), AUTH_FAILED);
    }
    assert!(lab.deliver_all(&request).is_empty());
    lab.outside = Some([203, 0, 113, 9].into());
    assert!(lab.deliver_all(&request).is_empty(), "the address of IKE_SA_INIT counts");
    lab.outside = None;
    assert_eq!(
        (unanswered(&lab), &lab.drops[..]),
        (vec![Cause::PasswordThrottled], &[DropReason::Throttled][..])
    );
    lab.sleep(20_000);
    lab.settle(&mut client, request);
    assert!(client.is_up());
}

#[test]
fn unknown_name_is_delayed_alike_and_reported_once() {
    let corp = Corp::new(Key::P256);
    for name in [ANNA, "unknown@example.org"] {
        let mut lab = Lab::with(policy(&corp));
        let refused = (0..11).filter(|_| try_log_in(&mut lab, &corp, name, "wrong").ended() == AUTH_FAILED);
        assert_eq!(refused.count(), 10);
        lab.sleep(60_000);
        assert_eq!(unanswered(&lab), [Cause::PasswordThrottled]);
    }
}

#[test]
fn radius_server_gets_no_guess_beyond_the_limit() {
    let (mut lab, corp, mut server) = radius::world();
    for _ in 0..12 {
        assert!(radius::try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD).is_up());
    }
    for _ in 0..10 {
        assert_eq!(radius::try_log_in(&mut lab, &corp, &mut server, ANNA, "wrong").ended(), AUTH_FAILED);
    }
    server.requests.clear();
    assert_eq!(radius::try_log_in(&mut lab, &corp, &mut server, ANNA, "wrong").ended(), None);
    assert_eq!(server.requests.len(), 1, "only the identity");
    assert_eq!(unanswered(&lab), [Cause::PasswordThrottled]);
}
