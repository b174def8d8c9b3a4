//! Decides when the untranslated connections of a released pool address are deleted.
//!
//! They outlast the lease, because a stateful firewall needs them if the same peer reconnects. They cannot stay until the
//! kernel's timeout of five days, because they count towards the limits.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipsec::policy::Identity;

const GRACE_PERIOD: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct Released {
    /// The last holder of each address, and the end of its grace period.
    kept: BTreeMap<IpAddr, (Identity, Instant)>,
    /// The addresses whose untranslated entries must be deleted. The caller clears it once that has succeeded.
    pub due: BTreeSet<IpAddr>,
}

impl Released {
    /// Records a change of the peer that holds `client`.
    pub fn update(
        &mut self,
        client: IpAddr,
        before: Option<&Identity>,
        after: Option<&Identity>,
        now: Instant,
    ) {
        if let Some(peer) = after {
            let released_by = self.kept.remove(&client).map(|(last, _)| last);
            if before.or(released_by.as_ref()).is_some_and(|last| last != peer) {
                self.due.insert(client);
            }
        } else if let Some(last) = before {
            self.kept.insert(client, (last.clone(), now + GRACE_PERIOD));
        }
    }

    /// Moves the addresses whose grace period has ended to `due`.
    pub fn expire(&mut self, now: Instant) {
        self.kept.retain(|client, (_, until)| {
            let has_ended = *until <= now;
            if has_ended {
                self.due.insert(*client);
            }
            !has_ended
        });
    }

    /// Returns whether `client` is in its grace period.
    pub fn keeps(&self, client: IpAddr) -> bool {
        self.kept.contains_key(&client)
    }

    /// Forgets the addresses that no longer have `snat`, whose next holder `update` would not see.
    pub fn retain(&mut self, has_snat: impl Fn(IpAddr) -> bool) {
        self.kept.retain(|client, _| has_snat(*client));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_due_for_another_peer_or_after_the_grace_period() {
        let client = IpAddr::from([10u8, 99, 0, 1]);
        let peers = ["alice", "bob"].map(Identity::parse);
        let [alice, bob] = peers.each_ref().map(Some);
        let start = Instant::now();
        for (holders, elapsed, is_kept, is_due) in [
            ([alice, None, None], GRACE_PERIOD / 2, true, false),
            ([alice, None, None], GRACE_PERIOD, false, true),
            ([alice, None, alice], GRACE_PERIOD, false, false),
            ([alice, None, bob], Duration::ZERO, false, true),
            ([None, alice, bob], Duration::ZERO, false, true),
            ([None, alice, alice], GRACE_PERIOD, false, false),
        ] {
            let mut released = Released::default();
            for pair in holders.windows(2) {
                released.update(client, pair[0], pair[1], start);
            }
            released.expire(start + elapsed);
            assert_eq!(released.keeps(client), is_kept, "{holders:?} after {elapsed:?}");
            assert_eq!(released.due.contains(&client), is_due, "{holders:?} after {elapsed:?}");
        }
    }
}
