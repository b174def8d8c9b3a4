//! Reads pages of sessions from the store: for a query, or for a node that copies the history.

use std::collections::BinaryHeap;

use prost::Message as _;

use super::keys::{self, CLASS_MAX, ENDED, OPEN, Term, key, last_numbers};
use super::store::{Store, StoreResult};
use crate::proto::{HistoryCopy, SessionPosition, SessionRecord, SessionsRequest, SessionsResponse};

/// The most sessions in one response.
pub const PAGE_MAX: u32 = 500;

/// A response also ends at this many bytes, or after this many index entries were read.
const PAGE_LEN_MAX: usize = 1 << 20;
const VISITS_MAX: usize = 10_000;

/// The next index entry of a class: its position, the end of its session, and the class.
type Head = ((u64, u64), u64, usize);

impl Store {
    /// Returns a page of the matching sessions, latest start first.
    pub fn search(&self, query: &SessionsRequest) -> StoreResult<SessionsResponse> {
        let mut page = Page::new(self);
        if !query.spis.is_empty() {
            for &spi in query.spis.iter().take(PAGE_MAX as usize) {
                if let Some(session) = self.find(spi)?.filter(|_| !page.is_full(PAGE_MAX)) {
                    page.push(session)?;
                }
            }
            return Ok(page.response);
        }
        let term = match (&query.peer, &query.address) {
            (Some(peer), _) => Term::Peer(peer),
            (None, Some(address)) => Term::Address(address),
            (None, None) => Term::Any,
        };
        let prefix = keys::term_prefix(&self.index_key, term);
        let upper = query.before.map_or((query.to, 0), |before| before.rank().min((query.to, 0)));
        let range_of = |class: u8| {
            let lower = query.from.saturating_sub(keys::longest(class)).min(upper.0);
            let entry = |(start, id)| keys::index_entry(&prefix, class, start, id);
            self.db.range(entry((lower, 0))..entry(upper))
        };
        let mut ranges: Vec<sled::Iter> = (0..=CLASS_MAX).map(range_of).collect();
        let mut next_of = |class: usize| -> StoreResult<Option<Head>> {
            let entry = ranges[class].next_back().transpose()?;
            Ok(entry.map(|(key, end)| (last_numbers(&key), last_numbers(&end).1, class)))
        };
        let mut heads = BinaryHeap::new();
        for class in 0..=usize::from(CLASS_MAX) {
            heads.extend(next_of(class)?);
        }
        let mut last = None;
        while let Some(((start, id), end, class)) = heads.pop() {
            if (end >= query.from && page.is_full(query.limit.clamp(1, PAGE_MAX)))
                || page.visits >= VISITS_MAX
            {
                page.response.next = last;
                break;
            }
            heads.extend(next_of(class)?);
            page.visits += 1;
            let position = SessionPosition { start, id };
            // After a crash, two classes may list the same session.
            if last.replace(position) == Some(position) || end < query.from {
                continue;
            }
            if let Some(session) = self.get(id)?.filter(|it| it.position() == position && it.matches(query)) {
                page.push(session)?;
            }
        }
        Ok(page.response)
    }

    /// Returns a page of the sessions that have ended or changed since `copy.from`. No copy begins during a backlog,
    /// because it would lack the queued sessions.
    pub fn export(&self, copy: &HistoryCopy) -> StoreResult<SessionsResponse> {
        if self.behind_at.is_some() && copy.cursor.is_empty() {
            return Ok(SessionsResponse { unavailable: true, ..SessionsResponse::default() });
        }
        let mut page = Page::new(self);
        let end = vec![OPEN + 1];
        let first = key(ENDED, &[copy.from]).max(copy.cursor.clone()).min(end.clone());
        for entry in self.db.range(first..end) {
            let (reference, value) = entry?;
            if page.is_full(PAGE_MAX) || page.visits >= VISITS_MAX {
                page.response.cursor = reference.to_vec();
                break;
            }
            page.visits += 1;
            let has_changed = reference.first() == Some(&ENDED) || last_numbers(&value).0 >= copy.from;
            if has_changed && let Some(session) = self.get(last_numbers(&reference).1)? {
                page.push(session)?;
            }
        }
        Ok(page.response)
    }
}

struct Page<'a> {
    store: &'a Store,
    response: SessionsResponse,
    len: usize,
    visits: usize,
}

impl Page<'_> {
    fn new(store: &Store) -> Page<'_> {
        let copying = store.state.copy_from.is_some();
        let response = SessionsResponse {
            gaps: store.gaps(),
            copying,
            port_layouts: store.state.port_layouts.clone(),
            ..SessionsResponse::default()
        };
        Page { store, response, len: 0, visits: 0 }
    }

    fn is_full(&self, limit: u32) -> bool {
        self.response.sessions.len() >= limit as usize || self.len >= PAGE_LEN_MAX
    }

    fn push(&mut self, session: SessionRecord) -> StoreResult<()> {
        let session = self.store.merged(session, &[])?;
        self.len += session.encoded_len();
        self.response.sessions.push(session);
        Ok(())
    }
}
