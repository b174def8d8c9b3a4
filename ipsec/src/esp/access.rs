//! Checks a decrypted packet against the access rules of its SA. `docs/clients/access.md` describes the rules.

use super::flow::{Flow, IPV4_HEADER, IPV6_HEADER, Ports, protocol};
use super::icmp_error::IcmpError;
use super::selectors::Selectors;
use crate::policy::access::{Permit, Target};

const TCP_FLAGS_AT: usize = 13;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// The message types in ICMP and in ICMPv6.
const ECHO_REQUEST: [u16; 2] = [8, 128];
const ECHO_REPLY: [u16; 2] = [0, 129];

impl Target {
    pub(super) fn of(flow: &Flow) -> Target {
        let port = if let Ports::Visible { destination, .. } = flow.ports { Some(destination) } else { None };
        Target { address: flow.destination, protocol: flow.protocol, port }
    }
}

/// Returns the offset of the upper layer, or `None` if the headers could change where the packet goes: IPv4 options and
/// an IPv6 routing header can hold a source route, and a header behind a fragment header is seen only in part.
pub(super) fn payload_at(packet: &[u8]) -> Option<usize> {
    if packet.first()? >> 4 == 4 {
        return (usize::from(packet[0] & 15) * 4 == IPV4_HEADER).then_some(IPV4_HEADER);
    }
    let (mut next, mut at, mut is_fragmented) = (*packet.get(6)?, IPV6_HEADER, false);
    loop {
        let len = match next {
            protocol::ROUTING => return None,
            protocol::HOP_BY_HOP | protocol::DESTINATION => 8 + usize::from(*packet.get(at + 1)?) * 8,
            // Offset 8 overlaps the TCP flags (RFC 1858, 4), whatever protocol this fragment names (RFC 8200, 4.5).
            protocol::FRAGMENT if matches!(packet.get(at + 2..at + 4)?, [0, 8..=15]) => return None,
            protocol::FRAGMENT => 8,
            _ => return Some(at),
        };
        if is_fragmented {
            return None;
        }
        (is_fragmented, next, at) = (next == protocol::FRAGMENT, *packet.get(at)?, at + len);
    }
}

/// Returns true if a packet that no `to` contains answers one that the peer may receive. `flow` is the packet's own, so
/// a later fragment has no ports; `datagram` has those of the first fragment.
pub(super) fn is_answer(
    permit: &Permit,
    selectors: &Selectors,
    packet: &[u8],
    flow: &Flow,
    datagram: &Flow,
) -> bool {
    if let Some(IcmpError { reply }) = IcmpError::of(packet, flow) {
        let was_opened = reply.protocol == protocol::TCP || is_icmp(&reply, ECHO_REQUEST);
        let target = Target::of(&reply);
        return selectors.admit_inbound(&reply).is_ok()
            && (permit.may_reach(target) || was_opened && permit.may_answer(target));
    }
    let opens_nothing = match (flow.protocol, flow.ports) {
        // The flags are in the first fragment, without which this one is never reassembled.
        (protocol::TCP, Ports::Hidden) => true,
        (protocol::TCP, _) => payload_at(packet)
            .and_then(|at| packet.get(at + TCP_FLAGS_AT))
            .is_some_and(|flags| flags & ACK != 0 || flags & (RST | SYN) == RST),
        _ => is_icmp(datagram, ECHO_REPLY),
    };
    opens_nothing && permit.may_answer(Target::of(datagram))
}

fn is_icmp(flow: &Flow, [v4, v6]: [u16; 2]) -> bool {
    let (protocol, kind) =
        if flow.destination.is_ipv4() { (protocol::ICMP, v4) } else { (protocol::ICMPV6, v6) };
    flow.protocol == protocol && Target::of(flow).port.is_some_and(|port| port >> 8 == kind)
}
