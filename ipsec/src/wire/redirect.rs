//! REDIRECT and REDIRECTED_FROM (RFC 5685, 9): `identity type (1) | length (1) | gateway identity | nonce`.

use std::net::IpAddr;

use super::{Notify, NotifyType};
use crate::policy::GatewayId;

const IPV4: u8 = 1;
const IPV6: u8 = 2;
const FQDN: u8 = 3;

impl GatewayId {
    fn emit(&self) -> Vec<u8> {
        let (kind, identity) = match self {
            GatewayId::Address(IpAddr::V4(ip)) => (IPV4, ip.octets().to_vec()),
            GatewayId::Address(IpAddr::V6(ip)) => (IPV6, ip.octets().to_vec()),
            GatewayId::Name(name) => (FQDN, name.as_bytes().to_vec()),
        };
        let len = u8::try_from(identity.len()).expect("`parse` limits the length of a name");
        [vec![kind, len], identity].concat()
    }
}

impl Notify {
    /// Creates REDIRECT. `nonce` is Ni in IKE_SA_INIT, and empty in other exchanges.
    pub fn redirect(to: &GatewayId, nonce: &[u8]) -> Notify {
        Notify::new(NotifyType::REDIRECT, [&to.emit()[..], nonce].concat())
    }

    /// Creates an initiator's REDIRECT_SUPPORTED, or REDIRECTED_FROM if the gateway `from` has redirected it.
    pub fn redirect_support(from: Option<IpAddr>) -> Notify {
        match from {
            Some(from) => Notify::new(NotifyType::REDIRECTED_FROM, GatewayId::Address(from).emit()),
            None => Notify::bare(NotifyType::REDIRECT_SUPPORTED),
        }
    }

    /// Returns the gateway in REDIRECT, or `None` if it is invalid or not followed by exactly `nonce`.
    pub fn redirect_target(&self, nonce: &[u8]) -> Option<GatewayId> {
        let (&[kind, len], rest) = self.data.split_first_chunk()?;
        let (identity, _) = rest.split_at_checked(len.into()).filter(|(_, echoed)| *echoed == nonce)?;
        match kind {
            IPV4 => GatewayId::unicast(<[u8; 4]>::try_from(identity).ok()?.into()),
            IPV6 => GatewayId::unicast(<[u8; 16]>::try_from(identity).ok()?.into()),
            FQDN => GatewayId::parse(std::str::from_utf8(identity).ok()?),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_needs_the_whole_identity_and_nonce() {
        for (text, head) in [("192.0.2.9", [1, 4]), ("2001:db8::9", [2, 16]), ("vpn.example", [3, 11])] {
            let gateway = GatewayId::parse(text).unwrap();
            let mut notify = Notify::redirect(&gateway, b"nonce");
            assert_eq!(notify.data[..2], head);
            assert_eq!(notify.redirect_target(b"nonce"), Some(gateway));
            assert_eq!(notify.redirect_target(b"other"), None);
            while notify.data.pop().is_some() {
                assert_eq!(notify.redirect_target(b"nonce"), None);
            }
        }
    }

    #[test]
    fn invalid_gateways_are_refused() {
        let long = "a.".repeat(128);
        for text in ["", "::", "127.0.0.1", "224.0.0.1", "192.0.2.256", "a..b", "vpn.example:500", &long] {
            assert_eq!(GatewayId::parse(text), None, "{text}");
        }
    }
}
