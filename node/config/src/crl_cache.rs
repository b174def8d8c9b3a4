//! Caches fetched CRLs by URL, in memory and in the data directory so that they survive a restart. Also holds
//! the OCSP statuses, of which only the responders are stored.
//!
//! Cached files are untrusted input: only the CA's signature makes them valid.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{Certificate, CrlError, IssuerId, MissingCrl, RevocationList, Statuses};
use crypto::hash::sha256;
use ipsec::policy::{CrlSource, Gateway};
use node_io::clock::{Clock, SystemClock};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use tokio::time::Instant;

use crate::crl_points::{LearnedPoints, WAIT_MAX, delta_sources};
use crate::proto::{CrlResponse, DistributionPoint};
use crate::read_bounded;

/// The largest CRL that is downloaded or read from the cache.
pub const CRL_LEN_MAX: usize = 16 << 20;

/// The subdirectory of the data directory.
const FOLDER: &str = "revocations";
/// The most CRLs that are kept for one URL. Normally there is one.
const LISTS_MAX: usize = 4;
/// The longest wait for a CRL to reach the disk.
const SAVE_WAIT: Duration = Duration::from_secs(1);
/// The extension of the file that holds the learned source of a CRL. Earlier releases read no other.
const POINT_EXTENSION: &str = "point";
/// The file with the learned OCSP responders and distribution points. It has a folder of its own, which `retain` leaves
/// alone.
const RESPONDERS_FILE: &str = "ocsp/responders";
/// The part of `WAIT_MAX` that OCSP may take: two responders that time out, and the other nodes.
const OCSP_WAIT_MAX: Duration = Duration::from_secs(7);

/// The newest CRL for each URL, and earlier ones that it does not replace. Clones share state.
#[derive(Clone, Debug)]
pub struct CrlCache(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// `None` disables persistence.
    dir: Option<PathBuf>,
    /// In the order of arrival, except that an older CRL of another series comes first.
    entries: Mutex<BTreeMap<String, Vec<CachedCrl>>>,
    /// Held while CRLs are written.
    saving: Mutex<()>,
    learned: LearnedPoints,
    responders: LearnedPoints,
    statuses: Statuses,
    /// The CAs on the certification paths of the cluster's tunnels. `None` while the log is replayed.
    cas_in_use: Mutex<Option<BTreeSet<IssuerId>>>,
    /// The content of `RESPONDERS_FILE`, once this process has saved it.
    saved_urls: Mutex<Option<Vec<u8>>>,
}

impl Default for CrlCache {
    fn default() -> CrlCache {
        CrlCache::new(None)
    }
}

/// A CRL from one URL.
#[derive(Clone, Debug)]
pub struct CachedCrl {
    pub list: Arc<RevocationList>,
    /// SHA-256 of the DER encoding.
    pub hash: [u8; 32],
    /// When any node last confirmed that this is the newest CRL. `None` if that is unknown to this process.
    pub confirmed_at: Option<Instant>,
}

/// The result of storing a valid CRL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreOutcome {
    New,
    /// The CRL is already cached.
    Same,
}

/// The reason why a CRL is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CrlRejection {
    #[error("{}", .0.text())]
    Bad(CrlError),
    #[error("the file contains more than one CRL")]
    Several,
    #[error("it is older than the CRL in force")]
    Older,
    #[error("it is a delta CRL, but this URL has supplied the base CRL")]
    Delta,
    #[error("this URL has supplied {LISTS_MAX} other CRLs that are still in force")]
    TooMany,
}

/// Returns the time at which a CRL arrives, in Unix seconds. Stored CRLs are read before the cluster time is known.
pub fn local_time_s() -> i64 {
    i64::try_from(SystemClock.utc().0 / 1_000).unwrap_or(i64::MAX)
}

impl CrlCache {
    pub fn open(data_dir: &Path) -> CrlCache {
        CrlCache::new(Some(data_dir.join(FOLDER)))
    }

    fn new(dir: Option<PathBuf>) -> CrlCache {
        CrlCache(Arc::new(Inner { dir, responders: LearnedPoints::of_responders(), ..Inner::default() }))
    }

    /// Removes the CRLs in `data_dir` after this node has left its cluster.
    pub fn remove(data_dir: &Path) {
        match std::fs::remove_dir_all(data_dir.join(FOLDER)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, "cannot remove the CRLs of a previous membership");
            }
            _ => {}
        }
    }

    /// Returns the current CRL, which sets the time of the next download.
    pub fn get(&self, url: &str) -> Option<CachedCrl> {
        self.lists_at(url).pop()
    }

    pub fn lists_at(&self, url: &str) -> Vec<CachedCrl> {
        self.entries().get(url).cloned().unwrap_or_default()
    }

    pub fn all(&self) -> Vec<(String, CachedCrl)> {
        self.entries().iter().flat_map(|(url, all)| all.iter().map(|it| (url.clone(), it.clone()))).collect()
    }

    /// Returns the certificates that may sign the CRLs of `source`: its CAs, and their other keys.
    pub fn signers(&self, source: &CrlSource, gateway: &Gateway) -> Vec<Certificate> {
        self.0.learned.add_cas_to(gateway);
        let mut all = source.certificates.clone();
        if let Some(discovery) = &gateway.crl_discovery {
            let other_keys = |ca| discovery.authorities.other_signers(ca, local_time_s());
            all.extend(source.certificates.iter().flat_map(other_keys));
        }
        all
    }

    pub fn learned(&self) -> &LearnedPoints {
        &self.0.learned
    }

    pub fn responders(&self) -> &LearnedPoints {
        &self.0.responders
    }

    pub fn statuses(&self) -> &Statuses {
        &self.0.statuses
    }

    /// Gets what an authentication waits for: OCSP statuses, and then CRLs for the certificates that have none. Returns
    /// after `WAIT_MAX` at the latest.
    pub async fn fetch(&self, missing: &[MissingCrl]) {
        let has_responder = |it: &MissingCrl| !it.responders.is_empty();
        let asked: Vec<MissingCrl> = missing.iter().filter(|it| has_responder(it)).cloned().collect();
        let deadline = Instant::now() + WAIT_MAX;
        // The revocation policy decides about what is still missing.
        let _ = tokio::time::timeout(OCSP_WAIT_MAX, self.0.responders.fetch(&asked)).await;
        let has_status = |it: &MissingCrl| has_responder(it) && self.0.statuses.is_answered(&it.link());
        let has_url = |it: &MissingCrl| !it.urls.is_empty() || !it.delta_urls.is_empty();
        let rest: Vec<MissingCrl> =
            missing.iter().filter(|it| has_url(it) && !has_status(it)).cloned().collect();
        let _ = tokio::time::timeout_at(deadline, self.0.learned.fetch(&rest)).await;
    }

    pub fn set_cas_in_use(&self, cas: BTreeSet<IssuerId>) {
        *self.0.cas_in_use.lock() = Some(cas);
    }

    /// Returns whether a tunnel may depend on the URLs of this CA. A record names the CAs of its peer, but no URL.
    pub fn is_in_use(&self, ca: &Certificate) -> bool {
        self.0.cas_in_use.lock().as_ref().is_none_or(|cas| cas.contains(&IssuerId::of(ca)))
    }

    /// Returns the learned responders, and the distribution points that have a CRL or on which a tunnel is known to depend.
    pub fn learned_urls(&self) -> CrlResponse {
        let in_use = self.0.cas_in_use.lock().clone().unwrap_or_default();
        let points = self.0.learned.export(|url, cas| {
            self.get(url).is_some() || cas.iter().any(|ca| in_use.contains(&IssuerId::of(ca)))
        });
        CrlResponse { points, responders: self.0.responders.export(|_, _| true), ..CrlResponse::default() }
    }

    /// Learns the result of `learned_urls` on another node or in an earlier process.
    pub fn import_urls(&self, list: &CrlResponse, gateway: &Gateway) {
        list.points.iter().for_each(|point| self.0.learned.import(point, gateway));
        list.responders.iter().for_each(|point| self.0.responders.import(point, gateway));
    }

    /// Stores the learned URLs, if they have changed and the tunnels are known.
    pub fn save_urls(&self) {
        let Some(dir) = self.0.dir.as_ref().filter(|_| self.0.cas_in_use.lock().is_some()) else { return };
        let (file, bytes) = (dir.join(RESPONDERS_FILE), self.learned_urls().encode_to_vec());
        let saved = self.0.saved_urls.lock().replace(bytes.clone());
        if bytes != saved.unwrap_or_else(|| read_bounded(&file, CRL_LEN_MAX).unwrap_or_default())
            && let Err(error) = write(&file, &bytes)
        {
            tracing::warn!(%error, "cannot save the URLs from certificates to disk");
        }
    }

    /// Returns the named sources, followed by those of their delta CRLs.
    pub fn sources(&self, gateway: &Gateway) -> Vec<Arc<CrlSource>> {
        let named = self.named_sources(gateway);
        let deltas = delta_sources(gateway, &named);
        [named, deltas].concat()
    }

    /// Returns the configured sources, followed by the learned ones.
    pub fn named_sources(&self, gateway: &Gateway) -> Vec<Arc<CrlSource>> {
        [gateway.crl_sources.clone(), self.0.learned.sources(gateway)].concat()
    }

    /// Loads the distribution points that earlier processes have learned, as far as they apply under `gateway`.
    pub fn restore_points(&self, gateway: &Gateway) {
        let files = self.stored().filter(|file| file.extension().is_some_and(|it| it == POINT_EXTENSION));
        for bytes in files.filter_map(|file| read_bounded(&file, CRL_LEN_MAX).ok()) {
            // A damaged file is learned again from another node or from the next peer.
            if let Ok(point) = DistributionPoint::decode(&bytes[..]) {
                self.0.learned.import(&point, gateway);
            }
        }
        let stored =
            self.0.dir.as_ref().and_then(|dir| read_bounded(&dir.join(RESPONDERS_FILE), CRL_LEN_MAX).ok());
        let list = stored.and_then(|bytes| CrlResponse::decode(&bytes[..]).ok()).unwrap_or_default();
        self.import_urls(&list, gateway);
    }

    /// Loads the cached CRLs into `gateway`, so that it need not wait for a download.
    pub fn fill(&self, gateway: &Gateway) {
        gateway.revocations.set_statuses(self.0.statuses.clone());
        let named = self.named_sources(gateway);
        self.fill_from(&named, gateway);
        self.fill_from(&delta_sources(gateway, &named), gateway);
    }

    fn fill_from(&self, sources: &[Arc<CrlSource>], gateway: &Gateway) {
        for source in sources {
            let signers = self.signers(source, gateway);
            for url in &source.urls {
                for cached in self.verified(url, &signers) {
                    gateway.revocations.put_from(url, cached.list);
                }
            }
        }
    }

    /// Returns the CRLs for `url` that one of `cas` has signed, and forgets the others.
    fn verified(&self, url: &str, cas: &[Certificate]) -> Vec<CachedCrl> {
        if let Some(cached) = self.entries().get_mut(url) {
            cached.retain(|it| cas.iter().any(|ca| IssuerId::of(ca) == it.list.issuer()));
        }
        if let Some(file) = self.file(url).filter(|_| self.get(url).is_none()) {
            for (was_early, age) in slots([false, true]) {
                if let Ok(bytes) = read_bounded(&slot_file(&file, was_early, age), CRL_LEN_MAX) {
                    // An unusable CRL is fetched again.
                    let _ = self.verify_and_insert(url, &bytes, cas, was_early);
                }
            }
        }
        self.lists_at(url)
    }

    /// Verifies a CRL received for `url`, and stores it unless a newer one is cached. Blocks, noticeably so for a large
    /// CRL.
    pub fn store(&self, url: &str, bytes: &[u8], cas: &[Certificate]) -> Result<StoreOutcome, CrlRejection> {
        self.store_copy(url, bytes, cas, false)
    }

    /// Like `store`, for a CRL from another node. `was_early` says that it arrived there before its date.
    pub fn store_copy(
        &self,
        url: &str,
        bytes: &[u8],
        cas: &[Certificate],
        was_early: bool,
    ) -> Result<StoreOutcome, CrlRejection> {
        let outcome = self.verify_and_insert(url, bytes, cas, was_early)?;
        if let Some(file) = self.file(url).filter(|_| outcome == StoreOutcome::New) {
            self.save(url.to_owned(), file);
        }
        Ok(outcome)
    }

    /// Writes the CRLs of `url`. A stalled disk must not keep them from taking effect, so this waits only for `SAVE_WAIT`.
    fn save(&self, url: String, file: PathBuf) {
        // The other nodes also have the CRL.
        let warn = |error: std::io::Error| tracing::warn!(%error, "cannot save CRL to disk");
        let (cache, (running, ended)) = (self.clone(), std::sync::mpsc::channel::<()>());
        let write = move || {
            let _turn = cache.0.saving.lock();
            cache.save_lists(&url, &file).and_then(|()| cache.save_point(&url, &file)).unwrap_or_else(warn);
            drop(running);
        };
        match std::thread::Builder::new().name("crl-save".into()).spawn(write) {
            Ok(_) => _ = ended.recv_timeout(SAVE_WAIT),
            Err(error) => warn(error),
        }
    }

    fn save_lists(&self, url: &str, crl_file: &Path) -> std::io::Result<()> {
        let (cached, mut unused) = (self.lists_at(url), Vec::new());
        // The early one first: an earlier release has stored it in the other file.
        for (is_early, age) in slots([true, false]) {
            let file = slot_file(crl_file, is_early, age);
            match cached.iter().rev().filter(|it| it.list.is_early() == is_early).nth(age) {
                Some(it) => write(&file, it.list.as_der())?,
                None => unused.push(file),
            }
        }
        unused.into_iter().filter(|file| file.exists()).try_for_each(std::fs::remove_file)
    }

    fn save_point(&self, url: &str, crl_file: &Path) -> std::io::Result<()> {
        let Some(point) = self.0.learned.export(|own, _| own == url).pop() else { return Ok(()) };
        write(&crl_file.with_extension(POINT_EXTENSION), &point.encode_to_vec())
    }

    fn verify_and_insert(
        &self,
        url: &str,
        bytes: &[u8],
        cas: &[Certificate],
        was_early: bool,
    ) -> Result<StoreOutcome, CrlRejection> {
        if self.get(url).is_some_and(|cached| !cached.list.is_early() && cached.list.as_der() == bytes) {
            return Ok(StoreOutcome::Same);
        }
        let mut lists = RevocationList::parse_all(bytes, cas).map_err(CrlRejection::Bad)?;
        let list = Arc::new(
            lists
                .pop()
                .filter(|_| lists.is_empty())
                .ok_or(CrlRejection::Several)?
                .received(local_time_s(), was_early),
        );
        let hash = sha256(&[list.as_der()]);
        let mut all = self.entries();
        let is_only_base = |known: &RevocationList| {
            !known.is_delta()
                && known.http_delta_urls().all(|it| it != url)
                && !all
                    .iter()
                    .any(|(other, it)| other != url && it.iter().any(|it| it.list.can_replace(known)))
        };
        let mut cached = all.get(url).cloned().unwrap_or_default();
        if cached.iter().any(|it| it.list.is_same_series(&list) && it.list.blocks(&list)) {
            let is_known = cached.iter().any(|it| it.hash == hash);
            return if is_known { Ok(StoreOutcome::Same) } else { Err(CrlRejection::Older) };
        }
        // Otherwise a forged HTTP response could remove the base CRL's entries from the cache.
        if list.is_delta() && cached.iter().any(|it| is_only_base(&it.list)) {
            return Err(CrlRejection::Delta);
        }
        // So could a genuine CRL of another CA, key or partition.
        let now_s = local_time_s();
        cached.retain(|CachedCrl { list: old, .. }| {
            let is_successor = old.is_same_series(&list) && (old.issuer() == list.issuer() || old.is_early());
            !(list.displaces(old) && (is_successor || old.is_expired(now_s)))
        });
        if cached.len() >= LISTS_MAX {
            return Err(CrlRejection::TooMany);
        }
        let is_stale = cached.iter().any(|it| it.list.blocks(&list));
        if is_stale && list.is_expired(now_s) {
            return Err(CrlRejection::Older);
        }
        cached.insert(if is_stale { 0 } else { cached.len() }, CachedCrl { list, hash, confirmed_at: None });
        all.insert(url.to_owned(), cached);
        Ok(StoreOutcome::New)
    }

    /// Records that a node found no newer CRL at time `seen`.
    pub fn confirm(&self, url: &str, seen: Instant) {
        for cached in self.entries().get_mut(url).into_iter().flatten() {
            cached.confirmed_at = cached.confirmed_at.max(Some(seen));
        }
    }

    /// Removes the CRLs of all URLs not in `urls`.
    pub fn retain(&self, urls: &BTreeSet<&str>) {
        self.entries().retain(|url, _| urls.contains(url.as_str()));
        let files: Vec<PathBuf> = urls.iter().filter_map(|url| self.file(url)).collect();
        for file in self.stored().filter(|file| !files.contains(&file.with_extension("crl"))) {
            // A leftover file only wastes space.
            let _ = std::fs::remove_file(file);
        }
    }

    fn stored(&self) -> impl Iterator<Item = PathBuf> {
        let entries = self.0.dir.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten();
        entries.filter_map(|entry| Some(entry.ok()?.path()))
    }

    fn file(&self, url: &str) -> Option<PathBuf> {
        let name = hex::encode(&sha256(&[url.as_bytes()])[..16]);
        self.0.dir.as_ref().map(|dir| dir.join(format!("{name}.crl")))
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<String, Vec<CachedCrl>>> {
        self.0.entries.lock()
    }
}

/// Lists the places of one URL's CRLs by `RevocationList::is_early` and by age, the oldest of each kind first.
fn slots(kinds: [bool; 2]) -> impl Iterator<Item = (bool, usize)> {
    kinds.into_iter().flat_map(|is_early| (0..LISTS_MAX).rev().map(move |age| (is_early, age)))
}

/// Earlier releases read only the last regular CRL, which is in `crl_file` itself.
fn slot_file(crl_file: &Path, is_early: bool, age: usize) -> PathBuf {
    let kind = if is_early { "early" } else { "crl" };
    crl_file.with_extension(if age == 0 { kind.to_owned() } else { format!("{kind}{age}") })
}

/// Replaces `file`, and creates its directory if necessary. Blocks until both are on disk.
fn write(file: &Path, bytes: &[u8]) -> std::io::Result<()> {
    file.parent().map_or(Ok(()), raft_base::file::create_dir)?;
    raft_base::file::replace(file, bytes, raft_base::file::PUBLIC)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway_toml::tests::certificates::ca::Ca;

    #[test]
    fn crl_takes_effect_while_its_write_is_stalled() {
        const URL: &str = "http://pki.example.org/corp.crl";
        let (dir, root) = (tempfile::tempdir().unwrap(), Ca::root("corp"));
        let cas = Certificate::from_pem(root.certificate.as_bytes()).unwrap();
        let cache = CrlCache::open(dir.path());
        let _stall = cache.0.saving.lock();
        assert!(cache.store(URL, &root.revoke(&[7], (1_000, 4_000_000_000)), &cas).is_ok());
        assert!(cache.get(URL).is_some_and(|it| it.list.contains(&[7])));
    }
}
