//! One run: machines, guests and a network between them, a step at a time.
//!
//! ```text
//!   form ──> calm ──────> storm ───────────────────> settle ───────────────────> end
//!   a cluster, guests     faults by the seed         all machines up, all ways    every guest has its answers, nothing is
//!   that come and go                                 good: 15 s for the rest      unowned, all states are equal
//! ```
//!
//! The judge hears of everything at the moment that it happens.

use std::collections::btree_map::OccupiedEntry;
use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use crypto::Secret;
use ipsec::types::{Millis, Segment};
use raft::state::{Command, Configure, Draining, NodeId};

use super::checker;
use super::checker::Invariant;
use super::client::{GATEWAY_TOML, Guest};
use super::disk::Disk;
use super::faults::Fault;
use super::host::{Host, IKE, NAT_T, Sent};
use super::life::Member;
use super::lobby::Lobby;
use super::network::{Life, Parcel, Shared, Way};
use super::profile::{steps, stretched};
use super::restore::Hosts;
use super::rng::Dice;

/// How long each part of a run takes at most.
const FORMS_WITHIN_MS: u64 = 20_000;
const CALM_MS: u64 = 1_500;
const SETTLES_WITHIN_MS: u64 = 15_000;
/// So long everything must be well at the end.
const WELL_FOR_MS: u64 = 1_000;

/// Packets of guests that a stranger has recorded, to send them again.
const RECORDED: usize = 256;

pub struct World {
    pub now: u64,
    pub dice: Dice,
    pub hosts: Vec<Host>,
    pub network: Shared,
    pub judge: checker::Shared,
    pub faults: Vec<(u64, Fault)>,
    pub next_fault: u64,
    pub counts: BTreeMap<&'static str, u64>,
    /// How many members have begun to leave or have lost their disk.
    pub replacements: u64,
    /// Between the guests and the service address.
    pub clients_way: Way,
    pub guests: Vec<Guest>,
    /// With the data directories of all nodes.
    pub dir: PathBuf,
    lobby: Lobby,
    mail: BTreeMap<(u64, u64), Mail>,
    mailed: u64,
    /// Whom the neighbours take for the holder of the service addresses.
    holder: usize,
    /// A router spreads the guests over all nodes; else the holder gets everything.
    sprays: bool,
    recorded: VecDeque<(SocketAddr, Vec<u8>)>,
    settled: bool,
    tells: bool,
    /// Events of each node that were told.
    told: Vec<usize>,
}

struct Mail {
    guest: usize,
    port: u16,
    octets: Vec<u8>,
}

impl World {
    /// `dir` is empty, and this run's alone. `tells`: one line for each event.
    pub fn new(seed: u64, dir: &Path, tells: bool) -> World {
        let mut dice = Dice::of(seed, "world");
        let machines = [3, 3, 3, 4, 5][dice.index(5)];
        let address = |place: usize| SocketAddr::from((Ipv4Addr::new(198, 18, 0, 11 + place as u8), 7_400));
        let network = Shared::new(seed, (0..machines).map(address).collect());
        let (judge, lobby) = (checker::Shared::default(), Lobby::default());
        let hosts = (0..machines).map(|place| {
            let disk = Disk::new(Dice::of(seed, &format!("disk {place}")), judge.clone());
            let age = dice.between(1_000, 1_000_000);
            Host::new(place, disk, dir.join(format!("{place}")), age, network.clone(), lobby.clone())
        });
        let hosts = hosts.collect();
        let guests = dice.between(2, 6);
        let guests: Vec<Guest> = (0..=guests)
            .map(|place| Guest::new(place, place > 0, Dice::of(seed, &format!("guest {place}"))))
            .collect();
        for guest in guests.iter().filter(|guest| !guest.knows_secret) {
            for port in [IKE, NAT_T] {
                judge.lock().stranger(SocketAddr::new(guest.address.ip(), port));
            }
        }
        World {
            now: 0,
            hosts,
            network,
            judge,
            faults: Vec::new(),
            next_fault: 0,
            counts: BTreeMap::new(),
            replacements: 0,
            clients_way: Way::GOOD,
            guests,
            dir: dir.to_owned(),
            lobby,
            mail: BTreeMap::new(),
            mailed: 0,
            holder: 0,
            sprays: dice.chance(300),
            recorded: VecDeque::new(),
            settled: false,
            tells,
            told: vec![0; machines],
            dice,
        }
    }

    /// The whole run; `storm_ms` of it with faults.
    pub fn run(&mut self, storm_ms: u64) {
        if !self.form() {
            let mut judge = self.judge.lock();
            if judge.violations.is_empty() {
                judge.object(Invariant::Liveness, "the cluster does not form");
            }
            return;
        }
        let blocks = ipsec::limits::first_block();
        self.tell(
            "formed",
            format!("{} nodes, {} guests, blocks of {blocks}", self.hosts.len(), self.guests.len()),
        );
        // Some guests connect before the first backup and some after it.
        let before_backup = self.dice.between(0, CALM_MS / 2);
        self.pass(before_backup, |_| false);
        self.back_up(Hosts::first(self.hosts.len()));
        self.pass(CALM_MS - before_backup, |_| false);
        let end = self.now + if self.plant_restore() { 0 } else { storm_ms };
        self.next_fault = self.now;
        while self.now < end && !self.is_judged() {
            self.storm();
            self.tick();
        }
        self.settle();
        self.judge.lock().search_files(&self.dir);
    }

    /// Makes a cluster of all machines, and gives it its configuration.
    fn form(&mut self) -> bool {
        (0..self.hosts.len()).for_each(|host| self.start(host));
        let all = self.hosts.len();
        let formed = self.pass(FORMS_WITHIN_MS, |world| {
            world.members().filter(|(_, member)| member.cluster.status().voters.len() == all).count() == all
        });
        let configure = Configure {
            expected_revision: 0,
            toml: GATEWAY_TOML.into(),
            // Several, so that they have an order.
            files: ["a", "b", "c"].map(|name| (name.to_owned(), Secret::from_slice(name.as_bytes()))).into(),
            comment: String::new(),
            at: Millis(1),
            by: "edge-1".into(),
        };
        self.propose(Command::Configure(configure));
        formed && self.pass(FORMS_WITHIN_MS, |world| world.judge.lock().state().configuration().is_some())
    }

    /// With everything well, everything has to work soon.
    fn settle(&mut self) {
        self.calm();
        self.settled = true;
        (0..self.hosts.len()).for_each(|host| self.start(host));
        let until = self.now + stretched(SETTLES_WITHIN_MS);
        let (mut well_since, mut why) = (None, String::new());
        while self.now < until && !self.is_judged() {
            self.tick();
            if !self.now.is_multiple_of(50) {
                continue;
            }
            match self.ill() {
                None if self.now - *well_since.get_or_insert(self.now) >= stretched(WELL_FOR_MS) => {
                    return self.compare();
                }
                None => {}
                Some(ill) => (well_since, why) = (None, ill),
            }
            if self.now.is_multiple_of(500) {
                self.undrain();
            }
        }
        if !self.is_judged() {
            self.judge.lock().object(
                Invariant::Liveness,
                format!("after {} ms of peace: {why}", stretched(SETTLES_WITHIN_MS)),
            );
        }
    }

    /// What does not work yet.
    fn ill(&self) -> Option<String> {
        let judge = self.judge.lock();
        let state = judge.state();
        if let Some(host) = self.hosts.iter().find(|host| host.member().is_none()) {
            return Some(format!("{} is no member", host.name()));
        }
        if let Some(host) = self.hosts.iter().find(|host| host.gone.is_some()) {
            return Some(format!("{} has not left yet, or has no vote yet", host.name()));
        }
        if state.members().len() != self.hosts.len() {
            return Some(format!("{} machines are {} members", self.hosts.len(), state.members().len()));
        }
        let behind = self.members().find(|(_, member)| {
            let theirs = member.cluster.state();
            theirs.applied() + 50 < state.applied() || theirs.stale().era() != state.stale().era()
        });
        if let Some((host, _)) = behind {
            return Some(format!("{} is behind", self.hosts[host].name()));
        }
        let served = |segment: &Segment| {
            let grant = state.segment(*segment);
            grant.state.is_served()
                && grant.owner.is_some_and(|owner| state.members().runs(owner.node, owner.incarnation))
        };
        if let Some(segment) = Segment::all().find(|segment| !served(segment)) {
            return Some(format!("segment {segment} is served by nobody"));
        }
        let guest = self.guests.iter().find(|guest| {
            guest.knows_secret && (!guest.is_up() || self.now > guest.answered_at + stretched(300))
        });
        guest.map(|guest| format!("guest {} has no answers since {} ms", guest.place, guest.answered_at))
    }

    fn undrain(&self) {
        let state = self.judge.lock().state().clone();
        let leaves = |node: NodeId| self.hosts.iter().any(|host| host.gone == Some(node));
        let drained = |member: &&raft::state::Member| member.draining != Draining::No && !leaves(member.id);
        for member in state.members().iter().filter(drained) {
            self.propose(Command::SetDraining { node: member.id, draining: Draining::No });
        }
    }

    /// Lets time pass until `done`, but not longer than `most_ms`. Whether it came about.
    pub fn pass(&mut self, most_ms: u64, done: impl Fn(&World) -> bool) -> bool {
        let until = self.now + stretched(most_ms);
        while self.now < until && !self.is_judged() {
            self.tick();
            if self.now.is_multiple_of(10) && done(self) {
                return true;
            }
        }
        false
    }

    fn is_judged(&self) -> bool {
        !self.judge.lock().violations.is_empty()
    }

    pub fn tick(&mut self) {
        self.now += steps(1);
        let (whole, processes, tapped) = {
            let mut network = self.network.lock();
            network.now = self.now;
            network.tend();
            (network.is_whole(), network.processes(), std::mem::take(&mut network.tapped))
        };
        {
            let mut judge = self.judge.lock();
            judge.now = self.now;
            judge.hear_of_panics();
            judge.is_whole(whole);
            judge.remember(processes);
            tapped.iter().for_each(|frame| judge.overhear(frame));
        }
        let mut sent = Vec::new();
        for host in 0..self.hosts.len() {
            self.hosts[host].supervise(self.now);
            if self.network.lock().lives[host] != Life::Runs {
                continue;
            }
            let node = self.network.lock().nodes[host];
            let _told_with_its_name = tracing::info_span!("on", edge = host + 1).entered();
            self.hosts[host].step(self.now, &mut sent);
            for sent in sent.drain(..) {
                match node {
                    Some(node) => self.carry(node, sent),
                    None => {
                        let what = format!("{}, which is no member, sends", self.hosts[host].name());
                        self.judge.lock().object(Invariant::I6, what);
                    }
                }
            }
        }
        self.visit_guests();
        self.replay();
        if self.now.is_multiple_of(5) {
            self.look();
        }
        if self.now.is_multiple_of(steps(250)) {
            self.compare();
        }
    }

    /// What a node has sent to the world.
    fn carry(&mut self, node: NodeId, sent: Sent) {
        match sent {
            Sent::Outer { port, to, octets } => {
                self.judge.lock().outer(node, port, to, &octets);
                if let Some(guest) = self.guests.iter().position(|guest| guest.address.ip() == to.ip()) {
                    let way = self.clients_way;
                    if !self.dice.chance(way.loss_per_mille) {
                        let due = self.now + self.dice.between(way.delay_ms.0, way.delay_ms.1);
                        self.mailed += 1;
                        self.mail.insert((due, self.mailed), Mail { guest, port, octets });
                    }
                }
            }
            Sent::Inner(packet) => {
                let guests = &self.guests;
                let outer =
                    |guest: u64| guests.get(guest as usize).map_or(guests[0].address, |guest| guest.address);
                let note = self.judge.lock().inside(node, &packet, outer);
                if let Some(note) = note {
                    let octets = note.back().packet();
                    let to = self.holder;
                    self.network.lock().datagram(Way::GOOD, to, || Parcel::Inner { octets: octets.clone() });
                }
            }
        }
    }

    fn visit_guests(&mut self) {
        let (mut out, now) = (Vec::new(), self.now);
        let due = |first: &OccupiedEntry<'_, (u64, u64), Mail>| first.key().0 <= now;
        while let Some(Mail { guest, port, octets }) =
            self.mail.first_entry().filter(due).map(OccupiedEntry::remove)
        {
            self.guests[guest].receive(self.now, port, octets, &self.judge, &mut out);
            self.post(guest, &mut out);
        }
        for guest in 0..self.guests.len() {
            self.guests[guest].step(self.now, self.settled, &self.judge, &mut out);
            self.post(guest, &mut out);
        }
    }

    fn post(&mut self, guest: usize, out: &mut Vec<(u16, Vec<u8>)>) {
        for (port, octets) in out.drain(..) {
            let from = SocketAddr::new(self.guests[guest].address.ip(), port);
            if self.recorded.len() == RECORDED {
                self.recorded.pop_front();
            }
            self.recorded.push_back((from, octets.clone()));
            let to = self.first_hop(guest);
            let way = self.clients_way;
            self.network.lock().datagram(way, to, || Parcel::Outer { port, from, octets: octets.clone() });
        }
    }

    /// The node that gets what a guest sends.
    fn first_hop(&self, guest: usize) -> usize {
        match self.sprays {
            true => {
                let network = self.network.lock();
                let is_up =
                    |host: &usize| network.lives[*host] == Life::Runs && network.nodes[*host].is_some();
                let up: Vec<usize> = (0..self.hosts.len()).filter(is_up).collect();
                up.get(guest % up.len().max(1)).copied().unwrap_or(self.holder)
            }
            false => self.holder,
        }
    }

    /// Somebody who has recorded the guests' packets sends one of them again.
    fn replay(&mut self) {
        if self.recorded.is_empty() || !self.dice.chance(20) {
            return;
        }
        let (from, octets) = self.recorded[self.dice.index(self.recorded.len())].clone();
        let (to, port) = (self.dice.index(self.hosts.len()), from.port());
        self.network.lock().datagram(Way::GOOD, to, || Parcel::Outer { port, from, octets: octets.clone() });
    }

    /// Who holds the addresses, how far everybody is, and who wants in or out.
    fn look(&mut self) {
        let members: Vec<(usize, Member)> = self.members().collect();
        for (_, member) in &members {
            self.judge.lock().has_applied(member.cluster.node(), &member.cluster.state());
        }
        self.report_intact();
        let deaf = members.iter().filter(|(host, _)| self.network.lock().is_deaf(*host));
        self.judge.lock().are_deaf(deaf.map(|(_, it)| (it.cluster.node(), it.cluster.status().term)));
        let holds = |(_, member): &&(usize, Member)| member.routes.to(Segment(0)).is_some();
        let holders: Vec<usize> = members.iter().filter(holds).map(|(host, _)| *host).collect();
        if let Some(&next) = holders.iter().find(|host| **host != self.holder)
            && (!holders.contains(&self.holder) || self.network.lock().lives[self.holder] != Life::Runs)
        {
            self.tell("the service address goes to", self.hosts[next].name());
            self.holder = next;
        }
        for (host, member) in &members {
            member.routes.set_holds_addresses(*host == self.holder);
        }
        if self.tells {
            members.iter().for_each(|(host, member)| self.tell_events(*host, member));
        }
        for guest in &self.guests {
            self.judge.lock().survives(&guest.must_have());
        }
        if !members.is_empty()
            && let Some((stream, from)) = self.lobby.visitor()
        {
            let (host, member) = &members[self.dice.index(members.len())];
            self.hosts[*host].spawn(self.now, member.door.clone().serve(stream, from));
        }
        for host in 0..self.hosts.len() {
            if let Some(was) = self.hosts[host].gone {
                self.see_off(host, was, &members);
            }
        }
    }

    /// Who is to leave is told so until it is gone; a machine is back when it is another node, and that one votes.
    fn see_off(&mut self, host: usize, was: NodeId, members: &[(usize, Member)]) {
        let Some(node) = self.network.lock().nodes[host] else { return };
        if node == was {
            return self.hosts[host].leave(self.now);
        }
        let votes = |(_, member): &(usize, Member)| {
            let status = member.cluster.status();
            let is_committed = status.committed >= Some(status.voters_at.index);
            let [voters] = &status.voter_sets[..] else { return false };
            is_committed && voters.contains(&node) && !voters.contains(&was)
        };
        if members.iter().any(votes) {
            self.hosts[host].gone = None;
            self.tell("has come anew", format!("{} as node {node}, it was {was}", self.hosts[host].name()));
        }
    }

    /// What the nodes say of themselves.
    fn tell_events(&mut self, host: usize, member: &Member) {
        let events = member.observe.events().past();
        // A new process begins anew.
        let told = self.told[host].min(events.len());
        for stamped in &events[told..] {
            println!("{:>9} ms  {} {:?}", self.now, self.hosts[host].name(), stamped.event);
        }
        self.told[host] = events.len();
    }

    fn compare(&self) {
        for (_, member) in self.members() {
            self.judge.lock().compare(member.cluster.node(), &member.cluster.state());
        }
    }

    pub fn members(&self) -> impl Iterator<Item = (usize, Member)> + '_ {
        self.hosts.iter().enumerate().filter_map(|(place, host)| Some((place, host.member()?)))
    }

    fn propose(&self, command: Command) {
        let Some((host, member)) = self.members().next() else { return };
        self.hosts[host].spawn(self.now, async move {
            // Who needs it asks again.
            let _ = member.cluster.propose(command).await;
        });
    }

    pub fn start(&mut self, host: usize) {
        if !self.hosts[host].runs() {
            let founds = host == 0 && self.judge.lock().state().cluster().is_none();
            self.hosts[host].start(self.now, founds).expect("a process can be started");
        }
    }

    pub fn tell(&self, what: &str, about: String) {
        self.judge.lock().note(0, what.as_bytes());
        if self.tells {
            println!("{:>9} ms  {what} {about}", self.now);
        }
    }
}
