//! Reports what a revision changes in the validation of certificates (`node_config::path_rules`), and on which nodes.

use std::collections::{BTreeMap, BTreeSet};

use crypto::certificate::{IssuerId, PathRules};
use ipsec::policy::Gateway;
use node_config::path_rules::{refused_by_cas, rules_of};
use raft::state::{NodeId, State};

use crate::cluster::stats::NodeStats;

/// What the live gateways have reported.
pub struct PathReports {
    /// The names of those that run an earlier release.
    outdated: Vec<String>,
    tolerated: BTreeSet<String>,
}

impl PathReports {
    pub fn new(state: &State, nodes: &BTreeMap<NodeId, NodeStats>) -> PathReports {
        let outdated =
            state.members().gateways().filter(|it| nodes.get(&it.id).is_some_and(|it| !it.validates_paths));
        PathReports {
            outdated: outdated.map(|it| it.name.clone()).collect(),
            tolerated: nodes.values().flat_map(|it| it.tolerated_peers.clone()).collect(),
        }
    }

    /// Returns the notices for the administrator before `new` replaces `old`.
    pub fn notices(&self, old: &Gateway, new: &Gateway, now_s: i64) -> Vec<String> {
        let mut notices = Vec::new();
        match (rules_of(old), rules_of(new)) {
            (_, None) => return notices,
            (_, Some(PathRules::Lenient)) => notices.push(
                "this revision keeps the lenient certificate rules of an earlier release until the next `config apply`".to_owned(),
            ),
            (Some(PathRules::Lenient), _) => {
                notices.push(
                    "from this revision on, a peer is refused at its next authentication if an intermediate CA has \
                     expired, an issuer lacks CA:TRUE or keyCertSign, a policy constraint is violated, or a required \
                     CRL is postdated or for other certificates; only those that have authenticated since the \
                     upgrade can be named here; see docs/clients/certificates.md".to_owned(),
                );
                notices.extend(refused_by_cas(new, now_s).iter().map(|it| format!("this refuses {it}")));
                notices.extend(self.tolerated.iter().map(|it| format!("unless that is corrected, this refuses {it}")));
            }
            _ => {}
        }
        if !self.outdated.is_empty() {
            let names = self.outdated.join(", ");
            notices.push(format!(
                "the release on {names} admits some invalid and revoked certificates until it is upgraded"
            ));
        }
        notices
    }

    /// Returns why a node cannot compile `new`, if one of its CRL files is the reason.
    pub fn conflict(&self, new: &Gateway) -> Option<String> {
        let is_unreadable =
            |ca| new.revocations.lists_of(IssuerId::of(ca)).iter().any(|it| it.has_unnamed_scope());
        let source = new.crl_sources.iter().find(|it| it.certificates.iter().any(is_unreadable))?;
        let (names, authority) = (self.outdated.join(", "), &source.authority);
        (!names.is_empty())
            .then(|| format!("on {names}: that release cannot read the scope of a CRL of {authority}"))
    }
}
