//! The document of `pontoon diagnose`: recent connection attempts (docs/operate/troubleshooting.md).

use std::collections::BTreeMap;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Unanswered;

/// Maximum attempts in one document from peers with a verified address.
pub const LISTED_MAX: usize = 100;
/// Maximum attempts in one document from unverified addresses, so that a flood cannot hide the others.
pub const UNVERIFIED_LISTED_MAX: usize = 20;

/// The key of `Attempts::beyond_limits` for connections. The other keys are drop reasons of packets.
pub const LINK_BUSY: &str = "link_busy";

/// The keys of `Attempts::beyond_limits`, each with what it counts.
pub const LIMITS: [(&str, &str); 6] = [
    ("relay_budget", "packets of no known SA that were not relayed, because too many arrived"),
    ("mesh_session", "datagrams to the cluster's port without a valid session; each restart causes a few"),
    (LINK_BUSY, "connections to the cluster's port that were refused or closed, because there were too many"),
    ("fragment", "inner fragments that were displaced, or whose first fragment did not arrive"),
    ("block", "inner packets that could not wait any longer for sequence numbers"),
    ("claim", "packets beyond the sequence numbers granted with replay = \"strict\""),
];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Attempts {
    /// The identity, outer address or connection that was asked for. Without it, only failures are listed.
    pub peer: Option<String>,
    /// Newest first.
    pub attempts: Vec<Attempt>,
    /// The tunnels of `peer` with packets that the access rules have denied.
    pub denied: Vec<crate::access::DeniedTraffic>,
    /// Older matching attempts that exceed the limits of this document.
    pub omitted: u64,
    /// Refused packets from unverified addresses that were only counted, since the nodes started.
    pub unrecorded: u64,
    /// What the gateways have dropped since they started, by reason. It is not known from which peers.
    pub beyond_limits: BTreeMap<String, u64>,
    /// The nodes whose attempts are missing.
    pub missing_nodes: Vec<Unanswered>,
}

/// One attempt, or `count` equal ones. Text from the peer has no control characters, and ends in `…` if it was cut.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Attempt {
    /// The time of the last occurrence.
    pub at: String,
    pub first_at: String,
    pub count: u64,
    /// The node that handled the last occurrence.
    pub node: String,
    /// The identity that the peer claimed; with EAP, the user name. `None` if it sent none.
    pub peer_id: Option<String>,
    /// The IKE identity of an EAP user, if it differs from `peer_id`.
    pub ike_id: Option<String>,
    pub peer_address: Option<IpAddr>,
    /// False if the peer did not complete IKE_SA_INIT, so that its address may be spoofed.
    pub verified: bool,
    /// The connection that was used, or that came nearest.
    pub connection: Option<String>,
    /// The side that sent the request: `peer` or `us`.
    pub initiator: String,
    /// A stable code, such as `psk-wrong`. `None` if the attempt succeeded.
    pub cause: Option<String>,
    pub why: String,
    /// The error notification that either side sent.
    pub notify: Option<String>,
    /// What the peer sent.
    pub offered: Option<String>,
    /// What the gateway is configured with.
    pub accepted: Option<String>,
    /// The change that would fix it.
    pub fix: Option<String>,
}

impl Attempts {
    /// Combines the lists of several nodes: merges equal attempts, sorts them and applies the limits.
    pub fn merge(peer: Option<String>, parts: Vec<Attempts>) -> Attempts {
        let mut all = Attempts { peer, ..Attempts::default() };
        let mut attempts = Vec::new();
        for part in parts {
            all.omitted += part.omitted;
            all.unrecorded += part.unrecorded;
            for (reason, count) in part.beyond_limits {
                *all.beyond_limits.entry(reason).or_default() += count;
            }
            all.missing_nodes.extend(part.missing_nodes);
            attempts.extend(part.attempts);
        }
        attempts.sort_by(|a, b| b.at.cmp(&a.at));
        let mut room = [UNVERIFIED_LISTED_MAX, LISTED_MAX];
        for attempt in attempts {
            let room = &mut room[usize::from(attempt.verified)];
            match all.attempts.iter_mut().find(|newer| newer.is_repeat_of(&attempt)) {
                Some(newer) => {
                    newer.count += attempt.count;
                    newer.first_at = attempt.first_at.min(newer.first_at.clone());
                }
                None if *room == 0 => all.omitted += 1,
                None => {
                    *room -= 1;
                    all.attempts.push(attempt);
                }
            }
        }
        all
    }
}

impl Attempt {
    fn is_repeat_of(&self, other: &Attempt) -> bool {
        (self.peer_address, &self.peer_id, &self.connection, &self.initiator)
            == (other.peer_address, &other.peer_id, &other.connection, &other.initiator)
            && (&self.cause, &self.why, &self.offered, &self.accepted)
                == (&other.cause, &other.why, &other.offered, &other.accepted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(node: &str, second: usize, peer: &str, verified: bool) -> Attempts {
        let at = format!("2026-01-01T00:00:{second:02}.000Z");
        let (node, peer_id, first_at) = (node.to_owned(), Some(peer.to_owned()), at.clone());
        let attempt = Attempt { at, first_at, count: 2, node, peer_id, verified, ..Attempt::default() };
        Attempts { attempts: vec![attempt], ..Attempts::default() }
    }

    #[test]
    fn repeats_on_several_nodes_are_merged() {
        let parts = vec![part("a", 1, "anna", true), part("b", 3, "anna", true), part("c", 2, "bob", true)];
        let all = Attempts::merge(None, parts).attempts;
        assert_eq!(all.iter().map(|it| (&it.node[..], it.count)).collect::<Vec<_>>(), [("b", 4), ("c", 2)]);
        assert_eq!(all[0].first_at, "2026-01-01T00:00:01.000Z");
    }

    #[test]
    fn unverified_attempts_do_not_hide_older_ones() {
        let flood = (1..=50).map(|second| part("a", second, &second.to_string(), false));
        let all = Attempts::merge(None, flood.chain([part("b", 0, "anna", true)]).collect());
        assert_eq!((all.attempts.len(), all.omitted), (UNVERIFIED_LISTED_MAX + 1, 30));
        assert!(all.attempts[UNVERIFIED_LISTED_MAX].verified);
    }
}
