//! Requires service while faults last (I16). All other runs require it only after the last fault has ended.
//!
//! | file | runs |
//! |---|---|
//! | `single` | one lasting fault from the product of resource, direction and role; service must be back in 3 s |
//! | `permanent` | random faults, after which a majority is healed and all other faults stay |
//! | `service` | the probes that measure the outage |

mod permanent;
mod service;
mod single;

pub use single::Case;

use super::checker::Invariant;
use super::world::World;

impl World {
    /// Reports a failure as a violation, unless another one has caused it.
    fn require(&mut self, outcome: Result<(), String>) {
        if let Err(what) = outcome
            && !self.has_violation()
        {
            self.checker.lock().report(Invariant::Liveness, what);
        }
    }
}
