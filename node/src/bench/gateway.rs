//! The gateway's engine with its replicated state in memory, and our own client on the other side of no network: what
//! connects cost without disks, links and sockets.
//!
//! ```text
//!   Client ─ request ─> Endpoint ─ Commit ─> State::apply ─> replies ─> Client ─ ...      until there is a tunnel
//! ```

use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use crypto::rng::{OsRng, Rng};
use ipsec::client::{self, Certificates, Client, Output, User};
use ipsec::datagram::Datagram;
use ipsec::ike::{Context, Endpoint, Verdict};
use ipsec::record::{Guard, IkeRecord};
use ipsec::types::{Epoch, Incarnation, Millis, Segment};
use raft::cluster::{FOUNDER, commit_alone};
use raft::state::{
    Assign, Authority, Cause, ClusterId, Command, CreateCluster, KeyHash, NewMember, RotateCookieSecret,
    Start, State, speaks,
};

use super::results::lap;
use crate::config::{self, GatewaySource};
use crate::datapath::{Handle, prepare};
use crate::io::clock::{Clock, SystemClock};
use crate::segment::view::{Promised, SegmentView};

const SEGMENT: Segment = Segment(1);
const RUNNING: Incarnation = Incarnation(1);

/// Rounds of messages after which a connect comes to nothing: EAP takes seven.
const ROUNDS_MAX: usize = 32;

/// Who connects, and with what.
#[derive(Clone, Debug)]
pub struct Guest {
    pub config: client::Config,
    pub certificates: Certificates,
    pub user: Option<User>,
}

/// A client that has a tunnel, and the processor time that both sides have spent on it.
#[derive(Debug)]
pub struct Connected {
    pub client: Client,
    pub by_gateway: Duration,
    pub by_client: Duration,
}

#[derive(Debug)]
pub struct Gateway {
    world: World,
    endpoint: Endpoint,
}

/// What the engine reads.
#[derive(Debug)]
struct World {
    state: Arc<State>,
    policy: ipsec::policy::Gateway,
    promised: Promised,
    /// Without a worker: nobody is asked about packets.
    worker: Handle,
}

impl Gateway {
    /// A cluster of one node that owns one segment and has this configuration.
    pub fn new(source: &GatewaySource) -> Result<Gateway, String> {
        let mistaken = |mistakes: Vec<config::Diagnostic>| {
            mistakes
                .first()
                .map_or_else(String::new, |mistake| format!("its configuration: {}", mistake.text))
        };
        let policy = config::compile(source, 1).map_err(mistaken)?;
        let (worker, ..) = prepare(Vec::new()).map_err(|error| error.to_string())?;
        let mut state = State::default();
        for command in beginning(SystemClock.utc()) {
            let index = state.applied().max(FOUNDER.0) + 1;
            state.apply(index, &command).result.map_err(|refusal| refusal.to_string())?;
        }
        let world = World { state: Arc::new(state), policy, promised: Promised::default(), worker };
        let epoch = world.state.segment(SEGMENT).epoch;
        let guard = Guard { segment: SEGMENT, epoch, incarnation: RUNNING };
        let endpoint = world.tell(|ctx| Endpoint::new(guard, ctx));
        Ok(Gateway { world, endpoint })
    }

    /// From the first request to the last reply. Whatever does not work is told in words.
    pub fn connect(&mut self, guest: &Guest) -> Result<Connected, String> {
        let Guest { config, certificates, user } = guest.clone();
        let now = SystemClock.now();
        let ((mut client, Output { datagrams, .. }), begun) =
            lap(1, || Client::with(config, certificates, now, &mut OsRng));
        if let Some(user) = user {
            client.log_in_as(user);
        }
        let (mut by_gateway, mut by_client) = (Duration::ZERO, begun.took);
        let mut requests = datagrams;
        for _ in 0..ROUNDS_MAX {
            let (replies, spent) = lap(1, || self.answer(&requests));
            by_gateway += spent.took;
            let replies = replies?;
            let (asked, spent) = lap(1, || listen(&mut client, &replies));
            by_client += spent.took;
            requests = asked;
            if let Some(end) = client.ended() {
                return Err(format!("no connection: {end:?}"));
            }
            if client.is_up() && !client.children().is_empty() {
                return Ok(Connected { client, by_gateway, by_client });
            }
            if requests.is_empty() {
                break;
            }
        }
        Err("no connection: neither side goes on".to_owned())
    }

    /// The IKE SAs that there are.
    pub fn records(&self) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.world.state.records()
    }

    fn answer(&mut self, requests: &[Datagram]) -> Result<Vec<Datagram>, String> {
        let mut replies = Vec::new();
        for request in requests {
            let request = turned(request);
            match self.world.tell(|ctx| self.endpoint.handle(&request, ctx)) {
                // The rest of a message in fragments comes next.
                Verdict::Wait => {}
                Verdict::Send { datagrams, .. } => replies.extend(datagrams),
                Verdict::Commit(decision) => {
                    let spi = decision.change.spi;
                    let state = Arc::make_mut(&mut self.world.state);
                    let index = state.applied() + 1;
                    let opened = commit_alone(state, index, decision.change, decision.replies);
                    replies.extend(opened.map_err(|refusal| refusal.to_string())?);
                    self.world.tell(|ctx| self.endpoint.committed(spi, ctx));
                }
                Verdict::Drop(reason) => return Err(format!("the gateway drops it: {}", reason.label())),
                Verdict::Ask(_) => return Err("there is no RADIUS server here".to_owned()),
            }
        }
        Ok(replies)
    }
}

impl World {
    /// Calls the engine with the state as it is.
    fn tell<T>(&self, run: impl FnOnce(&mut Context<'_>) -> T) -> T {
        let World { state, policy, promised, worker } = self;
        let view = SegmentView { state: state.clone(), segment: SEGMENT, promised, worker };
        let (now, utc) = (SystemClock.now(), SystemClock.utc());
        run(&mut Context { now, utc, rng: &mut OsRng, gateway: policy, view: &view })
    }
}

/// What the client answers. A datagram that it does not take changes nothing.
fn listen(client: &mut Client, replies: &[Datagram]) -> Vec<Datagram> {
    let now = SystemClock.now();
    let answers = replies.iter().filter_map(|reply| client.handle(&turned(reply), now, &mut OsRng).ok());
    answers.flat_map(|output| output.datagrams).collect()
}

/// As the other side sees it.
fn turned(datagram: &Datagram) -> Datagram {
    Datagram::new(datagram.peer, datagram.local, datagram.octets.clone())
}

/// What `pontoon init` and the first start of a node put into the log.
fn beginning(at: Millis) -> [Command; 4] {
    let (address, software) = ("127.0.0.1:7400".to_owned(), env!("CARGO_PKG_VERSION").to_owned());
    let speaks = speaks();
    let founder_as =
        NewMember { name: "bench".to_owned(), address: address.clone(), software: software.clone(), speaks };
    [
        Command::CreateCluster(CreateCluster {
            name: "bench".to_owned(),
            id: ClusterId([1; 16]),
            founder: FOUNDER,
            founder_as,
            founder_key: KeyHash::default(),
            authority: Authority { certificate: Vec::new(), key: Secret::default() },
            at,
        }),
        Command::Incarnate {
            node: FOUNDER,
            expected: Incarnation(0),
            start: Start { incarnation: RUNNING, address, software, speaks, at },
        },
        Command::Assign(Assign {
            segments: vec![(SEGMENT, Epoch(0))],
            to: FOUNDER,
            incarnation: RUNNING,
            standby: None,
            cause: Cause::Created,
            at,
            takeover: None,
        }),
        Command::RotateCookieSecret(RotateCookieSecret {
            expected_version: 0,
            secret: Secret::from(OsRng.vec(32)),
            at,
        }),
    ]
}
