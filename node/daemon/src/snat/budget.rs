//! Limits the tracked connections of each client with `snat`, and of all together. All calls block.
//!
//! ```text
//!   0 ──────────────────────────────────── 21/32 ───────────────────────── 3/4 ───────────── nf_conntrack_max
//!     all clients, and copies                    clients with few connections     only other connections
//! ```
//!
//! The kernel charges each new connection to a credit, and drops it if none is left. When a credit runs low, a census of the
//! table finds the room for the next grant. A limit thus holds however late this task runs, and includes the connections that
//! a handover has brought. The kernel's own `ct count` would miss those, and visits all of a client's connections for each new one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipsec::policy::snat::Snat;
use node_io::nftables::Credit;
use node_io::nftables::conntrack::{Conntrack, Entry};
use node_steering::Config;
use node_steering::snat::{Account, Credits, Translator, table_use};

use super::shortages::{self, Shortage};

/// A census is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 4;

/// The same, and the shortest pause, for a credit that the last census could not raise.
const RETRY_FACTOR: u32 = 20;
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The division of a connection tracking table, in entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// For the clients' connections and copies.
    pub total: u32,
    /// The part of it that copies, and clients with more than `step` connections, can fill.
    common: u32,
    /// The largest credit. The rest of `total` has room for the node's credit before and after a grant.
    step: u32,
}

#[derive(Debug)]
pub struct Budget {
    shares: Shares,
    /// The further copies that may be stored.
    pub copy_room: u32,
    /// The next review takes a census even if no credit is low.
    pub is_outdated: bool,
    /// The kernel has found no free port since the last census.
    pub lacked_ports: bool,
    /// The clients whose connections were refused, until they are reported.
    pub shortages: BTreeMap<IpAddr, Shortage>,
    /// The node's `Credit::charged` after the last review.
    charged: u64,
    pause_until: Instant,
    retry_at: Instant,
    has_low_credit: bool,
}

/// The kernel's state that a review reads and changes, and the configuration.
pub struct Kernel<'a> {
    pub translator: &'a mut Translator,
    pub conntrack: &'a mut Conntrack,
    pub snat: &'a Snat,
}

impl Shares {
    pub fn of(capacity: Option<u32>) -> Shares {
        let total = capacity.unwrap_or(u32::MAX) / 4 * 3;
        Shares { total, common: total / 8 * 7, step: (total / 16).clamp(1, Credit::MAX) }
    }

    /// Returns whether a table with this many entries is close to refusing copies.
    pub fn is_nearly_used(self, entries: u32) -> bool {
        entries >= self.common.saturating_sub(self.step)
    }

    /// Returns the further connections that the table allows a client with `own` of the `used` entries.
    fn client_room(self, own: u32, used: u32) -> u32 {
        self.common.saturating_sub(used).max(self.step.saturating_sub(own))
    }
}

impl Budget {
    /// Installs the rules that enforce the credits.
    pub fn install(translator: &mut Translator, config: &Config, snat: &Snat) -> io::Result<Budget> {
        let (shares, now) = (Shares::of(table_use().1), Instant::now());
        translator.enforce_credits(config, snat, shares.step)?;
        Ok(Budget {
            shares,
            copy_room: 0,
            is_outdated: true,
            lacked_ports: false,
            shortages: BTreeMap::new(),
            charged: 0,
            pause_until: now,
            retry_at: now,
            has_low_credit: false,
        })
    }

    /// Returns false once `nf_conntrack_max` has changed.
    pub fn fits_host(&self) -> bool {
        self.shares == Shares::of(table_use().1)
    }

    /// Asks for a census if `copies` more may not fit: `copy_room` does not grow when entries expire.
    pub fn expect_copies(&mut self, copies: usize) {
        let had_room = self.copy_room > 0;
        self.is_outdated |=
            (self.copy_room as usize) < copies && (had_room || self.retry_at <= Instant::now());
    }

    /// Renews the credits that run low. `is_served` says which clients this node translates. Any other client with a lease
    /// keeps its account too, because a connection between two tunnels can be tracked by the owner of either.
    pub fn review(
        &mut self,
        kernel: Kernel<'_>,
        is_served: impl Fn(IpAddr) -> bool,
        is_leased: impl Fn(IpAddr) -> bool,
    ) -> io::Result<()> {
        let (Kernel { translator, conntrack, snat }, began) = (kernel, Instant::now());
        if began < self.pause_until {
            return Ok(());
        }
        // A credit that is not low has half a step left, so none runs out before this many connections.
        let interval =
            snat.limits.iter().map(|(_, limit)| *limit).fold(self.shares.step, u32::min).div_ceil(4);
        let charged = translator.node_credit()?.map_or(0, |credit| credit.charged);
        let is_retry = (self.has_low_credit || self.lacked_ports) && self.retry_at <= began;
        if !self.is_outdated && !is_retry && charged < self.charged + u64::from(interval) {
            return Ok(());
        }
        let before = translator.credits()?;
        let is_gone = |account: &Account| matches!(*account, Account::Client(client) if !is_leased(client));
        let mut grants = Vec::from_iter(before.keys().filter(|it| is_gone(it)).map(|it| (*it, None)));
        self.has_low_credit =
            before.iter().any(|(account, credit)| is_low(credit.left(), self.step(snat, *account)));
        if self.is_outdated || self.has_low_credit || self.lacked_ports {
            let mut entries = conntrack.entries()?;
            // Any host can forge a client's address, so an untranslated entry counts only if the rules have charged it.
            entries.retain(|entry| {
                (entry.is_translated() || entry.is_labelled) && snat.translates(entry.client())
            });
            let after = translator.credits()?;
            // Copies alone open no account.
            let needs_credit = |account: &Account| match *account {
                Account::Node => true,
                Account::Client(client) => {
                    is_served(client) || is_leased(client) && after.contains_key(account)
                }
            };
            grants.extend(self.renew(snat, &entries, [&before, &after], needs_credit));
            if std::mem::take(&mut self.lacked_ports) {
                entries.retain(|entry| entry.is_translated() && is_served(entry.client()));
                self.shortages.extend(shortages::exhausted_blocks(snat, &entries));
            }
        }
        translator.grant(&grants)?;
        self.charged = if grants.iter().any(|(account, _)| *account == Account::Node) { 0 } else { charged };
        self.is_outdated = false;
        self.pause_until = Instant::now() + began.elapsed() * PAUSE_FACTOR;
        self.retry_at = Instant::now() + RETRY_PAUSE_MIN.max(began.elapsed() * RETRY_FACTOR);
        Ok(())
    }

    /// Returns the grants that follow from a census, and from the credits before and after it.
    fn renew(
        &mut self,
        snat: &Snat,
        entries: &[Entry],
        [before, after]: [&Credits; 2],
        needs_credit: impl Fn(&Account) -> bool,
    ) -> Vec<(Account, Option<u32>)> {
        let used = u32::try_from(entries.len()).unwrap_or(u32::MAX);
        let mut counts = BTreeMap::from([(Account::Node, used)]);
        entries.iter().for_each(|entry| *counts.entry(Account::Client(entry.client())).or_default() += 1);
        (self.copy_room, self.has_low_credit) = (self.shares.common.saturating_sub(used), false);
        let mut grants = Vec::new();
        for &account in
            counts.keys().chain(after.keys()).filter(|it| needs_credit(it)).collect::<BTreeSet<_>>()
        {
            let (count, step) = (counts.get(&account).copied().unwrap_or(0), self.step(snat, account));
            let [before, after] = [before, after]
                .map(|all| all.get(&account).copied().unwrap_or(Credit { granted: step, charged: 0 }));
            let room = match account {
                Account::Node => self.shares.total.saturating_sub(used),
                Account::Client(client) => {
                    let limit = snat.limit(client);
                    let [by_limit, by_table] =
                        [limit.saturating_sub(count), self.shares.client_room(count, used)];
                    if after.is_overdrawn() && is_low(by_limit.min(by_table), step) {
                        let shortage =
                            if by_limit <= by_table { Shortage::Limit(limit) } else { Shortage::Table };
                        self.shortages.insert(client, shortage);
                    }
                    by_limit.min(by_table)
                }
            };
            let grant = next_grant([before, after], room, step);
            self.has_low_credit |= is_low(grant.unwrap_or(after.left()), step);
            grants.extend(grant.map(|grant| (account, Some(grant))));
        }
        grants
    }

    /// Returns the largest credit of an account.
    fn step(&self, snat: &Snat, account: Account) -> u32 {
        match account {
            Account::Node => self.shares.step,
            Account::Client(client) => self.shares.step.min(snat.limit(client)),
        }
    }
}

fn is_low(left: u32, step: u32) -> bool {
    left <= step / 2
}

/// Returns the new credit of an account for which a census has found `room`, unless the old one stays.
///
/// The old credit stays in force until it is replaced, and the census may have missed the connections since its start.
fn next_grant([before, after]: [Credit; 2], room: u32, step: u32) -> Option<u32> {
    let safe = room.saturating_sub(before.left()).min(step);
    if after.left() > room {
        return Some(room.min(step));
    }
    (after.is_overdrawn() || is_low(after.left(), step) && safe > after.left()).then_some(safe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_never_exceeds_the_room() {
        for (why, charged, room, expected) in [
            ("the credit is not low", [10, 10], 100, None),
            ("all connections have closed", [80, 80], 100, Some(80)),
            ("all connections are open", [80, 80], 20, None),
            ("connections were opened during the census", [60, 90], 10, None),
            ("the census may have missed them", [60, 100], 100, Some(60)),
            ("a handover has brought connections", [0, 0], 30, Some(30)),
            ("the count of refusals restarts", [150, 170], 0, Some(0)),
            ("the room is larger than a step", [100, 100], 5_000, Some(100)),
        ] {
            let credits = charged.map(|charged| Credit { granted: 100, charged });
            assert_eq!(next_grant(credits, room, 100), expected, "{why}");
        }
    }
}
