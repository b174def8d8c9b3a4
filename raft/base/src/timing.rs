//! Raft's timing profiles, as plain data that `config show` prints.
//!
//! `election_max` is also the leader's lease. The time from a leader crash to a campaign is between `election_max +
//! election_min - heartbeat` and `2 * election_max`. Safety does not depend on these values.

use std::time::{Duration, UNIX_EPOCH};

/// A timing profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    pub profile: &'static str,
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The bounds of the random time that a follower waits after the leader's lease has expired.
    pub election_min: Duration,
    pub election_max: Duration,
    /// The time after which the outcome of a proposal counts as unknown.
    pub proposal: Duration,
}

/// One network, round trips below 5 ms.
pub const LAN: Timing = Timing {
    profile: "lan",
    heartbeat: Duration::from_millis(25),
    election_min: Duration::from_millis(75),
    election_max: Duration::from_millis(125),
    proposal: Duration::from_secs(5),
};

/// Several sites, round trips up to 100 ms.
pub const WAN: Timing = Timing {
    profile: "wan",
    heartbeat: Duration::from_millis(150),
    election_min: Duration::from_millis(600),
    election_max: Duration::from_millis(1_000),
    proposal: Duration::from_secs(15),
};

/// Several nodes on one small, busy machine.
pub const CI: Timing = Timing {
    profile: "ci",
    heartbeat: Duration::from_millis(50),
    election_min: Duration::from_millis(200),
    election_max: Duration::from_millis(400),
    proposal: Duration::from_secs(10),
};

pub const PROFILES: [Timing; 3] = [LAN, WAN, CI];

/// The rate of the slowest link on which replication makes progress, in bytes per second (64 kbit/s).
const LINK_RATE_MIN: u64 = 8_000;

/// Returns the time that `bytes` take on the slowest supported link. An append that times out is resent from its first
/// byte, so its deadline must grow with its size.
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1_000 / LINK_RATE_MIN)
}

/// Sleeps until UTC is a multiple of `period`, and never longer than `period`. Waking a thread costs more than most
/// periodic checks do, and those that wait in this way share their wake-ups.
pub fn next_tick(period: Duration) -> tokio::time::Sleep {
    tokio::time::sleep(until_tick(period))
}

/// Returns the time until `next_tick` would end, which is never zero.
pub fn until_tick(period: Duration) -> Duration {
    let phase = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() % period.as_nanos();
    period - Duration::from_nanos(phase as u64)
}

/// Delays between retries, which double from `first` to `longest`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub first: Duration,
    pub longest: Duration,
}

impl Backoff {
    /// Returns the delay that follows `previous`, which is zero before the first.
    pub fn after(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.longest)
    }
}

/// The lowest timeout of a heartbeat: twice the round trip to a distant witness.
const HEARTBEAT_TIMEOUT_MIN: Duration = Duration::from_millis(50);

impl Timing {
    /// Returns the time for which the leader waits for the response to a heartbeat.
    pub fn heartbeat_timeout(&self) -> Duration {
        self.heartbeat.max(HEARTBEAT_TIMEOUT_MIN)
    }

    /// Returns the interval of pings and of Raft's periodic checks. It is at most `election_max`.
    pub fn idle_check(&self) -> Duration {
        4 * self.heartbeat
    }

    /// Returns the time that a member may take to store and apply an entry before it stops counting as a replica.
    pub fn lag_max(&self) -> Duration {
        self.proposal / 2
    }

    /// Returns the time for which a leader without a quorum pauses before it retries, so that a connected majority can
    /// elect another leader. It is at least the lease plus one election timeout.
    pub fn quorum_loss_probe(&self) -> Duration {
        2 * self.election_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_profile_leaves_room_for_a_lost_heartbeat() {
        for timing in PROFILES {
            assert!(timing.election_min >= 3 * timing.heartbeat, "{}", timing.profile);
            assert!(timing.idle_check() <= timing.election_max, "{}", timing.profile);
            assert!(timing.election_max > timing.election_min, "{}", timing.profile);
            assert!(
                timing.lag_max() > 4 * timing.election_max,
                "{}: an election must not count as lag",
                timing.profile
            );
            assert!(2 * timing.heartbeat_timeout() < timing.election_max, "{}", timing.profile);
            assert!(timing.proposal > 4 * timing.election_max, "{}", timing.profile);
        }
    }
}
