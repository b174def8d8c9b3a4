//! `pontoon terminate --peer` and `--connection`: closes the selected IKE SAs with one log entry for each batch of segments.
//!
//! A closing IKE SA keeps its inner addresses while it waits for the peer's response. Terminating it again ends that wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ipsec::record::{IkeRecord, Phase};
use ipsec::types::{Segment, Spi};
use node_api::error::{Exit, UserError};
use node_api::output::agreeing;
use node_api::{SaRef, SaSelection, Terminated};
use node_control::{ControlResult, Handle, call};
use raft::Cluster;
use raft::blocking::run_blocking;
use raft::state::{Command, Effect, PeerText, Selection, State, Terminate};
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;
use crate::cluster::propose::propose;
use crate::daemon::Daemon;

/// An entry ends with the segment that brings it to this many IKE SAs.
const BATCH_SAS: usize = 256;
/// Each closed IKE SA costs two more commits, for its Delete. The next entry waits this long at most for those requests,
/// so that they do not pile up before the commits of other tunnels.
const PACE_TIMEOUT: Duration = Duration::from_millis(100);

impl Handle<call::TerminateAll> for Daemon {
    async fn handle(&self, call::TerminateAll(selection): call::TerminateAll) -> ControlResult<Terminated> {
        let cluster = self.upgraded_cluster("terminate by peer or connection").await?;
        let (state, wanted) = (cluster.state(), selection.clone());
        let listed = run_blocking(move || (entries(&state, &wanted), closing_holders(&state, &wanted))).await;
        let (entries, holders) =
            listed.map_err(|error| UserError::failed("cannot list the SAs").why(error))?;
        let (mut closed, mut index) = (0, 0);
        let mut previous = BTreeSet::new();
        for (segments, selected) in entries {
            // The timeout only ends the pause.
            let _ = timeout(PACE_TIMEOUT, deletes_requested(&cluster, &previous)).await;
            previous = segments.clone();
            let entry = Terminate { segments, selection: selected, at: self.clock.utc() };
            let committed = propose(&cluster, Command::Terminate(entry)).await;
            let committed = committed.map_err(|error| {
                error.hint(format!(
                    "repeat the command; it has closed {}",
                    agreeing(closed, "IKE SA", "IKE SAs")
                ))
            })?;
            let count = if let Effect::Closed(count) = committed.effect { count } else { 0 };
            (closed, index) = (closed + count, committed.index);
        }
        for batch in holders.chunks(BATCH_SAS) {
            let calls = batch.iter().map(|&spi| self.handle(call::Terminate { sa: SaRef::Ike(spi) }));
            for result in join_all(calls).await {
                match result {
                    Ok(removed) => (closed, index) = (closed + 1, index.max(removed.index)),
                    Err(error) if error.exit == Exit::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
        }
        if closed == 0 {
            return Err(match selection {
                SaSelection::Peer(id) => {
                    let error = UserError::not_found(format!("the peer {id:?} has no established SA"));
                    let similar = self.handle(call::SimilarPeers { peer: id }).await?;
                    (similar.question().into_iter().fold(error, UserError::hint))
                        .hint("pontoon sas --peer TEXT   (also finds a part of an identity)")
                }
                SaSelection::Connection(name) => {
                    UserError::not_found(format!("the connection {name:?} has no established SA"))
                        .hint("pontoon sas --long")
                }
            });
        }
        tracing::info!(?selection, closed, "IKE SAs terminated");
        Ok(Terminated { selection, closed, index, unanswered: self.confirm_applied(index).await })
    }
}

/// Returns the segments and the selection of each command that closes IKE SAs. The text of `--peer` may stand for several identities.
fn entries(state: &State, selection: &SaSelection) -> Vec<(BTreeSet<Segment>, Selection)> {
    let mut found: BTreeMap<Selection, Vec<Segment>> = BTreeMap::new();
    let is_established = |record: &IkeRecord| record.phase == Phase::Established;
    match selection {
        SaSelection::Connection(name) => {
            let records = state.sas().of_connection(name).filter(|record| is_established(record));
            found.insert(
                Selection::Connection(name.clone()),
                records.map(|record| record.segment()).collect(),
            );
        }
        SaSelection::Peer(text) => {
            let peer = PeerText::new(text);
            for record in state.records().filter(|record| is_established(record) && peer.matches(record)) {
                found.entry(Selection::Peer(record.peer_id.clone())).or_default().push(record.segment());
            }
        }
    }
    let commands = found.into_iter().flat_map(|(selection, sas)| {
        batches(&sas).into_iter().map(move |segments| (segments, selection.clone()))
    });
    commands.collect()
}

/// Returns the selected IKE SAs that are closing, and still hold inner addresses.
fn closing_holders(state: &State, selection: &SaSelection) -> Vec<Spi> {
    let is_holder =
        |it: &&Arc<IkeRecord>| matches!(it.phase, Phase::Closing { .. }) && !it.inner_addresses.is_empty();
    match selection {
        SaSelection::Connection(name) => {
            state.sas().of_connection(name).filter(is_holder).map(|it| it.spi).collect()
        }
        SaSelection::Peer(text) => {
            let peer = PeerText::new(text);
            state.records().filter(is_holder).filter(|it| peer.matches(it)).map(|it| it.spi).collect()
        }
    }
}

/// Groups the segments of IKE SAs, which are in SPI order, into batches.
fn batches(sas: &[Segment]) -> Vec<BTreeSet<Segment>> {
    let (mut batches, mut batch, mut count) = (Vec::new(), BTreeSet::new(), 0);
    for of_segment in sas.chunk_by(|one, next| one == next) {
        batch.insert(of_segment[0]);
        count += of_segment.len();
        if count >= BATCH_SAS {
            batches.push(std::mem::take(&mut batch));
            count = 0;
        }
    }
    batches.extend((count > 0).then_some(batch));
    batches
}

/// Returns once the owner has committed a request for every closing IKE SA of the segments.
async fn deletes_requested(cluster: &Cluster, segments: &BTreeSet<Segment>) {
    let is_due =
        |record: &IkeRecord| matches!(record.phase, Phase::Closing { .. }) && record.outstanding.is_none();
    let has_due = || {
        let state = cluster.state();
        segments.iter().flat_map(|&segment| state.records_of(segment)).any(|record| is_due(record))
    };
    while has_due() {
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_have_whole_segments() {
        for (per_segment, expected) in [(0, 0), (1, 1), (3, 3), (391, 256)] {
            let sas: Vec<Segment> = Segment::all().flat_map(|segment| vec![segment; per_segment]).collect();
            let batches = batches(&sas);
            assert_eq!(batches.len(), expected, "{per_segment} per segment");
            assert!(per_segment == 0 || batches.into_iter().flatten().eq(Segment::all()));
        }
    }
}
