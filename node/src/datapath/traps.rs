//! Packets that no SA is there for and that begin a connection (`start = "trap"`).
//!
//! ```text
//!   no SA ─> a trap that fits ─┬─ its segment is served here ─> wait, and tell the control side
//!                              └─ elsewhere ──────────────────> on to that node, where the same happens
//!   a child comes up ─> those that waited for such a one are sent
//! ```
//!
//! They wait as those do that have an SA and no number: in order, bounded, and not for long.

use std::sync::Arc;

use ipsec::esp::selectors::Selectors;
use ipsec::esp::{DropReason, Flow};
use ipsec::policy::{Connection, Gateway, Selector, Start};
use ipsec::types::{Millis, Segment};

use super::outbound::{One, Packets};
use super::relay::RelayDrop;
use super::waiting::Waiting;
use super::worker::Core;
use crate::io::clock::Clock;

/// While packets go on coming the control side is told so often.
const TELL_EVERY_MS: u64 = 100;

/// A child that a packet brings up.
#[derive(Clone, Debug)]
pub struct Trap {
    pub connection: Arc<str>,
    /// Whose owner begins the connection.
    pub segment: Segment,
    pub remote: Vec<Selector>,
    selectors: Selectors,
}

impl Trap {
    /// All that a configuration has.
    pub fn all_of(gateway: &Gateway) -> Vec<Trap> {
        let connections = gateway.connections.iter().filter(|connection| connection.start == Start::Trap);
        connections.flat_map(Trap::of).collect()
    }

    fn of(connection: &Connection) -> Vec<Trap> {
        let name: Arc<str> = connection.name.as_str().into();
        let children = connection.children.iter().map(|child| Trap {
            connection: name.clone(),
            segment: Segment::of_connection(&name),
            remote: child.remote_ts.clone(),
            selectors: Selectors::new(&child.local_ts, &child.remote_ts),
        });
        children.collect()
    }
}

/// Those of the configuration in force, by their place in it.
#[derive(Debug, Default)]
pub(super) struct Traps {
    /// Each with when the control side was told of it last.
    all: Vec<(Trap, Option<Millis>)>,
    waiting: Waiting<usize>,
    /// What the control side is to be told.
    sprung: Vec<Trap>,
}

impl Traps {
    /// How many packets waited for what was there before.
    pub fn set(&mut self, all: Vec<Trap>) -> u64 {
        self.all = all.into_iter().map(|trap| (trap, None)).collect();
        self.clear()
    }

    pub fn clear(&mut self) -> u64 {
        self.waiting.clear()
    }

    pub fn expire(&mut self, now: Millis) -> u64 {
        self.waiting.expire(now)
    }

    pub fn is_idle(&self) -> bool {
        self.waiting.len() == 0
    }

    pub fn take_sprung(&mut self) -> Vec<Trap> {
        std::mem::take(&mut self.sprung)
    }

    fn find(&self, flow: &Flow) -> Option<usize> {
        self.all.iter().position(|(trap, _)| trap.selectors.admit_outbound(flow).is_ok())
    }

    fn spring(&mut self, index: usize, now: Millis) {
        let (trap, told) = &mut self.all[index];
        if told.is_none_or(|told| now.since(told) >= TELL_EVERY_MS) {
            *told = Some(now);
            self.sprung.push(trap.clone());
        }
    }
}

impl<C: Clock> Core<C> {
    /// Keeps packets of a flow that has no SA, where one comes up for them. False: nobody wants them, and they are untouched.
    pub fn trap<P: Packets>(&mut self, now: Millis, flow: &Flow, packets: &mut P) -> bool {
        let Some(index) = self.traps.find(flow) else { return false };
        let segment = self.traps.all[index].0.segment;
        if !self.serves(segment) {
            // Two nodes with different configurations would play ball with it.
            match packets.are_passed_on() {
                true => self.tally.relay[RelayDrop::Hops as usize] += packets.left() as u64,
                false => self.pass_on_inner(segment, flow, packets),
            }
            return true;
        }
        let mut lost = 0;
        while let Some(packet) = packets.next() {
            lost += u64::from(!self.traps.waiting.push(index, now, packet));
        }
        self.tally.drops.add(DropReason::NoPolicy, lost);
        self.traps.spring(index, now);
        true
    }

    /// Sends what has waited for a child to these networks.
    pub fn release(&mut self, remote: &[Selector], now: Millis) {
        if self.traps.is_idle() {
            return;
        }
        let meets = |own: &Selector| remote.iter().any(|other| own.intersect(other).is_some());
        for index in 0..self.traps.all.len() {
            if !self.traps.waiting.holds(index) || !self.traps.all[index].0.remote.iter().any(meets) {
                continue;
            }
            for packet in self.traps.waiting.take(index) {
                match Flow::of(&packet) {
                    Ok(flow) => self.send(now, &flow, &mut One(Some(&packet))),
                    Err(_) => self.tally.drops.count(DropReason::Malformed),
                }
            }
        }
    }
}
