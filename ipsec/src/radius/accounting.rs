//! RADIUS accounting requests: Start, Interim-Update and Stop (RFC 2866; RFC 2869, 5).

use std::net::IpAddr;

use crypto::Secret;

use super::packet::PacketBuilder;
use super::{Request, SessionInfo, TooLong, attribute, code};
use crate::record::CloseReason;

/// The Acct-Authentic value for RADIUS (RFC 2866, 5.6).
const BY_RADIUS: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accounting {
    pub status: StatusType,
    pub session: SessionInfo,
    /// The Class attributes from the Access-Accept.
    pub class: Vec<Vec<u8>>,
    pub addresses: Vec<IpAddr>,
    pub session_time_s: u32,
    pub usage: Usage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusType {
    Start,
    Interim,
    /// The session ended, for this reason if known.
    Stop(Option<CloseReason>),
}

/// The tunnel's traffic counters. `in` is from the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub packets_in: u64,
    pub octets_in: u64,
    pub packets_out: u64,
    pub octets_out: u64,
}

impl Accounting {
    /// Builds the Accounting-Request. `delay_s` is the age of the event, sent as Acct-Delay-Time.
    //= RA-7
    pub fn request(&self, identifier: u8, delay_s: u32, secret: &Secret) -> Result<Request, TooLong> {
        let mut builder = PacketBuilder::new(code::ACCOUNTING_REQUEST, identifier);
        builder.number(attribute::ACCT_STATUS_TYPE, self.status.code());
        self.session.write_attributes(&mut builder);
        for address in &self.addresses {
            match address {
                IpAddr::V4(ip) => builder.put(attribute::FRAMED_IP_ADDRESS, &ip.octets()),
                IpAddr::V6(ip) => builder.put(attribute::FRAMED_IPV6_ADDRESS, &ip.octets()),
            }
        }
        self.class.iter().for_each(|class| builder.put(attribute::CLASS, class));
        builder.number(attribute::ACCT_AUTHENTIC, BY_RADIUS);
        builder.number(attribute::ACCT_DELAY_TIME, delay_s);
        if self.status != StatusType::Start {
            self.write_usage(&mut builder);
        }
        if let StatusType::Stop(Some(why)) = self.status {
            builder.number(attribute::ACCT_TERMINATE_CAUSE, cause(why));
        }
        builder.seal(secret)
    }

    fn write_usage(&self, builder: &mut PacketBuilder) {
        let Usage { packets_in, octets_in, packets_out, octets_out } = self.usage;
        builder.number(attribute::ACCT_SESSION_TIME, self.session_time_s);
        for (octets, low, high) in [
            (octets_in, attribute::ACCT_INPUT_OCTETS, attribute::ACCT_INPUT_GIGAWORDS),
            (octets_out, attribute::ACCT_OUTPUT_OCTETS, attribute::ACCT_OUTPUT_GIGAWORDS),
        ] {
            builder.number(low, octets as u32);
            builder.number(high, (octets >> 32) as u32);
        }
        // Packet counters have no gigaword attributes, so they saturate.
        let packets = |packets: u64| u32::try_from(packets).unwrap_or(u32::MAX);
        builder.number(attribute::ACCT_INPUT_PACKETS, packets(packets_in));
        builder.number(attribute::ACCT_OUTPUT_PACKETS, packets(packets_out));
    }
}

impl StatusType {
    /// RFC 2866, 5.1.
    fn code(self) -> u32 {
        match self {
            StatusType::Start => 1,
            StatusType::Stop(_) => 2,
            StatusType::Interim => 3,
        }
    }
}

/// RFC 2866, 5.10.
fn cause(why: CloseReason) -> u32 {
    const USER_REQUEST: u32 = 1;
    const LOST_CARRIER: u32 = 2;
    const IDLE_TIMEOUT: u32 = 4;
    const SESSION_TIMEOUT: u32 = 5;
    const ADMIN_RESET: u32 = 6;
    const PORT_ERROR: u32 = 8;
    const NAS_REQUEST: u32 = 10;
    const PORT_PREEMPTED: u32 = 13;
    match why {
        CloseReason::PeerDeleted | CloseReason::Rekeyed | CloseReason::Reauthenticated => USER_REQUEST,
        CloseReason::PeerSilent => LOST_CARRIER,
        CloseReason::Idle => IDLE_TIMEOUT,
        CloseReason::UserDisabled | CloseReason::UserExpired => ADMIN_RESET,
        CloseReason::Expired | CloseReason::AuthExpired => SESSION_TIMEOUT,
        CloseReason::Terminated | CloseReason::UserRemoved | CloseReason::AddressFixed => ADMIN_RESET,
        // The last two apply only to locally initiated connections, which have no RADIUS session.
        CloseReason::Misbehaved | CloseReason::Refused | CloseReason::NotAuthentic => PORT_ERROR,
        CloseReason::Unconfigured
        | CloseReason::Revoked
        | CloseReason::Distrusted
        | CloseReason::Redirected => NAS_REQUEST,
        CloseReason::Superseded => PORT_PREEMPTED,
    }
}
