//! The log entries of a cluster with one node, which owns all segments.

use std::fmt;

use crypto::Secret;
use crypto::rng::Rng;
use ipsec::record::{Change, Guard, Step};
use ipsec::types::{Incarnation, Millis, Segment};
use raft_state::{
    Assign, Ca, Cause, ClusterId, Command, CreateCluster, KeyHash, LATEST_VERSION, NewMember, NodeId,
    ProcessStart, RotateCookieSecret, State,
};

pub const NODE: NodeId = NodeId(1);
const INCARNATION: Incarnation = Incarnation(1);

/// Returns the entries of `pontoon init` and of the node's first start.
pub fn create(at: Millis, rng: &mut dyn Rng) -> [Command; 4] {
    let (name, address, software) = ("test".to_owned(), "192.0.2.11:7400".to_owned(), "0".to_owned());
    let max_version = LATEST_VERSION;
    let founder_member =
        NewMember { name: name.clone(), address: address.clone(), software: software.clone(), max_version };
    let start =
        ProcessStart { public: Vec::new(), incarnation: INCARNATION, address, software, max_version, at };
    let secret = Secret::from(rng.vec(32));
    [
        Command::CreateCluster(CreateCluster {
            name,
            id: ClusterId([1; 16]),
            founder: NODE,
            founder_member,
            founder_key: KeyHash::default(),
            ca: Ca { certificate: Vec::new(), key: Secret::default() },
            at,
        }),
        Command::Incarnate { node: NODE, expected: Incarnation(0), start },
        Command::SetClusterVersion(LATEST_VERSION),
        Command::RotateCookieSecret(RotateCookieSecret { expected_version: 0, secret, at }),
    ]
}

/// Returns the entry that starts a new epoch of every segment.
pub fn assign_all(state: &State, at: Millis) -> Command {
    Command::Assign(Assign {
        segments: Segment::all().map(|segment| (segment, state.segment(segment).epoch)).collect(),
        to: NODE,
        incarnation: INCARNATION,
        standby: None,
        cause: Cause::Moved,
        at,
        takeover: None,
    })
}

pub fn guard(state: &State, segment: Segment) -> Guard {
    Guard { segment, epoch: state.segment(segment).epoch, incarnation: INCARNATION }
}

/// Shows the steps of a change without their messages, keys and selectors.
pub struct Outline<'a>(pub &'a Change);

impl fmt::Display for Outline<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.steps.iter().try_for_each(|step| match step {
            Step::Establish(record) => {
                let children: Vec<_> = record.children.iter().map(|child| child.spi_in).collect();
                write!(f, "Establish({}, {:?}, {children:?}) ", record.peer_id, record.inner_addresses)
            }
            Step::AddIke(record) => write!(f, "AddIke({}, {:?}) ", record.spi, record.phase),
            Step::AddChild(child) => write!(f, "AddChild({}) ", child.spi_in),
            Step::Requested(request) => write!(f, "Requested({}) ", variant(&request.purpose)),
            Step::Responded { .. } | Step::RekeyCollision { .. } | Step::SetKeys(..) => {
                write!(f, "{} ", variant(step))
            }
            _ => write!(f, "{step:?} "),
        })
    }
}

fn variant(value: &dyn fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}
