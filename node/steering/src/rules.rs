//! Keeps pontoon's routing rules in their order, and behind all of the administrator's.
//!
//! `ip rule add` without a priority counts down from 32765, so no range of priorities is free before the main table at
//! 32766. All of pontoon's rules therefore have priority 32765, within which rules apply in the order of their creation.

use node_io::netlink::policy::{Action, Packets, Rule};
use node_io::netlink::{Netlink, NetlinkError};

const PRIORITY: u32 = 32_765;

/// Skips pontoon's remaining rules.
pub(super) const TO_MAIN: Action = Action::Goto(PRIORITY + 1);

pub(super) fn rule(packets: Packets, action: Action) -> Rule {
    Rule { priority: PRIORITY, action, packets }
}

/// Replaces pontoon's rules, which are `found`, unless they are the `wanted` ones and the last of their priority.
pub(super) async fn replace(netlink: &Netlink, found: &[Rule], wanted: &[Rule]) -> Result<(), NetlinkError> {
    let mut wanted = wanted.to_vec();
    wanted.sort_by_key(|rule| rule.packets.is_ipv6());
    if found == wanted && !netlink.has_later_foreign_rule(PRIORITY).await? {
        return Ok(());
    }
    let mut result = Ok(());
    for rule in wanted {
        result = result.and(netlink.append_rule(rule).await);
    }
    // From the back, so that no rule outlives the exemptions before it. A removal would also match a rule with a mark,
    // so those go first. The first match is then always the old copy.
    let has_mark = |rule: &&Rule| matches!(rule.packets, Packets::MarkedFrom { .. });
    for rule in found.iter().filter(has_mark).chain(found.iter().filter(|rule| !has_mark(rule)).rev()) {
        result = result.and(netlink.remove_rule(*rule).await);
    }
    result
}
