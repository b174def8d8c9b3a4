//! Inner packets: each is a note that says whose it is, so that one that comes twice, or to the wrong place, is known.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use raft::state::{NodeId, State};

use super::history::Position;
use super::{Invariant, Judge};
use crate::client::place_of;

const MAGIC: [u8; 8] = *b"pontoon!";
const HEADERS: usize = 28;
const LEN: usize = HEADERS + MAGIC.len() + 16;
const PORT: u16 = 9;

/// How much of what came in before a crash may come in once more (`node::failover::replay_checkpoint`): what its standby was not told yet, and
/// the time until the owner is found silent.
const BOUND_MS: u64 = 150;

/// How old what a node has written of the children of others may be: where all lose power at once, nothing else is left.
const TOLD_AGAIN_MS: u64 = 1_000;

/// An IPv4 packet with UDP, between a client and the protected network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Note {
    pub from: Ipv4Addr,
    pub to: Ipv4Addr,
    /// Whose note it is, and which one.
    pub guest: u64,
    pub number: u64,
}

#[derive(Default)]
pub struct Book {
    /// When each note came in, and in which branch of the history.
    came_in: HashMap<(u64, u64), (u64, usize)>,
    /// When segments were taken over, and since when their standbys may not have heard of what came in.
    taken_over: Vec<(u64, u64)>,
}

impl Book {
    /// Also when a process ends. `whole_at`: when all nodes heard each other last.
    pub fn taken_over(&mut self, now: u64, whole_at: u64) {
        let unheard_since = whole_at.min(now).saturating_sub(BOUND_MS);
        if self.taken_over.last() != Some(&(unheard_since, now)) {
            self.taken_over.push((unheard_since, now));
        }
    }
}

impl Note {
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
        packet[HEADERS + 8..HEADERS + 16].copy_from_slice(&self.guest.to_be_bytes());
        packet[HEADERS + 16..].copy_from_slice(&self.number.to_be_bytes());
        packet
    }

    pub fn read(packet: &[u8]) -> Option<Note> {
        let packet = <&[u8; LEN]>::try_from(packet).ok()?;
        let number =
            |at: usize| packet[at..at + 8].iter().fold(0, |number, octet| number << 8 | u64::from(*octet));
        let address = |at: usize| Ipv4Addr::new(packet[at], packet[at + 1], packet[at + 2], packet[at + 3]);
        let (guest, sent) = (number(HEADERS + 8), number(HEADERS + 16));
        let note = Note { from: address(12), to: address(16), guest, number: sent };
        (packet[HEADERS..HEADERS + 8] == MAGIC).then_some(note)
    }

    /// The answer of whoever it was sent to.
    pub fn back(self) -> Note {
        Note { from: self.to, to: self.from, ..self }
    }
}

impl Judge {
    /// Whether there is a note in clear in what everybody can read.
    pub(super) fn tells(&self, datagram: &[u8]) -> bool {
        datagram.len() >= LEN && datagram.windows(MAGIC.len()).any(|octets| octets == MAGIC)
    }

    /// A packet reaches the protected network, by `node`. `outer`: where its client is.
    pub fn inside(&mut self, node: NodeId, packet: &[u8], outer: impl Fn(u64) -> SocketAddr) -> Option<Note> {
        self.note(node.0, packet);
        let Some(note) = Note::read(packet) else {
            self.object(Invariant::I8, format!("node {node} lets in what no client has sent"));
            return None;
        };
        let source = match self.is_planted(Invariant::I8) {
            true => IpAddr::from(note.to),
            false => IpAddr::from(note.from),
        };
        let peer = outer(note.guest);
        let holds = |state: &State| {
            let mut holders = state.records().filter(|record| record.inner_addresses.contains(&source));
            holders.any(|record| place_of(record.path.peer.ip()) == place_of(peer.ip()))
        };
        // Its SA may have ended a moment ago, and the node does not know it yet.
        let is_theirs = self.states.iter().rev().any(holds);
        if !is_theirs {
            self.object(
                Invariant::I8,
                format!("node {node} lets in a packet of {source}, which is not that client's"),
            );
        }
        self.once(node, note);
        if self.is_planted(Invariant::I7) {
            self.once(node, note);
        }
        Some(note)
    }

    /// With a process goes what it has told nobody yet, also where the same node takes its segments again.
    pub fn remember(&mut self, processes: Vec<bool>) {
        let before = std::mem::replace(&mut self.processes, processes);
        if before.iter().zip(&self.processes).any(|(was, is)| *was && !is) {
            let nobody_is_left = !self.processes.contains(&true);
            let heard_at = if nobody_is_left { self.now.saturating_sub(TOLD_AGAIN_MS) } else { self.now };
            self.inner.taken_over(self.now, heard_at);
        }
    }

    fn once(&mut self, node: NodeId, note: Note) {
        let now = self.now;
        let here = (now, self.position_of(node).branch);
        let Some((first, branch)) = self.inner.came_in.insert((note.guest, note.number), here) else {
            return;
        };
        // The bound after a crash does not extend across a discontinuity.
        let is_stale = self.knows_of(node, Position { branch: branch + 1, index: 0 });
        if !is_stale && self.inner.taken_over.iter().any(|(since, until)| (*since..=*until).contains(&first))
        {
            self.repeats += 1;
            return;
        }
        let (packet, client) = (note.number, note.guest);
        let what = format!("node {node}: packet {packet} of client {client} came in {} ms ago", now - first);
        self.object(Invariant::I7, what);
    }
}
