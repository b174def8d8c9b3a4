//! Stateless cookies, which verify that a peer can receive at its source address (RFC 7296, 2.6).
//!
//! cookie = version | HMAC(secret, Ni | IPi | port | SPIi), truncated to 24 octets. The secrets are cluster-wide, so
//! any node accepts a cookie issued by another. The version selects the current or the previous secret.
//!
//! The same secrets tag our IKE SPIs with the address to which they are sent (`screening`):
//!
//! ```text
//!   | segment (8 bits) | random (32) | HMAC(secret, these 40 bits | IPv4 address or IPv6 /64) (24) |
//! ```

use std::net::{IpAddr, SocketAddr};

use crypto::Secret;
use crypto::hash::ct_eq;
use crypto::prf::Prf;

use crate::rate::source_prefix;
use crate::types::Spi;
use crate::wire::{NotifyType, Payloads};

/// The current and the previous cookie secret.
#[derive(Clone, Debug, Default)]
pub struct CookieSecrets {
    pub current: Option<(u8, Secret)>,
    pub previous: Option<(u8, Secret)>,
}

const MAC_LEN: usize = 24;

/// The bytes of an SPI that precede its tag.
const UNTAGGED_LEN: usize = 5;

impl CookieSecrets {
    /// Returns the cookie for this peer and nonce, or `None` if the cluster has no secret yet.
    //= IK-20
    pub fn make(&self, peer: SocketAddr, spi_i: Spi, nonce: &[u8]) -> Option<Vec<u8>> {
        self.current.as_ref().map(|(version, secret)| value(*version, secret, peer, spi_i, nonce))
    }

    /// Returns true if the cookie was issued for this peer and nonce under either secret.
    //= IK-22
    pub fn accept(&self, cookie: &[u8], peer: SocketAddr, spi_i: Spi, nonce: &[u8]) -> bool {
        [&self.current, &self.previous].into_iter().flatten().any(|(version, secret)| {
            cookie.first() == Some(version) && ct_eq(cookie, &value(*version, secret, peer, spi_i, nonce))
        })
    }

    /// Returns true if this IKE_SA_INIT request has the cookie that was issued for it.
    pub fn is_returned(&self, peer: SocketAddr, spi_i: Spi, request: &Payloads) -> bool {
        let returned = request.notify(NotifyType::COOKIE).zip(request.nonce());
        returned.is_some_and(|(cookie, nonce)| self.accept(&cookie.data, peer, spi_i, &nonce.0))
    }

    /// Replaces the last bits of `spi` by the tag for `peer`, if the cluster has a secret.
    pub fn tagged(&self, spi: Spi, peer: IpAddr) -> Spi {
        self.current.as_ref().map_or(spi, |(_, secret)| with_tag(secret, spi, peer))
    }

    /// Returns true if `spi` has the tag for `peer` under either secret.
    pub fn has_tagged(&self, spi: Spi, peer: IpAddr) -> bool {
        [&self.current, &self.previous]
            .into_iter()
            .flatten()
            .any(|(_, secret)| with_tag(secret, spi, peer) == spi)
    }
}

/// The input is shorter than that of any cookie, so a peer cannot obtain a tag as a cookie.
fn with_tag(secret: &Secret, spi: Spi, peer: IpAddr) -> Spi {
    let mut octets = spi.0.to_be_bytes();
    let (untagged, tag) = octets.split_at_mut(UNTAGGED_LEN);
    let mac = Prf::HmacSha256.prf(secret.as_bytes(), &[untagged, &address_octets(source_prefix(peer))]);
    tag.copy_from_slice(&mac.as_bytes()[..tag.len()]);
    Spi(u64::from_be_bytes(octets))
}

fn address_octets(address: IpAddr) -> Vec<u8> {
    match address.to_canonical() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn value(version: u8, secret: &Secret, peer: SocketAddr, spi_i: Spi, nonce: &[u8]) -> Vec<u8> {
    let address = address_octets(peer.ip());
    let mac = Prf::HmacSha256
        .prf(secret.as_bytes(), &[nonce, &address, &peer.port().to_be_bytes(), &spi_i.0.to_be_bytes()]);
    let mut cookie = vec![version];
    cookie.extend_from_slice(&mac.as_bytes()[..MAC_LEN]);
    cookie
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secrets() -> CookieSecrets {
        CookieSecrets {
            current: Some((2, Secret::from_slice(&[2; 32]))),
            previous: Some((1, Secret::from_slice(&[1; 32]))),
        }
    }

    //= test IK-20
    //= test IK-22
    #[test]
    fn cookie_is_bound_to_peer_nonce_and_secret() {
        let (peer, spi, nonce) = ("192.0.2.1:500".parse().unwrap(), Spi(7), [9; 32]);
        let cookie = secrets().make(peer, spi, &nonce).unwrap();
        assert!((1..=64).contains(&cookie.len()));
        assert!(secrets().accept(&cookie, peer, spi, &nonce));
        assert!(!secrets().accept(&cookie, "192.0.2.2:500".parse().unwrap(), spi, &nonce));
        assert!(!secrets().accept(&cookie, "192.0.2.1:501".parse().unwrap(), spi, &nonce));
        assert!(!secrets().accept(&cookie, peer, Spi(8), &nonce));
        assert!(!secrets().accept(&cookie, peer, spi, &[8; 32]));
        assert!(!secrets().accept(&[], peer, spi, &nonce));

        let rotated =
            CookieSecrets { current: Some((3, Secret::from_slice(&[3; 32]))), previous: secrets().current };
        assert!(rotated.accept(&cookie, peer, spi, &nonce), "the previous secret is still accepted");
        let gone = CookieSecrets { previous: None, ..rotated };
        assert!(!gone.accept(&cookie, peer, spi, &nonce));
    }

    #[test]
    fn tag_is_bound_to_the_source_and_keeps_the_segment() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let spi = secrets().tagged(Spi(0x0711_2233_4455_6677), ip("2001:db8::1"));
        assert_eq!(spi.0 >> 24, 0x07_1122_3344);
        assert!(secrets().has_tagged(spi, ip("2001:db8::2")));
        assert!(!secrets().has_tagged(spi, ip("2001:db8:0:1::1")));
        assert!(!secrets().has_tagged(Spi(spi.0 ^ (1 << 24)), ip("2001:db8::1")));
        let rotated = CookieSecrets { current: None, previous: secrets().current };
        assert!(rotated.has_tagged(spi, ip("2001:db8::1")));
    }
}
