//! Generates what the peer does: several scripts at a time, each of which repeats one move.
//!
//! A seed uses only some of the moves and roles. A move that would undo another, such as a Delete, is therefore absent
//! from many runs, and those reach the states that take long to build.

use ipsec::types::Millis;

use super::selectors::Shape;
use crate::random::Random;

/// The connection that the peer uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// A client with `unique = "replace"`.
    Replace,
    /// A client with `unique = "never"`.
    Never,
    /// Eight sites with the same `remote_ts`.
    Sites,
    /// A peer without a pool, whose outer address can be a selector.
    Host,
    /// The responder that the gateway dials.
    Dialled,
    /// The same, without the pre-shared key.
    Impostor,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    Login,
    /// Changes how the peer answers the gateway's requests.
    ChangeManner,
    OnSa(SaMove),
    Anonymous(AnonymousMove),
}

/// A move on an IKE SA in any phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaMove {
    NewChild,
    RekeyChild,
    DeleteChild,
    RekeyIke,
    DeleteIke,
    /// An INFORMATIONAL request whose response is as large as the request.
    Inform,
    /// RFC 6311.
    Synchronise,
    /// RFC 4555.
    UpdateAddress,
    /// Answers the outstanding request now.
    Answer,
    /// The administrator starts a rekey, which the peer's moves can collide with.
    GatewayRekey,
    Traffic,
    /// An ESP packet from another port.
    ChangePort,
    /// An ESP packet or a request from a spoofed address.
    ForgeSource,
    /// Many inner fragments without their first ones.
    Fragments,
    /// The header of the last request alone, from a spoofed address.
    BareHeader,
}

/// A move that needs no keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnonymousMove {
    /// The last message again.
    Retransmit,
    /// A recent message from a spoofed address.
    Replay,
    /// A header with unknown SPIs.
    StrayHeader,
    WrongKey,
    InvalidPublicValue,
    /// IKE_SA_INIT from a spoofed address, or from a host that returns cookies.
    Init {
        is_spoofed: bool,
        is_expensive: bool,
    },
}

/// Which of a role's IKE SAs get a move.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    Oldest,
    Newest,
    Any,
    All,
}

#[derive(Clone, Copy, Debug)]
pub struct Script {
    pub role: Role,
    pub action: Move,
    pub target: Target,
    pub shape: Shape,
    gap_ms: u64,
    left: u32,
    at: Millis,
}

pub struct Scripts {
    pub roles: Vec<Role>,
    moves: Vec<Move>,
    shapes: Vec<Shape>,
    running: Vec<Script>,
}

impl Scripts {
    pub fn new(random: &mut Random) -> Scripts {
        use {AnonymousMove::*, SaMove::*};
        let dialled = random.pick(&[Role::Dialled, Role::Impostor]);
        let all = [Role::Replace, Role::Never, Role::Sites, Role::Host, dialled];
        let mut roles = vec![random.pick(&all)];
        roles.extend(all.into_iter().filter(|_| random.one_in(6)));
        let children = [NewChild, RekeyChild, DeleteChild, Traffic, ChangePort, ForgeSource, Fragments];
        let ike = [RekeyIke, DeleteIke, Inform, Synchronise, UpdateAddress, Answer, GatewayRekey, BareHeader];
        let cheap_init = |is_spoofed| Init { is_spoofed, is_expensive: false };
        let anonymous = [
            Retransmit,
            Replay,
            StrayHeader,
            WrongKey,
            InvalidPublicValue,
            cheap_init(true),
            cheap_init(false),
        ];
        let mut moves = vec![Move::OnSa(random.pick(&ike))];
        moves.extend([Move::Login, Move::ChangeManner].into_iter().filter(|_| random.one_in(2)));
        moves.extend(children.into_iter().chain(ike).map(Move::OnSa).filter(|_| random.one_in(3)));
        moves.extend(anonymous.map(Move::Anonymous).into_iter().filter(|_| random.one_in(6)));
        let shapes = vec![Shape::Whole, Shape::random(random), Shape::random(random)];
        let mut scripts = Scripts { roles, moves, shapes, running: Vec::new() };
        for _ in 0..2 + random.below(4) {
            let script = scripts.generate(Millis(0), random);
            scripts.running.push(script);
        }
        scripts.add_flood(random);
        scripts
    }

    /// Floods take most of the real time, so only some runs have one.
    fn add_flood(&mut self, random: &mut Random) {
        let script = self.generate(Millis(random.below(200_000)), random);
        let init =
            |is_spoofed, is_expensive| Move::Anonymous(AnonymousMove::Init { is_spoofed, is_expensive });
        let (action, left) = match random.below(48) {
            0 => (init(random.one_in(2), true), 100),
            1 => (init(random.one_in(4), false), 2_600),
            2..8 => {
                (Move::OnSa(random.pick(&[SaMove::Inform, SaMove::Synchronise, SaMove::ChangePort])), 2_000)
            }
            8..12 => (Move::OnSa(SaMove::RekeyIke), 300),
            _ => return,
        };
        self.running.push(Script { action, left, gap_ms: 2, ..script });
    }

    pub fn next_timeout(&self) -> Option<Millis> {
        self.running.iter().map(|script| script.at).min()
    }

    /// Returns a script whose next move is due, and schedules the move after it.
    pub fn take_due(&mut self, now: Millis, random: &mut Random) -> Option<Script> {
        let at = self.running.iter().position(|script| script.at <= now)?;
        let due = self.running[at];
        self.running[at] = match due.left {
            1 => self.generate(now, random),
            left => Script { left: left - 1, at: now.after(due.gap_ms), ..due },
        };
        Some(due)
    }

    fn generate(&self, now: Millis, random: &mut Random) -> Script {
        let action = random.pick(&self.moves);
        Script {
            role: random.pick(&self.roles),
            action,
            target: random.pick(&[Target::Oldest, Target::Newest, Target::Any, Target::All]),
            shape: random.pick(&self.shapes),
            gap_ms: random.pick(&[2, 40, 400, 3_000, 9_000]),
            left: if action == Move::ChangeManner { 1 } else { random.pick(&[1, 3, 8, 24]) },
            at: now.after(1 + random.below(15_000)),
        }
    }
}
