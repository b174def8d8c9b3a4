//! Makes the kernel's translated connections follow the leases and their owners. All calls block.
//!
//! | change of a pool address | its entries on this node |
//! |---|---|
//! | the lease ends, or its block changes | deleted |
//! | another node becomes the owner | deleted; first sent there if the address has passed to a new IKE SA |
//! | this node becomes the owner | get the timeout of a connection in place of that of a copy |
//! | the standby changes or restarts | copied to it |

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipsec::policy::Identity;
use ipsec::policy::snat::Snat;
use ipsec::types::{Incarnation, Segment};
use node_io::nftables::conntrack::{Conntrack, Edit, Entry, Events};
use node_observe::Observe;
use node_steering::Config;
use node_steering::snat::{Translator, established_timeout};
use raft::Cluster;
use raft::state::{NodeId, State};

use super::outbox::Outbox;

/// Interval at which all copies are renewed, and their timeout. A copy whose deletion is lost therefore expires.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);
const COPY_TIMEOUT_S: u32 = 180;

/// The most entries that wait for one node. Beyond that, it gets only the next renewal.
const OUTBOX_MAX: usize = 1 << 20;

#[derive(Debug)]
pub struct Tracker {
    pub snat: Snat,
    pub outboxes: BTreeMap<NodeId, Outbox>,
    /// The target and the segments of the planned move in progress.
    pub moving: Option<(NodeId, BTreeSet<Segment>)>,
    /// The state that the kernel reflects.
    pub state: Arc<State>,
    /// The pool addresses with blocks that this node serves.
    pub served: BTreeSet<IpAddr>,
    /// The segment of each masqueraded lease, and their number in each segment.
    masqueraded: BTreeMap<IpAddr, Segment>,
    pinned: BTreeMap<Segment, usize>,
    me: NodeId,
    translator: Translator,
    conntrack: Conntrack,
    events: Option<Events>,
    /// The kernel's set may differ from `served`.
    is_stale: bool,
    renew_at: Instant,
    failed_inserts: u32,
}

/// The holder of a pool address, and the nodes that have its connections.
#[derive(Clone, Copy, PartialEq)]
struct Holder<'a> {
    peer: &'a Identity,
    segment: Segment,
    owner: Option<NodeId>,
    standby: Option<(NodeId, Incarnation)>,
}

#[derive(Clone, Copy)]
enum Action {
    Delete,
    PassTo(NodeId),
    Adopt,
    Copy,
}

impl Tracker {
    pub fn open(me: NodeId) -> io::Result<Tracker> {
        let mut conntrack = Conntrack::open()?;
        Ok(Tracker {
            snat: Snat::default(),
            outboxes: BTreeMap::new(),
            moving: None,
            state: Arc::default(),
            served: BTreeSet::new(),
            masqueraded: BTreeMap::new(),
            pinned: BTreeMap::new(),
            me,
            translator: Translator::open()?,
            failed_inserts: conntrack.failed_inserts()?,
            conntrack,
            events: None,
            is_stale: false,
            renew_at: Instant::now(),
        })
    }

    /// Installs the rules of `snat`, and deletes the entries that contradict them or that an earlier process has left.
    pub fn configure(&mut self, config: &Config, snat: &Snat, state: &State) -> io::Result<()> {
        // The kernel reports only on entries that were created while a subscription existed.
        if snat.runs.is_empty() != self.events.is_none() {
            self.events = (!snat.runs.is_empty()).then(Events::open).transpose()?;
        }
        self.translator.install(config, snat)?;
        let is_outdated = |entry: &Entry| {
            let client = entry.client();
            let [before, now] = [&self.snat, snat].map(|snat| (snat.masquerades(client), snat.block(client)));
            // A node that restarts before a takeover continues its connections.
            let continues = || {
                before == (false, None)
                    && entry.is_translated()
                    && now.1.is_none_or(|block| block.contains(entry.public))
                    && self.owns(holder(state, client))
            };
            before != now && !continues()
        };
        let outdated = Conntrack::open()?.entries()?.into_iter().filter(is_outdated);
        let edits: Vec<Edit> = outdated.map(Edit::Delete).collect();
        self.conntrack.edit(&edits)?;
        (self.state, self.served, self.masqueraded, self.pinned) = Default::default();
        (self.snat, self.renew_at) = (snat.clone(), Instant::now());
        Ok(())
    }

    /// Follows the log, and queues the kernel's changes for the nodes that keep copies.
    pub fn follow(&mut self, cluster: &Cluster) -> io::Result<()> {
        // Events are read first, so that the state has the lease of each.
        let (changed, has_missed) = self.events.as_mut().map(Events::take).transpose()?.unwrap_or_default();
        let state = cluster.state();
        changed.into_iter().for_each(|entry| self.queue(&state, entry, Outbox::push_changed));
        let mut actions = self.compare(&state);
        if self.is_stale {
            self.translator.set_served(&self.snat, &self.served)?;
            self.is_stale = false;
        }
        if has_missed || self.renew_at <= Instant::now() {
            self.renew_at = Instant::now() + RENEW_INTERVAL;
            self.served.iter().for_each(|client| _ = actions.entry(*client).or_insert(Action::Copy));
        }
        self.act(&state, &actions)?;
        self.outboxes
            .retain(|node, it| (1..OUTBOX_MAX).contains(&it.len()) && state.members().get(*node).is_some());
        self.state = state;
        Ok(())
    }

    /// Updates `served` and `pinned`, and returns what the changes since `self.state` require.
    fn compare(&mut self, state: &State) -> BTreeMap<IpAddr, Action> {
        let (known, mut actions) = (self.state.clone(), BTreeMap::new());
        if known.applied() == state.applied() {
            return actions;
        }
        let mut clients: BTreeSet<IpAddr> = state.leases().changed_since(known.leases()).collect();
        for segment in Segment::all().filter(|segment| nodes(&known, *segment) != nodes(state, *segment)) {
            if [&*known, state].iter().any(|state| nodes(state, segment).0 == Some(self.me)) {
                clients.extend(state.records_of(segment).flat_map(|record| &record.inner_addresses));
            }
        }
        for client in clients {
            let (before, now) = (holder(&known, client), holder(state, client));
            let (owned, owns, has_block) =
                (self.owns(before), self.owns(now), self.snat.block(client).is_some());
            if has_block {
                self.is_stale |= if owns { self.served.insert(client) } else { self.served.remove(&client) };
            } else if self.snat.masquerades(client) {
                self.pin(client, now.map(|now| now.segment));
            } else {
                continue;
            }
            let Some(before) = before else {
                // After a start, the kernel may have copies.
                actions
                    .extend((has_block && owns && known.applied() == 0).then_some((client, Action::Adopt)));
                continue;
            };
            let action = match now.filter(|now| now.peer == before.peer) {
                None if owned || has_block => Action::Delete,
                Some(now) if owned && !owns => now
                    .owner
                    .filter(|_| has_block && now.segment != before.segment)
                    .map_or(Action::Delete, Action::PassTo),
                Some(_) if has_block && owns && !owned => Action::Adopt,
                Some(now) if has_block && owns && now.standby != before.standby => Action::Copy,
                _ => continue,
            };
            actions.insert(client, action);
        }
        actions
    }

    fn act(&mut self, state: &State, actions: &BTreeMap<IpAddr, Action>) -> io::Result<()> {
        if actions.is_empty() {
            return Ok(());
        }
        let (mut edits, timeout) = (Vec::new(), established_timeout());
        for entry in self.conntrack.entries()?.into_iter().filter(Entry::is_translated) {
            match actions.get(&entry.client()) {
                Some(Action::Delete) => edits.push(Edit::Delete(entry)),
                Some(Action::PassTo(node)) => {
                    self.outboxes.entry(*node).or_default().push_changed(entry);
                    edits.push(Edit::Delete(entry));
                }
                Some(Action::Adopt) => {
                    edits.extend(entry.is_established().then_some(Edit::SetTimeout(entry, timeout)));
                    self.queue(state, entry, Outbox::push_listed);
                }
                Some(Action::Copy) => self.queue(state, entry, Outbox::push_listed),
                None => {}
            }
        }
        self.conntrack.edit(&edits)
    }

    /// Queues the entries of `segments` for `to`, which also gets their changes from now on. Returns false if the
    /// segments have no blocks.
    pub fn begin_move(&mut self, to: NodeId, segments: BTreeSet<Segment>) -> io::Result<bool> {
        let moves =
            |client: &IpAddr| holder(&self.state, *client).is_some_and(|it| segments.contains(&it.segment));
        let clients: BTreeSet<IpAddr> = self.served.iter().copied().filter(moves).collect();
        self.moving = Some((to, segments));
        if !clients.is_empty() {
            let entries = self.conntrack.entries()?.into_iter();
            for entry in entries.filter(|entry| entry.is_translated() && clients.contains(&entry.client())) {
                self.outboxes.entry(to).or_default().push_listed(entry);
            }
        }
        Ok(!clients.is_empty())
    }

    /// Writes the entries that `from` has sent into the kernel. None replaces a connection that this node serves, and
    /// those of a deposed owner or another configuration are left out.
    pub fn accept(&mut self, from: NodeId, entries: Vec<Entry>) -> io::Result<()> {
        let (state, mut edits, timeout) = (self.state.clone(), Vec::new(), established_timeout());
        for entry in entries {
            let owner = self.holder_of(&state, &entry).and_then(|holder| holder.owner);
            if owner == Some(from) {
                edits.push(Edit::Delete(entry));
                if !entry.is_closed {
                    edits.extend([Edit::FreePort(entry), Edit::Create(entry, COPY_TIMEOUT_S)]);
                }
            } else if owner == Some(self.me) && !entry.is_closed {
                edits
                    .push(Edit::Create(entry, if entry.is_established() { timeout } else { COPY_TIMEOUT_S }));
                self.queue(&state, entry, Outbox::push_listed);
            }
        }
        self.conntrack.edit(&edits)
    }

    /// Repairs the rules and exports the kernel's counters.
    pub fn maintain(&mut self, observe: &Observe) -> io::Result<()> {
        self.translator.repair()?;
        let failed = self.conntrack.failed_inserts()?;
        let exhausted = failed.wrapping_sub(std::mem::replace(&mut self.failed_inserts, failed));
        observe.metrics().snat_exhausted.inc_by(exhausted.into());
        for (reason, packets) in self.translator.take_drops()? {
            observe.metrics().esp_dropped(reason, packets);
        }
        Ok(())
    }

    /// Returns the segments with masqueraded clients.
    pub fn pinned(&self) -> BTreeSet<Segment> {
        self.pinned.iter().filter(|(_, leases)| **leases > 0).map(|(segment, _)| *segment).collect()
    }

    fn pin(&mut self, client: IpAddr, segment: Option<Segment>) {
        if let Some(before) = self.masqueraded.remove(&client) {
            *self.pinned.entry(before).or_default() -= 1;
        }
        if let Some(segment) = segment {
            self.masqueraded.insert(client, segment);
            *self.pinned.entry(segment).or_default() += 1;
        }
    }

    fn queue(&mut self, state: &State, entry: Entry, push: fn(&mut Outbox, Entry)) {
        let Some(holder) = self.holder_of(state, &entry).filter(|it| it.owner == Some(self.me)) else {
            return;
        };
        let target = self.moving.as_ref().filter(|(_, segments)| segments.contains(&holder.segment));
        for node in [holder.standby.map(|it| it.0), target.map(|it| it.0)].into_iter().flatten() {
            push(self.outboxes.entry(node).or_default(), entry);
        }
    }

    /// Returns `None` unless the entry lies within its client's block.
    fn holder_of<'a>(&self, state: &'a State, entry: &Entry) -> Option<Holder<'a>> {
        self.snat.block(entry.client()).filter(|block| block.contains(entry.public))?;
        holder(state, entry.client())
    }

    fn owns(&self, holder: Option<Holder<'_>>) -> bool {
        holder.is_some_and(|holder| holder.owner == Some(self.me))
    }
}

fn holder(state: &State, client: IpAddr) -> Option<Holder<'_>> {
    let lease = state.leases().get(client)?;
    let segment = lease.holder()?.segment();
    let (owner, standby) = nodes(state, segment);
    Some(Holder { peer: &lease.peer, segment, owner, standby })
}

/// Returns a segment's owner, and the process of its standby.
fn nodes(state: &State, segment: Segment) -> (Option<NodeId>, Option<(NodeId, Incarnation)>) {
    let grant = state.segment(segment);
    let standby = grant.standby.and_then(|node| state.members().get(node));
    (grant.owner.map(|owner| owner.node), standby.map(|member| (member.id, member.incarnation)))
}
