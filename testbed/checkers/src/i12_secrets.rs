//! I12: no secret appears in cleartext in a log, a data directory or the traffic between nodes. The secrets are
//! taken from the client's log, so the gateway needs no way to export them.
//!
//! The search is for the first octets of each secret, raw and in hex: enough to rule out chance, and few enough to be
//! found in a truncated capture.

use std::collections::HashMap;
use std::path::Path;

use super::Report;

/// Octets compared per secret. A chance match has a probability of 2^-128 per position.
const PREFIX_LEN: usize = 16;
/// Octets used as the lookup key.
const KEY_LEN: usize = 8;

/// A search for secrets in all their encodings.
#[derive(Debug)]
pub struct Search {
    forms: HashMap<[u8; KEY_LEN], Vec<Form>>,
    /// A table of the patterns' first two octets, which rules out almost every position.
    first_pairs: Vec<bool>,
    report: Report,
}

#[derive(Debug)]
struct Form {
    name: String,
    octets: Vec<u8>,
}

impl Default for Search {
    fn default() -> Search {
        Search { forms: HashMap::new(), first_pairs: vec![false; 1 << 16], report: Report::default() }
    }
}

impl Search {
    /// Creates a search for the named secrets.
    pub fn new(secrets: impl IntoIterator<Item = (String, Vec<u8>)>) -> Search {
        let mut search = Search::default();
        secrets.into_iter().for_each(|(name, secret)| search.add(&name, &secret));
        search
    }

    /// Adds a secret. Ignores duplicates and secrets shorter than 16 octets.
    pub fn add(&mut self, name: &str, secret: &[u8]) {
        let Some(head) = secret.get(..PREFIX_LEN) else { return };
        let (lower, upper) = (hex::encode(head), hex::encode_upper(head));
        for octets in [head.to_vec(), lower.into_bytes(), upper.into_bytes()] {
            self.first_pairs[first_pair(&octets)] = true;
            let mut key = [0; KEY_LEN];
            key.copy_from_slice(&octets[..KEY_LEN]);
            let forms = self.forms.entry(key).or_default();
            if forms.iter().all(|form| form.octets != octets) {
                forms.push(Form { name: name.to_owned(), octets });
            }
        }
    }

    /// Returns the matches since the last call.
    pub fn take_found(&mut self) -> Vec<String> {
        std::mem::take(&mut self.report.violations)
    }

    /// Scans `octets`, which `place` names in reports.
    pub fn scan(&mut self, place: &str, octets: &[u8]) {
        self.report.checked += octets.len() as u64;
        for at in 0..octets.len().saturating_sub(PREFIX_LEN - 1) {
            if !self.first_pairs[first_pair(&octets[at..])] {
                continue;
            }
            let forms = octets[at..].first_chunk().and_then(|key: &[u8; KEY_LEN]| self.forms.get(key));
            for form in forms.into_iter().flatten().filter(|form| octets[at..].starts_with(&form.octets)) {
                self.report.add(format!("{} is in {place} at {at}", form.name));
            }
        }
    }

    /// Scans every file below a directory. A file that disappears meanwhile has been replaced by another.
    pub fn scan_dir(&mut self, folder: &Path) {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        for path in entries.map(|entry| entry.path()) {
            match std::fs::read(&path) {
                _ if path.is_dir() => self.scan_dir(&path),
                Ok(octets) => self.scan(&path.display().to_string(), &octets),
                Err(_) => {}
            }
        }
    }

    /// Returns the report. Without any secret, nothing counts as checked.
    pub fn finish(self) -> Report {
        if self.forms.is_empty() { Report::default() } else { self.report }
    }
}

fn first_pair(octets: &[u8]) -> usize {
    usize::from(u16::from_be_bytes([octets[0], octets[1]]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_found_in_every_encoding() {
        let secret: Vec<u8> = (0..32).map(|octet| octet * 7 + 9).collect();
        let search = || Search::new([("the key".to_owned(), secret.clone()), ("short".into(), vec![0; 8])]);
        let noise = vec![0; 500];
        let check = |hidden: &[u8]| {
            let mut search = search();
            search.scan("a file", &[&noise[..], hidden, &noise].concat());
            search.finish()
        };
        assert_eq!(check(&[]), Report { checked: 1_000, violations: Vec::new() });
        for hidden in [secret.clone(), hex::encode(&secret).into(), hex::encode_upper(&secret).into()] {
            let report = check(&hidden);
            assert_eq!(report.violations, ["the key is in a file at 500"]);
            assert_eq!(check(&hidden[1..]).violations, Vec::<String>::new());
        }
        let mut at_the_end = search();
        at_the_end.scan("a frame that was cut", &secret[..16]);
        assert_eq!(at_the_end.finish().violations.len(), 1);
        assert_eq!(Search::new([]).finish().checked, 0);
    }
}
