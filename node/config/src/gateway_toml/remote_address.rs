//! Reads `remote.address`. Names are only checked for their form here; each node resolves them while it runs.

use ipsec::policy::{Dialect, PeerAddress, PeerName, RemoteAddress};

use super::Compiler;
use crate::diagnostic::{Code, Diagnostic};
use crate::networks;
use crate::reader::Reader;
use crate::suites::InvalidValue;

/// The limits of a DNS name in text form (RFC 1035, 2.3.4).
const NAME_LEN_MAX: usize = 253;
const LABEL_LEN_MAX: usize = 63;

impl<'a> Compiler<'a> {
    pub(super) fn remote_address(&self, side: &mut Reader<'a, '_>) -> RemoteAddress {
        if self.dialect < Dialect::V2 {
            let address = side.string("address").and_then(|address| side.parsed(address, networks::address));
            return address.map_or_else(RemoteAddress::default, |address| address.value.into());
        }
        if side.is_empty_list("address") {
            let text = "address is empty, so no peer can match";
            self.notes.add(
                Diagnostic::error(Code::Value, side.key_span("address"), text)
                    .help("remove the key to accept any address"),
            );
        }
        let entries = side.list("address", entry).unwrap_or_default();
        RemoteAddress(entries.into_iter().map(|entry| entry.value).collect())
    }
}

fn entry(text: &str) -> Result<PeerAddress, InvalidValue> {
    if let Ok(address) = text.parse() {
        return Ok(PeerAddress::Host(address));
    }
    if is_name(text) {
        return Ok(PeerAddress::Name(PeerName::new(text)));
    }
    let is_range = text.split_once('-').is_some_and(|(first, _)| networks::address(first).is_ok());
    if (is_range || text.contains('/')) && !text.contains('[') {
        return networks::selector(text).map(|range| PeerAddress::Range(range.start, range.end));
    }
    Err((
        format!("{text:?} is not an address, a DNS name, a network or a range"),
        "write 192.0.2.1, vpn.example.net, 192.0.2.0/24 or 192.0.2.1-192.0.2.9; several go in a list"
            .to_owned(),
    ))
}

/// Returns true for a host name. Its last label has a letter, which tells it from a mistyped address (RFC 1123, 2.1).
fn is_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        (1..=LABEL_LEN_MAX).contains(&label.len())
            && label.bytes().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let last = name.rsplit('.').next().unwrap_or(name);
    name.len() <= NAME_LEN_MAX
        && name.split('.').all(is_label)
        && last.bytes().any(|c| c.is_ascii_alphabetic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_told_apart() {
        for text in ["192.0.2.1", "2001:db8::1"] {
            assert!(matches!(entry(text), Ok(PeerAddress::Host(_))), "{text}");
        }
        for text in ["vpn.example", "vpn.example.", "branch-1", "192-0-2-1.dyn.example"] {
            assert!(matches!(entry(text), Ok(PeerAddress::Name(_))), "{text}");
        }
        for text in ["192.0.2.0/24", "::/0", "192.0.2.1-192.0.2.9", "2001:db8::1-2001:db8::f"] {
            assert!(matches!(entry(text), Ok(range @ PeerAddress::Range(..)) if range.to_string() == text));
        }
        let long = format!("{}.example", "a".repeat(64));
        let numeric = ["192.0.2.300", "192.0.2", "192.0.2.1/24", "192.0.2.9-192.0.2.1", "192.0.2.0/24[udp]"];
        for text in ["", ".", "a..example", "a.example, b.example", "a.example:500", "%any", &long] {
            assert!(entry(text).is_err(), "{text}");
        }
        assert!(numeric.iter().all(|text| entry(text).is_err()));
    }
}
