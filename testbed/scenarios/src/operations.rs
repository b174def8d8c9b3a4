//! A seeded sequence of an administrator's operations under load. `chaos::operations` implements it.

use crate::chaos;

scenarios! {
    /// join, leave, drain, rotate, apply, roll back, disable a user and reboot all, with snat, access rules and a site
    "operations::walk" => |env| chaos::operations::run(env, 1, env.choose(8, 200)),
}
