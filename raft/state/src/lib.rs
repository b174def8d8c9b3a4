//! The replicated state, which changes only by applying log entries.
//!
//! ```text
//!   members     nodes and their running processes    segments  owner and epoch of each segment
//!   sas         IKE SAs and their Child SAs          blocks    ESP sequence number grants
//!   pools       inner address leases                 config    gateway configuration revisions
//!   certificates  issued and revoked client and gateway certificates
//!   tokens      join tokens                          ca        CA that signs node certificates
//!   rotation    progress of the replacement of the CA and the node keys
//!   users       managed users                        terminate closing of SAs without their owner
//!   learned     routes from a routing daemon         redirects rules of `pontoon redirect`
//!   api_tokens  tokens of the HTTPS API              audit     recent administrative calls
//!   cookies     IKE_SA_INIT cookie secret            version   cluster name and version
//!   tombstones  recently deleted IKE SAs             stale     SAs that predate the last discontinuity
//! ```
//!
//! `index`, `stored` and `usage` hold derived data of `sas` and `pools`, which is not part of a snapshot. `backup` and
//! `successor` found a new cluster on a part of the state. `digest` lets nodes compare their states. `changes` applies
//! the changes to IKE SAs.
//!
//! `State` is a persistent data structure: clones are cheap and independent, so readers can hold one while the next
//! command is applied. `apply` depends only on the state, the index and the command, never on a clock, randomness or
//! memory layout. Nodes with the same applied index therefore have the same `digest` (I10).
//!
//! A refused command changes nothing, because it runs on a copy that is then dropped.

pub mod addresses;
mod api_tokens;
mod audit;
mod backup;
mod blocks;
mod ca;
mod certificates;
mod changes;
mod codec;
mod command;
mod config;
mod cookies;
mod digest;
mod expiry;
#[cfg(test)]
#[path = "../../../crypto/tests/common/golden.rs"]
mod golden;
mod index;
mod learned;
pub mod limits;
mod login_counts;
mod members;
mod outcome;
mod peer_text;
mod pools;
mod proto;
mod redirects;
mod rotation;
mod sas;
mod segments;
mod snapshot;
mod stale;
mod stored;
mod successor;
mod terminate;
mod tokens;
mod tombstones;
mod transitions;
mod upload;
mod usage;
mod users;
mod version;

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;

pub use audit::AuditTrail;
pub use backup::{BACKUP_LEN_MAX, Backup, BackupError};
pub use blocks::{BlockRequest, Reserve};
pub use ca::{Ca, KeyHash};
pub use certificates::{Certificates, IssuedCertificate, RecordCertificates};
pub use codec::DecodeError;
pub use command::{AddMember, Command, CreateCluster};
pub use config::{Configuration, Configurations, Configure};
pub use cookies::{Cookies, RotateCookieSecret};
pub use digest::RunningDigest;
use ipsec::mutants::Mutant;
use ipsec::policy::{Identity, Network};
use ipsec::record::{ChildRecord, Guard, IkeRecord, Tombstone};
use ipsec::types::{ChildSpi, Segment, Spi};
pub use learned::{ChildName, LearnRoutes, LearnedRoutes, Prefixes};
pub use members::{Draining, Member, Members, NewMember, NodeId, ProcessStart, Suffrage, Unfence, VotersAt};
pub use outcome::{Effect, Outcome, Refusal, Reserved, Touched};
pub use peer_text::PeerText;
pub use pools::{Lease, LeaseStatus, Leases};
pub use proto::admin::{ApiRole, ApiToken, AuditArgument, AuditBacklog, AuditRecord};
pub use redirects::{Redirect, RedirectScope, Redirects};
pub use rotation::{Rotate, Rotation, RotationPhase};
pub use sas::{ChildSet, SaCount, Sas};
pub use segments::{Assign, Cause, Grant, Owner, SegmentState, Segments, SetStandby, Takeover};
pub use snapshot::{SnapshotDecoder, SnapshotError};
pub use stale::Stale;
pub use terminate::{Selection, Terminate};
pub use tokens::{CreateToken, Token, TokenId, TokenProof, TokenUse, Tokens};
pub use tombstones::Tombstones;
pub use transitions::{Carrier, Transition};
pub use upload::Part;
pub use usage::{LeaseCounter, PoolCount, SaCounter};
pub use users::{ChangeUser, USER_SETTINGS_VERSION, UserAction, UserSettings, Users};
pub use version::{
    Cluster, ClusterId, LATEST_VERSION, NEXT_VERSION_COMPILED_IN, check_name, supported_version,
    unsupported_version_message,
};

#[derive(Clone, Debug, Default)]
pub struct State {
    applied: u64,
    cluster: Option<Cluster>,
    members: Members,
    rotation: Arc<Rotation>,
    segments: Segments,
    sas: Sas,
    leases: Leases,
    users: Users,
    configurations: Configurations,
    certificates: Certificates,
    /// See `State::compared_cas`. A restored or recovered cluster starts without any, because it may lack records.
    compared_cas: Vec<[u8; 32]>,
    learned: LearnedRoutes,
    redirects: Redirects,
    api_tokens: api_tokens::ApiTokens,
    audit: AuditTrail,
    cookies: Cookies,
    tombstones: Tombstones,
    tokens: Tokens,
    stale: Stale,
}

impl State {
    /// Applies the command at log index `index`. Indices strictly increase but may have gaps, because membership and
    /// blank entries are not passed here.
    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        assert!(index > self.applied, "each index is applied once, in order");
        let mut next = self.clone();
        next.applied = index;
        match next.execute(command) {
            Ok((effect, mut touched)) => {
                touched.sort_unstable();
                touched.dedup();
                next.assert_follows(self, &touched);
                *self = next;
                Outcome { index, touched, result: Ok(effect) }
            }
            Err(refusal) => self.refuse(index, refusal),
        }
    }

    /// Refuses the command at `index` for a reason external to this state. Every node must reach the same decision.
    pub fn refuse(&mut self, index: u64, refusal: Refusal) -> Outcome {
        assert!(index > self.applied, "each index is applied once, in order");
        self.applied = index;
        Outcome { index, touched: Vec::new(), result: Err(refusal) }
    }

    /// Asserts that no counter has decreased since `before`, the state one command earlier. Commands that would lower
    /// one are refused, so only a bug can fail this. Epochs and SAs are checked where they are written.
    fn assert_follows(&self, before: &State, touched: &[Touched]) {
        if let Some(old) = &before.cluster {
            let new = self.cluster.as_ref().expect("a cluster is never removed");
            assert_eq!(new.id, old.id, "the cluster id never changes");
            assert!(new.version >= old.version, "the cluster version never decreases");
        }
        assert!(
            self.configurations.revision() >= before.configurations.revision(),
            "the configuration revision never decreases"
        );
        assert!(self.cookies.version >= before.cookies.version, "the cookie secret version never decreases");
        if touched.contains(&Touched::Members) {
            self.members.assert_follows(&before.members);
        }
    }

    fn execute(&mut self, command: &Command) -> Result<(Effect, Vec<Touched>), Refusal> {
        if let Command::CreateCluster(create) = command {
            return self.create(create);
        }
        let version = self.cluster.as_ref().ok_or(Refusal::NoCluster)?.version;
        self.check_supported(command)?;
        match command {
            Command::CreateCluster(_) => Err(Refusal::AlreadyCreated),
            Command::AddMember(add) => {
                let (id, touched) = self.add_member(add, version)?;
                Ok((Effect::Joined(id), touched))
            }
            Command::AddWitness(add) => {
                let (id, touched) = self.add_member(add, version)?;
                // A repeated join keeps the role of the first.
                if !touched.is_empty() {
                    self.members.mark_witness(id)?;
                }
                Ok((Effect::Joined(id), touched))
            }
            Command::Incarnate { node, expected, start } => {
                if !self.members.incarnate(*node, *expected, start, version)? {
                    return Ok((Effect::Unchanged, Vec::new()));
                }
                let orphaned = self.segments.orphan(*node, start.incarnation)?;
                Ok((Effect::Done, touch_segments(orphaned, Touched::Members)))
            }
            Command::RemoveMember { node } => Ok((Effect::Done, self.remove_member(*node)?)),
            Command::Rotate(rotate) => self.rotate(rotate),
            Command::Assign(assign) => {
                // The source of a planned move has closed the segments before it proposes. Refusing its probes until it
                // has applied the entry would only end the lease of a distant node.
                let is_released = assign.takeover.is_none() && self.has_adaptive_timing();
                let deposed = if is_released { Default::default() } else { self.segments.deposed_by(assign) };
                let assigned = self.segments.assign(assign, &self.members)?;
                deposed.iter().for_each(|&node| self.members.mark_deposed(node, self.applied));
                let count = self.sizes().first_block as u32;
                for &(segment, epoch) in &assigned {
                    self.sas.records.renew(segment, blocks::Renewal { epoch, count });
                }
                let mut touched: Vec<Touched> =
                    assigned.iter().map(|&(segment, _)| Touched::Segment(segment)).collect();
                touched.extend((!deposed.is_empty()).then_some(Touched::Members));
                Ok((Effect::Assigned(assigned), touched))
            }
            Command::SetStandby(set) => {
                self.segments.set_standby(set, &self.members)?;
                let touched = set.segments.iter().map(|&(segment, _)| Touched::Segment(segment)).collect();
                Ok((Effect::Done, touched))
            }
            Command::SetCutOff { node, incarnation, cut_off } => {
                if !self.members.set_cut_off(*node, *incarnation, *cut_off)? {
                    return Ok((Effect::Unchanged, Vec::new()));
                }
                Ok((Effect::Done, vec![Touched::Members]))
            }
            Command::SetDraining { node, draining } => {
                if !self.members.set_draining(*node, *draining)? {
                    return Ok((Effect::Unchanged, Vec::new()));
                }
                Ok((Effect::Done, vec![Touched::Members]))
            }
            Command::Unfence(unfence) => {
                self.members.unfence(unfence)?;
                Ok((Effect::Done, vec![Touched::Members]))
            }
            Command::Sa(change) => {
                let mut touched = Vec::new();
                self.change_sa(change, Touched::Ike, &mut touched).map(|()| (Effect::Done, touched))
            }
            Command::SaBatch(changes) => self.change_sas(changes),
            Command::Terminate(terminate) => self.terminate(terminate),
            Command::CreateApiToken(token) => {
                self.api_tokens.create(token, self.expiry()).map(|()| (Effect::Done, vec![Touched::Tokens]))
            }
            Command::RevokeApiToken(name) => {
                self.api_tokens.revoke(name).map(|()| (Effect::Done, vec![Touched::Tokens]))
            }
            Command::Audit(record) => {
                self.audit.record(record.clone()).map(|()| (Effect::Done, vec![Touched::Audit]))
            }
            Command::Redirect(rule) => {
                self.redirects.set(rule.clone()).map(|()| (Effect::Done, vec![Touched::Redirects]))
            }
            Command::EndRedirects => {
                self.redirects = Redirects::default();
                Ok((Effect::Done, vec![Touched::Redirects]))
            }
            Command::ChangeUser(change) => self.change_users(std::slice::from_ref(change)),
            Command::ChangeUsers(changes) => self.change_users(changes),
            Command::Reserve(reserve) => {
                self.segments.check_guard(&reserve.guard, &self.members)?;
                let reserved = blocks::reserve(&mut self.sas, reserve)?;
                let touched = reserved.granted.iter().filter_map(|&(child, _)| self.sas.find_child(child));
                let touched = touched.map(|(record, _)| Touched::Blocks(record.spi)).collect();
                Ok((Effect::Reserved(reserved), touched))
            }
            Command::Configure(configure) => {
                let revision = self.configurations.configure(configure)?;
                Ok((Effect::Configured(revision), vec![Touched::Configuration]))
            }
            Command::ConfigurePart(part) => {
                let revision = self.configurations.add_part(part)?;
                Ok((revision.map_or(Effect::Done, Effect::Configured), vec![Touched::Configuration]))
            }
            Command::MarkCompared(ca) => Ok(self.mark_compared(*ca)),
            Command::RecordCertificates(record) => self.record_certificates(record),
            Command::LearnRoutes(learn) => self.learn_routes(learn),
            Command::ForgetRoutes(connection) => {
                self.learned.forget(connection);
                Ok((Effect::Done, vec![Touched::Routes]))
            }
            Command::RotateCookieSecret(rotate) => {
                let version = self.cookies.rotate(rotate)?;
                Ok((Effect::CookieSecret(version), vec![Touched::Cookies]))
            }
            Command::SetClusterVersion(version) => {
                let cluster = self.cluster.as_mut().ok_or(Refusal::NoCluster)?;
                cluster.set_version(*version, &self.members)?;
                Ok((Effect::Done, vec![Touched::Cluster]))
            }
            Command::CreateToken(_) if self.rotation.is_active() => Err(Refusal::Rotating),
            Command::CreateToken(create) => {
                self.tokens.create(create, self.expiry())?;
                Ok((Effect::Done, vec![Touched::Tokens]))
            }
            Command::SetSuffrage { node, suffrage } => match self.members.set_suffrage(*node, *suffrage)? {
                true => Ok((Effect::Done, vec![Touched::Members])),
                false => Ok((Effect::Unchanged, Vec::new())),
            },
            #[cfg(feature = "next-version")]
            Command::SweepTokens(at) => match self.tokens.sweep(*at, expiry::Expiry::Final, 0) {
                true => Ok((Effect::Done, vec![Touched::Tokens])),
                false => Ok((Effect::Unchanged, Vec::new())),
            },
        }
    }

    /// Checks that the current cluster version supports `command`. Proposers call this first, because a node stops on a
    /// command that it cannot decode.
    pub fn check_supported(&self, command: &Command) -> Result<(), Refusal> {
        let needs = command.min_version();
        let current = self.cluster.as_ref().map_or(1, |cluster| cluster.version);
        if needs > current { Err(Refusal::VersionTooLow { needs, current }) } else { Ok(()) }
    }

    /// Adds a member. Retrying an interrupted join with the same key returns the same id without using the token again.
    fn add_member(&mut self, add: &AddMember, version: u32) -> Result<(NodeId, Vec<Touched>), Refusal> {
        if let Some(member) = self.members.by_name_and_key(&add.member.name, add.key) {
            return Ok((member.id, Vec::new()));
        }
        let reused = add.replaces.filter(|_| Mutant::OldNode.is_injected());
        let id = reused.unwrap_or(NodeId(self.applied));
        let suffrage = self.tokens.consume(&add.token, add.at, self.expiry())?;
        let mut touched = vec![Touched::Members, Touched::Tokens];
        match add.replaces {
            None => self.members.add(id, &add.member, add.key, suffrage, add.at, version)?,
            Some(old) => {
                let former_standby = self.segments.remove_node(old)?;
                touched.extend(former_standby.into_iter().map(Touched::Segment));
                self.members.replace(old, id, &add.member, add.key, suffrage, add.at, version)?;
            }
        }
        Ok((id, touched))
    }

    fn remove_member(&mut self, node: NodeId) -> Result<Vec<Touched>, Refusal> {
        let former_standby = self.segments.remove_node(node)?;
        self.members.remove(node)?;
        self.restart_round(node);
        Ok(touch_segments(former_standby, Touched::Members))
    }

    fn create(&mut self, create: &CreateCluster) -> Result<(Effect, Vec<Touched>), Refusal> {
        if self.cluster.is_some() {
            return Err(Refusal::AlreadyCreated);
        }
        if create.founder.0 >= self.applied {
            return Err(Refusal::UnknownNode);
        }
        let cluster = Cluster::create(&create.name, create.id, &create.ca, create.at)?;
        let CreateCluster { founder, founder_member, founder_key, at, .. } = create;
        self.members.add(*founder, founder_member, *founder_key, Suffrage::Voter, *at, cluster.version)?;
        self.cluster = Some(cluster);
        Ok((Effect::Joined(create.founder), vec![Touched::Cluster, Touched::Members]))
    }

    /// Checks all invariants within and between the tables. Used for external input (snapshots) and in tests; during
    /// `apply`, each table asserts its own invariants.
    pub fn check(&self) -> Result<(), &'static str> {
        let version = self.cluster.as_ref().map_or(0, |cluster| cluster.version);
        self.members.check(self.applied, version)?;
        self.segments.check(&self.members)?;
        self.sas.check(&self.leases)?;
        self.leases.check(self.applied)?;
        self.configurations.check()?;
        self.cookies.check()?;
        self.tombstones.check(self.applied)?;
        self.tokens.check()?;
        for record in self.sas.iter() {
            self.users.check(record)?;
            let grant = self.segments.get(record.segment());
            let fits = record.children.iter().all(|child| child.block.epoch == grant.epoch);
            members::ensure(fits, "a Child SA whose block is not from its segment's epoch")?;
        }
        Ok(())
    }
}

/// Queries.
impl State {
    /// Returns the index of the last applied command.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns `None` before `CreateCluster`.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }

    /// Returns whether every member accepts leases of variable length, and confirms a leader's silence.
    pub fn has_adaptive_timing(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.version >= version::ADAPTIVE_TIMING_FROM)
    }

    /// Returns whether every member can apply `Step::RequireLogins`.
    pub fn can_require_logins(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.version >= version::REQUIRED_LOGINS_FROM)
    }

    pub fn members(&self) -> &Members {
        &self.members
    }

    pub fn segments(&self) -> &Segments {
        &self.segments
    }

    pub fn segment(&self, segment: Segment) -> Grant {
        self.segments.get(segment)
    }

    /// Returns whether the guard's process may currently act on its segment.
    pub fn holds(&self, guard: &Guard) -> bool {
        self.segments.holds(guard)
    }

    pub fn sas(&self) -> &Sas {
        &self.sas
    }

    /// Returns all IKE SA records in SPI order.
    pub fn records(&self) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.sas.iter()
    }

    pub fn record(&self, spi: Spi) -> Option<&Arc<IkeRecord>> {
        self.sas.get(spi)
    }

    pub fn records_of(&self, segment: Segment) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.sas.of_segment(segment)
    }

    /// Returns the IKE SAs of `peer`, in any spelling, in all segments.
    pub fn records_of_peer(&self, peer: &Identity) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.sas.of_peer(peer)
    }

    /// Returns the Child SA with this inbound SPI, and its IKE SA.
    pub fn find_child(&self, spi_in: ChildSpi) -> Option<(&Arc<IkeRecord>, &ChildRecord)> {
        self.sas.find_child(spi_in)
    }

    /// Returns the lease table, which proposers also use to find free addresses.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    pub fn lease(&self, address: IpAddr) -> Option<&Lease> {
        self.leases.get(address)
    }

    /// Returns the current lease of `peer` in `network`, or else its most recently released one.
    pub fn lease_for(&self, peer: &Identity, network: &Network) -> Option<&Lease> {
        self.leases.lease_for(peer, network)
    }

    /// Returns the active configuration.
    pub fn configuration(&self) -> Option<&Arc<Configuration>> {
        self.configurations.current()
    }

    /// Returns the retained revisions, oldest first. The last one is active.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = &Arc<Configuration>> {
        self.configurations.history()
    }

    /// Returns a revision if it is still retained.
    pub fn revision(&self, revision: u64) -> Option<&Arc<Configuration>> {
        self.configurations.get(revision)
    }

    /// Returns the tombstone of a recently deleted IKE SA.
    pub fn tombstone(&self, spi: Spi) -> Option<&Arc<Tombstone>> {
        self.tombstones.get(spi)
    }

    pub fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    pub fn cookies(&self) -> &Cookies {
        &self.cookies
    }

    pub fn tokens(&self) -> &Tokens {
        &self.tokens
    }
}

fn touch_segments(segments: Vec<Segment>, and: Touched) -> Vec<Touched> {
    segments.into_iter().map(Touched::Segment).chain([and]).collect()
}
