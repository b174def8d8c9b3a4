//! Checks the invariants at every input, commit and packet. This file has the rules for packets (I8).
//!
//! The bounds are written here as numbers, and not taken from `ipsec::limits`, so that a changed limit is noticed.

mod addresses;
mod inputs;
mod logins;

use std::net::IpAddr;

use ipsec::esp::Flow;
use ipsec::esp::flow::Ports;
use ipsec::policy::{Gateway, Selector};
use ipsec::types::{ChildSpi, Millis, Spi};
use raft_state::State;

use self::inputs::Inputs;
pub use self::inputs::Sender;
use self::logins::Logins;
use crate::report::require;

pub struct Checker {
    pub inputs: Inputs,
    pub logins: Logins,
}

impl Checker {
    pub fn new(policy: Gateway) -> Checker {
        Checker { inputs: Inputs::default(), logins: Logins::new(policy) }
    }

    /// A new owner starts its allowances and its timers for closing again.
    pub fn on_takeover(&mut self, now: Millis) {
        self.inputs = Inputs::default();
        self.logins.on_takeover(now);
    }

    /// Checks what an authentic ESP packet has delivered. Returns its IKE SA.
    pub fn on_inbound(
        &mut self,
        state: &State,
        child: ChildSpi,
        inner: &[Vec<u8>],
        now: Millis,
    ) -> Option<Spi> {
        for packet in inner {
            self.check_packet(state, child, &flow(packet).reversed(), now);
        }
        let ike = state.sas().ike_of(child)?;
        self.logins.on_traffic(ike, now);
        Some(ike)
    }

    pub fn on_outbound(&mut self, state: &State, child: ChildSpi, inner: &[u8], now: Millis) {
        self.check_packet(state, child, &flow(inner), now);
        state.sas().ike_of(child).into_iter().for_each(|ike| self.logins.on_traffic(ike, now));
    }

    /// Checks a packet that a Child SA has carried. `flow` is given in the outbound direction.
    fn check_packet(&self, state: &State, spi_in: ChildSpi, flow: &Flow, now: Millis) {
        let Some((record, child)) = state.find_child(spi_in) else {
            return require(false, "I8: only a committed child carries packets", format_args!("{spi_in}"));
        };
        let (local_port, remote_port) = match flow.ports {
            Ports::Visible { source, destination } => (Some(source), Some(destination)),
            Ports::None | Ports::Hidden => (None, None),
        };
        let admits = |selectors: &[Selector], address: IpAddr, port: Option<u16>| {
            selectors.iter().any(|it| {
                (it.start..=it.end).contains(&address)
                    && [0, flow.protocol].contains(&it.protocol)
                    && port.is_none_or(|port| (it.start_port..=it.end_port).contains(&port))
            })
        };
        let is_selected = admits(&child.local_ts, flow.source, local_port)
            && admits(&child.remote_ts, flow.destination, remote_port);
        require(is_selected, "I8: packets match their selectors", format_args!("{spi_in} carried {flow:?}"));
        let is_own = state.leases().holder(flow.destination).is_none_or(|holder| holder == record.spi);
        require(
            is_own,
            "I8: a leased address uses its holder's SA",
            format_args!("{spi_in} carried {flow:?}"),
        );
        if let Some((rule, late_ms)) = self.logins.overdue(record, child, now) {
            require(
                false,
                rule,
                format_args!("{spi_in} of {} carried a packet {late_ms} ms late", record.spi),
            );
        }
    }
}

fn flow(packet: &[u8]) -> Flow {
    Flow::of(packet).expect("the run sends only valid inner packets")
}

/// A leaky bucket.
#[derive(Default)]
struct Bucket {
    level: f64,
    at: Millis,
}

impl Bucket {
    /// Adds `amount`, and returns by how much the total exceeds the rate `per_second`.
    fn add(&mut self, amount: f64, per_second: f64, now: Millis) -> f64 {
        let leaked = per_second * now.since(self.at) as f64 / 1_000.0;
        self.level = (self.level - leaked).max(0.0) + amount;
        self.at = now;
        self.level
    }
}
