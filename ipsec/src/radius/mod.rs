//! RADIUS client packets for authentication and accounting (RFC 2865, 2866, 3579), and for dynamic authorization, with
//! which a server ends or changes sessions (RFC 5176).
//!
//! ```text
//!   Access ─────> Request ── octets ──> server ── octets ──> Request::open ─> Reply ─> AccessResponse
//!   Accounting ─┘                                            (or a DiscardReason: forged, or not for this request)
//!   DynamicRequest::open <── octets ── server <── octets ── DynamicRequest::respond
//! ```
//!
//! A response is trusted only after `Request::open` has authenticated it. The caller handles retransmission and server
//! selection, and supplies the random authenticator and the identifier that distinguish requests.

mod access;
mod accounting;
mod dynamic;
pub mod methods;
mod packet;
mod restrictions;

pub use access::{Accept, Access, AccessResponse, Granted};
pub use accounting::{Accounting, StatusType, Usage};
pub use dynamic::{Cause, DynamicAction, DynamicCommand, DynamicRequest, SessionFilter};
pub use packet::{AUTHENTICATOR_LEN, DiscardReason, PACKET_LEN_MAX, Reply, Request, TooLong};
pub use restrictions::{Attribute, RestrictionPolicy, Restrictions};

use std::net::IpAddr;

use crate::types::Spi;
use packet::PacketBuilder;

/// The attributes that identify a session in every request. They are the same on every node, so that servers see one
/// session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// The SPI of the session's first IKE SA, sent as Acct-Session-Id.
    pub session: Spi,
    /// Sent as NAS-Port, by which servers count the sessions of a user.
    pub port: Option<u32>,
    /// The user name that the peer gave, or the one that the server later assigned.
    pub user: Vec<u8>,
    /// The gateway's identity, sent as NAS-Identifier.
    pub gateway: String,
    /// The gateway's service address, sent as NAS-IP-Address or NAS-IPv6-Address.
    pub address: Option<IpAddr>,
    /// The gateway address that the client connected to, and the client's own address.
    pub called: IpAddr,
    pub calling: IpAddr,
}

impl SessionInfo {
    fn write_attributes(&self, builder: &mut PacketBuilder) {
        builder.put(attribute::USER_NAME, &self.user);
        builder.put(attribute::NAS_IDENTIFIER, self.gateway.as_bytes());
        match self.address {
            Some(IpAddr::V4(ip)) => builder.put(attribute::NAS_IP_ADDRESS, &ip.octets()),
            Some(IpAddr::V6(ip)) => builder.put(attribute::NAS_IPV6_ADDRESS, &ip.octets()),
            None => {}
        }
        if let Some(port) = self.port {
            builder.number(attribute::NAS_PORT, port);
        }
        builder.number(attribute::NAS_PORT_TYPE, PORT_VIRTUAL);
        builder.number(attribute::SERVICE_TYPE, SERVICE_FRAMED);
        builder.put(attribute::CALLED_STATION_ID, self.called.to_string().as_bytes());
        builder.put(attribute::CALLING_STATION_ID, self.calling.to_string().as_bytes());
        builder.put(attribute::ACCT_SESSION_ID, self.session.to_string().as_bytes());
    }
}

/// Packet codes (RFC 2865, 3; RFC 5176, 2.3).
mod code {
    pub const ACCESS_REQUEST: u8 = 1;
    pub const ACCESS_ACCEPT: u8 = 2;
    pub const ACCESS_REJECT: u8 = 3;
    pub const ACCOUNTING_REQUEST: u8 = 4;
    pub const ACCOUNTING_RESPONSE: u8 = 5;
    pub const ACCESS_CHALLENGE: u8 = 11;
    pub const DISCONNECT_REQUEST: u8 = 40;
    pub const DISCONNECT_ACK: u8 = 41;
    pub const DISCONNECT_NAK: u8 = 42;
    pub const COA_REQUEST: u8 = 43;
    pub const COA_ACK: u8 = 44;
    pub const COA_NAK: u8 = 45;
}

/// Attribute types (RFC 2865, 5; RFC 2866, 5; RFC 2869, 5; RFC 3162, 2; RFC 5176, 3.5; RFC 6911, 3).
mod attribute {
    pub const USER_NAME: u8 = 1;
    pub const NAS_IP_ADDRESS: u8 = 4;
    pub const NAS_PORT: u8 = 5;
    pub const SERVICE_TYPE: u8 = 6;
    pub const FRAMED_IP_ADDRESS: u8 = 8;
    pub const FRAMED_MTU: u8 = 12;
    pub const REPLY_MESSAGE: u8 = 18;
    pub const STATE: u8 = 24;
    pub const CLASS: u8 = 25;
    pub const VENDOR_SPECIFIC: u8 = 26;
    pub const SESSION_TIMEOUT: u8 = 27;
    pub const IDLE_TIMEOUT: u8 = 28;
    pub const CALLED_STATION_ID: u8 = 30;
    pub const CALLING_STATION_ID: u8 = 31;
    pub const NAS_IDENTIFIER: u8 = 32;
    pub const PROXY_STATE: u8 = 33;
    pub const ACCT_STATUS_TYPE: u8 = 40;
    pub const ACCT_DELAY_TIME: u8 = 41;
    pub const ACCT_INPUT_OCTETS: u8 = 42;
    pub const ACCT_OUTPUT_OCTETS: u8 = 43;
    pub const ACCT_SESSION_ID: u8 = 44;
    pub const ACCT_AUTHENTIC: u8 = 45;
    pub const ACCT_SESSION_TIME: u8 = 46;
    pub const ACCT_INPUT_PACKETS: u8 = 47;
    pub const ACCT_OUTPUT_PACKETS: u8 = 48;
    pub const ACCT_TERMINATE_CAUSE: u8 = 49;
    pub const ACCT_INPUT_GIGAWORDS: u8 = 52;
    pub const ACCT_OUTPUT_GIGAWORDS: u8 = 53;
    pub const EVENT_TIMESTAMP: u8 = 55;
    pub const NAS_PORT_TYPE: u8 = 61;
    pub const EAP_MESSAGE: u8 = 79;
    pub const MESSAGE_AUTHENTICATOR: u8 = 80;
    pub const ACCT_INTERIM_INTERVAL: u8 = 85;
    pub const NAS_IPV6_ADDRESS: u8 = 95;
    pub const ERROR_CAUSE: u8 = 101;
    pub const FRAMED_IPV6_ADDRESS: u8 = 168;
}

const PORT_VIRTUAL: u32 = 5;
const SERVICE_FRAMED: u32 = 2;
