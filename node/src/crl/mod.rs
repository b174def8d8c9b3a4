//! Keeps revocation lists new, on all nodes, and ends the tunnels of who is on them.
//!
//! ```text
//!   crl = "http://…" ── due ──> fetch ──┐
//!   another node has a newer one ───────┼─ judged ─> shelf ─> in force ─> each segment looks at its peers
//!   the data directory, at a start ─────┘
//! ```
//!
//! The leader fetches. Whoever else finds that a list is still due after a while tries, too, each later than the one
//! before: so it is one node that asks, until that one cannot reach the server. What one has, all have a moment later
//! (`share`).
//!
//! An authority may revoke somebody at any time, so a list is looked at again long before it ends, and at once when a
//! configuration is applied.

pub mod fetch;
pub(crate) mod health;
pub mod share;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::RevocationList;
use ipsec::policy::CrlSource;
use ipsec::types::Segment;
use raft::Cluster;
use raft::state::NodeId;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::member_watch::MemberWatch;
use crate::cluster::rpc::Asks;
use crate::cluster::time::Calendar;
use crate::config::active::CurrentGateway;
use crate::observe::{Event, Observe};
use crate::segment::Message;
use crate::segment::supervisor::Routes;

use super::config::crl_cache::{Held, Shelf, Taken};
use crate::config::url::Address;
use fetch::{Fetched, LIMITS, Version};

/// How often it is looked whether something is due.
const TICK: Duration = Duration::from_secs(1);

/// How often one of the other nodes is asked for its lists: at each tick.
const LEARN_EVERY: Duration = Duration::from_millis(900);

/// How old a list may be before it is fetched again, and for one that is made often: the part of its time, and the
/// least.
const FETCH_EVERY: Duration = Duration::from_secs(3_600);
const FETCH_PART: u32 = 8;
const FETCH_EVERY_MIN: Duration = Duration::from_secs(10);

/// How much later than the one before it each next node tries.
const TURN: Duration = Duration::from_secs(15);

/// After a failure the next try waits so long, twice as long each further time up to the second figure.
const WAIT_FIRST: Duration = Duration::from_secs(10);
const WAIT_LAST: Duration = Duration::from_secs(900);

/// Fetches under way.
const FETCHES_MAX: usize = 4;

/// All segments look at the certificates of their peers after a new list or configuration, and as often as this:
/// certificates expire, and a segment may have changed its owner meanwhile.
const CHECK_EVERY: Duration = Duration::from_secs(30);

/// Between two segments: with `ipsec::limits::DISTRUSTED_AT_ONCE` it bounds what a long list costs the traffic.
const CHECK_PAUSE: Duration = Duration::from_millis(10);

/// Where a node is among those that may fetch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// 0: it begins.
    pub rank: u32,
    /// In their order, with their names.
    pub others: Vec<(NodeId, String)>,
}

impl Place {
    /// The leader comes first, then the others by their ids.
    pub fn of(cluster: &Cluster) -> Place {
        let (me, leader) = (cluster.node(), cluster.status().leader);
        let state = cluster.state();
        let mut all: Vec<_> = state.members().iter().map(|member| (member.id, member.name.clone())).collect();
        all.sort_by_key(|(node, _)| (Some(*node) != leader, *node));
        let rank = all.iter().take_while(|(node, _)| *node != me).count() as u32;
        all.retain(|(node, _)| *node != me);
        Place { rank, others: all }
    }
}

/// What this node has done about one address.
struct Tries {
    /// Since when there is something to be fetched that nobody has.
    since: Instant,
    /// Not before.
    next: Instant,
    wait: Duration,
    /// What we have of that server.
    version: Version,
    under_way: bool,
}

impl Tries {
    fn new(now: Instant) -> Tries {
        Tries { since: now, next: now, wait: WAIT_FIRST, version: Version::default(), under_way: false }
    }

    //= RV-6
    fn are_due(&self, held: Option<&Held>, rank: u32, now: Instant) -> bool {
        let seen = held.and_then(|held| Some(held.seen? + every(&held.list)));
        !self.under_way && self.next <= now && seen.unwrap_or(self.since) + rank * TURN <= now
    }
}

/// Mostly the first, who fetches; every third time one of the others, who may have done it instead.
fn whom_to_ask(turn: usize, others: usize) -> usize {
    match others - 1 {
        rest if rest > 0 && turn % 3 == 2 => 1 + (turn / 3) % rest,
        _ => 0,
    }
}

fn every(list: &RevocationList) -> Duration {
    let valid = Duration::from_secs(u64::try_from(list.next_update - list.this_update).unwrap_or(0));
    (valid / FETCH_PART).clamp(FETCH_EVERY_MIN, FETCH_EVERY)
}

/// Looks after the lists of a node.
pub struct Keeper {
    asks: Asks,
    gateway: CurrentGateway,
    observe: Observe,
    calendar: Calendar,
    place: Box<dyn Fn() -> Place + Send>,
    tries: BTreeMap<String, Tries>,
    tasks: JoinSet<Ended>,
    /// How many were asked.
    turn: usize,
    learning: bool,
    next_learning: Instant,
    revision: u64,
    /// There is a new list in force.
    news: Arc<Notify>,
}

/// What a task of ours came to.
enum Ended {
    Fetched {
        url: String,
        result: Result<(Taken, Version), String>,
    },
    /// From the node of this name.
    Learned {
        from: String,
        changed: Vec<String>,
    },
}

/// Until the process ends, once this node is a member.
pub async fn run(
    member: MemberWatch,
    asks: Asks,
    gateway: CurrentGateway,
    observe: Observe,
    calendar: Calendar,
    routes: Routes,
) {
    let cluster = member.wait().await;
    let place = move || Place::of(&cluster);
    let keeper = Keeper::new(asks, gateway.clone(), observe, calendar, place);
    let news = keeper.news.clone();
    tokio::select! {
        () = keeper.run() => {}
        () = check(routes, gateway, news) => {}
    }
}

impl Keeper {
    /// `place`: where this node is now.
    pub fn new(
        asks: Asks,
        gateway: CurrentGateway,
        observe: Observe,
        calendar: Calendar,
        place: impl Fn() -> Place + Send + 'static,
    ) -> Keeper {
        share::answer(&asks, gateway.shelf().clone());
        Keeper {
            asks,
            gateway,
            observe,
            calendar,
            place: Box::new(place),
            tries: BTreeMap::new(),
            tasks: JoinSet::new(),
            turn: 0,
            learning: false,
            next_learning: Instant::now(),
            revision: 0,
            news: Arc::default(),
        }
    }

    async fn run(mut self) {
        let mut enforced = self.gateway.enforced();
        enforced.mark_changed();
        let mut every = tokio::time::interval(TICK);
        loop {
            tokio::select! {
                Ok(()) = enforced.changed() => self.reconfigured(),
                _ = every.tick() => {}
                Some(Ok(ended)) = self.tasks.join_next() => self.ended(ended),
            }
            self.go_on();
        }
    }

    fn shelf(&self) -> &Shelf {
        self.gateway.shelf()
    }

    /// Whoever applies a configuration wants the lists of now.
    fn reconfigured(&mut self) {
        let gateway = self.gateway.load().clone();
        let urls: BTreeSet<&str> =
            gateway.crl_sources.iter().flat_map(|source| &source.urls).map(String::as_str).collect();
        // At a start the others may know better how old the lists are.
        if self.revision > 0 && self.revision != gateway.revision {
            self.shelf().doubt();
            self.tries.clear();
        }
        self.revision = gateway.revision;
        self.tries.retain(|url, _| urls.contains(url.as_str()));
        if gateway.revision > 0 {
            self.shelf().retain(&urls);
        }
        for url in urls {
            self.tries.entry(url.to_owned()).or_insert_with(|| Tries::new(Instant::now()));
        }
        (self.turn, self.next_learning) = (0, Instant::now());
    }

    fn go_on(&mut self) {
        let (gateway, now) = (self.gateway.load().clone(), Instant::now());
        health::check(&self.observe, &gateway, self.calendar.utc(), |url| {
            let is_new =
                self.tries.get(url).is_some_and(|tries| now.duration_since(tries.since) < health::GRACE);
            is_new || self.shelf().get(url).is_some()
        });
        if self.tries.is_empty() {
            return;
        }
        let place = (self.place)();
        self.learn(&place, &gateway.crl_sources, now);
        for source in &gateway.crl_sources {
            source.urls.iter().for_each(|url| self.fetch(url, source, place.rank, now));
        }
    }

    /// If it is due.
    fn fetch(&mut self, url: &str, source: &Arc<CrlSource>, rank: u32, now: Instant) {
        let (held, shelf) = (self.shelf().get(url), self.shelf().clone());
        let under_way = self.tries.values().filter(|tries| tries.under_way).count();
        let due = self.tries.get_mut(url).filter(|tries| tries.are_due(held.as_ref(), rank, now));
        let Some(tries) = due.filter(|_| under_way < FETCHES_MAX) else { return };
        tries.under_way = true;
        // To know the version of a list is of no use without the list.
        let known = held.map(|_| tries.version.clone()).unwrap_or_default();
        let (url, source) = (url.to_owned(), source.clone());
        self.tasks.spawn(async move {
            let result = guarded(fetch_one(url.clone(), known, source, shelf)).await;
            Ended::Fetched { url, result }
        });
    }

    fn learn(&mut self, place: &Place, sources: &[Arc<CrlSource>], now: Instant) {
        if place.others.is_empty() || self.learning || now < self.next_learning {
            return;
        }
        (self.learning, self.next_learning) = (true, now + LEARN_EVERY);
        let (node, from) = place.others[whom_to_ask(self.turn, place.others.len())].clone();
        self.turn = self.turn.wrapping_add(1);
        let (asks, shelf, sources) = (self.asks.clone(), self.shelf().clone(), sources.to_vec());
        self.tasks.spawn(async move {
            let learn =
                async move { share::learn(&asks, node, &shelf, &sources).await.map_err(|it| it.to_string()) };
            let changed = guarded(learn).await.unwrap_or_else(|why| {
                tracing::debug!(node = from, why, "its revocation lists are not known");
                Vec::new()
            });
            Ended::Learned { from, changed }
        });
    }

    fn ended(&mut self, ended: Ended) {
        let now = Instant::now();
        match ended {
            Ended::Learned { from, changed } => {
                self.learning = false;
                changed.iter().for_each(|url| self.in_force(url, &from));
            }
            Ended::Fetched { url, result } => {
                let metrics = self.observe.metrics();
                // The configuration may have forgotten it meanwhile.
                let Some(tries) = self.tries.get_mut(&url) else { return };
                tries.under_way = false;
                match result {
                    Ok((taken, version)) => {
                        (tries.version, tries.wait, tries.next) = (version, WAIT_FIRST, now);
                        metrics.revocations_fetched(if taken == Taken::New { "new" } else { "same" });
                        self.gateway.shelf().confirm(&url, now);
                        if taken == Taken::New {
                            self.in_force(&url, &url);
                        }
                    }
                    Err(why) => {
                        metrics.revocations_fetched("failed");
                        let again_s = tries.wait.as_secs();
                        tries.next = now + tries.wait;
                        tries.wait = (2 * tries.wait).min(WAIT_LAST);
                        let authority = self.authority_of(&url);
                        self.observe.emit(Event::RevocationsFailed { authority, url, why, again_s });
                    }
                }
            }
        }
    }

    /// `from`: the address itself, or the node that had it.
    fn in_force(&self, url: &str, from: &str) {
        self.gateway.refill();
        self.news.notify_one();
        let Some(held) = self.shelf().get(url) else { return };
        let lists = self.gateway.load().revocations.lists_of(held.list.issuer());
        if !lists.iter().any(|list| Arc::ptr_eq(list, &held.list)) {
            // Another address, or a file, has one that is as new.
            return;
        }
        self.observe.emit(Event::Revocations {
            authority: self.authority_of(url),
            entries: held.list.len() as u64,
            until: health::time(held.list.next_update),
            from: from.to_owned(),
        });
    }

    fn authority_of(&self, url: &str) -> String {
        let gateway = self.gateway.load();
        let source = gateway.crl_sources.iter().find(|source| source.urls.iter().any(|it| it == url));
        source.map(|source| source.authority.clone()).unwrap_or_default()
    }
}

/// A fault of ours in what somebody has sent is a failure like any other, and not the end of the process.
async fn guarded<T: Send + 'static>(
    work: impl Future<Output = Result<T, String>> + Send + 'static,
) -> Result<T, String> {
    tokio::spawn(work).await.unwrap_or_else(|error| Err(error.to_string()))
}

async fn fetch_one(
    url: String,
    known: Version,
    source: Arc<CrlSource>,
    shelf: Shelf,
) -> Result<(Taken, Version), String> {
    let address = Address::parse(&url).map_err(|(why, _)| why)?;
    match fetch::fetch(&address, &known, LIMITS).await.map_err(|error| error.to_string())? {
        Fetched::Same => Ok((Taken::Same, known)),
        Fetched::File { octets, version } => {
            let take = move || shelf.take(&url, &octets, &source.certificates);
            let taken = tokio::task::spawn_blocking(take).await.map_err(|error| error.to_string())?;
            taken.map(|taken| (taken, version)).map_err(|why| why.to_string())
        }
    }
}

/// Has each segment that is served here look at the certificates of its peers, one after the other.
async fn check(routes: Routes, gateway: CurrentGateway, news: Arc<Notify>) {
    let mut enforced = gateway.enforced();
    loop {
        let asks_for_certificates = gateway
            .load()
            .connections
            .iter()
            .any(|connection| connection.remote_auth.authorities().is_some());
        let mut more = asks_for_certificates;
        while more {
            more = false;
            for mailbox in Segment::all().filter_map(|segment| routes.to(segment)) {
                let (answer, left) = oneshot::channel();
                mailbox.send(Message::CheckCertificates(answer)).await;
                // A segment that went elsewhere is looked at there.
                more |= left.await.unwrap_or(false);
                tokio::time::sleep(CHECK_PAUSE).await;
            }
        }
        tokio::select! {
            () = news.notified() => {}
            Ok(()) = enforced.changed() => {}
            () = tokio::time::sleep(CHECK_EVERY) => {}
        }
    }
}

impl std::fmt::Debug for Keeper {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Keeper({} addresses, {:?})", self.tries.len(), self.shelf())
    }
}

#[cfg(test)]
pub(crate) mod tests;
