//! The CRL distribution points, or the OCSP responders, that this node has learned from the certificates of peers, and
//! the requests of segment actors that wait for them. Also finds the distribution points of delta CRLs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{Certificate, IssuerId, MissingCrl, name_text};
use ipsec::policy::{CrlSource, Gateway};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::proto::DistributionPoint;

/// Maximum number of learned URLs.
pub const POINTS_MAX: usize = 64;
/// Maximum number of CAs whose certificates name one URL. There are several after a change of key.
const ISSUERS_MAX: usize = 8;
/// The longest time for which an authentication waits for a CRL.
pub const WAIT_MAX: Duration = Duration::from_secs(10);
/// The time for which a URL is kept for the login that has named it, which may have been refused for its failure.
const LOGIN_GRACE: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct LearnedPoints {
    /// Whether the URLs are those of OCSP responders.
    is_ocsp: bool,
    points: Mutex<BTreeMap<String, Point>>,
    requests: Mutex<Vec<Request>>,
    requested: Notify,
}

#[derive(Debug)]
struct Point {
    /// Has one URL.
    source: Arc<CrlSource>,
    /// The configured CA that vouches for the issuers.
    anchor: IssuerId,
    /// When a login at this node last needed the URL.
    named_at: Option<Instant>,
}

impl Point {
    fn is_recent(&self) -> bool {
        self.named_at.is_some_and(|at| at.elapsed() < LOGIN_GRACE)
    }
}

/// A request for one CRL.
#[derive(Debug)]
pub struct Request {
    pub missing: MissingCrl,
    /// Dropped when the CRL is in force, or when there is nothing more to wait for.
    pub settled: oneshot::Sender<()>,
}

impl LearnedPoints {
    pub fn of_responders() -> LearnedPoints {
        LearnedPoints { is_ocsp: true, ..LearnedPoints::default() }
    }

    /// Requests these CRLs. Returns when each is in force or has failed, and after `WAIT_MAX` at the latest.
    pub async fn fetch(&self, missing: &[MissingCrl]) {
        let mut waits = Vec::new();
        for missing in missing.iter().cloned() {
            let (settled, wait) = oneshot::channel();
            self.requests.lock().push(Request { missing, settled });
            waits.push(wait);
        }
        self.requested.notify_one();
        let all = async {
            for wait in waits {
                let _ = wait.await;
            }
        };
        // The revocation policy decides about a CRL that is still missing.
        let _ = tokio::time::timeout(WAIT_MAX, all).await;
    }

    /// Waits for requests and takes them. Intended for a single waiter.
    pub async fn requests(&self) -> Vec<Request> {
        self.requested.notified().await;
        std::mem::take(&mut *self.requests.lock())
    }

    /// Records that `issuer`, which has a valid path to `anchor`, publishes its CRL at `url`. Returns false if a limit
    /// is reached.
    pub fn learn(&self, url: &str, issuer: &Certificate, anchor: IssuerId) -> bool {
        let is_known = self.insert(url, issuer, anchor);
        if let Some(point) = self.points.lock().get_mut(url) {
            point.named_at = Some(Instant::now());
        }
        is_known
    }

    /// Returns whether a login at this node has named `url` within `LOGIN_GRACE`.
    pub fn is_recent(&self, url: &str) -> bool {
        self.points.lock().get(url).is_some_and(Point::is_recent)
    }

    fn insert(&self, url: &str, issuer: &Certificate, anchor: IssuerId) -> bool {
        let mut points = self.points.lock();
        let mut certificates = match points.get(url) {
            Some(point) => point.source.certificates.clone(),
            None if points.len() >= POINTS_MAX => return false,
            None => Vec::new(),
        };
        if certificates.contains(issuer) {
            return true;
        }
        if certificates.len() >= ISSUERS_MAX {
            return false;
        }
        certificates.push(issuer.clone());
        let authority = name_text(&issuer.subject).unwrap_or_default();
        let source = Arc::new(CrlSource { authority, certificates, urls: vec![url.to_owned()] });
        let named_at = points.get(url).and_then(|point| point.named_at);
        points.insert(url.to_owned(), Point { source, anchor, named_at });
        true
    }

    /// Like `learn`, for the result of `export` on another node or in an earlier process. Ignores a point whose CA is
    /// not in `gateway`.
    pub fn import(&self, point: &DistributionPoint, gateway: &Gateway) {
        let anchor = point.anchor.as_slice().try_into().ok().map(IssuerId);
        let issuers: Vec<_> =
            point.issuers.iter().filter_map(|der| Certificate::from_der(der).ok()).collect();
        let Some(anchor) = anchor.and_then(|anchor| self.anchor_in(gateway, anchor, &issuers)) else {
            return;
        };
        for issuer in &issuers {
            self.insert(&point.url, issuer, anchor);
        }
    }

    pub fn export(&self, url: &str) -> Option<DistributionPoint> {
        self.points.lock().get(url).map(|point| DistributionPoint {
            url: url.to_owned(),
            issuers: point.source.certificates.iter().map(|it| it.as_der().to_vec()).collect(),
            anchor: point.anchor.0.to_vec(),
        })
    }

    pub fn export_all(&self) -> Vec<DistributionPoint> {
        self.export_if(|_| true)
    }

    pub fn export_if(&self, is_wanted: impl Fn(&CrlSource) -> bool) -> Vec<DistributionPoint> {
        let urls: Vec<String> = self
            .points
            .lock()
            .iter()
            .filter(|(_, it)| is_wanted(&it.source))
            .map(|(url, _)| url.clone())
            .collect();
        urls.iter().filter_map(|url| self.export(url)).collect()
    }

    /// Returns the learned sources that apply under `gateway`, without the URLs that it configures itself.
    pub fn sources(&self, gateway: &Gateway) -> Vec<Arc<CrlSource>> {
        let is_configured = |url: &String| gateway.crl_sources.iter().any(|source| source.urls.contains(url));
        let points = self.points.lock();
        let applying = points.iter().filter(|(url, point)| {
            self.anchor_in(gateway, point.anchor, &point.source.certificates).is_some() && !is_configured(url)
        });
        applying.map(|(_, point)| point.source.clone()).collect()
    }

    /// Makes the CAs of all points known to `gateway`, for the paths of CRL signers.
    pub fn add_cas_to(&self, gateway: &Gateway) {
        self.points.lock().values().for_each(|point| gateway.revocations.add_cas(&point.source.certificates));
    }

    /// Forgets the points whose CA is not in `gateway`, and those that `keep` rejects unless a login needs them.
    pub fn retain(&self, gateway: &Gateway, keep: impl Fn(&CrlSource) -> bool) {
        self.points.lock().retain(|_, point| {
            let anchor = self.anchor_in(gateway, point.anchor, &point.source.certificates);
            point.anchor = anchor.unwrap_or(point.anchor);
            anchor.is_some() && (point.is_recent() || keep(&point.source))
        });
    }

    /// Returns the CA under which `gateway` follows the URLs of `issuers`. That is `anchor`, unless the configuration now
    /// has only an issuer or the CA above it, with which the tunnels continue.
    fn anchor_in(&self, gateway: &Gateway, anchor: IssuerId, issuers: &[Certificate]) -> Option<IssuerId> {
        let sources = gateway.revocations.sources();
        let is_enabled = if self.is_ocsp { sources.follows_ocsp_urls } else { sources.follows_crl_urls };
        let authorities = &gateway.crl_discovery.as_ref().filter(|_| is_enabled)?.authorities;
        let vouches = |ca: &&Certificate| {
            issuers.iter().any(|it| IssuerId::of(it) == IssuerId::of(ca) || it.is_issued_by(ca))
        };
        let same = authorities.certificates().iter().find(|ca| IssuerId::of(ca) == anchor);
        same.or_else(|| authorities.certificates().iter().find(vouches)).map(IssuerId::of)
    }
}

/// Returns up to `POINTS_MAX` further sources: the delta CRLs that the base CRLs of the CAs in `named` announce.
///
/// Each node derives them from the CRLs in force. They are neither stored nor shared, so a node of a release that
/// rejects delta CRLs never learns them.
pub fn delta_sources(gateway: &Gateway, named: &[Arc<CrlSource>]) -> Vec<Arc<CrlSource>> {
    let revocations = &gateway.revocations;
    if gateway.crl_discovery.is_none() || !revocations.sources().follows_crl_urls || !revocations.has_deltas()
    {
        return Vec::new();
    }
    let (mut found, mut seen) = (BTreeMap::<String, CrlSource>::new(), BTreeSet::new());
    for source in named {
        for ca in source.certificates.iter().filter(|ca| seen.insert(IssuerId::of(ca))) {
            let mut signers = BTreeSet::from_iter(revocations.signers_at(&source.urls, ca));
            signers.insert(IssuerId::of(ca));
            let lists: Vec<_> = signers.into_iter().flat_map(|it| revocations.lists_of(it)).collect();
            let urls = lists.iter().flat_map(|list| list.http_delta_urls());
            for url in urls.filter(|url| named.iter().all(|it| !it.urls.contains(url))) {
                let new = || CrlSource {
                    authority: source.authority.clone(),
                    certificates: Vec::new(),
                    urls: vec![url.clone()],
                };
                found.entry(url.clone()).or_insert_with(new).certificates.push(ca.clone());
            }
        }
    }
    found.into_values().take(POINTS_MAX).map(Arc::new).collect()
}
