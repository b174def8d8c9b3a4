//! The target of a redirect (RFC 5685).

use std::net::IpAddr;

/// RFC 1035, 2.3.4, in text form.
const NAME_LEN_MAX: usize = 253;
const LABEL_LEN_MAX: usize = 63;

/// The gateway to which a peer is redirected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GatewayId {
    Address(IpAddr),
    Name(String),
}

impl GatewayId {
    /// Parses a DNS name or the unicast address of another host.
    pub fn parse(text: &str) -> Option<GatewayId> {
        if let Ok(ip) = text.parse() {
            return GatewayId::unicast(ip);
        }
        let is_label = |label: &str| {
            (1..=LABEL_LEN_MAX).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let name = text.strip_suffix('.').unwrap_or(text);
        let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        (name.len() <= NAME_LEN_MAX && !is_numeric && name.split('.').all(is_label))
            .then(|| GatewayId::Name(text.to_owned()))
    }

    pub(crate) fn unicast(ip: IpAddr) -> Option<GatewayId> {
        let ip = ip.to_canonical();
        let is_special =
            ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip == IpAddr::from([255; 4]);
        (!is_special).then_some(GatewayId::Address(ip))
    }
}

impl std::fmt::Display for GatewayId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            GatewayId::Address(ip) => ip.fmt(f),
            GatewayId::Name(name) => f.write_str(name),
        }
    }
}
