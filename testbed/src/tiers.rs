//! Which tests belong to which tier, and which need the whole machine.
//!
//! Unless a list names it, a test belongs to all tiers, a scenario to all but the quick one, and either runs beside others.

use testbed_support::ensure;
use testbed_support::outcome::Result;

use crate::suite::Test;

/// The number of tests or scenarios that run in parallel. Four scenarios overload two cores.
pub const JOBS: usize = 3;

/// Name prefixes of the quick tier's scenarios. Their results must not depend on the speed of the host.
const QUICK: &[&str] = &["smoke::", "monitoring::alerts", "rekey::pfs_group"];

/// Name prefixes of the scenarios that load the machine or check latency or loss, or need an earlier release,
/// which is built while the others run.
const EXCLUSIVE: &[&str] = &[
    "certificates::certbot",
    "chaos::",
    "config::large",
    "crash_in_exchange::five_nodes",
    "drain::",
    "failover",
    "interop::",
    "load::",
    "membership::",
    "nat::rebinding",
    "paths::silence",
    "radius::beside_first_release",
    "replay::five_nodes",
    "restore::beside_first_release",
    "snat_load::table",
    "storage::",
    "upgrade::",
    "witness::distant",
];

/// Name prefixes of the scenarios that need a virtual machine or an earlier release. The extended tier leaves them out.
const FULL_ONLY: &[&str] = &[
    "interop::",
    "radius::beside_first_release",
    "restore::beside_first_release",
    "upgrade::certificate_rules",
    "upgrade::from_",
    "upgrade::killed_leader",
    "upgrade::unit_user",
];

/// Tests whose result depends on the speed of the host. The longer tiers run them one at a time.
const REAL_TIME: &[&str] = &[
    "lookup_in_large_crl_is_fast",
    "cut_connection_is_detected_and_redialled",
    "stalled_member_is_down_until_it_responds",
    "a_slow_snapshot_delays_no_heartbeat",
    "a_busy_control_plane_delays_no_heartbeat",
    "drain_skips_unresponsive_nodes",
    "a_drain_loses_nothing",
    "kept_demo_serves_its_console_and_its_commands_work",
    "commands_of_each_page_succeed",
];

/// Tests that take too long for the quick tier.
const SLOW: &[&str] = &["generated_hierarchies_agree_with_openssl"];

pub fn is_quick(test: &Test) -> bool {
    if test.is_scenario() {
        QUICK.iter().any(|prefix| test.name.starts_with(prefix))
    } else {
        !is_exclusive(test) && !SLOW.iter().any(|name| test.name.ends_with(name))
    }
}

pub fn is_full_only(test: &Test) -> bool {
    test.is_scenario() && FULL_ONLY.iter().any(|prefix| test.name.starts_with(prefix))
}

pub fn is_exclusive(test: &Test) -> bool {
    match test.is_scenario() {
        true => EXCLUSIVE.iter().any(|prefix| test.name.starts_with(prefix)),
        false => REAL_TIME.iter().any(|name| test.name.ends_with(name)),
    }
}

/// Fails if an entry of a list matches none of `tests`, as after a rename.
pub fn check_lists(tests: &[Test]) -> Result {
    for prefix in QUICK.iter().chain(EXCLUSIVE).chain(FULL_ONLY) {
        ensure!(
            tests.iter().any(|test| test.is_scenario() && test.name.starts_with(prefix)),
            "no scenario starts with {prefix}"
        );
    }
    for name in REAL_TIME.iter().chain(SLOW) {
        ensure!(tests.iter().any(|test| test.name.ends_with(name)), "no test is called {name}");
    }
    Ok(())
}
