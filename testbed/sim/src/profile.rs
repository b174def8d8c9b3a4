//! The deployment profile of a run, which sets its time scale.
//!
//! ```text
//!          step and path delay    longest fault    faults per hour
//!   lan    1 ms                   3 s              2,600
//!   wan    25 ms                  24 s             330
//! ```
//!
//! The `wan` timeouts are eight times as long, so faults, client actions and the checker's deadlines are scaled
//! equally. A simulated hour is far cheaper there, so these runs reach behaviour that occurs only every minute or hour.

use std::sync::OnceLock;

use clap::ValueEnum;
use node_config::Timing;

/// The `profile` setting of node.toml.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Profile {
    Lan,
    Wan,
}

struct Pace {
    timing: Timing,
    step_ms: u64,
    stretch: u64,
}

/// The profile of this process, which executes one run or one series.
static CHOSEN: OnceLock<Pace> = OnceLock::new();

impl Profile {
    /// Selects this profile. Call it before anything else.
    pub fn choose(self) {
        CHOSEN.get_or_init(|| match self {
            Profile::Lan => Pace { timing: Timing::LAN, step_ms: 1, stretch: 1 },
            Profile::Wan => Pace { timing: Timing::WAN, step_ms: 25, stretch: 8 },
        });
    }
}

fn chosen() -> &'static Pace {
    CHOSEN.get().expect("a profile is chosen first")
}

pub fn timing() -> Timing {
    chosen().timing
}

/// Returns `count` steps in milliseconds. A machine polls its network, disk and timers once per step.
pub fn steps(count: u64) -> u64 {
    count * chosen().step_ms
}

/// Scales a `lan` duration to the selected profile.
pub fn scaled(ms: u64) -> u64 {
    ms * chosen().stretch
}
