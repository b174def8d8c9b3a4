//! Decides whether a faulty node keeps its segments for now, because a takeover would interrupt tunnels that still work.

use super::{Fault, Symptoms};

/// What depends on one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// It translates connections to its own address, with `snat = "node"`.
    pub has_nat: bool,
    /// Whether it has tunnels, if peers connect to its own address.
    pub own_tunnels: Option<bool>,
    /// The packets of other nodes' tunnels pass through it.
    pub relays_for_others: bool,
    /// It has not applied the last change of an owner.
    pub has_missed_move: bool,
}

impl Traffic {
    pub fn stays_despite(self, fault: Fault) -> bool {
        let is_bound = self.own_tunnels.unwrap_or(self.has_nat);
        let is_direct = self.own_tunnels.is_some() && self.has_nat;
        let is_cut = fault.needs_relay && !is_direct && fault.symptoms.stop_the_relay(self.relays_for_others);
        let misdirects = self.relays_for_others && self.has_missed_move && fault.symptoms.any(Symptoms::TCP);
        is_bound && !is_cut && !misdirects && fault.may_keep_tunnels
    }
}

#[cfg(test)]
mod tests {
    use raft::state::NodeId;

    use super::{Symptoms as S, *};

    #[test]
    fn only_bound_tunnels_that_still_work_delay_a_takeover() {
        let nat = Traffic { has_nat: true, ..Traffic::default() };
        let own = Traffic { own_tunnels: Some(true), ..Traffic::default() };
        // With the relay: a stalled disk, loss, and no UDP. Without it: no UDP.
        for (what, traffic, expected) in [
            ("tunnels that can move", Traffic::default(), [false; 4]),
            ("NAT", nat, [true, true, false, true]),
            ("NAT on a holder", Traffic { relays_for_others: true, ..nat }, [true, false, false, true]),
            ("an own address", own, [true, true, false, true]),
            ("both", Traffic { has_nat: true, ..own }, [true; 4]),
            ("an unused own address", Traffic { own_tunnels: Some(false), ..nat }, [false; 4]),
        ] {
            let faults = [(S::DISK, true), (S::LOSS_IN, true), (S::UDP_IN, true), (S::UDP_IN, false)];
            let faults = faults.map(|(symptoms, needs_relay)| Fault {
                observer: NodeId(1),
                symptoms,
                is_due: true,
                may_keep_tunnels: true,
                needs_relay,
            });
            assert_eq!(faults.map(|fault| traffic.stays_despite(fault)), expected, "{what}");
            assert!(
                !traffic.stays_despite(Fault { may_keep_tunnels: false, ..faults[0] }),
                "{what}, in the end"
            );
        }
    }

    #[test]
    fn holder_without_tcp_stays_only_until_another_segment_moves() {
        let fault = Fault {
            observer: NodeId(1),
            symptoms: S::TCP_OUT,
            is_due: true,
            may_keep_tunnels: true,
            needs_relay: false,
        };
        for (relays_for_others, has_missed_move, expected) in
            [(true, false, true), (false, true, true), (true, true, false)]
        {
            let traffic = Traffic { has_nat: true, own_tunnels: None, relays_for_others, has_missed_move };
            assert_eq!(traffic.stays_despite(fault), expected, "{traffic:?}");
        }
    }
}
