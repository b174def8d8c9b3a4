//! The lists that were fetched, by the address that they came from: in memory, and in the data directory for the
//! process after this one.
//!
//! Files are read as what comes from strangers: the authority's signature counts, not the place.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crypto::certificate::{BadList, Certificate, IssuerId, RevocationList};
use crypto::hash::sha256;
use ipsec::policy::Gateway;
use tokio::time::Instant;

use crate::config::read_bounded;

/// The largest CRL that is downloaded or read from the cache.
pub const CRL_LEN_MAX: usize = 16 << 20;

/// In the data directory.
const FOLDER: &str = "revocations";

/// Clones are one.
#[derive(Clone, Debug, Default)]
pub struct Shelf(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// `None`: nothing outlives the process.
    dir: Option<PathBuf>,
    held: Mutex<BTreeMap<String, Held>>,
}

/// The newest list of one address.
#[derive(Clone, Debug)]
pub struct Held {
    pub list: Arc<RevocationList>,
    /// Of its octets.
    pub hash: [u8; 32],
    /// When some node has last found it to be the newest there is; `None`: not in this process' time.
    pub seen: Option<Instant>,
}

/// What became of octets that came for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Taken {
    New,
    /// They are what we have.
    Same,
}

/// Why they count for nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("{}", .0.text())]
    Bad(BadList),
    #[error("several lists at one address")]
    Several,
    #[error("it is older than the list in force")]
    Older,
}

impl Shelf {
    pub fn open(data_dir: &Path) -> Shelf {
        Shelf(Arc::new(Inner { dir: Some(data_dir.join(FOLDER)), held: Mutex::default() }))
    }

    /// Removes what is in `data_dir`, of a cluster that this node has left.
    pub fn remove(data_dir: &Path) {
        match std::fs::remove_dir_all(data_dir.join(FOLDER)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, "cannot remove the revocation lists of an earlier membership");
            }
            _ => {}
        }
    }

    pub fn get(&self, url: &str) -> Option<Held> {
        self.held().get(url).cloned()
    }

    pub fn all(&self) -> Vec<(String, Held)> {
        self.held().iter().map(|(url, held)| (url.clone(), held.clone())).collect()
    }

    /// Puts in force what is here for a configuration, which then needs not wait for anybody.
    pub fn fill(&self, gateway: &Gateway) {
        for source in &gateway.crl_sources {
            for url in &source.urls {
                if let Some(list) = self.believed(url, &source.certificates) {
                    gateway.revocations.put(list);
                }
            }
        }
    }

    /// The list of an address, if one of these authorities has signed it.
    fn believed(&self, url: &str, authorities: &[Certificate]) -> Option<Arc<RevocationList>> {
        let held = self.get(url).map(|held| held.list);
        let of_them =
            |list: &Arc<RevocationList>| authorities.iter().any(|it| IssuerId::of(it) == list.issuer());
        if held.as_ref().is_none_or(|list| !of_them(list)) {
            let octets = match held {
                // The certificates are others now.
                Some(list) => list.as_der().to_vec(),
                None => read_bounded(&self.file(url)?, CRL_LEN_MAX).ok()?,
            };
            self.held().remove(url);
            self.judge(url, &octets, authorities).ok()?;
        }
        self.get(url).map(|held| held.list)
    }

    /// Judges octets that came for an address, and keeps them when there is none that is newer. Blocks: a long list
    /// takes a while.
    pub fn take(&self, url: &str, octets: &[u8], authorities: &[Certificate]) -> Result<Taken, Refused> {
        let taken = self.judge(url, octets, authorities)?;
        if taken == Taken::New
            && let Some((file, held)) = self.file(url).zip(self.get(url))
            && let Err(error) = write(&file, held.list.as_der())
        {
            // The others have it, too.
            tracing::warn!(%error, file = %file.display(), "cannot keep a revocation list for the next start");
        }
        Ok(taken)
    }

    fn judge(&self, url: &str, octets: &[u8], authorities: &[Certificate]) -> Result<Taken, Refused> {
        if self.get(url).is_some_and(|held| held.list.as_der() == octets) {
            return Ok(Taken::Same);
        }
        let mut lists = RevocationList::all_of(octets, authorities).map_err(Refused::Bad)?;
        let list = Arc::new(lists.pop().filter(|_| lists.is_empty()).ok_or(Refused::Several)?);
        let hash = sha256(&[list.as_der()]);
        let mut all = self.held();
        match all.get(url) {
            Some(held) if held.hash == hash => return Ok(Taken::Same),
            Some(held) if !list.is_newer_than(&held.list) => return Err(Refused::Older),
            _ => {}
        }
        all.insert(url.to_owned(), Held { list, hash, seen: None });
        Ok(Taken::New)
    }

    /// Somebody has found at that time that there is nothing newer.
    pub fn confirm(&self, url: &str, seen: Instant) {
        if let Some(held) = self.held().get_mut(url) {
            held.seen = held.seen.max(Some(seen));
        }
    }

    /// Whether there is something newer, is to be looked at anew.
    pub fn doubt(&self) {
        self.held().values_mut().for_each(|held| held.seen = None);
    }

    /// Forgets the lists of all other addresses.
    pub fn retain(&self, urls: &BTreeSet<&str>) {
        self.held().retain(|url, _| urls.contains(url.as_str()));
        let files: Vec<PathBuf> = urls.iter().filter_map(|url| self.file(url)).collect();
        let entries = self.0.dir.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten();
        for entry in entries.filter_map(Result::ok).filter(|entry| !files.contains(&entry.path())) {
            // What stays takes room and is read by nobody.
            let _ = std::fs::remove_file(entry.path());
        }
    }

    fn file(&self, url: &str) -> Option<PathBuf> {
        let name = hex::encode(&sha256(&[url.as_bytes()])[..16]);
        self.0.dir.as_ref().map(|dir| dir.join(format!("{name}.crl")))
    }

    fn held(&self) -> MutexGuard<'_, BTreeMap<String, Held>> {
        self.0.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Never half, whenever the process ends.
fn write(file: &Path, octets: &[u8]) -> std::io::Result<()> {
    if let Some(folder) = file.parent() {
        std::fs::create_dir_all(folder)?;
    }
    let fresh = file.with_extension("new");
    std::fs::write(&fresh, octets)?;
    std::fs::rename(&fresh, file)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::crl::tests::{Authority, TODAY, certificates, gateway};

    const URL: &str = "http://pki.example.org/corp.crl";

    #[test]
    fn the_newest_list_of_the_right_authority_is_kept() {
        let (root, other) = (Authority::root("corp"), Authority::root("other"));
        let shelf = Shelf::default();
        let take = |octets: &[u8]| shelf.take(URL, octets, &certificates(&root));
        let (from, until) = TODAY;
        let list = root.revoke(&[7], TODAY);
        assert_eq!(take(&other.revoke(&[], TODAY)), Err(Refused::Bad(BadList::Stranger)));
        assert_eq!(take(&list), Ok(Taken::New));
        assert_eq!(take(&list), Ok(Taken::Same));
        assert_eq!(take(&root.revoke(&[], (from - 1, until))), Err(Refused::Older));
        assert_eq!(take(b"<html>"), Err(Refused::Bad(BadList::Malformed)));
        assert_eq!(shelf.get(URL).map(|held| held.list.len()), Some(1), "nothing of that has touched it");
        assert_eq!(take(&root.revoke(&[7, 8], (from + 1, until))), Ok(Taken::New));

        let now = Instant::now();
        shelf.confirm(URL, now);
        shelf.confirm(URL, now - Duration::from_secs(1));
        assert_eq!(shelf.get(URL).and_then(|held| held.seen), Some(now));
        shelf.doubt();
        assert_eq!(shelf.get(URL).and_then(|held| held.seen), None);
    }

    /// Before anybody could be let in: there is no moment without the list.
    #[test]
    fn the_next_process_has_the_lists_as_soon_as_it_has_a_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let root = Authority::root("corp");
        Shelf::open(dir.path()).take(URL, &root.revoke(&[7], TODAY), &certificates(&root)).unwrap();

        let in_force = |gateway: &Gateway| {
            Shelf::open(dir.path()).fill(gateway);
            gateway.revocations.lists_of(IssuerId::of(&gateway.crl_sources[0].certificates[0])).len()
        };
        assert_eq!(in_force(&gateway(&root, &[URL])), 1);
        assert_eq!(in_force(&gateway(&root, &["http://pki.example.org/other.crl"])), 0);
        assert_eq!(in_force(&gateway(&Authority::root("corp"), &[URL])), 0, "another key of that name");

        let shelf = Shelf::open(dir.path());
        shelf.retain(&BTreeSet::from([URL]));
        assert_eq!(in_force(&gateway(&root, &[URL])), 1);
        shelf.retain(&BTreeSet::new());
        assert_eq!(in_force(&gateway(&root, &[URL])), 0);
        Shelf::remove(dir.path());
        assert!(!dir.path().join(FOLDER).exists());
    }
}
