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
    issuers: Vec<Certificate>,
    /// One certificate of each kind, CA or peer, that names the URL. They show which other CRLs can stand in for it.
    named_by: Vec<Certificate>,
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

    /// Requests these CRLs. Returns when each is in force or has failed.
    pub async fn fetch(&self, missing: &[MissingCrl]) {
        let request = |missing: MissingCrl| {
            let (settled, wait) = oneshot::channel();
            self.requests.lock().push(Request { missing, settled });
            wait
        };
        let waits = Vec::from_iter(missing.iter().cloned().map(request));
        self.requested.notify_one();
        for wait in waits {
            let _ = wait.await;
        }
    }

    /// Waits for requests and takes them. Intended for a single waiter.
    pub async fn requests(&self) -> Vec<Request> {
        self.requested.notified().await;
        std::mem::take(&mut *self.requests.lock())
    }

    /// Records that `issuer`, which has a valid path to `anchor`, publishes its CRL at `url`. Returns false if a limit
    /// is reached.
    pub fn learn(&self, url: &str, issuer: &Certificate, anchor: IssuerId) -> bool {
        self.insert(url, issuer, anchor, Some(Instant::now()))
    }

    /// Records that `certificate` names `url`, if that is learned.
    pub fn add_example(&self, url: &str, certificate: &Certificate) {
        let is_new = |point: &&mut Point| point.named_by.iter().all(|it| it.is_ca != certificate.is_ca);
        self.points
            .lock()
            .get_mut(url)
            .filter(is_new)
            .into_iter()
            .for_each(|it| it.named_by.push(certificate.clone()));
    }

    /// Returns whether a login at this node has named `url` within `LOGIN_GRACE`, and the certificates that name it.
    pub fn usage(&self, url: &str) -> (bool, Vec<Certificate>) {
        self.points.lock().get(url).map(|it| (it.is_recent(), it.named_by.clone())).unwrap_or_default()
    }

    fn insert(&self, url: &str, issuer: &Certificate, anchor: IssuerId, named_at: Option<Instant>) -> bool {
        let mut points = self.points.lock();
        if points.len() >= POINTS_MAX && !points.contains_key(url) {
            return false;
        }
        let new = || Point { issuers: Vec::new(), named_by: Vec::new(), anchor, named_at };
        let point = points.entry(url.to_owned()).or_insert_with(new);
        point.named_at = point.named_at.max(named_at);
        if !point.issuers.contains(issuer) && point.issuers.len() < ISSUERS_MAX {
            point.issuers.push(issuer.clone());
            point.anchor = anchor;
        }
        point.issuers.contains(issuer)
    }

    /// Like `learn`, for the result of `export` on another node or in an earlier process. Ignores a point whose CA is
    /// not in `gateway`.
    pub fn import(&self, point: &DistributionPoint, gateway: &Gateway) {
        let anchor = point.anchor.as_slice().try_into().ok().map(IssuerId);
        let parse =
            |all: &[Vec<u8>]| Vec::from_iter(all.iter().filter_map(|der| Certificate::from_der(der).ok()));
        let issuers = parse(&point.issuers);
        let Some(anchor) = anchor.and_then(|anchor| Self::anchor_in(gateway, anchor, &issuers)) else {
            return;
        };
        issuers.iter().for_each(|issuer| _ = self.insert(&point.url, issuer, anchor, None));
        parse(&point.named_by).iter().for_each(|example| self.add_example(&point.url, example));
    }

    /// Returns the points whose URL and issuers `is_wanted` accepts.
    pub fn export(&self, is_wanted: impl Fn(&str, &[Certificate]) -> bool) -> Vec<DistributionPoint> {
        let export = |(url, point): (&String, &Point)| DistributionPoint {
            url: url.clone(),
            issuers: point.issuers.iter().map(|it| it.as_der().to_vec()).collect(),
            named_by: point.named_by.iter().map(|it| it.as_der().to_vec()).collect(),
            anchor: point.anchor.0.to_vec(),
        };
        self.points.lock().iter().filter(|(url, point)| is_wanted(url, &point.issuers)).map(export).collect()
    }

    /// Returns the learned sources that apply under `gateway`, without the URLs that it configures itself.
    pub fn sources(&self, gateway: &Gateway) -> Vec<Arc<CrlSource>> {
        let rules = gateway.revocations.sources();
        let is_enabled = if self.is_ocsp { rules.follows_ocsp_urls } else { rules.follows_crl_urls };
        let is_configured = |url: &String| gateway.crl_sources.iter().any(|source| source.urls.contains(url));
        let source = |(url, Point { issuers, anchor, .. }): (&String, &Point)| {
            Self::anchor_in(gateway, *anchor, issuers).filter(|_| is_enabled && !is_configured(url))?;
            let authority = name_text(&issuers.last()?.subject).unwrap_or_default();
            Some(Arc::new(CrlSource { authority, certificates: issuers.clone(), urls: vec![url.clone()] }))
        };
        self.points.lock().iter().filter_map(source).collect()
    }

    /// Makes the CAs of all points known to `gateway`, for the paths of CRL signers.
    pub fn add_cas_to(&self, gateway: &Gateway) {
        self.points.lock().values().for_each(|point| gateway.revocations.add_cas(&point.issuers));
    }

    /// Forgets the points whose CA is not in `gateway`, and those that `keep` rejects for all issuers unless a login needs them.
    pub fn retain(&self, gateway: &Gateway, keep: impl Fn(&String, &Certificate) -> bool) {
        self.points.lock().retain(|url, point| {
            let anchor = Self::anchor_in(gateway, point.anchor, &point.issuers);
            point.anchor = anchor.unwrap_or(point.anchor);
            anchor.is_some() && (point.is_recent() || point.issuers.iter().any(|ca| keep(url, ca)))
        });
    }

    /// Returns the CA under which `gateway` trusts the URLs of `issuers`. That is `anchor`, unless the configuration now
    /// has only an issuer or the CA above it, with which the tunnels continue.
    fn anchor_in(gateway: &Gateway, anchor: IssuerId, issuers: &[Certificate]) -> Option<IssuerId> {
        let authorities = &gateway.crl_discovery.as_ref()?.authorities;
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
