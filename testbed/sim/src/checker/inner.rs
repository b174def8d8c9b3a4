//! Checks inner packets. Each is a probe that identifies its client, so duplicates and misdeliveries are detected.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use raft::state::{NodeId, State};

use super::history::Position;
use super::{Checker, Invariant};
use crate::client::client_index;

const MAGIC: [u8; 8] = *b"pontoon!";
const HEADERS: usize = 28;
const LEN: usize = HEADERS + MAGIC.len() + 16;
const PORT: u16 = 9;

/// Window before a crash whose packets may be delivered again (`node_daemon::failover::replay_checkpoint`): the checkpoint lag
/// to the standby, plus the failure detection time.
const BOUND_MS: u64 = 150;

/// Maximum age of the checkpoints that a node has persisted for other nodes' SAs. After a total power loss, only these
/// remain.
const PERSISTED_AGE_MAX_MS: u64 = 1_000;

/// A UDP/IPv4 probe between a client and the protected network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    pub from: Ipv4Addr,
    pub to: Ipv4Addr,
    /// The client's index and the probe's sequence number.
    pub client: u64,
    pub number: u64,
}

#[derive(Default)]
pub struct InnerState {
    /// The time and history branch of each probe's delivery.
    delivered: HashMap<(u64, u64), (u64, usize)>,
    /// For each takeover, the interval whose packets the standby may not have learned of.
    taken_over: Vec<(u64, u64)>,
}

impl InnerState {
    /// Records a takeover or a process exit. `healthy_at` is the last time that all nodes were in sync.
    pub fn record_takeover(&mut self, now: u64, healthy_at: u64) {
        let unsynced_since = healthy_at.min(now).saturating_sub(BOUND_MS);
        if self.taken_over.last() != Some(&(unsynced_since, now)) {
            self.taken_over.push((unsynced_since, now));
        }
    }
}

impl Probe {
    pub fn packet(&self) -> Vec<u8> {
        let mut packet = vec![0; LEN];
        packet[0] = 0x45;
        packet[2..4].copy_from_slice(&(LEN as u16).to_be_bytes());
        (packet[8], packet[9]) = (64, 17);
        packet[12..16].copy_from_slice(&self.from.octets());
        packet[16..20].copy_from_slice(&self.to.octets());
        let sum: u32 =
            packet[..20].as_chunks::<2>().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
        let folded = (sum & 0xffff) + (sum >> 16);
        packet[10..12].copy_from_slice(&(!(folded as u16)).to_be_bytes());
        packet[20..22].copy_from_slice(&PORT.to_be_bytes());
        packet[22..24].copy_from_slice(&PORT.to_be_bytes());
        packet[24..26].copy_from_slice(&((LEN - 20) as u16).to_be_bytes());
        packet[HEADERS..HEADERS + 8].copy_from_slice(&MAGIC);
        packet[HEADERS + 8..HEADERS + 16].copy_from_slice(&self.client.to_be_bytes());
        packet[HEADERS + 16..].copy_from_slice(&self.number.to_be_bytes());
        packet
    }

    pub fn read(packet: &[u8]) -> Option<Probe> {
        let packet = <&[u8; LEN]>::try_from(packet).ok()?;
        let number =
            |at: usize| packet[at..at + 8].iter().fold(0, |number, octet| number << 8 | u64::from(*octet));
        let address = |at: usize| Ipv4Addr::new(packet[at], packet[at + 1], packet[at + 2], packet[at + 3]);
        let (client_id, sent) = (number(HEADERS + 8), number(HEADERS + 16));
        let probe = Probe { from: address(12), to: address(16), client: client_id, number: sent };
        (packet[HEADERS..HEADERS + 8] == MAGIC).then_some(probe)
    }

    /// Returns the echo reply.
    pub fn reply(self) -> Probe {
        Probe { from: self.to, to: self.from, ..self }
    }
}

impl Checker {
    /// Returns whether an outer datagram contains a probe in clear.
    pub(super) fn contains_cleartext(&self, datagram: &[u8]) -> bool {
        datagram.len() >= LEN && datagram.windows(MAGIC.len()).any(|octets| octets == MAGIC)
    }

    /// Checks a packet that `node` delivers to the protected network. `outer` returns a client's outer address.
    pub fn check_inner(
        &mut self,
        node: NodeId,
        packet: &[u8],
        outer: impl Fn(u64) -> SocketAddr,
    ) -> Option<Probe> {
        self.hash_event(node.0, packet);
        let Some(probe) = Probe::read(packet) else {
            self.report(Invariant::I8, format!("node {node} delivers a packet that no client sent"));
            return None;
        };
        let source = match self.is_injected(Invariant::I8) {
            true => IpAddr::from(probe.to),
            false => IpAddr::from(probe.from),
        };
        let peer = outer(probe.client);
        let holds = |state: &State| {
            let mut holders = state.records().filter(|record| record.inner_addresses.contains(&source));
            holders.any(|record| client_index(record.path.peer.ip()) == client_index(peer.ip()))
        };
        // The SA may just have been deleted, and the node may not have applied that yet.
        let is_leased = self.states.iter().rev().any(holds);
        if !is_leased {
            self.report(
                Invariant::I8,
                format!("node {node} delivers a packet from {source}, which is not that client's address"),
            );
        }
        self.check_once(node, probe);
        if self.is_injected(Invariant::I7) {
            self.check_once(node, probe);
        }
        Some(probe)
    }

    /// Tracks process exits. An exit loses replay state that was not yet sent, even if the same node regains its
    /// segments.
    pub fn track_processes(&mut self, processes: Vec<bool>) {
        let before = std::mem::replace(&mut self.processes, processes);
        if before.iter().zip(&self.processes).any(|(was, is)| *was && !is) {
            let all_down = !self.processes.contains(&true);
            let synced_at = if all_down { self.now.saturating_sub(PERSISTED_AGE_MAX_MS) } else { self.now };
            self.inner.record_takeover(self.now, synced_at);
        }
    }

    fn check_once(&mut self, node: NodeId, probe: Probe) {
        let now = self.now;
        let here = (now, self.position_of(node).branch);
        let Some((first, branch)) = self.inner.delivered.insert((probe.client, probe.number), here) else {
            return;
        };
        // The bound after a crash does not extend across a discontinuity.
        let is_stale = self.has_acted_on(node, Position { branch: branch + 1, index: 0 });
        if !is_stale && self.inner.taken_over.iter().any(|(since, until)| (*since..=*until).contains(&first))
        {
            self.repeats += 1;
            return;
        }
        let (packet, client) = (probe.number, probe.client);
        let what = format!(
            "node {node}: packet {packet} of client {client} was already delivered {} ms ago",
            now - first
        );
        self.report(Invariant::I7, what);
    }
}
