//! Tests of joins: token uses and expiry, repeated joins, and member replacement.

use super::*;

const ONCE: TokenUse = TokenUse { id: TokenId(2), proof: TokenProof([2; 32]) };

fn join(name: &str, token: TokenUse, at: u64) -> Command {
    Command::AddMember(AddMember { at: Millis(at), ..add_with(name, token) })
}

#[test]
fn token_enforces_uses_and_expiry() {
    let mut world = World::new();
    world.apply_ok(token(ONCE, Suffrage::Learner, 2, 1_000));
    let guessed = TokenUse { proof: TokenProof([3; 32]), ..ONCE };
    let unknown = TokenUse { id: TokenId(3), ..ONCE };
    for (it, at, refusal) in [
        (guessed, 500, Refusal::TokenUnknown),
        (unknown, 500, Refusal::TokenUnknown),
        // Without the secret, the caller does not learn that the token has expired.
        (guessed, 1_000, Refusal::TokenUnknown),
        (ONCE, 1_000, Refusal::TokenExpired),
        (ONCE, u64::MAX, Refusal::TokenExpired),
    ] {
        assert_eq!(world.apply_err(join("b", it, at)), refusal);
    }
    let Effect::Joined(b) = world.apply_ok(join("b", ONCE, 998)) else { panic!() };
    assert_eq!(world.state.members().get(b).map(|member| member.suffrage), Some(Suffrage::Learner));
    world.apply_ok(join("c", ONCE, 999));
    assert_eq!(world.apply_err(join("d", ONCE, 999)), Refusal::TokenUsedUp);
}

#[test]
fn refused_join_does_not_consume_token() {
    let mut world = World::new();
    world.apply_ok(token(ONCE, Suffrage::Voter, 1, 1_000));
    let named_a = AddMember { key: key("another"), ..add_with("a", ONCE) };
    assert_eq!(world.apply_err(Command::AddMember(named_a)), Refusal::NameTaken);
    assert_eq!(world.apply_err(join("", ONCE, 5)), Refusal::BadName);
    let copied = AddMember { key: key("a"), ..add_with("b", ONCE) };
    assert_eq!(world.apply_err(Command::AddMember(copied)), Refusal::KeyTaken);
    world.apply_ok(join("b", ONCE, 5));
}

#[test]
fn repeated_join_is_idempotent() {
    let mut world = World::new();
    world.apply_ok(token(ONCE, Suffrage::Voter, 1, 1_000));
    let first = world.apply_ok(join("b", ONCE, 5));
    // The response was lost: the node is already a member, though the token is used up or expired.
    assert_eq!(world.apply_ok(join("b", ONCE, 6)), first);
    assert_eq!(world.apply_ok(join("b", ONCE, 2_000)), first);
    assert_eq!(world.state.tokens().get(ONCE.id).map(|token| token.uses_left), Some(0));
    // The same name with another key is a different node.
    let other = AddMember { key: key("b, a new disk"), ..add_with("b", OPEN) };
    assert_eq!(world.apply_err(Command::AddMember(other)), Refusal::NameTaken);
}

#[test]
fn join_replaces_dead_member_atomically() {
    let (mut world, b) = World::with_b();
    let again = |replaces| {
        Command::AddMember(AddMember { replaces, key: key("b, a new disk"), ..add_with("b", OPEN) })
    };
    assert_eq!(world.apply_err(again(Some(A))), Refusal::OwnsSegments);
    assert_eq!(world.apply_err(again(Some(NodeId(999)))), Refusal::NameTaken);
    let to_a = assignment(vec![(SEG, Epoch(1))], A, RUN_A);
    world.apply_ok(Command::Assign(Assign { standby: Some(b), ..to_a }));
    let outcome = world.apply(again(Some(b)));
    let Ok(Effect::Joined(fresh)) = outcome.result else { panic!("{outcome:?}") };
    assert_eq!(outcome.touched, [Touched::Members, Touched::Segment(SEG), Touched::Tokens]);
    let members = world.state.members();
    assert!(members.get(b).is_none(), "an id is never used again");
    assert_eq!(members.get(fresh).map(|member| member.replaces), Some(Some(b)));
    assert_eq!(world.apply_err(start_after(RUN_B, b, Incarnation(0xb2))), Refusal::UnknownNode);
    let unknown = AddMember { replaces: Some(b), ..add_with("c", OPEN) };
    assert_eq!(world.apply_err(Command::AddMember(unknown)), Refusal::UnknownNode);
}

#[test]
fn last_voter_cannot_be_replaced_by_learner() {
    let mut world = World { index: 1, ..World::default() };
    world.apply_ok(create());
    world.apply_ok(token(ONCE, Suffrage::Learner, 9, 1_000));
    let again =
        |token| Command::AddMember(AddMember { replaces: Some(A), key: key("new"), ..add_with("a", token) });
    assert_eq!(world.apply_err(again(ONCE)), Refusal::LastVoter);
    world.apply_ok(token(OPEN, Suffrage::Voter, 9, 1_000));
    world.apply_ok(again(OPEN));
}

#[test]
#[ignore = "slow"]
fn invalid_tokens_are_refused_and_expired_ones_swept() {
    let mut world = World::new();
    assert_eq!(world.apply_err(token(OPEN, Suffrage::Voter, 1, 9)), Refusal::BadToken, "the id is taken");
    assert_eq!(world.apply_err(token(ONCE, Suffrage::Voter, 0, 9)), Refusal::BadToken);
    assert_eq!(world.apply_err(token(ONCE, Suffrage::Voter, 1, 1)), Refusal::BadToken);
    let numbered = |id: usize, at: u64| {
        let (id, proof) = (TokenId(id as u64), TokenProof([0; 32]));
        let (role, uses, expires_at) = (Suffrage::Voter, 1, Millis(at + 10));
        Command::CreateToken(CreateToken { id, proof, role, uses, expires_at, at: Millis(at) })
    };
    // `OPEN` counts towards the limit.
    for id in 2..=limits::TOKENS_MAX {
        world.apply_ok(numbered(id, 100));
    }
    assert_eq!(world.apply_err(numbered(0, 109)), Refusal::TooManyTokens);
    world.apply_ok(numbered(0, 110));
    let left: Vec<u64> = world.state.tokens().iter().map(|token| token.id.0).collect();
    assert_eq!(left, [0, 1]);
}

#[test]
fn wrong_clock_neither_removes_nor_prolongs_join_tokens_from_version_5() {
    const AHEAD: Millis = Millis(365 * 86_400_000);
    let postdated = TokenUse { id: TokenId(3), ..ONCE };
    for (version, is_reversible) in [(4, false), (5, true)] {
        let mut world = super::users::at_version(version);
        world.apply_ok(token(ONCE, Suffrage::Voter, 1, 1_000));
        let TokenUse { id, proof } = postdated;
        let create =
            CreateToken { id, proof, role: Suffrage::Voter, uses: 1, expires_at: AHEAD.after(10), at: AHEAD };
        world.apply_ok(Command::CreateToken(create));
        assert_eq!(world.state.tokens().check_use(&ONCE, Millis(5)).is_ok(), is_reversible);
        let refusal = world.apply(join("b", postdated, 5)).result.err();
        assert_eq!(refusal == Some(Refusal::TokenExpired), is_reversible);
    }
}
