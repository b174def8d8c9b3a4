//! Searches and sorts the IKE SAs for one page of the console's tunnel list.
//!
//! A search reads each record once, and sorts only the requested page.

use std::cmp::Reverse;
use std::fmt::{Display, Write as _};
use std::sync::Arc;

use ipsec::record::IkeRecord;
use node_control::console::{Order, PAGE_LEN, TunnelSearch};

/// A search text is compared with SPIs from this length on. Shorter ones would match by chance.
const SPI_DIGITS_MIN: usize = 8;

/// Returns the number of records that match the search text, and those on the requested page.
pub(super) fn page<'a>(
    records: impl Iterator<Item = &'a Arc<IkeRecord>>,
    wanted: &TunnelSearch,
) -> (usize, Vec<Arc<IkeRecord>>) {
    let mut matcher = Matcher::new(&wanted.text);
    let matching = records.filter(|record| matcher.matches(record));
    match wanted.order {
        Order::Peer => sorted_page(matching, wanted.offset, |it| it.peer_id.to_string().to_lowercase()),
        Order::Newest => sorted_page(matching, wanted.offset, |it| Reverse(it.established_at)),
    }
}

fn sorted_page<'a, K: Ord>(
    records: impl Iterator<Item = &'a Arc<IkeRecord>>,
    offset: usize,
    key: impl Fn(&IkeRecord) -> K,
) -> (usize, Vec<Arc<IkeRecord>>) {
    type Entry<'a, K> = (K, &'a Arc<IkeRecord>);
    // The SPI makes the order total, so that consecutive pages neither repeat nor skip a record.
    let compare = |a: &Entry<K>, b: &Entry<K>| a.0.cmp(&b.0).then_with(|| a.1.spi.cmp(&b.1.spi));
    let mut entries: Vec<Entry<K>> = records.map(|record| (key(record), record)).collect();
    let matching = entries.len();
    if offset >= matching {
        return (matching, Vec::new());
    }
    entries.select_nth_unstable_by(offset, compare);
    let rest = &mut entries[offset..];
    let len = rest.len().min(PAGE_LEN);
    rest.select_nth_unstable_by(len - 1, compare);
    rest[..len].sort_unstable_by(compare);
    (matching, rest[..len].iter().map(|entry| entry.1.clone()).collect())
}

/// Looks for a text in the identity, connection, addresses and SPIs of a record.
struct Matcher<'a> {
    text: &'a str,
    /// Formatting addresses and SPIs takes most of the time, so it is skipped for a text that cannot occur in them.
    in_addresses: bool,
    in_spis: bool,
    field: String,
}

impl<'a> Matcher<'a> {
    fn new(text: &'a str) -> Matcher<'a> {
        Matcher {
            text,
            in_addresses: text.chars().all(|c| c.is_ascii_hexdigit() || ".:[]".contains(c)),
            in_spis: text.len() >= SPI_DIGITS_MIN && text.chars().all(|c| c.is_ascii_hexdigit()),
            field: String::new(),
        }
    }

    fn matches(&mut self, record: &IkeRecord) -> bool {
        self.text.is_empty()
            || self.is_in(&record.peer_id)
            || self.is_in(&record.connection)
            || self.in_addresses && self.is_in_addresses(record)
            || self.in_spis && self.is_in_spis(record)
    }

    fn is_in_addresses(&mut self, record: &IkeRecord) -> bool {
        self.is_in(&record.path.peer) || record.inner_addresses.iter().any(|address| self.is_in(address))
    }

    fn is_in_spis(&mut self, record: &IkeRecord) -> bool {
        self.is_in(&record.spi)
            || self.is_in(&record.peer_spi)
            || record.children.iter().any(|child| self.is_in(&child.spi_in) || self.is_in(&child.spi_out))
    }

    fn is_in(&mut self, field: &impl Display) -> bool {
        self.field.clear();
        // Writing to a string cannot fail.
        let _ = write!(self.field, "{field}");
        match self.field.is_ascii() {
            true => self.field.make_ascii_lowercase(),
            false => self.field = self.field.to_lowercase(),
        }
        self.field.contains(self.text)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Instant;

    use ipsec::policy::Identity;
    use ipsec::types::{Millis, Spi};

    use super::*;
    use crate::segment::tests::established;

    /// Returns records in SPI order, which is unrelated to the order of their names and times.
    fn records(count: u32) -> Vec<Arc<IkeRecord>> {
        let template = established();
        let record = |number: u32| IkeRecord {
            spi: Spi(u64::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            peer_id: Identity::parse(&format!("User{number:06}@example.org")),
            inner_addresses: vec![Ipv4Addr::from(0x0a60_0000 + number).into()],
            established_at: Millis(u64::from(number / 2)),
            ..template.clone()
        };
        let mut records: Vec<_> = (0..count).map(record).map(Arc::new).collect();
        records.sort_by_key(|record| record.spi);
        records
    }

    fn search(text: &str, order: Order, offset: usize) -> TunnelSearch {
        TunnelSearch { text: text.into(), segment: None, order, offset }
    }

    #[test]
    fn every_field_is_searched() {
        let mut records = records(120);
        records.push(Arc::new(IkeRecord { peer_id: Identity::parse("ÄRGER@example.org"), ..established() }));
        let outer = records[0].path.peer.to_string();
        for (text, expected) in [
            ("", 121),
            ("user00011", 10),
            ("ärger", 1),
            ("staff", 121),
            (outer.as_str(), 121),
            ("10.96.0.119", 1),
            ("9e3779b97f4a7c15", 1),
            ("9e3779b", 0),
            ("nobody", 0),
        ] {
            let (matching, rows) = page(records.iter(), &search(text, Order::Peer, 0));
            assert_eq!((matching, rows.len()), (expected, expected.min(PAGE_LEN)), "{text:?}");
        }
    }

    #[test]
    fn pages_hold_every_record_once_and_in_order() {
        let records = records(120);
        let all = |order| -> Vec<Arc<IkeRecord>> {
            let offsets = [0, 50, 100, 150, usize::MAX].into_iter();
            offsets.flat_map(|offset| page(records.iter(), &search("", order, offset)).1).collect()
        };
        let mut expected = records.clone();
        expected.sort_by_key(|record| record.peer_id.to_string());
        assert_eq!(all(Order::Peer), expected);
        expected.sort_by_key(|record| (Reverse(record.established_at), record.spi));
        assert_eq!(all(Order::Newest), expected);
    }

    /// Prints the figures of docs/operate/console.md.
    #[test]
    fn search_among_100_000_tunnels() {
        let records = records(100_000);
        for (text, order, offset, expected, first) in [
            ("", Order::Peer, 0, 100_000, "user000000"),
            ("", Order::Peer, 99_950, 100_000, "user099950"),
            ("", Order::Newest, 0, 100_000, "user09999"),
            ("user0777", Order::Peer, 0, 100, "user077700"),
            ("10.97.134.159", Order::Peer, 0, 1, "user099999"),
        ] {
            let started = Instant::now();
            let (matching, rows) = page(records.iter(), &search(text, order, offset));
            println!("{text:?} by {order:?} from {offset}: {matching} matches in {:.1?}", started.elapsed());
            assert_eq!((matching, rows.len()), (expected, expected.min(PAGE_LEN)), "{text:?}");
            assert!(rows[0].peer_id.to_string().to_lowercase().starts_with(first), "{}", rows[0].peer_id);
        }
    }
}
