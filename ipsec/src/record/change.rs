//! Changes to IKE records, and the only code that applies them.
//!
//! A segment's owner computes a `Change` against one revision of one record. The change goes through the log and is
//! applied on every node. Applying is atomic: it works on copies and returns either the writes or a `Refusal` that
//! leaves the state unchanged. At most one of two changes against the same revision therefore takes effect, and none
//! from a deposed owner.
//!
//! Invalid input from a proposer is refused; internal invariants are asserted.

use std::collections::BTreeMap;
use std::sync::Arc;

use crypto::certificate::CertificationPath;

use crate::limits;
use crate::policy::Identity;
use crate::types::{ChildSpi, Epoch, EspSeq, Incarnation, MessageId, Millis, Revision, Segment, Spi};

use super::{
    AuthLifetime, AwaitedFollowUp, Block, ChildPhase, ChildRecord, Claimed, CloseReason, Coa, IkeKeys,
    IkeRecord, Mobility, Outstanding, Path, PeerSupports, Phase, Purpose, Refusal, Tombstone, UsedSecret,
};

/// The ownership under which a command was proposed. Checked again when the command is applied (I6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Guard {
    pub segment: Segment,
    pub epoch: Epoch,
    pub incarnation: Incarnation,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub guard: Guard,
    /// The local SPI of the record to change.
    pub spi: Spi,
    /// The expected revision of that record; zero if it must not exist.
    pub revision: Revision,
    /// UTC, chosen by the proposer.
    pub at: Millis,
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// A new IKE SA under the change's own SPI.
    Establish(Box<IkeRecord>),
    /// Replaces an older IKE SA of the same peer. With `silently` (INITIAL_CONTACT), no Delete is sent.
    Supersede {
        spi: Spi,
        silently: bool,
    },
    /// Refuses the change if the record's peer has fewer logins, because another change has closed some. The caller checks
    /// this. From cluster version 6.
    RequireLogins(u32),
    /// A request from the peer was processed; `octets` is the response.
    Responded {
        message_id: MessageId,
        octets: Vec<u8>,
    },
    /// A local request, which may be sent once this step is applied.
    Requested(Box<Outstanding>),
    /// The peer resynchronized the message IDs, and `skip` outbound sequence numbers are skipped (RFC 6311).
    Synchronised {
        expected: MessageId,
        next_request: MessageId,
        skip: u64,
    },
    /// The outstanding request was answered or abandoned.
    Concluded {
        message_id: MessageId,
    },
    /// The peer rekeyed the SA that a local request is rekeying. Recorded to resolve the collision.
    RekeyCollision {
        nonce: Vec<u8>,
        spi: u64,
    },
    AddChild(Box<ChildRecord>),
    SetChildPhase {
        spi_in: ChildSpi,
        phase: ChildPhase,
    },
    RemoveChild {
        spi_in: ChildSpi,
        why: CloseReason,
    },
    /// A new IKE SA created by rekeying this one. It starts without Child SAs.
    AddIke(Box<IkeRecord>),
    /// Moves Child SAs and inner addresses to the IKE SA `by`. This record becomes `Replaced`.
    Inherit {
        by: Spi,
    },
    SetPhase(Phase),
    /// The responder's identity, if it was unknown when the SA was initiated.
    Identified(Identity),
    /// The peer has authenticated, which establishes a locally initiated IKE SA.
    Authenticated(PeerSupports),
    /// The final keys of a locally initiated IKE SA, with any PPK mixed in (RFC 8784), and the secrets that
    /// authenticated it.
    SetKeys(Box<IkeKeys>, Vec<UsedSecret>),
    /// A peer-initiated exchange awaits an additional key exchange; `None` once it is complete or abandoned.
    Await(Option<Box<AwaitedFollowUp>>),
    /// The peer authenticated with a certificate.
    Certified(Box<CertificationPath>),
    /// Changes the ESP path and, without MOBIKE, the IKE path.
    Moved(Path),
    /// Updates the MOBIKE state.
    SetMobility(Mobility),
    /// Sets the session's end time (UTC), as requested by the RADIUS server.
    LimitSession(Millis),
    /// Records the request that has changed the session. From cluster version 5.
    RecordCoa(Coa),
    /// Sets the authentication lifetime of a connection that we initiated.
    LimitAuth(AuthLifetime),
    /// Deletes the IKE SA and all its Child SAs.
    Remove {
        why: CloseReason,
    },
}

/// The result of applying a change: the new value of each modified record, or `None` if it was deleted.
pub type Writes = BTreeMap<Spi, Option<IkeRecord>>;

/// The sizes in applying a change that depend on the cluster version.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// The sequence numbers that a new Child SA gets.
    pub first_block: u64,
    /// The Child SAs of one record, in any phase.
    pub children_max: usize,
}

impl Sizes {
    pub fn of_cluster_version(version: u32) -> Sizes {
        Sizes {
            first_block: limits::first_block(version),
            children_max: limits::children_with_rekeys_max(version),
        }
    }
}

impl Change {
    /// Applies the change to copies of the records that `lookup` returns.
    ///
    /// The caller must have checked the guard, and must check constraints across records (SPIs in use, leases) before
    /// writing. An error has no side effects.
    pub fn apply(
        &self,
        sizes: Sizes,
        lookup: &dyn Fn(Spi) -> Option<Arc<IkeRecord>>,
    ) -> Result<Writes, Refusal> {
        if self.spi.segment() != self.guard.segment {
            return Err(Refusal::SpiTaken);
        }
        let before = lookup(self.spi);
        if before.as_ref().map_or(Revision::default(), |record| record.revision) != self.revision {
            return Err(Refusal::Stale);
        }
        let mut draft = Draft { change: self, sizes, lookup, writes: Writes::new() };
        for step in &self.steps {
            draft.step(step)?;
        }
        let writes = draft.finish();
        for record in writes.values().flatten() {
            record.assert_invariants();
            if let Some(before) = lookup(record.spi) {
                record.assert_follows(&before);
            }
        }
        Ok(writes)
    }

    /// Returns the tombstone of an IKE SA that this change deleted, with the response if the peer requested the
    /// deletion.
    pub fn tombstone(&self, ended: Spi) -> Tombstone {
        let reply = self.steps.iter().filter(|_| ended == self.spi).find_map(|step| match step {
            Step::Responded { message_id, octets } => Some((*message_id, octets.clone())),
            _ => None,
        });
        let (message_id, octets) = reply.unwrap_or_default();
        Tombstone { spi: ended, message_id, octets, at: self.at }
    }

    /// Returns the SPIs of all records that this change may write, in order and without duplicates.
    pub fn spis(&self) -> Vec<Spi> {
        let others = self.steps.iter().filter_map(|step| match step {
            Step::Supersede { spi, .. } | Step::Inherit { by: spi } => Some(*spi),
            _ => None,
        });
        let mut spis: Vec<Spi> = others.chain(self.created_spis()).chain([self.spi]).collect();
        spis.sort_unstable();
        spis.dedup();
        spis
    }

    /// Returns the SPIs of the IKE SAs that this change creates.
    pub fn created_spis(&self) -> impl Iterator<Item = Spi> + '_ {
        self.steps.iter().filter_map(|step| match step {
            Step::Establish(_) => Some(self.spi),
            Step::AddIke(record) => Some(record.spi),
            _ => None,
        })
    }
}

struct Draft<'a> {
    change: &'a Change,
    sizes: Sizes,
    lookup: &'a dyn Fn(Spi) -> Option<Arc<IkeRecord>>,
    writes: Writes,
}

impl Draft<'_> {
    fn step(&mut self, step: &Step) -> Result<(), Refusal> {
        match step {
            Step::Establish(record) => self.establish(self.change.spi, record),
            Step::AddIke(record) => {
                self.record()?;
                self.establish(record.spi, record)
            }
            Step::Supersede { spi, silently } => self.supersede(*spi, *silently),
            Step::RequireLogins(_) => Ok(()),
            Step::Responded { .. } | Step::Requested(_) | Step::Concluded { .. } => {
                let record = self.record()?;
                let mut window = record.window();
                window.step(step)?;
                record.set_window(window);
                Ok(())
            }
            Step::Synchronised { expected, next_request, skip } => {
                let epoch = self.change.guard.epoch;
                self.record()?.synchronize((*expected, *next_request), *skip, epoch)
            }
            Step::RekeyCollision { nonce, spi } => self.record()?.record_collision(nonce, *spi),
            Step::AddChild(child) => {
                let (epoch, sizes) = (self.change.guard.epoch, self.sizes);
                self.record()?.add_child(child, epoch, sizes)
            }
            Step::SetChildPhase { spi_in, phase } => self.record()?.set_child_phase(*spi_in, *phase),
            Step::RemoveChild { spi_in, .. } => self.record()?.remove_child(*spi_in),
            Step::Inherit { by } => self.inherit(*by),
            Step::SetPhase(phase) => self.record()?.set_phase(*phase),
            Step::Identified(peer) => self.record()?.identified(peer),
            Step::Authenticated(supports) => {
                let at = self.change.at;
                self.record()?.authenticated(*supports, at)
            }
            Step::SetKeys(keys, secrets) => self.record()?.set_keys(keys, secrets),
            Step::Await(awaited) => self.record()?.set_follow_up(awaited.as_deref()),
            Step::Certified(path) => {
                self.record()?.certified = Some((**path).clone());
                Ok(())
            }
            Step::Moved(path) => {
                self.record()?.path = *path;
                Ok(())
            }
            Step::SetMobility(mobility) => self.record()?.set_mobility(*mobility),
            Step::LimitSession(until) => self.record()?.limit_session(*until),
            Step::RecordCoa(coa) => self.record()?.record_coa(*coa),
            Step::LimitAuth(lifetime) => {
                self.record()?.auth_lifetime = Some(*lifetime);
                Ok(())
            }
            Step::Remove { .. } => {
                self.record()?;
                self.writes.insert(self.change.spi, None);
                Ok(())
            }
        }
    }

    /// Returns the working copy of the change's own record.
    fn record(&mut self) -> Result<&mut IkeRecord, Refusal> {
        self.copy_of(self.change.spi)
    }

    fn copy_of(&mut self, spi: Spi) -> Result<&mut IkeRecord, Refusal> {
        if !self.writes.contains_key(&spi) {
            let record = (self.lookup)(spi).ok_or(Refusal::NotFound)?;
            self.writes.insert(spi, Some((*record).clone()));
        }
        self.writes.get_mut(&spi).and_then(Option::as_mut).ok_or(Refusal::NotFound)
    }

    fn establish(&mut self, spi: Spi, record: &IkeRecord) -> Result<(), Refusal> {
        let taken = self.writes.contains_key(&spi) || (self.lookup)(spi).is_some();
        if taken || record.spi != spi || spi.is_zero() || spi.segment() != self.change.guard.segment {
            return Err(Refusal::SpiTaken);
        }
        let mut record = record.clone();
        record.revision = Revision::default();
        let children = std::mem::take(&mut record.children);
        for child in &children {
            record.add_child(child, self.change.guard.epoch, self.sizes)?;
        }
        self.writes.insert(spi, Some(record));
        Ok(())
    }

    /// The older SA may be in another owner's segment. That is safe without its epoch, because deletion needs no
    /// revision.
    fn supersede(&mut self, spi: Spi, silently: bool) -> Result<(), Refusal> {
        if spi == self.change.spi {
            return Err(Refusal::NotFound);
        }
        let Ok(old) = self.copy_of(spi) else {
            return Ok(());
        };
        if silently {
            self.writes.insert(spi, None);
        } else {
            old.inner_addresses.clear();
            old.children.clear();
            old.close(CloseReason::Superseded);
        }
        Ok(())
    }

    fn inherit(&mut self, by: Spi) -> Result<(), Refusal> {
        let old = self.record()?;
        if old.phase != Phase::Established {
            return Err(Refusal::NotInThisPhase);
        }
        let children = std::mem::take(&mut old.children);
        let inner_addresses = std::mem::take(&mut old.inner_addresses);
        //= RA-11
        let session = old.session.take();
        old.follow_up = None;
        old.phase = Phase::Replaced { successor: by };
        let successor_sa = self.copy_of(by)?;
        if successor_sa.phase != Phase::Established || !successor_sa.children.is_empty() {
            return Err(Refusal::NotInThisPhase);
        }
        successor_sa.children = children;
        successor_sa.inner_addresses = inner_addresses;
        successor_sa.session = session;
        Ok(())
    }

    fn finish(mut self) -> Writes {
        for record in self.writes.values_mut().flatten() {
            record.revision = record.revision.next();
        }
        self.writes
    }
}

impl IkeRecord {
    /// Returns the next revision, which is closing and has no Child SAs. It keeps its addresses until it is removed.
    pub fn closed(&self, why: CloseReason) -> IkeRecord {
        let mut record = IkeRecord { children: Vec::new(), revision: self.revision.next(), ..self.clone() };
        record.close(why);
        record
    }

    fn record_collision(&mut self, nonce: &[u8], spi: u64) -> Result<(), Refusal> {
        match self.outstanding.as_mut().map(|outstanding| &mut outstanding.purpose) {
            Some(Purpose::RekeyChild(rekey)) => {
                let spi = u32::try_from(spi).map_err(|_| Refusal::NotFound)?;
                rekey.collision = Some((nonce.to_vec(), ChildSpi(spi)));
                Ok(())
            }
            Some(Purpose::RekeyIke(rekey)) => {
                rekey.collision = Some((nonce.to_vec(), Spi(spi)));
                Ok(())
            }
            _ => Err(Refusal::NotInThisPhase),
        }
    }

    /// Also grants the first block, so that one commit both creates the Child SA and lets it send.
    fn add_child(&mut self, child: &ChildRecord, epoch: Epoch, sizes: Sizes) -> Result<(), Refusal> {
        if child.spi_in.segment() != self.spi.segment() || child.spi_in.0 < ChildSpi::FIRST {
            return Err(Refusal::SpiTaken);
        }
        if self.child(child.spi_in).is_some() {
            return Err(Refusal::SpiTaken);
        }
        if self.children.len() >= sizes.children_max {
            return Err(Refusal::LimitReached);
        }
        let mut child = child.clone();
        child.granted = EspSeq(0);
        child.block = Block::NONE;
        child.claimed = child.claimed.map(|_| Claimed::FIRST);
        child.grant(epoch, sizes.first_block).ok_or(Refusal::Exhausted)?;
        self.children.push(child);
        Ok(())
    }

    fn set_child_phase(&mut self, spi_in: ChildSpi, phase: ChildPhase) -> Result<(), Refusal> {
        let child = self.children.iter_mut().find(|child| child.spi_in == spi_in).ok_or(Refusal::NotFound)?;
        child.phase = match (child.phase, phase) {
            (ChildPhase::Closing { why }, _) => ChildPhase::Closing { why },
            (ChildPhase::Replaced, ChildPhase::Live) => return Err(Refusal::NotInThisPhase),
            (_, next) => next,
        };
        Ok(())
    }

    fn remove_child(&mut self, spi_in: ChildSpi) -> Result<(), Refusal> {
        let before = self.children.len();
        self.children.retain(|child| child.spi_in != spi_in);
        if self.children.len() == before { Err(Refusal::NotFound) } else { Ok(()) }
    }

    fn set_phase(&mut self, phase: Phase) -> Result<(), Refusal> {
        match phase {
            Phase::Closing { why } => self.close(why),
            Phase::Replaced { .. } if self.phase == Phase::Established => self.phase = phase,
            _ => return Err(Refusal::NotInThisPhase),
        }
        Ok(())
    }

    fn identified(&mut self, peer: &Identity) -> Result<(), Refusal> {
        if self.phase != Phase::Connecting {
            return Err(Refusal::NotInThisPhase);
        }
        self.peer_id = peer.clone();
        Ok(())
    }

    fn authenticated(&mut self, supports: PeerSupports, at: Millis) -> Result<(), Refusal> {
        if self.phase != Phase::Connecting {
            return Err(Refusal::NotInThisPhase);
        }
        (self.phase, self.peer_supports, self.established_at) = (Phase::Established, supports, at);
        Ok(())
    }

    /// MOBIKE support is negotiated once, in IKE_AUTH, and cannot be enabled later.
    fn set_mobility(&mut self, mobility: Mobility) -> Result<(), Refusal> {
        *self.mobility.as_mut().ok_or(Refusal::NotInThisPhase)? = mobility;
        Ok(())
    }

    fn record_coa(&mut self, coa: Coa) -> Result<(), Refusal> {
        let session = self.session.as_mut().filter(|it| it.accepts(coa)).ok_or(Refusal::NotInThisPhase)?;
        session.latest_coas.retain(|known| known.at == coa.at);
        session.latest_coas.push(coa);
        Ok(())
    }

    fn limit_session(&mut self, until: Millis) -> Result<(), Refusal> {
        self.session.as_mut().ok_or(Refusal::NotInThisPhase)?.until = Some(until);
        Ok(())
    }

    /// Moves to `Closing`, keeping the first reason.
    fn close(&mut self, why: CloseReason) {
        self.follow_up = None;
        if !matches!(self.phase, Phase::Closing { .. }) {
            self.phase = Phase::Closing { why };
        }
    }

    /// Asserts that the record has only advanced since `before`, its value one change earlier. Steps that would move it
    /// back are refused, so only a bug can fail this.
    fn assert_follows(&self, before: &IkeRecord) {
        assert!(self.expected >= before.expected, "the peer's message ID never decreases");
        assert!(self.next_request >= before.next_request, "the local message ID never decreases");
        let allowed = match (before.phase, self.phase) {
            (Phase::Connecting, _) | (Phase::Replaced { .. }, Phase::Closing { .. }) => true,
            (Phase::Established, next) => next != Phase::Connecting,
            (Phase::Replaced { .. } | Phase::Closing { .. }, next) => next == before.phase,
        };
        assert!(allowed, "an IKE SA never returns to an earlier phase");
    }

    /// Asserts the internal invariants.
    fn assert_invariants(&self) {
        assert!(!self.spi.is_zero(), "an IKE SA has an SPI");
        if let Some(reply) = &self.last_reply {
            assert!(reply.message_id < self.expected, "the last reply is older than the next request");
        }
        if let Some(outstanding) = &self.outstanding {
            assert!(outstanding.message_id < self.next_request, "an outstanding request has used its ID");
        }
        for child in &self.children {
            assert_eq!(
                child.spi_in.segment(),
                self.spi.segment(),
                "a Child SA is in the segment of its IKE SA"
            );
            assert!(child.block.last <= child.granted, "a block is within the granted range");
            let claimed = child.claimed.unwrap_or(Claimed::FIRST);
            assert!(claimed.floor <= claimed.ceiling, "a claim's floor does not exceed its ceiling");
        }
    }
}

#[cfg(test)]
mod tests;
