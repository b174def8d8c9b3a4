//! Finds the attributes of an Access-Accept that restrict a session in a way that the gateway does not enforce.
//!
//! Admitting such a user grants more than the server authorized, so the Access-Accept counts as an Access-Reject
//! (RFC 2865, 1.1 and 5.6). A standard attribute is a restriction unless it is known to be enforced or harmless. A
//! vendor-specific attribute is a restriction only if it is listed here, because servers send those of many vendors to
//! every client.

use std::fmt;

use super::{Reply, SERVICE_FRAMED, attribute};
use crate::policy::access::Rules;

/// An attribute type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attribute {
    Standard(u8),
    /// The vendor's enterprise number and the vendor type (RFC 2865, 5.26).
    Vendor(u32, u8),
}

/// The policy of one `[radius.NAME]` for restrictions that are not enforced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestrictionPolicy {
    /// Admit the user and warn. Set for revisions that an earlier release stored.
    pub warn_only: bool,
    /// `ignore_attributes`
    pub ignored: Vec<Attribute>,
}

/// The restrictions of one Access-Accept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restrictions {
    unsupported: Vec<Attribute>,
    /// The Idle-Timeout in seconds, until `take_idle_timeout` is called.
    idle_s: Option<u32>,
    /// Pool names. These are enforced if the user's connection has that pool.
    pools: Vec<(Attribute, Vec<u8>)>,
    /// The values of Filter-Id, which is also in `unsupported` until `take_groups` succeeds.
    filter_ids: Vec<Vec<u8>>,
}

use Attribute::{Standard, Vendor};

const FILTER_ID: u8 = 11;
const FRAMED_PROTOCOL: u8 = 7;
const FRAMED_POOL: u8 = 88;
const FRAMED_IPV6_POOL: u8 = 100;
const IDLE_TIMEOUT: Attribute = Standard(attribute::IDLE_TIMEOUT);
const MS_QUARANTINE_STATE: Attribute = Vendor(311, 45);
/// Servers that were set up for dial-in send this `Framed-Protocol` to every VPN gateway.
const PPP: u32 = 1;

/// Standard attributes that the gateway implements, or whose omission grants no additional access.
const HARMLESS: &[u8] = &[
    attribute::USER_NAME,
    9,  // Framed-IP-Netmask
    10, // Framed-Routing
    attribute::FRAMED_MTU,
    13, // Framed-Compression
    attribute::REPLY_MESSAGE,
    22, // Framed-Route
    attribute::STATE,
    attribute::CLASS,
    29, // Termination-Action
    attribute::PROXY_STATE,
    attribute::ACCT_SESSION_ID,
    50, // Acct-Multi-Session-Id
    attribute::EVENT_TIMESTAMP,
    attribute::EAP_MESSAGE,
    attribute::MESSAGE_AUTHENTICATOR,
    attribute::ACCT_INTERIM_INTERVAL,
    89,  // Chargeable-User-Identity
    99,  // Framed-IPv6-Route
    102, // EAP-Key-Name
    123, // Delegated-IPv6-Prefix
    126, // Operator-Name
    169, // DNS-Server-IPv6-Address
    170, // Route-IPv6-Information
    171, // Delegated-IPv6-Prefix-Pool
    175, // EAP-Peer-Id
    176, // EAP-Server-Id
];

macro_rules! named {
    ($($attribute:expr => $name:literal,)+) => {
        /// Restrictions with their names and the reason that is logged for a rejected user.
        const NAMED: &[(Attribute, &str, &str)] = &[$((
            $attribute,
            $name,
            concat!("the RADIUS server sent ", $name, ", which the gateway does not enforce"),
        )),+];
    };
}

named! {
    Standard(attribute::SERVICE_TYPE) => "Service-Type",
    Standard(FRAMED_PROTOCOL) => "Framed-Protocol",
    Standard(attribute::FRAMED_IP_ADDRESS) => "Framed-IP-Address",
    Standard(FILTER_ID) => "Filter-Id",
    Standard(14) => "Login-IP-Host",
    Standard(15) => "Login-Service",
    Standard(16) => "Login-TCP-Port",
    Standard(19) => "Callback-Number",
    Standard(20) => "Callback-Id",
    Standard(attribute::SESSION_TIMEOUT) => "Session-Timeout",
    IDLE_TIMEOUT => "Idle-Timeout",
    Standard(56) => "Egress-VLANID",
    Standard(57) => "Ingress-Filters",
    Standard(58) => "Egress-VLAN-Name",
    Standard(59) => "User-Priority-Table",
    Standard(62) => "Port-Limit",
    Standard(64) => "Tunnel-Type",
    Standard(65) => "Tunnel-Medium-Type",
    Standard(66) => "Tunnel-Client-Endpoint",
    Standard(67) => "Tunnel-Server-Endpoint",
    Standard(69) => "Tunnel-Password",
    Standard(81) => "Tunnel-Private-Group-Id",
    Standard(82) => "Tunnel-Assignment-Id",
    Standard(83) => "Tunnel-Preference",
    Standard(FRAMED_POOL) => "Framed-Pool",
    Standard(92) => "NAS-Filter-Rule",
    Standard(96) => "Framed-Interface-Id",
    Standard(97) => "Framed-IPv6-Prefix",
    Standard(98) => "Login-IPv6-Host",
    Standard(FRAMED_IPV6_POOL) => "Framed-IPv6-Pool",
    Standard(attribute::FRAMED_IPV6_ADDRESS) => "Framed-IPv6-Address",
    Standard(172) => "Stateful-IPv6-Address-Pool",
    Standard(174) => "Allowed-Called-Station-Id",
    Vendor(9, 1) => "Cisco-AVPair",
    Vendor(11, 61) => "HP-Nas-Filter-Rule",
    Vendor(311, 22) => "MS-Filter",
    Vendor(311, 36) => "MS-Quarantine-IPFilter",
    Vendor(311, 37) => "MS-Quarantine-Session-Timeout",
    MS_QUARANTINE_STATE => "MS-Quarantine-State",
    Vendor(311, 51) => "MS-IPv6-Filter",
    Vendor(529, 242) => "Ascend-Data-Filter",
    Vendor(2636, 48) => "Juniper-Switching-Filter",
    Vendor(3076, 86) => "ASA-Access-List-Inbound",
    Vendor(3076, 87) => "ASA-Access-List-Outbound",
    Vendor(3076, 219) => "ASA-IPv6-VPN-Filter",
    Vendor(14122, 9) => "WISPr-Session-Terminate-Time",
    Vendor(14823, 51) => "Aruba-NAS-Filter-Rule",
}

impl Restrictions {
    /// Returns the restrictions that would go unenforced on a connection with these pools, each attribute once.
    pub fn unenforced(&self, pools: &[String], ignored: &[Attribute]) -> Vec<Attribute> {
        let other_pools =
            self.pools.iter().filter(|(_, name)| pools.iter().all(|pool| pool.as_bytes() != &name[..]));
        let all = self.unsupported.iter().chain(other_pools.map(|(attribute, _)| attribute));
        let mut unenforced: Vec<Attribute> = all.copied().filter(|it| !ignored.contains(it)).collect();
        unenforced.extend(self.idle_s.map(|_| IDLE_TIMEOUT).filter(|it| !ignored.contains(it)));
        unenforced.sort_unstable();
        unenforced.dedup();
        unenforced
    }

    /// Returns the Idle-Timeout in seconds, unless it is ignored. The caller enforces it.
    pub fn take_idle_timeout(&mut self, ignored: &[Attribute]) -> Option<u32> {
        self.idle_s.take().filter(|_| !ignored.contains(&IDLE_TIMEOUT))
    }

    /// Returns the pools that the server names for IPv4 and for IPv6. One name alone stands for both families, so that
    /// the user gets no address from a pool of other users.
    pub fn named_pools(&self, ignored: &[Attribute]) -> [Option<String>; 2] {
        let named = |kind: u8| {
            let found = self.pools.iter().find(|(it, _)| *it == Standard(kind) && !ignored.contains(it));
            found.map(|(_, name)| String::from_utf8_lossy(name).into_owned())
        };
        [named(FRAMED_POOL).or(named(FRAMED_IPV6_POOL)), named(FRAMED_IPV6_POOL).or(named(FRAMED_POOL))]
    }

    /// Returns the groups that the Filter-Id attributes name, which then count as enforced. Returns none if one of them is
    /// not a group of `rules`.
    pub fn take_groups(&mut self, rules: &Rules, ignored: &[Attribute]) -> Vec<String> {
        let known = |id: &Vec<u8>| String::from_utf8(id.clone()).ok().filter(|name| rules.knows(name));
        let groups: Option<Vec<String>> = self.filter_ids.iter().map(known).collect();
        let Some(groups) = groups.filter(|_| !ignored.contains(&Standard(FILTER_ID))) else {
            return Vec::new();
        };
        self.unsupported.retain(|it| *it != Standard(FILTER_ID));
        groups
    }

    fn add(&mut self, kind: u8, value: &[u8]) {
        let number = <[u8; 4]>::try_from(value).ok().map(u32::from_be_bytes);
        let harmless = match kind {
            attribute::SERVICE_TYPE => number == Some(SERVICE_FRAMED),
            FRAMED_PROTOCOL => number == Some(PPP),
            attribute::IDLE_TIMEOUT if number.is_some() => {
                self.idle_s = self.idle_s.into_iter().chain(number.filter(|&seconds| seconds > 0)).min();
                true
            }
            // Implemented, but a malformed value cannot be enforced.
            attribute::SESSION_TIMEOUT | attribute::FRAMED_IP_ADDRESS => number.is_some(),
            attribute::FRAMED_IPV6_ADDRESS => value.len() == 16,
            FRAMED_POOL | FRAMED_IPV6_POOL => return self.pools.push((Standard(kind), value.to_vec())),
            FILTER_ID => {
                self.filter_ids.push(value.to_vec());
                false
            }
            attribute::VENDOR_SPECIFIC => return self.unsupported.extend(vendor_restrictions(value)),
            _ => HARMLESS.contains(&kind),
        };
        if !harmless {
            self.unsupported.push(Standard(kind));
        }
    }
}

impl From<&Reply<'_>> for Restrictions {
    fn from(reply: &Reply<'_>) -> Restrictions {
        let mut restrictions = Restrictions::default();
        reply.attributes().for_each(|(kind, value)| restrictions.add(kind, value));
        restrictions
    }
}

/// Returns the listed restrictions in the value of a Vendor-Specific attribute, including one whose length is wrong.
pub(super) fn vendor_restrictions(value: &[u8]) -> Vec<Attribute> {
    let mut found = Vec::new();
    let Some((vendor, mut rest)) = value.split_first_chunk() else { return found };
    while let [kind, tail @ ..] = rest {
        let attribute = Vendor(u32::from_be_bytes(*vendor), *kind);
        let length = tail.first().map_or(0, |length| usize::from(*length));
        let value = rest.get(2..length);
        let full_access = attribute == MS_QUARANTINE_STATE && value == Some(&[0; 4][..]);
        if attribute.entry().is_some() && !full_access {
            found.push(attribute);
        }
        if value.is_none() {
            break;
        }
        rest = &rest[length..];
    }
    found
}

impl Attribute {
    /// Parses the name of a restriction, in any case, or the number of a standard attribute other than Vendor-Specific.
    pub fn parse(text: &str) -> Option<Attribute> {
        let named = NAMED.iter().find(|(_, name, _)| name.eq_ignore_ascii_case(text));
        let numbered = || text.parse().ok().filter(|kind| ![0, attribute::VENDOR_SPECIFIC].contains(kind));
        named.map(|(attribute, ..)| *attribute).or_else(|| numbered().map(Standard))
    }

    /// Returns the reason for rejecting a user with this restriction.
    pub fn rejection(self) -> &'static str {
        let unknown = "the RADIUS server sent an unknown attribute, which may be a restriction";
        self.entry().map_or(unknown, |(.., reason)| reason)
    }

    fn entry(self) -> Option<&'static (Attribute, &'static str, &'static str)> {
        NAMED.iter().find(|(attribute, ..)| *attribute == self)
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.entry(), self) {
            (Some((_, name, _)), _) => f.write_str(name),
            (None, Standard(kind)) => write!(f, "{kind}"),
            (None, Vendor(vendor, kind)) => write!(f, "26.{vendor}.{kind}"),
        }
    }
}
