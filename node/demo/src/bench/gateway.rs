//! An in-memory gateway engine with its replicated state, connected directly to the built-in client. Measures the cost
//! of connecting without disks, links or sockets.
//!
//! ```text
//!   Client ─ request ─> Endpoint ─ Commit ─> State::apply ─> replies ─> Client ─ ...      until the tunnel is up
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use crypto::rng::{OsRng, Rng};
use ipsec::client::{self, Certificates, Client, Output, User};
use ipsec::datagram::Datagram;
use ipsec::ike::{Action, Context, Endpoint};
use ipsec::record::{Guard, IkeRecord};
use ipsec::types::{Epoch, Incarnation, Millis, Segment};
use node_config::{self as config, GatewaySource};
use node_daemon::segment::view::{AddressReservations, SegmentView};
use node_datapath::{DatapathHandle, prepare};
use node_io::clock::{Clock, SystemClock};
use raft::cluster::{FOUNDER, commit_without_log};
use raft_state::{
    Assign, Ca, Cause, ClusterId, Command, CreateCluster, KeyHash, NewMember, ProcessStart,
    RotateCookieSecret, State, supported_version,
};

use super::results::timed;

const SEGMENT: Segment = Segment(1);
const INCARNATION: Incarnation = Incarnation(1);

/// Maximum round trips of a connection attempt. EAP takes seven.
const ROUNDS_MAX: usize = 32;

const FIRST_PORT: u16 = 5_000;

/// A client's configuration and credentials.
#[derive(Clone, Debug)]
pub struct TestClient {
    pub config: client::Config,
    pub certificates: Certificates,
    pub user: Option<User>,
}

/// A connected client, and the CPU time that each side spent on connecting.
#[derive(Debug)]
pub struct Connected {
    pub client: Client,
    pub gateway_time: Duration,
    pub client_time: Duration,
}

#[derive(Debug)]
pub struct Gateway {
    env: EngineEnv,
    endpoint: Endpoint,
    /// The port of the latest client.
    last_port: u16,
}

/// The engine's inputs.
#[derive(Debug)]
struct EngineEnv {
    state: Arc<State>,
    policy: ipsec::policy::Gateway,
    promised: AddressReservations,
    /// A datapath handle without workers; no packets are processed.
    worker: DatapathHandle,
}

impl Gateway {
    /// Creates a single-node cluster that owns one segment and has this configuration.
    pub fn new(source: &GatewaySource) -> Result<Gateway, String> {
        let first_error = |diagnostics: Vec<config::Diagnostic>| {
            diagnostics
                .first()
                .map_or_else(String::new, |mistake| format!("invalid configuration: {}", mistake.text))
        };
        let policy = config::compile(source, 1).map_err(first_error)?;
        let (worker, ..) = prepare(Vec::new()).map_err(|error| error.to_string())?;
        let mut state = State::default();
        for command in bootstrap_commands(SystemClock.utc()) {
            let index = state.applied().max(FOUNDER.0) + 1;
            state.apply(index, &command).result.map_err(|refusal| refusal.to_string())?;
        }
        let env =
            EngineEnv { state: Arc::new(state), policy, promised: AddressReservations::default(), worker };
        let epoch = env.state.segment(SEGMENT).epoch;
        let guard = Guard { segment: SEGMENT, epoch, incarnation: INCARNATION };
        let endpoint = env.with_context(|ctx| Endpoint::new(guard, ctx));
        Ok(Gateway { env, endpoint, last_port: FIRST_PORT })
    }

    /// Runs all exchanges until the client has a Child SA, or returns a description of the failure.
    pub fn connect(&mut self, test_client: &TestClient) -> Result<Connected, String> {
        let TestClient { mut config, certificates, user } = test_client.clone();
        // A login from the port of an earlier one would replace it.
        self.last_port = self.last_port.checked_add(1).unwrap_or(FIRST_PORT);
        config.local_nat_t.set_port(self.last_port);
        let now = SystemClock.now();
        let ((mut client, Output { datagrams, .. }), setup) =
            timed(1, || Client::with_certificates(config, certificates, now, &mut OsRng));
        if let Some(user) = user {
            client.log_in_as(user);
        }
        let (mut gateway_time, mut client_time) = (Duration::ZERO, setup.took);
        let mut requests = datagrams;
        for _ in 0..ROUNDS_MAX {
            let (replies, spent) = timed(1, || self.respond(&requests));
            gateway_time += spent.took;
            let replies = replies?;
            let (next_requests, spent) = timed(1, || deliver_replies(&mut client, &replies));
            client_time += spent.took;
            requests = next_requests;
            if let Some(end) = client.ended() {
                return Err(format!("no connection: {end:?}"));
            }
            if client.is_up() && !client.children().is_empty() {
                return Ok(Connected { client, gateway_time, client_time });
            }
            if requests.is_empty() {
                break;
            }
        }
        Err("no connection: the exchange stalled".to_owned())
    }

    /// Returns the gateway's IKE SAs.
    pub fn records(&self) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.env.state.records()
    }

    fn respond(&mut self, requests: &[Datagram]) -> Result<Vec<Datagram>, String> {
        let mut replies = Vec::new();
        for request in requests {
            let request = request.reversed();
            match self.env.with_context(|ctx| self.endpoint.handle(&request, ctx)) {
                // More fragments of the message follow.
                Action::Wait | Action::Keepalive(_) | Action::Notice(_) | Action::Resolve(_) => {}
                Action::Send { datagrams, .. } => replies.extend(datagrams),
                Action::Commit(decision) => {
                    let spi = decision.change.spi;
                    let state = Arc::make_mut(&mut self.env.state);
                    let index = state.applied() + 1;
                    let opened = commit_without_log(state, index, decision.change, decision.replies);
                    replies.extend(opened.map_err(|refusal| refusal.to_string())?);
                    self.env.with_context(|ctx| self.endpoint.committed(spi, ctx));
                }
                Action::Drop(reason) => {
                    return Err(format!("the gateway dropped the request: {}", reason.label()));
                }
                Action::QuerySilence(_) => return Err("the benchmark limits no logins".to_owned()),
                Action::AwaitCrls(_) => return Err("the benchmark has no CRL server".to_owned()),
                Action::QueryRadius(_) => return Err("the benchmark has no RADIUS server".to_owned()),
            }
        }
        Ok(replies)
    }
}

impl EngineEnv {
    /// Calls `run` with an engine context for the current state.
    fn with_context<T>(&self, run: impl FnOnce(&mut Context<'_>) -> T) -> T {
        let EngineEnv { state, policy, promised: reservations, worker } = self;
        let requested = &HashMap::new();
        let view = SegmentView {
            state: state.clone(),
            segment: SEGMENT,
            reservations,
            requested,
            worker,
            monitor: None,
            clock: None,
            usage: None,
            own: None,
            is_congested: false,
            throttle: None,
            quotas: None,
        };
        let (now, utc) = (SystemClock.now(), SystemClock.utc());
        run(&mut Context { now, utc, rng: &mut OsRng, gateway: policy, view: &view })
    }
}

/// Passes replies to the client and returns its next requests. Rejected datagrams are ignored.
fn deliver_replies(client: &mut Client, replies: &[Datagram]) -> Vec<Datagram> {
    let now = SystemClock.now();
    let answers = replies.iter().filter_map(|reply| client.handle(&reply.reversed(), now, &mut OsRng).ok());
    answers.flat_map(|output| output.datagrams).collect()
}

/// Returns the log entries that `pontoon init` and a node's first start produce.
fn bootstrap_commands(at: Millis) -> [Command; 4] {
    let (address, software) = ("127.0.0.1:7400".to_owned(), env!("CARGO_PKG_VERSION").to_owned());
    let max_version = supported_version();
    let founder_member = NewMember {
        name: "bench".to_owned(),
        address: address.clone(),
        software: software.clone(),
        max_version,
    };
    [
        Command::CreateCluster(CreateCluster {
            name: "bench".to_owned(),
            id: ClusterId([1; 16]),
            founder: FOUNDER,
            founder_member,
            founder_key: KeyHash::default(),
            ca: Ca { certificate: Vec::new(), key: Secret::default() },
            at,
        }),
        Command::Incarnate {
            node: FOUNDER,
            expected: Incarnation(0),
            start: ProcessStart {
                public: Vec::new(),
                incarnation: INCARNATION,
                address,
                software,
                max_version,
                at,
            },
        },
        Command::Assign(Assign {
            segments: vec![(SEGMENT, Epoch(0))],
            to: FOUNDER,
            incarnation: INCARNATION,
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
