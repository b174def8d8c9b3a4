//! EAP over RADIUS: Access-Request and its responses (RFC 3579).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crypto::Secret;

use super::packet::PacketBuilder;
use super::{AUTHENTICATOR_LEN, Reply, Request, Restrictions, SessionInfo, TooLong, attribute, code};
use crate::record::RadiusGroups;

/// The maximum length of the server's EAP messages, so that each fits in one unfragmented IKE message on any path.
const EAP_LEN_MAX: u32 = 1_100;

/// The vendor-specific attributes that carry the EAP key (RFC 2548, 2.4.2 and 2.4.3).
const MICROSOFT: u32 = 311;
const MPPE_SEND_KEY: u8 = 16;
const MPPE_RECV_KEY: u8 = 17;
/// The length of the MSK. Shorter keys of older methods are padded with zeros (RFC 3748, 7.10).
const SESSION_KEY_LEN: usize = 64;

/// One EAP message from a client, to be sent in an Access-Request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    pub session: SessionInfo,
    pub eap: Vec<u8>,
    /// The State attribute to echo from the server's last response.
    pub state: Option<Vec<u8>>,
}

/// The server's response to an Access-Request.
#[derive(Clone, Debug, PartialEq)]
pub enum AccessResponse {
    /// An EAP message to forward to the peer.
    Challenge {
        eap: Vec<u8>,
        state: Option<Vec<u8>>,
    },
    Accept(Box<Accept>),
    Reject,
}

/// The contents of an Access-Accept.
#[derive(Clone, Debug, PartialEq)]
pub struct Accept {
    /// The MSK, or `None` if the method derives no key.
    pub key: Option<Secret>,
    /// The user name assigned by the server.
    pub user: Option<Vec<u8>>,
    pub granted: Granted,
    pub restrictions: Restrictions,
}

/// The session parameters granted to an accepted user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Granted {
    /// The inner addresses assigned by the server.
    pub addresses: Vec<IpAddr>,
    /// The only pools from which the gateway may choose an IPv4 and an IPv6 address. Set when the user is admitted.
    pub pools: [Option<String>; 2],
    /// The Class attributes, to be echoed in accounting requests.
    pub class: Vec<Vec<u8>>,
    /// Set when the user is admitted.
    pub groups: RadiusGroups,
    /// The Session-Timeout, in seconds.
    pub session_timeout_s: Option<u32>,
    /// The Idle-Timeout, in seconds, if it is enforced.
    pub idle_s: Option<u32>,
    /// The Acct-Interim-Interval, in seconds.
    pub interim_s: Option<u32>,
}

impl Access {
    /// Builds the Access-Request. `authenticator` must be random and unique to the request.
    //= RA-1
    pub fn request(
        &self,
        identifier: u8,
        authenticator: [u8; AUTHENTICATOR_LEN],
        secret: &Secret,
    ) -> Result<Request, TooLong> {
        let mut builder = PacketBuilder::signed(code::ACCESS_REQUEST, identifier, authenticator);
        self.session.write_attributes(&mut builder);
        builder.number(attribute::FRAMED_MTU, EAP_LEN_MAX);
        builder.put(attribute::STATE, self.state.as_deref().unwrap_or_default());
        builder.put_long(attribute::EAP_MESSAGE, &self.eap);
        builder.sign(secret)
    }
}

impl From<&Reply<'_>> for AccessResponse {
    fn from(reply: &Reply<'_>) -> AccessResponse {
        match reply.code {
            code::ACCESS_ACCEPT => AccessResponse::Accept(Box::new(reply.into())),
            code::ACCESS_CHALLENGE => AccessResponse::Challenge {
                eap: reply.values(attribute::EAP_MESSAGE).collect::<Vec<_>>().concat(),
                state: reply.values(attribute::STATE).next().map(<[u8]>::to_vec),
            },
            _ => AccessResponse::Reject,
        }
    }
}

impl From<&Reply<'_>> for Accept {
    fn from(reply: &Reply<'_>) -> Accept {
        let v4 = reply.values(attribute::FRAMED_IP_ADDRESS).filter_map(|value| {
            let octets: [u8; 4] = value.try_into().ok()?;
            Some(IpAddr::V4(Ipv4Addr::from(octets)))
        });
        let v6 = reply.values(attribute::FRAMED_IPV6_ADDRESS).filter_map(|value| {
            let octets: [u8; 16] = value.try_into().ok()?;
            Some(IpAddr::V6(Ipv6Addr::from(octets)))
        });
        Accept {
            key: session_key(reply),
            user: reply.values(attribute::USER_NAME).next().map(<[u8]>::to_vec),
            granted: Granted {
                addresses: v4.take(1).chain(v6.take(1)).collect(),
                pools: [None, None],
                groups: RadiusGroups::default(),
                class: reply.values(attribute::CLASS).map(<[u8]>::to_vec).collect(),
                session_timeout_s: reply.number(attribute::SESSION_TIMEOUT),
                idle_s: None,
                interim_s: reply.number(attribute::ACCT_INTERIM_INTERVAL),
            },
            restrictions: reply.into(),
        }
    }
}

/// Returns the MSK: the server's receive key, then its send key (RFC 5216, 2.3).
//= RA-4
fn session_key(reply: &Reply<'_>) -> Option<Secret> {
    let receive = reply.decrypt_vendor_attribute(MICROSOFT, MPPE_RECV_KEY)?;
    let send = reply.decrypt_vendor_attribute(MICROSOFT, MPPE_SEND_KEY)?;
    let length = receive.len() + send.len();
    if receive.is_empty() || send.is_empty() {
        return None;
    }
    let mut key = Vec::with_capacity(length.max(SESSION_KEY_LEN));
    key.extend_from_slice(receive.as_bytes());
    key.extend_from_slice(send.as_bytes());
    key.resize(length.max(SESSION_KEY_LEN), 0);
    Some(Secret::from(key))
}
