//! Checks what each login holds and causes, and that its deadlines stay in place (I9, I11, I14).
//!
//! A login is an IKE SA from IKE_AUTH and all that descend from it by rekeys. Its first SPI names it.

use std::collections::{BTreeMap, BTreeSet};

use ipsec::policy::{Gateway, Identity, Selector, Unique};
use ipsec::record::{Change, ChildRecord, IkeRecord, Phase, Purpose, Side, Step};
use ipsec::types::{Millis, Spi};
use raft_state::State;

use super::{Bucket, addresses};
use crate::config::{MAX_TUNNELS, number};
use crate::fault::Fault;
use crate::gateway::utc;
use crate::report::require;

/// The time for the few commits that enforce a deadline, some of which may be refused.
const GRACE_MS: u64 = 3_000;
const COMMIT_MS: u64 = 500;
const CLOSING_MS: u64 = 80_000;
const REPLACED_MS: u64 = 100_000 + CLOSING_MS;
/// Twice as many are allowed for `REPLACED_MS` after a takeover.
const IKE_SAS: usize = 6;
/// (At once, a second), including the gateway's own requests.
const COMMITS: (f64, f64) = (1_200.0, 22.0);
/// The peer chooses 12,288, with ended children. Each of 64 children may also have the four networks of the configuration.
const PREFIXES: usize = 12_288 + 64 * 4;
/// With `unique = "replace"`: the addresses after logins that followed each other within `CONCURRENT_MS`.
const CONCURRENT_ADDRESSES: usize = 5;
const CONCURRENT_MS: u64 = 1_000;

pub struct Logins {
    policy: Gateway,
    logins: BTreeMap<Spi, Login>,
    login_of: BTreeMap<Spi, Spi>,
    /// The deadlines of the IKE SAs that are closing or replaced.
    remove_by: BTreeMap<Spi, Millis>,
    /// The last login of each identity, and whether it was concurrent with the one before.
    latest: BTreeMap<Identity, (Millis, bool)>,
    takeover_at: Millis,
}

#[derive(Default)]
struct Login {
    authenticated_at: Option<Millis>,
    terminated_at: Option<Millis>,
    traffic_at: Millis,
    /// The last check at which it had one established IKE SA, apart from that of an undecided rekey collision.
    settled_at: Millis,
    /// Its rekey collision is decided, but the IKE SA that the peer has created may not be marked as the loser yet.
    decided_at: Option<Millis>,
    has_collision: bool,
    /// A takeover at that moment leaves the loser established, as a further login of the identity.
    may_keep_loser: bool,
    was_behind_nat: bool,
    commits: Bucket,
}

impl Logins {
    pub fn new(policy: Gateway) -> Logins {
        let (logins, login_of, remove_by, latest) = Default::default();
        Logins { policy, logins, login_of, remove_by, latest, takeover_at: Millis(0) }
    }

    pub fn on_takeover(&mut self, now: Millis) {
        self.takeover_at = now;
        self.remove_by.clear();
        for login in self.logins.values_mut() {
            login.commits = Bucket::default();
            login.traffic_at = now;
            login.may_keep_loser |= login.decided_at.is_some_and(|at| now.since(at) <= COMMIT_MS);
        }
    }

    pub fn on_terminate(&mut self, spi: Spi, now: Millis) {
        self.login(spi).terminated_at.get_or_insert(now);
    }

    pub fn on_traffic(&mut self, spi: Spi, now: Millis) {
        self.login(spi).traffic_at = now;
    }

    /// Follows a change that `state` includes.
    pub fn on_commit(&mut self, state: &State, change: &Change, now: Millis) {
        let spi = change.spi;
        for step in &change.steps {
            match step {
                Step::Establish(record) => {
                    self.login_of.insert(spi, spi);
                    self.logins.insert(spi, Login { settled_at: now, ..Login::default() });
                    if record.phase == Phase::Established {
                        self.on_authenticated(record, now);
                    }
                }
                Step::Authenticated(_) => {
                    state.record(spi).into_iter().for_each(|it| self.on_authenticated(it, now))
                }
                Step::AddIke(record) => {
                    self.login_of.insert(record.spi, self.login_of[&spi]);
                    // The gateway's own rekeys are not limited, or the IKE SA could expire.
                    if record.initiator == Side::Peer {
                        self.check_ike_sas(state, self.login_of[&spi], now);
                    }
                }
                Step::RekeyCollision { .. } => self.login(spi).has_collision = true,
                Step::Concluded { .. } => {
                    let login = self.login(spi);
                    if std::mem::take(&mut login.has_collision) {
                        login.decided_at = Some(now);
                    }
                }
                Step::Responded { .. } | Step::Synchronised { .. } => {
                    let is_authenticated = self.login(spi).authenticated_at.is_some();
                    require(
                        is_authenticated,
                        "I11: only an authenticated SA serves requests",
                        format_args!("{spi}"),
                    );
                }
                _ => {}
            }
        }
        let login = self.login(spi);
        let commits = login.commits.add(1.0, COMMITS.1, now);
        require(
            commits <= COMMITS.0,
            "I14: commits have a bounded rate",
            format_args!("{commits:.0} on {spi}"),
        );
        let Some(record) = state.record(spi) else { return };
        login.was_behind_nat |= record.path.peer_behind_nat;
        self.policy.connection(&record.connection).into_iter().for_each(|it| addresses::check(it, record));
        if change.steps.iter().any(|step| matches!(step, Step::Establish(_) | Step::AddChild(_))) {
            let selectors = record.children.iter().flat_map(|it| it.local_ts.iter().chain(&it.remote_ts));
            let count: usize = selectors.map(prefixes).sum();
            require(
                count <= PREFIXES,
                "I14: selectors are bounded",
                format_args!("{count} prefixes on {spi}"),
            );
        }
    }

    fn on_authenticated(&mut self, record: &IkeRecord, now: Millis) {
        let login = self.login(record.spi);
        login.authenticated_at = Some(now);
        login.traffic_at = now;
        let identity = Identity::parse(&record.peer_id.to_string().to_lowercase());
        let is_concurrent = self.latest.get(&identity).is_some_and(|(at, _)| now.since(*at) < CONCURRENT_MS);
        self.latest.insert(identity, (now, is_concurrent));
    }

    /// Returns the rule by which a Child SA must carry no more packets, and the milliseconds since its deadline.
    pub fn overdue(
        &self,
        record: &IkeRecord,
        child: &ChildRecord,
        now: Millis,
    ) -> Option<(&'static str, u64)> {
        let login = &self.logins[&self.login_of[&record.spi]];
        let connection = self.policy.connection(&record.connection)?;
        let child_percent = if login.was_behind_nat && !connection.pools.is_empty() { 120 } else { 110 };
        let child_ms = connection.children[0].rekey_after_ms * child_percent / 100;
        let reauth_ms = connection.reauth_ms + (connection.reauth_ms / 10).max(3_000);
        let deadlines = [
            ("I14: a child ends at its lifetime", Some(child.established_at.after(child_ms))),
            (
                "I14: an IKE SA ends at its lifetime",
                Some(record.established_at.after(connection.rekey_ms * 11 / 10)),
            ),
            (
                "I14: an idle login ends",
                (connection.idle_ms > 0).then_some(utc(login.traffic_at).after(connection.idle_ms)),
            ),
            (
                "I14: a login ends at `reauth`",
                login
                    .authenticated_at
                    .filter(|_| connection.reauth_ms > 0)
                    .map(|at| utc(at).after(reauth_ms)),
            ),
            ("I14: `terminate` stops the traffic", login.terminated_at.map(utc)),
        ];
        let mut late = deadlines.into_iter().filter_map(|(rule, at)| Some((rule, utc(now).since(at?))));
        late.find(|(_, late_ms)| *late_ms > GRACE_MS)
    }

    /// Checks the records of all logins.
    pub fn check(&mut self, state: &State, now: Millis) {
        let mut addresses = BTreeSet::new();
        let mut established: BTreeMap<Spi, usize> = BTreeMap::new();
        let undecided: BTreeSet<Spi> = state.records().filter_map(|it| colliding_ike_sa(it)).collect();
        let duplicate = state.records().find(|_| Fault::SharedAddress.is_planted());
        for record in state.records().chain(duplicate) {
            self.check_removal(record, now);
            if record.phase == Phase::Established && !undecided.contains(&record.spi) {
                *established.entry(self.login_of[&record.spi]).or_default() += 1;
            }
            for address in &record.inner_addresses {
                let is_only =
                    addresses.insert(*address) && state.leases().holder(*address) == Some(record.spi);
                require(is_only, "I9: an address has one holder", format_args!("{address}"));
            }
        }
        for (spi, count) in established {
            let login = self.login(spi);
            if count <= 1 + usize::from(login.may_keep_loser) {
                login.settled_at = now;
            }
            let is_brief = now.since(login.settled_at) <= GRACE_MS;
            require(is_brief, "I14: a login has one established IKE SA", format_args!("{count} of {spi}"));
        }
        for (identity, &(at, is_concurrent)) in &self.latest {
            if now.since(at.max(self.takeover_at)) > GRACE_MS {
                self.check_identity(state, identity, is_concurrent);
            }
        }
    }

    fn check_ike_sas(&self, state: &State, login: Spi, now: Millis) {
        let of_peer = state.records_of(login.segment()).filter(|it| it.initiator == Side::Peer);
        let count = of_peer.filter(|it| self.login_of[&it.spi] == login).count();
        let is_inherited = self.logins[&login].authenticated_at <= Some(self.takeover_at);
        let allowed =
            if is_inherited && now.since(self.takeover_at) <= REPLACED_MS { 2 * IKE_SAS } else { IKE_SAS };
        require(count <= allowed, "I14: a login has few IKE SAs", format_args!("{count} of {login}"));
    }

    fn check_removal(&mut self, record: &IkeRecord, now: Millis) {
        let (spi, phase) = (record.spi, record.phase);
        let allowed_ms = match phase {
            Phase::Closing { .. } => CLOSING_MS,
            Phase::Replaced { .. } => REPLACED_MS,
            Phase::Connecting | Phase::Established => {
                let since = self.login(spi).terminated_at.map_or(0, |at| now.since(at));
                return require(
                    since <= GRACE_MS,
                    "I14: `terminate` closes a login",
                    format_args!("{spi} is open"),
                );
            }
        };
        let deadline = self.remove_by.entry(spi).or_insert(Millis(u64::MAX));
        *deadline = now.after(allowed_ms).min(*deadline);
        let details = format_args!("{spi} is {phase:?} and holds {:?}", record.inner_addresses);
        require(now.since(*deadline) <= GRACE_MS, "I14: closing has a deadline", details);
    }

    /// Checks the addresses and logins of an identity whose last login has had time to replace others.
    fn check_identity(&self, state: &State, identity: &Identity, was_concurrent: bool) {
        let records: Vec<_> =
            state.records().filter(|it| it.peer_id.data.eq_ignore_ascii_case(&identity.data)).collect();
        let Some(connection) = records.first().and_then(|it| self.policy.connection(&it.connection)) else {
            return;
        };
        if connection.unique == Unique::Never {
            let holding =
                records.iter().filter(|it| it.phase == Phase::Established || !it.inner_addresses.is_empty());
            let count = holding.map(|it| self.login_of[&it.spi]).collect::<BTreeSet<_>>().len();
            require(
                count <= MAX_TUNNELS,
                "I14: `max_tunnels` holds",
                format_args!("{identity} has {count} logins"),
            );
        } else {
            let count = records.iter().flat_map(|it| &it.inner_addresses).count();
            let allowed = if was_concurrent { CONCURRENT_ADDRESSES } else { 1 };
            require(
                count <= allowed,
                "I14: `replace` frees addresses",
                format_args!("{identity} holds {count}"),
            );
        }
    }

    fn login(&mut self, spi: Spi) -> &mut Login {
        self.logins.get_mut(&self.login_of[&spi]).expect("every IKE SA descends from a login")
    }
}

/// Returns the IKE SA that the peer has created while the gateway's rekey of `record` is outstanding.
fn colliding_ike_sa(record: &IkeRecord) -> Option<Spi> {
    let Purpose::RekeyIke(rekey) = &record.outstanding.as_ref()?.purpose else { return None };
    rekey.collision.as_ref().map(|(_, spi)| *spi)
}

/// Returns the number of prefixes into which the addresses of a selector split.
fn prefixes(selector: &Selector) -> usize {
    let (mut first, last) = (number(selector.start), number(selector.end));
    let mut count = 0;
    // No network of the configuration includes the highest address, so the sums do not overflow.
    while first <= last {
        first += 1 << first.trailing_zeros().min((last - first + 1).ilog2());
        count += 1;
    }
    count
}
