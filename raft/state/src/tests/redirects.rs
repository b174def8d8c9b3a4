//! Tests of the rules of `pontoon redirect`.

use ipsec::policy::GatewayId;

use super::backup::new_cluster;
use super::*;

fn rule(scope: RedirectScope, to: &str) -> Command {
    Command::Redirect(Redirect { scope, to: GatewayId::parse(to).unwrap() })
}

/// Returns the targets of alice, of bob, and of a peer in IKE_SA_INIT.
fn targets(state: &State) -> [String; 3] {
    [Some("alice"), Some("bob"), None].map(|peer| {
        let record = peer.map(|peer| record(spi(SEG, 1), peer, &[]));
        state.redirects().rule_for(record.as_ref()).map(|rule| rule.to.to_string()).unwrap_or_default()
    })
}

#[test]
fn narrowest_rule_applies_and_survives_snapshot_and_backup() {
    let mut world = World::new();
    assert_eq!(
        world.apply_err(rule(RedirectScope::All, "a")),
        Refusal::VersionTooLow { needs: 3, current: 1 }
    );
    world.apply_ok(start_supporting(3, RUN_A, A, RUN_B));
    world.apply_ok(Command::SetClusterVersion(3));
    let before = RunningDigest::default().follow(&world.state);
    for (scope, to, expected) in [
        (RedirectScope::Peer(PeerText::new("Alice")), "a", ["a", "", ""]),
        (RedirectScope::All, "a", ["a", "a", "a"]),
        (RedirectScope::All, "b", ["a", "b", ""]),
        (RedirectScope::Connection("staff".into()), "c", ["a", "c", ""]),
    ] {
        world.apply_ok(rule(scope, to));
        assert_eq!(targets(&through_snapshot(&world.state)), expected);
    }
    assert_ne!(RunningDigest::default().follow(&world.state), before);
    let backup = Backup::decode(Backup::of(&world.state, Millis(1)).unwrap().encode().as_bytes()).unwrap();
    assert_eq!(targets(&State::from_backup(&backup, &new_cluster(A, "a")).unwrap()), ["a", "c", ""]);
    for number in 3..=limits::REDIRECT_RULES_MAX {
        let outcome = world.apply(rule(RedirectScope::Connection(number.to_string()), "d"));
        assert_eq!(outcome.result.is_ok(), number < limits::REDIRECT_RULES_MAX);
    }
    world.apply_ok(Command::EndRedirects);
    assert_eq!(RunningDigest::default().follow(&world.state), before);
}
