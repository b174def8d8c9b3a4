//! S22 and I12: no secret is in clear in a log, in a data directory or on the link between nodes. The secrets are those that the
//! client's own log tells, so nothing in the gateway has to be able to tell them.
//!
//! Searched for are the first octets of each, as they are and as hex digits: enough to be told from chance, and few enough
//! to be found where a recording keeps only the head of a frame.

use std::collections::HashMap;
use std::path::Path;

use super::Report;

/// Octets that are compared: by chance they are found in one place of 2^128.
const COMPARED: usize = 16;
/// Octets by which places are looked up.
const KEY_LEN: usize = 8;

/// The secrets in all their forms.
#[derive(Debug)]
pub struct Search {
    forms: HashMap<[u8; KEY_LEN], Vec<Form>>,
    /// Which two octets any of them begins with: almost every place is passed over by this alone.
    begins: Vec<bool>,
    report: Report,
}

#[derive(Debug)]
struct Form {
    name: String,
    octets: Vec<u8>,
}

impl Default for Search {
    fn default() -> Search {
        Search { forms: HashMap::new(), begins: vec![false; 1 << 16], report: Report::default() }
    }
}

impl Search {
    /// Secrets with their names.
    pub fn new(secrets: impl IntoIterator<Item = (String, Vec<u8>)>) -> Search {
        let mut search = Search::default();
        secrets.into_iter().for_each(|(name, secret)| search.learn(&name, &secret));
        search
    }

    /// One more secret. One that is known, or shorter than 16 octets, is left out.
    pub fn learn(&mut self, name: &str, secret: &[u8]) {
        let Some(head) = secret.get(..COMPARED) else { return };
        let (lower, upper) = (hex::encode(head), hex::encode_upper(head));
        for octets in [head.to_vec(), lower.into_bytes(), upper.into_bytes()] {
            self.begins[begin(&octets)] = true;
            let mut key = [0; KEY_LEN];
            key.copy_from_slice(&octets[..KEY_LEN]);
            let forms = self.forms.entry(key).or_default();
            if forms.iter().all(|form| form.octets != octets) {
                forms.push(Form { name: name.to_owned(), octets });
            }
        }
    }

    /// What was found since this was last asked.
    pub fn take_found(&mut self) -> Vec<String> {
        std::mem::take(&mut self.report.violations)
    }

    /// Looks through the octets of one place.
    pub fn look(&mut self, place: &str, octets: &[u8]) {
        self.report.judged += octets.len() as u64;
        for at in 0..octets.len().saturating_sub(COMPARED - 1) {
            if !self.begins[begin(&octets[at..])] {
                continue;
            }
            let forms = octets[at..].first_chunk().and_then(|key: &[u8; KEY_LEN]| self.forms.get(key));
            for form in forms.into_iter().flatten().filter(|form| octets[at..].starts_with(&form.octets)) {
                self.report.violations.push(format!("{} is in {place} at {at}", form.name));
            }
        }
    }

    /// Looks through every file below a folder. One that goes meanwhile was replaced by another.
    pub fn look_below(&mut self, folder: &Path) {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        for path in entries.map(|entry| entry.path()) {
            match std::fs::read(&path) {
                _ if path.is_dir() => self.look_below(&path),
                Ok(octets) => self.look(&path.display().to_string(), &octets),
                Err(_) => {}
            }
        }
    }

    /// What was found. Without any secret nothing was searched for, and nothing counts as judged.
    pub fn finish(self) -> Report {
        if self.forms.is_empty() { Report::default() } else { self.report }
    }
}

fn begin(octets: &[u8]) -> usize {
    usize::from(u16::from_be_bytes([octets[0], octets[1]]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_planted_secret_is_found_in_every_form() {
        let secret: Vec<u8> = (0..32).map(|octet| octet * 7 + 9).collect();
        let search = || Search::new([("the key".to_owned(), secret.clone()), ("short".into(), vec![0; 8])]);
        let noise = vec![0; 500];
        let judge = |hidden: &[u8]| {
            let mut search = search();
            search.look("a file", &[&noise[..], hidden, &noise].concat());
            search.finish()
        };
        assert_eq!(judge(&[]), Report { judged: 1_000, violations: Vec::new() });
        for hidden in [secret.clone(), hex::encode(&secret).into(), hex::encode_upper(&secret).into()] {
            let report = judge(&hidden);
            assert_eq!(report.violations, ["the key is in a file at 500"]);
            assert_eq!(judge(&hidden[1..]).violations, Vec::<String>::new());
        }
        let mut at_the_end = search();
        at_the_end.look("a frame that was cut", &secret[..16]);
        assert_eq!(at_the_end.finish().violations.len(), 1);
        assert_eq!(Search::new([]).finish().judged, 0);
    }
}
