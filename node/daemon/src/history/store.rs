//! One node's history in sled: writing sessions, reconciling them with the replicated state, and retention.
//!
//! Writes are not atomic, because a sled batch takes a lock that all databases of the process share, the Raft log's
//! included. A crash keeps a prefix of the writes. References are therefore written before their record and removed
//! after it, and readers ignore a reference that its record does not confirm.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crypto::Secret;
use crypto::prf::Prf;
use crypto::rng::OsRng;
use crypto::sealing::StorageKey;
use ipsec::record::Phase;
use ipsec::types::{Millis, Segment, Spi};
use node_config::history::Retention;
use prost::Message;
use raft::JournalEntry;
use raft::state::{State, Transition};

use super::gaps;
use super::keys::{self, ENDED, OPEN, OWNERS, SA, SESSION, STATE, key, last_numbers};
use super::session::LIST_MAX;
use crate::proto::{
    HistoryGap, HistoryState, SegmentOwners, SessionBytes, SessionEnd, SessionOwner, SessionRecord,
};

const FORMAT: u32 = 1;

/// A copy starts this much earlier than necessary, to cover reports that were in transit.
const COPY_MARGIN_MS: u64 = 60_000;

/// Sessions that one call of `expire` removes.
const EXPIRE_BATCH_MAX: usize = 1_024;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The store must be replaced.
    #[error("{0}")]
    Damaged(String),
    /// The store may work again later, for example once the disk has room.
    #[error("{0}")]
    Unusable(String),
}

pub type StoreResult<T> = Result<T, StoreError>;

pub struct Store {
    pub(super) db: sled::Db,
    sealing_key: StorageKey,
    pub(super) index_key: Secret,
    pub(super) state: HistoryState,
    /// Rises whenever a copy from the other nodes becomes due.
    pub(super) copies_due: u64,
    /// The current time, while transitions wait in the journal.
    pub(super) behind_at: Option<Millis>,
    /// The last reading of the clock of retention, and its monotonic time.
    pub(super) retention_reading: Option<(u64, Millis)>,
    /// Whether anything was written since the last flush.
    is_dirty: bool,
    saved: HistoryState,
}

impl Store {
    pub fn new(db: sled::Db, history_key: &Secret, is_new: bool) -> StoreResult<Store> {
        let derive = |purpose: &[u8]| Prf::HmacSha256.prf(history_key.as_bytes(), &[purpose]);
        let sealing_key =
            StorageKey::from_bytes(derive(b"seal").as_bytes()).expect("SHA-256 yields 32 bytes");
        let saved = match db.get([STATE])? {
            Some(value) => decode::<HistoryState>(&value)?,
            None if is_new => HistoryState::default(),
            // sled opens a file without a valid segment as an empty database.
            None => return Err(StoreError::Damaged("its content is lost".into())),
        };
        if saved.format > FORMAT {
            return Err(StoreError::Unusable(format!(
                "a newer release wrote it, in format {}",
                saved.format
            )));
        }
        let state = HistoryState { format: FORMAT, ..saved.clone() };
        let index_key = derive(b"index");
        let mut store = Store {
            db,
            sealing_key,
            index_key,
            state,
            copies_due: 0,
            behind_at: None,
            retention_reading: None,
            is_dirty: false,
            saved,
        };
        store.want_copy(store.state.applied_at);
        store.flush()?;
        Ok(store)
    }

    /// Records an entry of the journal. Repeating one changes no session.
    pub fn apply(&mut self, entry: &JournalEntry, now: Millis) -> StoreResult<()> {
        self.state.applied = match entry {
            JournalEntry::Applied { index, at, transition } => {
                self.apply_transition(transition, *at)?;
                self.state.applied_at = self.state.applied_at.max(at.0);
                *index
            }
            JournalEntry::Skipped { index } if *index > self.state.applied => {
                self.add_gap(self.state.applied_at, now);
                *index
            }
            JournalEntry::Reached { index } | JournalEntry::Skipped { index } => *index,
        };
        Ok(())
    }

    fn apply_transition(&mut self, transition: &Transition, at: Millis) -> StoreResult<()> {
        if let Transition::Assigned { segment, epoch, node } = transition {
            let mut owners = self.owners(*segment)?;
            let latest = owners.iter().find(|owner| owner.node == *node).map_or(0, |owner| owner.epoch);
            owners.retain(|owner| owner.node != *node);
            owners.insert(0, SessionOwner { epoch: epoch.0.max(latest), node: node.clone() });
            owners.truncate(LIST_MAX);
            return self.set_owners(*segment, owners);
        }
        let Some(news) = SessionRecord::of_transition(transition, at) else { return Ok(()) };
        let known = self.related(&news)?;
        if known.is_empty()
            && matches!(transition, Transition::Moved(sa) | Transition::Ended(sa, _) if sa.is_bare)
        {
            return Ok(());
        }
        let current = news.current();
        let mut merged = self.merged(news, &known)?;
        // A copy from another node was ahead of the state when the segment was reconciled.
        if merged.current() == current {
            merged.lost = None;
        }
        self.replace(&known, &merged)
    }

    /// Merges a record from another node.
    pub fn import(&mut self, record: SessionRecord) -> StoreResult<()> {
        if record.sas.is_empty() {
            return Ok(());
        }
        let known = self.related(&record)?;
        let merged = self.merged(record, &known)?;
        self.replace(&known, &merged)
    }

    /// Records a count of this node as the owner of `spi`. Returns the session, if it is known.
    pub fn count(
        &mut self,
        spi: Spi,
        bytes: SessionBytes,
        now: Millis,
    ) -> StoreResult<Option<SessionRecord>> {
        let Some(known) = self.find(spi.0)? else { return Ok(None) };
        let mut session = SessionRecord { updated: known.updated.max(now.0), ..known.clone() };
        session.add_bytes(bytes);
        self.replace(&[known], &session)?;
        Ok(Some(session))
    }

    /// Makes the open sessions of a segment match the IKE SAs of `state`, after transitions may have been missed.
    pub fn reconcile(&mut self, segment: Segment, state: &State, now: Millis) -> StoreResult<()> {
        let epoch = state.segment(segment).epoch.0;
        let mut owners = self.owners(segment)?;
        // Epochs go back when a disk is restored.
        owners.retain(|owner| owner.epoch < epoch);
        self.set_owners(segment, owners)?;
        if let Some(assignment) = state.assignment(segment) {
            self.apply_transition(&assignment, now)?;
        }
        let established = || state.records_of(segment).filter(|record| record.phase == Phase::Established);
        let mut unrecorded: BTreeSet<u64> = established().map(|record| record.spi.0).collect();
        for entry in self.db.scan_prefix([OPEN, segment.0]) {
            let (reference, value) = entry?;
            if unrecorded.remove(&last_numbers(&value).1) {
                continue;
            }
            match self.get(last_numbers(&reference).1)?.filter(|known| known.ending().is_none()) {
                Some(known) => {
                    let lost = Some(SessionEnd { at: now.0, epoch, reason: String::new() });
                    let session = self.merged(SessionRecord { lost, ..known.clone() }, &[])?;
                    self.replace(&[known], &session)?;
                }
                None => self.remove(&reference)?,
            }
        }
        for record in established().filter(|record| unrecorded.contains(&record.spi.0)) {
            self.apply_transition(&Transition::Moved(state.carrier(record)), now)?;
        }
        Ok(())
    }

    /// Removes a batch of the sessions that `retention` no longer covers. Returns when the next one is due.
    pub fn expire(&mut self, retention: Retention, now: Millis) -> StoreResult<Option<Millis>> {
        for (removed, entry) in self.db.scan_prefix([ENDED]).enumerate() {
            let reference = entry?.0;
            let (end, id) = last_numbers(&reference);
            let due =
                if self.state.ended > retention.sessions { now } else { Millis(end).after(retention.age_ms) };
            if due > now || removed == EXPIRE_BATCH_MAX {
                return Ok(Some(due));
            }
            if let Some(session) = self.get(id)?.filter(|it| it.ending().is_some_and(|it| it.at == end)) {
                for other in keys::references(&self.index_key, &session).keys().filter(|key| key[0] != ENDED)
                {
                    self.remove(other)?;
                }
                self.remove(&key(SESSION, &[id]))?;
                self.state.expired_until = self.state.expired_until.max(end);
            }
            self.remove(&reference)?;
        }
        self.state.ended = 0;
        Ok(None)
    }

    /// Notes that transitions since `from` were missed.
    pub fn add_gap(&mut self, from: u64, now: Millis) {
        gaps::add(&mut self.state.gaps, from, now.0);
        self.want_copy(from);
    }

    /// Notes that other nodes may know more about the time since `from`.
    pub fn want_copy(&mut self, from: u64) {
        let from = from.saturating_sub(COPY_MARGIN_MS);
        self.state.copy_from = Some(self.state.copy_from.map_or(from, |earlier| earlier.min(from)));
        self.copies_due += 1;
    }

    /// Returns the periods in which this store may lack sessions.
    pub fn gaps(&self) -> Vec<HistoryGap> {
        let mut gaps = self.state.gaps.clone();
        gaps::add(&mut gaps, 0, self.state.expired_until);
        if let Some(now) = self.behind_at {
            gaps::add(&mut gaps, self.state.applied_at, now.0);
        }
        gaps
    }

    pub fn needs_flush(&self) -> bool {
        self.is_dirty || self.state != self.saved
    }

    pub fn flush(&mut self) -> StoreResult<()> {
        if self.needs_flush() {
            self.db.insert([STATE], self.state.encode_to_vec())?;
            self.db.flush()?;
            (self.saved, self.is_dirty) = (self.state.clone(), false);
        }
        Ok(())
    }

    /// Returns the session that an IKE SA belongs to.
    pub(super) fn find(&self, spi: u64) -> StoreResult<Option<SessionRecord>> {
        let id = self.db.get(key(SA, &[spi]))?.map(|id| last_numbers(&id).1);
        let by_reference = id.map(|id| self.get(id)).transpose()?.flatten();
        if by_reference.is_some() { Ok(by_reference) } else { self.get(spi) }
    }

    pub(super) fn get(&self, id: u64) -> StoreResult<Option<SessionRecord>> {
        let key = key(SESSION, &[id]);
        let Some(sealed) = self.db.get(&key)? else { return Ok(None) };
        let damaged = |_| StoreError::Damaged("a record cannot be decrypted".into());
        decode(self.sealing_key.open(&key, &sealed).map_err(damaged)?.as_bytes()).map(Some)
    }

    /// Merges `known` into `record`, and adds the owners of its segment. A handover thus rewrites no session.
    pub(super) fn merged(
        &self,
        mut record: SessionRecord,
        known: &[SessionRecord],
    ) -> StoreResult<SessionRecord> {
        known.iter().for_each(|known| record.merge(known));
        record.add_owners(&self.owners(record.segment())?);
        Ok(record)
    }

    /// Returns the stored records that share an IKE SA with `record`.
    fn related(&self, record: &SessionRecord) -> StoreResult<Vec<SessionRecord>> {
        let mut related: Vec<SessionRecord> = Vec::new();
        for sa in &record.sas {
            if !related.iter().any(|known| known.has_sa(sa.spi)) {
                related.extend(self.find(sa.spi)?);
            }
        }
        Ok(related)
    }

    /// Stores `new` in place of `old`, and writes only the references that differ.
    fn replace(&mut self, old: &[SessionRecord], new: &SessionRecord) -> StoreResult<()> {
        if old == std::slice::from_ref(new) {
            return Ok(());
        }
        let mut stale: BTreeMap<_, _> =
            old.iter().flat_map(|old| keys::references(&self.index_key, old)).collect();
        for (key, value) in keys::references(&self.index_key, new) {
            if stale.remove(&key).as_ref() != Some(&value) {
                self.insert(&key, value)?;
            }
        }
        let own = key(SESSION, &[new.id()]);
        self.insert(&own, self.sealing_key.seal(&own, &new.encode_to_vec(), &mut OsRng))?;
        let absorbed = old.iter().filter(|old| old.id() != new.id()).map(|old| key(SESSION, &[old.id()]));
        absorbed.chain(stale.into_keys()).try_for_each(|key| self.remove(&key))
    }

    fn owners(&self, segment: Segment) -> StoreResult<Vec<SessionOwner>> {
        let value = self.db.get([OWNERS, segment.0])?.unwrap_or_default();
        Ok(decode::<SegmentOwners>(&value)?.owners)
    }

    fn set_owners(&mut self, segment: Segment, owners: Vec<SessionOwner>) -> StoreResult<()> {
        self.insert(&[OWNERS, segment.0], SegmentOwners { owners }.encode_to_vec())
    }

    fn insert(&mut self, key: &[u8], value: Vec<u8>) -> StoreResult<()> {
        self.is_dirty = true;
        let is_new = self.db.insert(key, value)?.is_none();
        self.state.ended += u64::from(is_new && key[0] == ENDED);
        Ok(())
    }

    fn remove(&mut self, key: &[u8]) -> StoreResult<()> {
        self.is_dirty = true;
        let existed = self.db.remove(key)?.is_some();
        self.state.ended = self.state.ended.saturating_sub(u64::from(existed && key[0] == ENDED));
        Ok(())
    }
}

fn decode<T: Message + Default>(value: &[u8]) -> StoreResult<T> {
    T::decode(value).map_err(|_| StoreError::Damaged("a value is malformed".into()))
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> StoreError {
        use io::ErrorKind::{OutOfMemory, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        let lacks_resources =
            matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem | OutOfMemory)
                || matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE));
        if lacks_resources || error.kind() == io::ErrorKind::PermissionDenied {
            StoreError::Unusable(error.to_string())
        } else {
            StoreError::Damaged(error.to_string())
        }
    }
}

impl From<sled::Error> for StoreError {
    fn from(error: sled::Error) -> StoreError {
        match error {
            sled::Error::Io(error) => error.into(),
            error => StoreError::Damaged(format!("sled reports: {error}")),
        }
    }
}
