//! Proves that forwarded frames reach another member. No I/O.
//!
//! ```text
//!   RPC: both nodes learn the other's MAC addresses ─> probe to that address ─> its kernel returns it ─> proven
//!                  ^                                       ^── every 250 ms ──────────────────────────────┤
//!                  └────────────────────────── four probes without a reply, a new address, or a restart ──┘
//! ```
//!
//! A proven path is lossy if it loses probes although no queue delays them. On the outside, the relay then carries its
//! packets. On the inside, a stateful firewall would drop all relayed packets, so the path stays in use.
//!
//! A probe resembles the most demanding forwarded frame: it fills the MTU, and its source address is not the sender's.
//! Only a running daemon's table returns it, and only to a MAC address whose frames that table never forwards. A node of
//! a release without kernel forwarding answers neither the RPC nor a probe.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use crypto::rng::{OsRng, Rng};
use ipsec::types::Incarnation;
use node_io::offload::Sum;
use node_io::packet::TEST_PROTOCOL;
use raft_state::NodeId;

use super::{Ingress, Mac, PerSide, Port};

/// The interval at which `Peers::tick` must be called.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Consecutive probes that may stay unanswered.
const PROBES_MAX: u8 = 4;

/// The probes in each tick after one was lost, to tell within a second whether the loss lasts.
const BURST: u8 = 8;

/// The loss that each side tolerates: one probe in this many. Leaving an outside path costs only CPU time.
const TOLERATED_ONE_IN: PerSide<i32> = PerSide([50, 8]);

/// A path is lossy once it has lost about this many probes more than it may, and until later replies have made up for them.
const EXCESS_LOSSES: i32 = 5;

/// If all replies of a tick take longer, they have waited in a queue, and a loss is that of a saturated link.
const PROMPT: Duration = Duration::from_millis(10);

/// Ticks between two exchanges with a node that has an unproven side.
const EXCHANGE_TICKS: u8 = 4;

/// An outside path that has never worked after this many exchanges is probed at only every `RARE_ATTEMPTS`th. The nodes
/// probably share no link, so a switch floods the probes. The relay carries the packets, which it cannot on every inside.
const FREQUENT_ATTEMPTS: u32 = 60;
const RARE_ATTEMPTS: u32 = 10;

/// The dummy address of RFC 7600 and an address for documentation (RFC 5737). A probe crosses no router.
pub(super) const PROBE_SOURCE: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
const PROBE_DESTINATION: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 254);

/// The minimum length of an Ethernet frame without its check sequence.
pub(super) const FRAME_LEN_MIN: usize = 60;
const ETHERNET_LEN: usize = 14;
const IPV4_LEN: usize = 20;

/// A probe to the MAC address of another member, or its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    pub side: Ingress,
    pub mac: Mac,
    /// A random number for each address of each process, which only that address has received.
    pub nonce: u64,
}

impl Probe {
    pub(super) fn frame(&self, port: &Port) -> Vec<u8> {
        let len = u16::try_from(port.mtu).unwrap_or(u16::MAX);
        let [high, low] = len.to_be_bytes();
        let fixed = [0x45, 0, high, low, 0, 0, 0x40, 0, 1, TEST_PROTOCOL, 0, 0];
        let mut header = [&fixed[..], &PROBE_SOURCE.octets(), &PROBE_DESTINATION.octets()].concat();
        let sum = Sum::default().octets(&header).checksum();
        header[10..12].copy_from_slice(&sum);
        let (ethertype, nonce) = ((libc::ETH_P_IP as u16).to_be_bytes(), self.nonce.to_be_bytes());
        let mut frame = [&self.mac[..], &port.mac, &ethertype, &header, &nonce, &[self.side as u8]].concat();
        frame.resize(FRAME_LEN_MIN.max(ETHERNET_LEN + usize::from(len)), 0);
        frame
    }

    /// Parses a returned probe. Returns `None` for another frame.
    pub fn parse_reply(frame: &[u8]) -> Option<Probe> {
        let (nonce, rest) = frame.get(ETHERNET_LEN + IPV4_LEN..)?.split_first_chunk()?;
        let side = *Ingress::ALL.get(usize::from(*rest.first()?))?;
        Some(Probe { side, mac: frame.get(6..12)?.try_into().ok()?, nonce: u64::from_be_bytes(*nonce) })
    }
}

/// The other members and the state of the path to each.
#[derive(Debug, Default)]
pub struct Peers(BTreeMap<NodeId, Peer>);

#[derive(Debug, Default)]
struct Peer {
    incarnation: Incarnation,
    paths: PerSide<Option<Path>>,
    /// Ticks until the next exchange is allowed.
    exchange_in: u8,
}

#[derive(Clone, Copy, Debug)]
struct Path {
    probe: Probe,
    probes_left: u8,
    /// The exchanges that have found the path idle; `None` once a probe has returned.
    attempts: Option<u32>,
    state: PathState,
    sample: Sample,
    loss: i32,
    is_lossy: bool,
}

/// The probes of the last tick, and the replies since.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    sent: u8,
    returned: u8,
    has_prompt_reply: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathState {
    Unproven,
    Proven,
    /// The node answers the RPC, but none of the probes after it.
    Blocked,
}

impl Peers {
    /// Sets the other members. A restarted member is unproven, since it may run another release.
    pub fn set_members(&mut self, members: &BTreeMap<NodeId, Incarnation>) {
        self.0.retain(|node, _| members.contains_key(node));
        for (node, incarnation) in members {
            let peer = self.0.entry(*node).or_default();
            if std::mem::replace(&mut peer.incarnation, *incarnation) != *incarnation {
                peer.reset();
            }
        }
    }

    /// Withdraws all proofs, after this node's own ports have changed.
    pub fn reset(&mut self) {
        self.0.values_mut().for_each(Peer::reset);
    }

    /// Returns the nodes with which addresses must be exchanged now, for the sides on which this node has a port.
    pub fn take_exchanges(&mut self, ports: &PerSide<Option<Port>>) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (node, peer) in &mut self.0 {
            let is_idle = |side| peer.paths[side].is_none_or(|path: Path| path.probes_left == 0);
            if peer.exchange_in == 0 && ports.iter().any(|(side, _)| is_idle(side)) {
                peer.exchange_in = EXCHANGE_TICKS;
                due.push(*node);
            }
        }
        due
    }

    /// Records the addresses that a member has reported, and returns the probes to send. Returns `None` for a node that
    /// is not a member.
    pub fn on_addresses(&mut self, node: NodeId, macs: PerSide<Option<Mac>>) -> Option<Vec<Probe>> {
        let peer = self.0.get_mut(&node)?;
        for side in Ingress::ALL {
            let known = peer.paths[side].filter(|path| Some(path.probe.mac) == macs[side]);
            let mut path = known.or_else(|| macs[side].map(|mac| Path::new(side, mac)));
            if let Some(path) = &mut path {
                // A new process answers this probe, but not those of the last tick. That would count as loss.
                path.sample = Sample::default();
                if path.probes_left == 0 && path.begin_attempt() {
                    path.probes_left = PROBES_MAX;
                }
            }
            peer.paths[side] = path;
        }
        Some(peer.paths.iter().filter(|(_, path)| path.probes_left > 0).map(|(_, path)| path.probe).collect())
    }

    /// Records that a node did not answer the RPC. It is down or of an earlier release, which other health codes report.
    pub fn on_no_answer(&mut self, node: NodeId) {
        let paths = self.0.get_mut(&node).into_iter().flat_map(|peer| peer.paths.0.iter_mut().flatten());
        paths.filter(|path| path.state != PathState::Proven).for_each(Path::reset);
    }

    /// Records a probe that has returned `delay` after the last tick. Returns true if it proves a path that was not proven.
    pub fn on_reply(&mut self, reply: Probe, delay: Duration) -> bool {
        let mut paths = self.0.values_mut().filter_map(|peer| peer.paths[reply.side].as_mut());
        paths.find(|path| path.probe == reply).is_some_and(|path| {
            path.probes_left = PROBES_MAX;
            path.attempts = None;
            path.sample.returned = path.sample.returned.saturating_add(1);
            path.sample.has_prompt_reply |= delay < PROMPT;
            std::mem::replace(&mut path.state, PathState::Proven) != PathState::Proven
        })
    }

    /// Advances by `PROBE_INTERVAL`, and returns the probes to send. Probes are counted instead of time, so that a pause
    /// of this process withdraws no proof.
    pub fn tick(&mut self) -> Vec<Probe> {
        let mut probes = Vec::new();
        for peer in self.0.values_mut() {
            peer.exchange_in = peer.exchange_in.saturating_sub(1);
            for path in peer.paths.0.iter_mut().flatten().filter(|path| path.probes_left > 0) {
                path.probes_left -= 1;
                path.count_loss();
                path.sample.sent = if path.loss > 0 && path.state == PathState::Proven { BURST } else { 1 };
                probes.extend(std::iter::repeat_n(path.probe, path.sample.sent.into()));
                if path.probes_left == 0 {
                    let was_proven = path.state == PathState::Proven;
                    path.state = if was_proven { PathState::Unproven } else { PathState::Blocked };
                }
            }
        }
        probes
    }

    /// Returns every address that a member has reported, proven or not.
    pub fn macs(&self) -> BTreeSet<Mac> {
        self.0.values().flat_map(|peer| peer.paths.iter()).map(|(_, path)| path.probe.mac).collect()
    }

    /// Returns the nodes to which frames may be forwarded on a side.
    pub fn proven(&self, side: Ingress) -> BTreeMap<NodeId, Mac> {
        self.in_state(side, PathState::Proven).collect()
    }

    /// Returns the nodes that run and offer an address on a side, but that many or all probes do not reach.
    pub fn blocked(&self, side: Ingress) -> impl Iterator<Item = NodeId> {
        self.in_state(side, PathState::Blocked).map(|(node, _)| node)
    }

    /// Returns the nodes to which frames are forwarded on a side although many are lost.
    pub fn lossy(&self, side: Ingress) -> impl Iterator<Item = NodeId> {
        let is_lossy = move |node: &NodeId| self.0[node].paths[side].is_some_and(|path| path.is_lossy);
        self.in_state(side, PathState::Proven).map(|(node, _)| node).filter(is_lossy)
    }

    fn in_state(&self, side: Ingress, state: PathState) -> impl Iterator<Item = (NodeId, Mac)> {
        let paths = self.0.iter().filter_map(move |(node, peer)| Some((*node, peer.paths[side]?)));
        paths.filter(move |(_, path)| path.outcome() == state).map(|(node, path)| (node, path.probe.mac))
    }
}

impl Peer {
    fn reset(&mut self) {
        self.exchange_in = 0;
        self.paths.0.iter_mut().flatten().for_each(Path::reset);
    }
}

impl Path {
    fn new(side: Ingress, mac: Mac) -> Path {
        let probe = Probe { side, mac, nonce: OsRng.u64() };
        Path {
            probe,
            probes_left: 0,
            attempts: Some(0),
            state: PathState::Unproven,
            sample: Sample::default(),
            loss: 0,
            is_lossy: false,
        }
    }

    /// Counts an exchange that finds the path idle, and returns whether to probe it.
    fn begin_attempt(&mut self) -> bool {
        let Some(attempts) = &mut self.attempts else { return true };
        *attempts = attempts.wrapping_add(1);
        self.probe.side == Ingress::Inside
            || *attempts <= FREQUENT_ATTEMPTS
            || attempts.is_multiple_of(RARE_ATTEMPTS)
    }

    /// Evaluates the replies to the last tick.
    fn count_loss(&mut self) {
        let Sample { sent, returned, has_prompt_reply } = std::mem::take(&mut self.sample);
        let lost = if has_prompt_reply { i32::from(sent.saturating_sub(returned)) } else { 0 };
        // Silence only starts the bursts. `PROBES_MAX` deals with it, and it may be a pause of either node.
        let least = i32::from(sent > 0 && returned == 0);
        let one_in = TOLERATED_ONE_IN[self.probe.side];
        let limit = EXCESS_LOSSES * one_in;
        self.loss = (self.loss + (one_in - 1) * lost - i32::from(returned)).clamp(least, 2 * limit);
        self.is_lossy = self.loss >= limit || self.is_lossy && self.loss > 0;
    }

    fn outcome(&self) -> PathState {
        let is_left = self.is_lossy && self.probe.side == Ingress::Outside;
        if self.state == PathState::Proven && is_left { PathState::Blocked } else { self.state }
    }

    /// Keeps only the address, which remains a member's.
    fn reset(&mut self) {
        *self = Path::new(self.probe.side, self.probe.mac);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Mode;

    const NODE: NodeId = NodeId(2);
    const MAC: Mac = [2, 0, 0, 0, 0, 2];
    const SIDE: Ingress = Ingress::Outside;

    fn port() -> Port {
        let (name, addresses) = ("eth0".into(), Vec::new());
        Port { name, mode: Mode::Announce, index: 2, mac: [2, 0, 0, 0, 0, 1], mtu: 1_500, addresses }
    }

    fn exchanges(peers: &mut Peers) -> Vec<NodeId> {
        peers.take_exchanges(&PerSide([Some(port()), None]))
    }

    fn report(peers: &mut Peers, mac: Mac) -> Probe {
        peers.on_addresses(NODE, PerSide([Some(mac), None])).unwrap()[0]
    }

    fn proven() -> (Peers, Probe) {
        let mut peers = Peers::default();
        peers.set_members(&BTreeMap::from([(NODE, Incarnation(1))]));
        assert_eq!(exchanges(&mut peers), [NODE]);
        let probe = report(&mut peers, MAC);
        assert!(peers.proven(SIDE).is_empty(), "a reported address is not yet proven");
        assert!(!peers.on_reply(Probe { nonce: !probe.nonce, ..probe }, Duration::ZERO));
        assert!(peers.on_reply(probe, Duration::ZERO));
        assert_eq!(peers.proven(SIDE), BTreeMap::from([(NODE, MAC)]));
        (peers, probe)
    }

    #[test]
    fn proof_lasts_while_probes_return() {
        let (mut peers, probe) = proven();
        for _ in 0..3 * PROBES_MAX {
            assert_eq!(peers.tick(), [probe]);
            assert!(!peers.on_reply(probe, Duration::ZERO) && exchanges(&mut peers).is_empty());
        }
        (0..PROBES_MAX).for_each(|_| drop(peers.tick()));
        assert!(peers.proven(SIDE).is_empty() && peers.tick().is_empty());
        assert_eq!(peers.blocked(SIDE).count(), 0, "the node may be down");
        assert_eq!(exchanges(&mut peers), [NODE]);
        report(&mut peers, MAC);
        (0..PROBES_MAX).for_each(|_| drop(peers.tick()));
        assert_eq!(peers.blocked(SIDE).collect::<Vec<_>>(), [NODE]);
        peers.on_no_answer(NODE);
        assert_eq!(peers.blocked(SIDE).count(), 0);
    }

    #[test]
    fn only_an_outside_path_that_has_never_worked_is_probed_rarely() {
        let (inside, other_mac) = (Ingress::Inside, [2, 0, 0, 0, 0, 9]);
        // The outside's MAC address, of which `MAC` has been proven, and the attempts on each side in the second minute.
        for (mac, expected) in [(other_mac, [6, 60]), (MAC, [60, 60])] {
            let (mut peers, _) = proven();
            let mut attempts = Vec::new();
            for second in 0..120 {
                let probes = peers.on_addresses(NODE, PerSide([Some(mac), Some(MAC)])).unwrap();
                attempts.extend(probes.into_iter().filter(|_| second >= 60));
                (0..EXCHANGE_TICKS).for_each(|_| drop(peers.tick()));
            }
            assert_eq!(
                [SIDE, inside].map(|side| attempts.iter().filter(|it| it.side == side).count()),
                expected
            );
            assert_eq!(peers.blocked(SIDE).collect::<Vec<_>>(), [NODE]);
        }
    }

    #[test]
    fn path_is_not_used_while_it_loses_many_probes() {
        for (one_in, ticks, is_lossy) in [(2, 8, true), (3, 8, true), (16, 120, true), (200, 120, false)] {
            let ((mut peers, _), mut rng) = (proven(), crypto::rng::SeededRng::new(1));
            let mut is_used_after = |ticks: u32, one_in: u64| {
                for _ in 0..ticks {
                    for probe in peers.tick() {
                        if !rng.u64().is_multiple_of(one_in) {
                            peers.on_reply(probe, Duration::ZERO);
                        }
                    }
                }
                assert_eq!(peers.proven(SIDE).len() + peers.blocked(SIDE).count(), 1);
                !peers.proven(SIDE).is_empty()
            };
            assert_eq!(is_used_after(ticks, one_in), !is_lossy, "one in {one_in}");
            assert!((0..100).all(|_| is_used_after(1, one_in) != is_lossy), "one in {one_in}");
            assert!(is_used_after(64, u64::MAX));
        }
    }

    #[test]
    fn quick_restart_is_not_loss() {
        let (mut peers, _) = proven();
        peers.tick();
        assert_eq!(peers.tick().len(), usize::from(BURST));
        let probe = report(&mut peers, MAC);
        peers.on_reply(probe, Duration::ZERO);
        peers.tick();
        assert_eq!(peers.proven(SIDE).len(), 1);
    }

    #[test]
    fn saturated_or_inside_path_stays_in_use() {
        for (side, delay, is_reported) in [(SIDE, PROMPT, false), (Ingress::Inside, Duration::ZERO, true)] {
            let (mut peers, _) = proven();
            peers.on_addresses(NODE, PerSide([Some(MAC); 2]));
            let mut count = 0;
            for _ in 0..20 {
                for probe in peers.tick().into_iter().filter(|probe| probe.side == side) {
                    count += 1;
                    if count % 2 == 1 {
                        peers.on_reply(probe, delay);
                    }
                }
                assert_eq!(peers.proven(side).len(), 1);
            }
            assert_eq!(peers.lossy(side).count(), usize::from(is_reported));
        }
    }

    #[test]
    fn restart_and_new_address_withdraw_the_proof() {
        let (mut peers, probe) = proven();
        peers.set_members(&BTreeMap::from([(NODE, Incarnation(3))]));
        assert!(!peers.on_reply(probe, Duration::ZERO) && peers.proven(SIDE).is_empty());
        assert_eq!(peers.macs(), BTreeSet::from([MAC]), "its frames are still not forwarded");
        assert_eq!(exchanges(&mut peers), [NODE]);
        peers.on_no_answer(NODE);
        assert!(peers.tick().is_empty(), "a node of an earlier release gets no probe");

        let (mut peers, probe) = proven();
        report(&mut peers, [2, 0, 0, 0, 0, 9]);
        assert!(!peers.on_reply(probe, Duration::ZERO) && peers.proven(SIDE).is_empty());
        assert_eq!(peers.on_addresses(NodeId(7), PerSide([Some(MAC), None])), None, "not a member");
    }

    #[test]
    fn probe_fills_the_mtu_and_truncated_replies_are_ignored() {
        let probe = Probe { side: Ingress::Inside, mac: MAC, nonce: 7 };
        let mut frame = probe.frame(&port());
        assert_eq!(frame.len(), 1_514);
        frame.copy_within(..6, 6);
        assert_eq!(Probe::parse_reply(&frame), Some(probe));
        assert!((0..ETHERNET_LEN + IPV4_LEN + 9).all(|len| Probe::parse_reply(&frame[..len]).is_none()));
    }
}
