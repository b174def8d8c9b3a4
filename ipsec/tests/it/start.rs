//! The initiator role. Both sides are engines: one gateway initiates, or both do at once.

use std::net::{IpAddr, SocketAddr};

use crypto::Secret;
use crypto::cipher::Cipher;
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::datagram::Datagram;
use ipsec::ike::{DropReason, Event, SaCommand, StartTrigger};
use ipsec::limits;
use ipsec::policy::*;
use ipsec::record::{CloseReason, Phase, Side};
use ipsec::types::*;
use ipsec::wire::{ExchangeType, Header, Notify, NotifyType, Payloads};

use crate::ca::{Ca, Key};
use crate::certificates::{credential, revoke, trusting, trusting_with_crls};
use crate::children::{add_child, names};
use crate::common::crafted;
use crate::common::lab::{Lab, aead, client_config, net, policy};

pub const NAME: &str = "branch";
const LYON: &str = "192.0.2.1";
pub const PARIS: &str = "198.51.100.40";
/// The address to which the NAT, if enabled, translates Lyon's address.
const OUTSIDE: &str = "203.0.113.9";

/// Two clusters, each with a protected network, and the link between them.
pub struct Sites {
    pub lyon: Lab,
    pub paris: Lab,
    nat: bool,
    /// Drops all datagrams.
    pub cut: bool,
}

fn site(us: (&str, &str, &str), them: (&str, &str, &str), start: Start) -> Gateway {
    let mut gateway = policy();
    let connection = &mut gateway.connections[0];
    connection.name = NAME.into();
    connection.local_id = Identity::parse(us.1);
    connection.remote_address = them.0.parse::<IpAddr>().unwrap().into();
    connection.remote_id = IdPattern(them.1.into()).into();
    connection.pools.clear();
    connection.start = start;
    connection.children[0].local_ts = vec![Selector::network(net(us.2))];
    connection.children[0].remote_ts = vec![Selector::network(net(them.2))];
    gateway.addresses = vec![us.0.parse().unwrap()];
    gateway
}

impl Sites {
    pub fn new(lyon: Start, paris: Start) -> Sites {
        Sites::with(lyon, paris, |_, _| {})
    }

    /// `shape` changes the configurations of Lyon and Paris.
    pub fn with(lyon: Start, paris: Start, shape: impl FnOnce(&mut Gateway, &mut Gateway)) -> Sites {
        let ends = [(LYON, "lyon", "10.10.0.0/24"), (PARIS, "paris", "10.20.0.0/16")];
        let (mut here, mut there) = (site(ends[0], ends[1], lyon), site(ends[1], ends[0], paris));
        shape(&mut here, &mut there);
        let segment = Segment::of_connection(NAME);
        let (lyon, paris) = (Lab::of(here, segment, 1), Lab::of(there, segment, 2));
        Sites { lyon, paris, nat: false, cut: false }
    }

    /// Like `with`, where only Lyon initiates.
    pub fn initiating(shape: impl FnOnce(&mut Gateway, &mut Gateway)) -> Sites {
        Sites::with(Start::Always, Start::None, shape)
    }

    /// Runs the initial exchanges, and asserts that they succeed.
    pub fn connect(mut self) -> Sites {
        self.pass(0);
        self.assert_one();
        self
    }

    /// Advances the time, and exchanges messages until both sides are idle.
    pub fn pass(&mut self, millis: u64) {
        let mut to_paris = self.lyon.sleep(millis);
        let mut to_lyon = self.paris.sleep(millis);
        for _ in 0..64 {
            if self.cut || to_paris.is_empty() && to_lyon.is_empty() {
                return;
            }
            let (for_paris, for_lyon) = (std::mem::take(&mut to_paris), std::mem::take(&mut to_lyon));
            for datagram in for_paris {
                to_lyon.extend(self.paris.deliver(&self.translated(datagram).reversed()));
            }
            for datagram in for_lyon {
                to_paris.extend(self.lyon.deliver(&self.translated(datagram).reversed()));
            }
            to_paris.extend(self.lyon.sleep(0));
            to_lyon.extend(self.paris.sleep(0));
        }
        panic!("the exchange does not terminate");
    }

    /// Makes Lyon initiate.
    pub fn start(&mut self, trigger: StartTrigger) {
        assert!(self.lyon.engine(|endpoint, ctx| endpoint.start(NAME, trigger, ctx)));
        self.pass(0);
    }

    /// Advances the time in small steps, so that each timer fires on time.
    pub fn pass_in_steps(&mut self, millis: u64) {
        (0..millis / 500).for_each(|_| self.pass(500));
    }

    fn translated(&self, datagram: Datagram) -> Datagram {
        let (inside, outside): (IpAddr, IpAddr) = (LYON.parse().unwrap(), OUTSIDE.parse().unwrap());
        let change = |end: SocketAddr| match end.ip() {
            ip if self.nat && ip == inside => SocketAddr::new(outside, end.port()),
            ip if self.nat && ip == outside => SocketAddr::new(inside, end.port()),
            _ => end,
        };
        Datagram::new(change(datagram.local), change(datagram.peer), datagram.octets)
    }

    /// Asserts that both sides have exactly one IKE SA, with the same Child SAs and keys.
    pub fn assert_one(&self) {
        assert_eq!((self.lyon.records.len(), self.paris.records.len()), (1, 1), "no leftover records");
        let (ours, theirs) = (self.lyon.only(), self.paris.only());
        assert_eq!((ours.spis(), &ours.keys), (theirs.spis(), &theirs.keys));
        assert_eq!(ours.initiator, theirs.initiator.other());
        assert!(!ours.children.is_empty() && ours.children.len() == theirs.children.len());
        for (ours, theirs) in ours.children.iter().zip(&theirs.children) {
            assert_eq!((ours.spi_in, ours.spi_out), (theirs.spi_out, theirs.spi_in));
            assert_eq!(
                (&ours.keys.encr_in, &ours.keys.encr_out),
                (&theirs.keys.encr_out, &theirs.keys.encr_in)
            );
            assert_eq!((&ours.local_ts, &ours.remote_ts), (&theirs.remote_ts, &theirs.local_ts));
        }
    }

    pub fn failures(&self) -> Vec<(&'static str, Option<NotifyType>)> {
        let failure = |event: &Event| match event {
            Event::StartFailed { reason, notify, .. } => Some((*reason, *notify)),
            _ => None,
        };
        self.lyon.events.iter().filter_map(failure).collect()
    }
}

//= test ES-29
#[test]
fn only_side_behind_nat_sends_keepalives_while_sa_exists() {
    let mut sites = Sites::new(Start::None, Start::None);
    sites.nat = true;
    sites.paris.gateway.connections[0].remote_address = RemoteAddress::default();
    assert!(sites.lyon.engine(|endpoint, ctx| endpoint.start(NAME, StartTrigger::Administrator, ctx)));
    sites.pass_in_steps(2 * limits::KEEPALIVE_INTERVAL_MS + 2_000);
    assert_eq!(sites.lyon.keepalives, [SocketAddr::new(PARIS.parse().unwrap(), 4500); 3]);
    sites.lyon.take_over();
    sites.pass(1_000);
    assert_eq!(sites.lyon.keepalives.len(), 4, "a new owner does not wait for the interval");
    let spi = sites.lyon.only().spi;
    sites.lyon.submit(SaCommand::Terminate(spi));
    sites.pass_in_steps(2 * limits::KEEPALIVE_INTERVAL_MS);
    assert_eq!((sites.lyon.keepalives.len(), sites.paris.keepalives.len()), (4, 0));
}

//= test IK-42
//= test CL-45
#[test]
fn start_always_connects_and_rekeys() {
    let mut sites = Sites::new(Start::Always, Start::None).connect();
    let record = sites.lyon.only();
    assert_eq!((record.initiator, record.segment()), (Side::Us, Segment::of_connection(NAME)));
    assert_eq!(record.children[0].spi_in.segment(), record.segment());
    assert!(sites.lyon.events.iter().any(|event| matches!(event, Event::Up { initiator: Side::Us, .. })));
    for ike in [true, false] {
        sites.lyon.submit(sites.lyon.rekey(ike));
        sites.pass(0);
        sites.assert_one();
    }
    sites.paris.submit(sites.paris.ike_rekey());
    sites.pass(0);
    sites.assert_one();
    // An idle tunnel causes only liveness checks.
    sites.pass_in_steps(60_000);
    sites.assert_one();
}

/// Certificates on both sides make IKE_AUTH several packets.
//= test IK-53
//= test IK-106
#[test]
fn initiator_authenticates_with_fragmented_certificates() {
    let root = Ca::root("Corp");
    let middle = root.intermediate("Sites", |_| {});
    let with_certificates = |lyon: &mut Gateway, paris: &mut Gateway| {
        for (gateway, name) in [(lyon, "lyon"), (paris, "paris")] {
            let mut own = middle.issue(name, &[name], Key::Rsa);
            own.certificate.push_str(&middle.certificate);
            gateway.connections[0].local_auth = Auth::Certificate(credential(&own));
            gateway.connections[0].remote_auth = Auth::Certificate(trusting(&root));
        }
    };
    let sites = Sites::initiating(with_certificates).connect();
    assert!(sites.lyon.sent.len() > 2, "IKE_AUTH is longer than a packet");

    // Paris authenticates with a pre-shared key, but Lyon requires a certificate.
    let by_key = |lyon: &mut Gateway, paris: &mut Gateway| {
        with_certificates(lyon, paris);
        paris.connections[0].local_auth = Auth::Psk;
    };
    let mut sites = Sites::initiating(by_key);
    sites.pass(0);
    assert_eq!(sites.failures(), [("the authentication method does not match the configuration", None)]);
    assert!(sites.lyon.records.is_empty() && sites.paris.records.is_empty(), "both sides removed the SA");
}

/// With certificates, any responder that matches `remote.id` is accepted, even if both sides initiate. Others are
/// refused.
//= test IK-42
//= test CL-46
#[test]
fn wildcard_remote_id_accepts_matching_responder() {
    let root = Ca::root("Corp");
    let with_pattern = |pattern: &'static str| {
        let root = &root;
        move |lyon: &mut Gateway, paris: &mut Gateway| {
            for (gateway, name) in [(lyon, "lyon.example.org"), (paris, "paris.example.org")] {
                let connection = &mut gateway.connections[0];
                connection.local_id = Identity::parse(name);
                connection.remote_id = IdPattern(pattern.into()).into();
                connection.local_auth = Auth::Certificate(credential(&root.issue(name, &[name], Key::P256)));
                connection.remote_auth = Auth::Certificate(trusting(root));
            }
        }
    };
    for paris in [Start::None, Start::Always] {
        let mut sites = Sites::with(Start::Always, paris, with_pattern("*.example.org"));
        sites.pass_in_steps(5_000);
        sites.assert_one();
        assert_eq!(sites.lyon.only().peer_id, Identity::parse("paris.example.org"));
        assert_eq!(sites.paris.only().peer_id, Identity::parse("lyon.example.org"));
        let survivor = sites.lyon.only().spi;
        sites.pass_in_steps(30_000);
        assert_eq!(sites.lyon.only().spi, survivor);
    }
    let mut sites = Sites::initiating(with_pattern("l*.example.org"));
    sites.pass(0);
    assert_eq!(sites.failures(), [("the responder's identity does not match remote.id", None)]);

    let mut by_key = Sites::new(Start::Always, Start::None).lyon.gateway.clone();
    by_key.connections[0].remote_id = IdPattern("*".into()).into();
    assert!(by_key.connections[0].initiation_target().is_err(), "a wildcard selects no pre-shared key");
}

//= test IK-21
//= test IK-23
#[test]
fn initiator_retries_with_cookie_and_group() {
    let other = IkeProposal::new(aead(Cipher::AesGcm256), Prf::HmacSha256, Group::Ecp384);
    let mut sites = Sites::initiating(|lyon, _| lyon.connections[0].ike.insert(0, other));
    for number in 0..limits::HALF_OPEN_BEFORE_COOKIE {
        let (_, first) = sites.paris.client(ipsec::client::Config {
            local: SocketAddr::new(LYON.parse().unwrap(), 1_000),
            ..client_config(&format!("flood{number}"))
        });
        sites.paris.deliver(&first[0]);
    }
    sites.pass(0);
    sites.assert_one();
    assert_eq!(sites.lyon.only().suite.group, Group::Curve25519);

    // INVALID_KE_PAYLOAD arrives twice, as after a retransmission.
    let mut sites = Sites::initiating(|lyon, _| lyon.connections[0].ike.insert(0, other));
    let first = sites.lyon.sleep(0);
    let refusal = sites.paris.deliver(&first[0].reversed())[0].reversed();
    assert_eq!(sites.lyon.deliver_all(&[refusal.clone(), refusal]).len(), 1);
    sites.pass(limits::RETRANSMIT_FIRST_MS);
    assert!(sites.failures().is_empty(), "{:?}", sites.failures());
    sites.assert_one();
}

//= test IK-28
#[test]
fn initiator_behind_nat_switches_to_port_4500() {
    let mut sites = Sites::initiating(|_, paris| {
        paris.connections[0].remote_address = OUTSIDE.parse::<IpAddr>().unwrap().into();
    });
    sites.nat = true;
    sites.pass(0);
    sites.assert_one();
    let (ours, theirs) = (sites.lyon.only().path, sites.paris.only().path);
    assert!(ours.we_behind_nat && !ours.peer_behind_nat && ours.encapsulates(), "{ours:?}");
    assert!(theirs.peer_behind_nat && !theirs.we_behind_nat && theirs.encapsulates(), "{theirs:?}");
    let mut direct = Sites::new(Start::Always, Start::None);
    direct.pass(0);
    assert!(!direct.lyon.only().path.encapsulates() && direct.lyon.only().path.local.port() == 500);
}

/// The delays grow, and failed attempts leave no records.
#[test]
fn refused_initiator_backs_off() {
    let wrong = Secret::from(b"not the shared secret".to_vec());
    let mut sites = Sites::initiating(|_, paris| paris.secrets[0].psk = wrong);
    let mut attempts = Vec::new();
    for _ in 0..400 {
        sites.pass(250);
        if sites.failures().len() > attempts.len() {
            attempts.push(sites.lyon.now);
        }
    }
    let refused = ("the peer refused IKE_AUTH", Some(NotifyType::AUTHENTICATION_FAILED));
    assert!(sites.failures().iter().all(|failure| *failure == refused), "{:?}", sites.failures());
    let waits: Vec<u64> = attempts.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!((5..9).contains(&waits.len()) && waits[..5].is_sorted(), "{waits:?}");
    assert!(waits.iter().all(|wait| *wait <= limits::START_WAIT_MS_MAX + 250));
    assert!(sites.lyon.records.is_empty() && sites.paris.records.is_empty());

    // A configuration change resets the backoff.
    sites.paris.gateway.secrets = policy().secrets;
    sites.lyon.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
    sites.pass(0);
    sites.assert_one();
}

#[test]
fn no_proposal_and_timeout_are_reported() {
    let other = IkeProposal::new(aead(Cipher::AesGcm256), Prf::HmacSha512, Group::Ecp384);
    let mut sites = Sites::initiating(|lyon, _| lyon.connections[0].ike = vec![other]);
    sites.pass(0);
    let refused = ("the peer refused IKE_SA_INIT", Some(NotifyType::NO_PROPOSAL_CHOSEN));
    assert_eq!(sites.failures(), [refused]);

    let mut sites = Sites::new(Start::Always, Start::None);
    sites.cut = true;
    sites.pass_in_steps(30_000);
    assert_eq!(sites.failures(), [("the peer does not answer", None)]);
    sites.cut = false;
    sites.pass_in_steps(limits::START_WAIT_MS_MAX);
    sites.assert_one();
}

/// The owner fails after sending IKE_SA_INIT, before committing IKE_AUTH, after committing it, and after the peer has
/// answered it. A committed request is retransmitted unchanged.
//= test CL-47
#[test]
fn takeover_during_initiation_yields_one_sa() {
    for moment in 0..4 {
        let mut sites = Sites::new(Start::Always, Start::None);
        let first = sites.lyon.sleep(0);
        let answer = sites.paris.deliver(&first[0].reversed());
        let mut request = Vec::new();
        match moment {
            0 => {}
            1 => {
                // Decided, and lost before it was committed.
                sites.lyon.hold = true;
                assert!(sites.lyon.deliver(&answer[0].reversed()).is_empty());
                sites.lyon.hold = false;
            }
            _ => {
                request = sites.lyon.deliver(&answer[0].reversed());
                assert_eq!(sites.lyon.records.values().next().unwrap().phase, Phase::Connecting);
                if moment == 3 {
                    sites.paris.deliver(&request[0].reversed());
                    assert_eq!(sites.paris.records.len(), 1);
                }
            }
        }
        sites.lyon.take_over();
        if moment > 1 {
            let again = sites.lyon.sleep(limits::RETRANSMIT_FIRST_MS);
            assert_eq!(again, request, "the same octets");
            let auth_response = sites.paris.deliver(&again[0].reversed());
            sites.lyon.deliver(&auth_response[0].reversed());
        }
        sites.pass_in_steps(5_000);
        sites.assert_one();
    }
}

/// Checks both rules: neither side treats the other's IKE SA as a reconnection, and both delete the same one.
//= test CL-46
#[test]
fn simultaneous_initiation_leaves_one_sa() {
    for late in [false, true] {
        let mut sites = Sites::new(Start::Always, Start::Always);
        if late {
            // Lyon's IKE SA is established before the IKE_AUTH that Paris built earlier arrives.
            let theirs = sites.paris.sleep(0);
            let answer = sites.lyon.deliver(&theirs[0].reversed());
            let request = sites.paris.deliver(&answer[0].reversed());
            let ours = sites.lyon.sleep(0);
            let answer = sites.paris.deliver(&ours[0].reversed());
            let auth = sites.lyon.deliver(&answer[0].reversed());
            let auth_response = sites.paris.deliver(&auth[0].reversed());
            sites.lyon.deliver(&auth_response[0].reversed());
            let auth_response = sites.lyon.deliver(&request[0].reversed());
            sites.paris.deliver(&auth_response[0].reversed());
            assert_eq!((sites.lyon.records.len(), sites.paris.records.len()), (2, 2), "both IKE SAs exist");
        }
        sites.pass_in_steps(5_000);
        sites.assert_one();
        let survivor = sites.lyon.only().spi;
        sites.pass_in_steps(30_000);
        sites.assert_one();
        assert_eq!(sites.lyon.only().spi, survivor, "the surviving SA is stable");
    }
}

#[test]
fn closed_connection_restarts_by_start_policy() {
    for start in [Start::Always, Start::Trap, Start::None] {
        let mut sites = Sites::new(start, Start::None);
        let trigger = if start == Start::None { StartTrigger::Administrator } else { StartTrigger::Packet };
        sites.pass_in_steps(3_000);
        assert_eq!(sites.lyon.records.is_empty(), start != Start::Always, "{start:?}");
        sites.start(trigger);
        sites.assert_one();
        sites.pass_in_steps(limits::START_STABLE_MS);
        let ended = sites.paris.only().spi;
        sites.paris.submit(SaCommand::Terminate(ended));
        sites.pass(0);
        assert_eq!(sites.lyon.records.is_empty(), start != Start::Always, "{start:?}");
        if start != Start::Always {
            sites.pass_in_steps(3_000);
            assert!(sites.lyon.records.is_empty(), "{start:?}: not initiated without a trigger");
            sites.start(trigger);
        }
        sites.assert_one();
        assert_ne!(sites.paris.only().spi, ended);
    }
}

/// A packet does not bypass the backoff after a failure; an administrator's request does.
#[test]
fn trapped_packets_respect_backoff_after_failure() {
    let wrong = Secret::from(b"not the shared secret".to_vec());
    let mut sites = Sites::with(Start::Trap, Start::None, |_, paris| paris.secrets[0].psk = wrong);
    let mut initiate = |after_ms, trigger, failures| {
        sites.pass_in_steps(after_ms);
        sites.start(trigger);
        assert_eq!(sites.failures().len(), failures, "{trigger:?}");
    };
    initiate(0, StartTrigger::Packet, 1);
    initiate(0, StartTrigger::Packet, 1);
    initiate(0, StartTrigger::Administrator, 2);
    initiate(500, StartTrigger::Packet, 2);
    initiate(10_000, StartTrigger::Packet, 3);
    assert!(!sites.lyon.engine(|endpoint, ctx| endpoint.start("lille", StartTrigger::Administrator, ctx)));
}

/// IKE_AUTH creates the first Child SA and the others follow. One that the peer deletes is created again.
#[test]
fn every_child_of_the_connection_comes_up() {
    let both = |lyon: &mut Gateway, paris: &mut Gateway| {
        add_child(lyon, "10.11.0.0/24", "10.21.0.0/16");
        add_child(paris, "10.21.0.0/16", "10.11.0.0/24");
    };
    let mut sites = Sites::initiating(both);
    sites.pass_in_steps(1_000);
    sites.assert_one();
    assert_eq!(names(&sites), ["net", "voice"]);
    let record = sites.paris.only();
    sites.paris.submit(SaCommand::TerminateChild(record.spi, record.children[0].spi_in));
    sites.pass_in_steps(1_500);
    assert_eq!(names(&sites), ["voice", "net"]);
    assert_eq!(sites.lyon.only().spis(), record.spis(), "on the same IKE SA");

    // The peer refuses the second child. It is retried periodically, and the first one works.
    let mut sites = Sites::initiating(|lyon, _| {
        add_child(lyon, "10.11.0.0/24", "10.21.0.0/16");
    });
    sites.pass_in_steps(60_000);
    sites.assert_one();
    let refused = ("the peer refused an additional child SA", Some(NotifyType::TS_UNACCEPTABLE));
    assert!(sites.failures().iter().all(|failure| *failure == refused));
    assert!((3..10).contains(&sites.failures().len()), "{}", sites.failures().len());
}

/// Some peers create Child SAs only in IKE_AUTH. The test forges NO_ADDITIONAL_SAS with the keys of Paris.
//= test IK-79
#[test]
fn no_additional_sas_restarts_connection() {
    let mut sites = Sites::new(Start::Always, Start::None);
    sites.pass(0);
    sites.pass_in_steps(limits::START_STABLE_MS);
    let record = sites.paris.only();
    let end = sites.paris.command(SaCommand::TerminateChild(record.spi, record.children[0].spi_in));
    let ended = sites.lyon.deliver(&end[0].reversed());
    sites.paris.deliver(&ended[0].reversed());
    let request = sites.lyon.sleep(0);
    assert_eq!(request.len(), 1, "a new child");
    sites.paris.deliver(&request[0].reversed());

    let header = Header::peek(&request[0].octets).unwrap();
    let no = Payloads::default().with(Notify::bare(NotifyType::NO_ADDITIONAL_SAS));
    let refusal = crafted::seal_as_gateway(&mut sites.paris, header.exchange, (true, header.message_id), no);
    let over = sites.lyon.deliver(&refusal);
    let bye = sites.paris.deliver(&over[0].reversed());
    sites.lyon.deliver(&bye[0].reversed());
    sites.pass(0);
    sites.assert_one();
    assert_ne!(sites.paris.only().spi, record.spi);
}

/// Revoking the responder's certificate closes the tunnel, and later attempts report the reason.
//= test RV-5
#[test]
fn revoked_responder_is_disconnected() {
    let root = Ca::root("Corp");
    let own = root.issue_numbered("paris", &["paris"], 7);
    let mut sites = Sites::initiating(|lyon, paris| {
        lyon.connections[0].remote_auth = Auth::Certificate(trusting_with_crls(&root, lyon));
        paris.connections[0].local_auth = Auth::Certificate(credential(&own));
    })
    .connect();
    revoke(&sites.lyon, &root, &[7], 0);
    sites.lyon.engine(|endpoint, ctx| endpoint.check_certificates(ctx));
    sites.pass_in_steps(5_000);
    assert!(sites.lyon.records.values().all(|record| record.phase != Phase::Established));
    assert!(sites.failures().contains(&("a revoked certificate", None)), "{:?}", sites.failures());
}

/// The responder has the keys although it has not authenticated, so each of its requests would be a commit (I11).
#[test]
fn responder_that_failed_to_authenticate_is_served_no_request() {
    let mut sites = Sites::initiating(|lyon, _| {
        lyon.connections[0].remote_auth = Auth::Certificate(trusting(&Ca::root("Corp")))
    });
    let mut to_paris = sites.lyon.sleep(0);
    for _ in 0..2 {
        let to_lyon = sites.paris.deliver(&to_paris[0].reversed());
        to_paris = sites.lyon.deliver(&to_lyon[0].reversed());
    }
    let before = sites.lyon.records.clone();
    let phases: Vec<Phase> = before.values().map(|record| record.phase).collect();
    assert_eq!(phases, [Phase::Closing { why: CloseReason::NotAuthentic }]);
    let first = (false, MessageId(0));
    let request =
        crafted::seal_as_gateway(&mut sites.paris, ExchangeType::INFORMATIONAL, first, Payloads::default());
    assert!(sites.lyon.deliver(&request).is_empty());
    assert_eq!((&sites.lyon.drops[..], &sites.lyon.records), (&[DropReason::NotAuthenticated][..], &before));
}
