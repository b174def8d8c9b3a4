//! Answers `pontoon sessions` by merging the histories of all gateways that respond.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use futures_util::future::join_all;
use ipsec::policy::UserName;
use ipsec::types::{Millis, Spi};
use node_api::Unanswered;
use node_api::error::UserError;
use node_api::sessions::{Period, Session, Sessions, SessionsPage};
use node_control::{ControlResult, Handle, call};
use raft::state::Member;
use tokio::sync::oneshot;

use super::timestamp;
use crate::cluster::method;
use crate::daemon::Daemon;
use crate::history::session::merge_all;
use crate::history::{History, PAGE_MAX, gaps, port_blocks};
use crate::proto::{SessionBytes, SessionPosition, SessionRecord, SessionsRequest, SessionsResponse};
use crate::runtime::actor;
use crate::segment::mailboxes::Mailboxes;
use crate::segment::{Message, NodeContext};
use crate::tasks::metering;

/// Time that a query waits for the present counters of open sessions.
const METERS_TIMEOUT: Duration = Duration::from_millis(300);

impl Handle<call::Sessions> for Daemon {
    async fn handle(&self, call::Sessions { query }: call::Sessions) -> ControlResult<SessionsPage> {
        let cluster = self.member()?;
        let peer = query.peer.map(|typed| {
            // The sessions of a managed user have the stored name. A name with a domain may be that of a RADIUS user.
            let name = UserName::of_login(typed.as_bytes());
            let is_managed = !typed.contains('\\') && cluster.state().users().get(&name).is_some();
            if is_managed { name.to_string() } else { typed }
        });
        let (from, to) = query.during_ms.unwrap_or((0, u64::MAX));
        let (address, from, to) = match query.port {
            Some(port) => self.holder_of_port(query.address, port, from, to).await?,
            None => (query.address, from, to),
        };
        let request = SessionsRequest {
            peer,
            address: address.map(|address| address.to_canonical().to_string()),
            from,
            to,
            limit: query.limit.clamp(1, PAGE_MAX),
            before: query.before.map(|(start, id)| SessionPosition { start, id }),
            spis: Vec::new(),
        };
        let (answers, unanswered) = self.ask(self.all_gateways(), &request).await;
        if answers.is_empty() {
            return Err(no_history(&unanswered));
        }
        let records = || answers.iter().flat_map(|(_, answer)| answer.sessions.iter().cloned());
        let mut sessions = merge_all(records());

        // A node may not have listed a session because it knows better, for example that it had ended by then.
        let mut listed: BTreeMap<Spi, usize> = BTreeMap::new();
        records().for_each(|record| *listed.entry(record.current()).or_default() += 1);
        let disputed = listed.into_iter().filter(|(_, nodes)| *nodes < answers.len());
        let disputed: Vec<u64> = disputed.map(|(spi, _)| spi.0).collect();
        for spis in disputed.chunks(PAGE_MAX as usize) {
            let lookup = SessionsRequest { spis: spis.to_vec(), ..SessionsRequest::default() };
            let (found, _) =
                self.ask(answers.iter().map(|(member, _)| member.clone()).collect(), &lookup).await;
            sessions =
                merge_all(sessions.into_iter().chain(found.into_iter().flat_map(|(_, it)| it.sessions)));
        }

        let next = cut_page(&mut sessions, &request, answers.iter().filter_map(|(_, answer)| answer.next));
        let common =
            answers.iter().map(|(_, answer)| answer.gaps.clone()).reduce(|a, b| gaps::common(&a, &b));
        let overlapping = common.into_iter().flatten().filter(|gap| gap.from < to && gap.to >= from);
        let copying = answers.iter().filter(|(_, answer)| answer.copying);
        let found = Sessions {
            sessions: sessions.into_iter().map(|record| describe(record, self.clock.utc())).collect(),
            more: next.is_some(),
            at: query.during_ms.map(|(from, to)| period(from, to)),
            gaps: overlapping.map(|gap| period(gap.from, gap.to)).collect(),
            unanswered,
            copying: copying.map(|(member, _)| member.name.clone()).collect(),
        };
        Ok(SessionsPage { found, next })
    }
}

impl Daemon {
    /// Starts this member's history, and registers the handler of queries.
    pub(crate) fn start_history(&self, context: &NodeContext) {
        self.history.start(&self.config, &context.cluster, &self.rpc, &self.clock, &self.observe);
        if !self.config.is_witness() {
            raft::task::spawn(
                self.history.clone().follow_port_blocks(self.gateway.clone(), context.cluster.downgrade()),
            );
            let metering = metering::run(context.clone(), self.mailboxes.clone());
            actor::spawn_critical("metering", self.stop.subscribe(), metering);
        }
        let (history, mailboxes) = (self.history.clone(), self.mailboxes.clone());
        self.rpc.register(method::SESSIONS, move |_, request| {
            respond(history.clone(), mailboxes.clone(), request)
        });
    }

    /// Returns the pool address whose block had a port, and the part of the period in which it did.
    async fn holder_of_port(
        &self,
        address: Option<IpAddr>,
        port: u16,
        from: u64,
        to: u64,
    ) -> ControlResult<(Option<IpAddr>, u64, u64)> {
        let Some(IpAddr::V4(address)) = address else {
            return Err(UserError::usage("--port needs an IPv4 service address as --address"));
        };
        let (public, mut layouts) = (SocketAddrV4::new(address, port), Vec::new());
        let (answers, unanswered) = self.ask(self.all_gateways(), &SessionsRequest::default()).await;
        if answers.is_empty() {
            return Err(no_history(&unanswered));
        }
        for (_, answer) in answers {
            port_blocks::merge(&mut layouts, answer.port_layouts);
        }
        match port_blocks::holders(&layouts, public, from, to)[..] {
            [] => {
                Err(UserError::failed(format!("the history has no port block with {public} in that period")))
            }
            [(client, from, to)] => Ok((Some(client), from, to)),
            [.., (_, since, _)] => {
                Err(UserError::usage(format!("the block with {public} changed at {}", timestamp(since)))
                    .hint("select a time before or after that with --at"))
            }
        }
    }

    /// Returns the answers of those members that have a usable history, and why the others gave none.
    async fn ask(
        &self,
        members: Vec<Member>,
        request: &SessionsRequest,
    ) -> (Vec<(Member, SessionsResponse)>, Vec<Unanswered>) {
        let (mut answers, mut unanswered) =
            self.fan_out(members, method::SESSIONS, |_| request.clone()).await;
        for (member, answer) in answers.extract_if(.., |(_, answer)| answer.off || answer.unavailable) {
            let why =
                if answer.off { "its history is turned off" } else { "its history store cannot be used" };
            unanswered.push(Unanswered::new(member.name, why));
        }
        (answers, unanswered)
    }
}

fn no_history(unanswered: &[Unanswered]) -> UserError {
    let reasons: Vec<String> = unanswered.iter().map(|it| format!("{}: {}", it.node, it.why)).collect();
    let error = UserError::failed("no gateway can supply a session history").why(reasons.join("; "));
    error.hint("pontoon status").hint("check [history] in node.toml")
}

/// Answers from this node's store, with the present bytes of the open sessions that it owns.
async fn respond(history: History, mailboxes: Mailboxes, request: SessionsRequest) -> SessionsResponse {
    let mut response = history.search(request).await;
    let open = response.sessions.iter().filter(|it| it.ending().is_none()).map(SessionRecord::current);
    let mut reads = Vec::new();
    for (segment, spis) in metering::by_segment(open) {
        let (answer, read) = oneshot::channel();
        if mailboxes.get(segment).is_some_and(|it| it.try_send(Message::ReadBytes(spis, answer)).is_ok()) {
            reads.push(tokio::time::timeout(METERS_TIMEOUT, read));
        }
    }
    let present: BTreeMap<Spi, SessionBytes> =
        join_all(reads).await.into_iter().flatten().flatten().flatten().collect();
    for session in &mut response.sessions {
        if let Some(bytes) = present.get(&session.current()) {
            session.add_bytes(*bytes);
        }
    }
    response
}

/// Sorts the merged sessions, and keeps the matching ones as far as every node has searched. Returns where the next
/// page starts.
fn cut_page(
    sessions: &mut Vec<SessionRecord>,
    request: &SessionsRequest,
    stops: impl Iterator<Item = SessionPosition>,
) -> Option<(u64, u64)> {
    let stop = stops.map(SessionPosition::rank).max();
    sessions.retain(|session| session.matches(request) && Some(session.position().rank()) >= stop);
    sessions.sort_by_key(|session| std::cmp::Reverse(session.position().rank()));
    if sessions.len() <= request.limit as usize {
        return stop;
    }
    sessions.truncate(request.limit as usize);
    sessions.last().map(|session| session.position().rank())
}

fn describe(record: SessionRecord, now: Millis) -> Session {
    let (end, bytes) = (record.ending().map(|end| end.at), record.total_bytes());
    let outer = record
        .outer
        .iter()
        .filter_map(|it| Some(SocketAddr::new(it.ip.parse().ok()?, it.port.try_into().ok()?)));
    Session {
        id: Spi(record.id()).to_string(),
        outer_addresses: outer.collect(),
        outer_addresses_omitted: record.outer_omitted,
        inner_addresses: record.inner.iter().filter_map(|address| address.parse().ok()).collect(),
        start: timestamp(record.start),
        start_exact: record.start_known,
        end: end.map(timestamp),
        end_exact: record.end.is_some(),
        duration_s: end.unwrap_or(now.0).saturating_sub(record.start) / 1_000,
        bytes_in: bytes.map(|bytes| bytes.0),
        bytes_out: bytes.map(|bytes| bytes.1),
        bytes_exact: record.has_exact_bytes(),
        reason: record.end.map(|end| end.reason),
        nodes: record.owners.into_iter().map(|owner| owner.node).collect(),
        peer_id: record.peer_id,
        connection: record.connection,
    }
}

fn period(from: u64, to: u64) -> Period {
    Period { from: (from > 0).then(|| timestamp(from)), to: timestamp(to) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::SessionSa;

    #[test]
    fn page_ends_where_the_first_node_stopped_searching() {
        let session = |start| SessionRecord {
            start,
            sas: vec![SessionSa { since: start, spi: 1 }],
            ..Default::default()
        };
        for (limit, stops, kept, next) in [
            (9, vec![], vec![40, 30, 20, 10], None),
            (2, vec![], vec![40, 30], Some((30, 1))),
            (9, vec![10, 30], vec![40, 30], Some((30, 1))),
            (9, vec![45], vec![], Some((45, 1))),
        ] {
            let mut sessions = [10, 40, 20, 30].map(session).to_vec();
            let request = SessionsRequest { to: u64::MAX, limit, ..SessionsRequest::default() };
            let stops = stops.into_iter().map(|start| SessionPosition { start, id: 1 });
            assert_eq!(cut_page(&mut sessions, &request, stops), next);
            assert_eq!(sessions.iter().map(|session| session.start).collect::<Vec<u64>>(), kept);
        }
    }
}
