//! Gathers and merges the events of all nodes, for `pontoon events --all` and the console.
//!
//! Events are not replicated: each node returns its own. The reader's cursor holds the position in each node's events,
//! so no node keeps state for a reader, and a poll that finds nothing costs a few bytes per node.

use node_api::events::{ClusterEvents, EventCursor, EventGap, EventPosition, NodeEvent};
use node_control::{ControlResult, Handle, call};
use node_observe::Events;
use raft::state::NodeId;
use serde_json::{Map, Value};

use crate::cluster::method;
use crate::daemon::Daemon;
use crate::proto::{EventsRequest, EventsResponse};

/// A response ends with the event that brings it to this many bytes. The next poll returns the rest.
const RESPONSE_LEN_MAX: usize = 2 << 20;

/// Stands for this node in a cursor while it is not a member.
const NO_NODE_ID: u64 = 0;

impl Handle<call::ClusterEvents> for Daemon {
    async fn handle(&self, call: call::ClusterEvents) -> ControlResult<ClusterEvents> {
        let call::ClusterEvents { cursor } = call;
        let members = self.all_members();
        let own_request = own_request(&cursor, self.observe.events());
        if members.is_empty() {
            let own = respond(self.observe.events(), own_request);
            return Ok(merge(cursor, vec![(NO_NODE_ID, self.config.name.clone(), own)]));
        }
        let me = self.cluster().map(|cluster| cluster.node());
        let request = |id: NodeId| if Some(id) == me { own_request } else { request_for(&cursor, id.0) };
        let (responses, unanswered) =
            self.fan_out(members, method::EVENTS, |member| request(member.id)).await;
        let responses = responses.into_iter().map(|(member, response)| (member.id.0, member.name, response));
        Ok(ClusterEvents { unanswered, ..merge(cursor, responses.collect()) })
    }
}

impl Daemon {
    /// Registers the handler that returns this node's events.
    pub(crate) fn serve_events(&self) {
        let observe = self.observe.clone();
        self.rpc.register(method::EVENTS, move |_, request: EventsRequest| {
            std::future::ready(respond(observe.events(), request))
        });
    }
}

fn request_for(cursor: &EventCursor, node: u64) -> EventsRequest {
    let EventPosition { process, count } = cursor.0.get(&node).copied().unwrap_or_default();
    EventsRequest { process, count }
}

/// Finds this node's position by its process, because its ID in the cursor changes when it starts or joins.
fn own_request(cursor: &EventCursor, events: &Events) -> EventsRequest {
    let process = events.process();
    let counts = cursor.0.values().filter(|it| it.process == process).map(|it| it.count);
    EventsRequest { process, count: counts.max().unwrap_or(0) }
}

fn respond(events: &Events, request: EventsRequest) -> EventsResponse {
    let process = events.process();
    let start = if request.process == process { request.count } else { 0 };
    let mut response = EventsResponse { process, count: start, ..EventsResponse::default() };
    let mut len = 0;
    for (number, stamped) in events.after(start) {
        let json = Value::Object(stamped.to_json()).to_string().into_bytes();
        len += json.len();
        response.events.push(json);
        response.missed += number - response.count - 1;
        response.count = number;
        if len >= RESPONSE_LEN_MAX {
            break;
        }
    }
    response
}

/// Merges responses, each with its node's ID and name, and advances the cursor past them.
fn merge(mut cursor: EventCursor, responses: Vec<(u64, String, EventsResponse)>) -> ClusterEvents {
    let is_first_poll = cursor.0.is_empty();
    let (mut timed, mut gaps) = (Vec::new(), Vec::new());
    for (id, node, response) in responses {
        let position = EventPosition { process: response.process, count: response.count };
        let restarted = cursor.0.insert(id, position).is_some_and(|old| old.process != position.process);
        // Sorting by the latest time so far keeps a node's order when its clock steps back.
        let mut latest = String::new();
        let mut missed = response.missed;
        for json in &response.events {
            let Ok(event) = serde_json::from_slice::<Map<String, Value>>(json) else {
                missed += 1;
                continue;
            };
            latest = latest.max(event.get("at").and_then(Value::as_str).unwrap_or_default().to_owned());
            timed.push((latest.clone(), NodeEvent { source: node.clone(), event }));
        }
        if !is_first_poll && (restarted || missed > 0) {
            gaps.push(EventGap { node, missed, restarted });
        }
    }
    timed.sort_by(|a, b| a.0.cmp(&b.0));
    let events = timed.into_iter().map(|(_, event)| event).collect();
    ClusterEvents { events, cursor, gaps, unanswered: Vec::new() }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use node_observe::{Event, TimestampedEvent};

    use super::*;

    fn push(events: &Events, at_s: u64, term: u64) {
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(at_s);
        events.push(TimestampedEvent { at, event: Event::Leader { leader: None, term } });
    }

    fn poll(cursor: &EventCursor, nodes: &[(u64, &Events)]) -> (Vec<String>, ClusterEvents) {
        let responses = nodes
            .iter()
            .map(|(id, events)| (*id, format!("n{id}"), respond(events, request_for(cursor, *id))));
        let merged = merge(cursor.clone(), responses.collect());
        (merged.events.iter().map(|it| format!("{}:{}", it.source, it.event["term"])).collect(), merged)
    }

    #[test]
    fn events_are_merged_by_time_and_keep_the_order_of_their_node() {
        let (one, two) = (Events::new(8), Events::new(8));
        for (events, at_s, term) in [(&one, 10, 1), (&one, 30, 2), (&one, 5, 3), (&two, 20, 4), (&two, 40, 5)]
        {
            push(events, at_s, term);
        }
        let (seen, _) = poll(&EventCursor::default(), &[(1, &one), (2, &two)]);
        assert_eq!(seen, ["n1:1", "n2:4", "n1:2", "n1:3", "n2:5"]);
    }

    #[test]
    fn own_events_are_not_repeated_once_the_node_is_a_member() {
        let (old, new) = (Events::new(8), Events::new(8));
        (1..=3).for_each(|term| push(&old, term, term));
        let (_, before_restart) = poll(&EventCursor::default(), &[(1, &old)]);
        push(&new, 4, 4);
        let (_, starting) = poll(&before_restart.cursor, &[(NO_NODE_ID, &new)]);
        push(&new, 5, 5);
        let response = respond(&new, own_request(&starting.cursor, &new));
        assert_eq!((response.events.len(), response.count), (1, 2));
    }

    #[test]
    fn cursor_yields_each_event_once_and_reports_gaps() {
        let (one, two) = (Events::new(2), Events::new(2));
        (1..=3).for_each(|term| push(&one, term, term));
        push(&two, 4, 4);
        let (seen, first) = poll(&EventCursor::default(), &[(1, &one), (2, &two)]);
        assert_eq!(seen, ["n1:2", "n1:3", "n2:4"]);
        assert_eq!(first.gaps, []);

        push(&two, 5, 5);
        let (seen, second) = poll(&first.cursor, &[(1, &one)]);
        assert!(seen.is_empty(), "node 2 did not answer");

        (6..=10).for_each(|term| push(&one, term, term));
        let (seen, third) = poll(&second.cursor, &[(1, &one), (2, &two)]);
        assert_eq!(seen, ["n2:5", "n1:9", "n1:10"]);
        assert_eq!(third.gaps, [EventGap { node: "n1".into(), missed: 3, restarted: false }]);

        let restarted = Events::new(2);
        push(&restarted, 11, 11);
        let (seen, fourth) = poll(&third.cursor, &[(1, &one), (2, &restarted)]);
        assert_eq!(seen, ["n2:11"]);
        assert_eq!(fourth.gaps, [EventGap { node: "n2".into(), missed: 0, restarted: true }]);
    }
}
