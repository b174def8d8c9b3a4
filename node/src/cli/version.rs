//! `pontoon version`.

use super::Context;
use crate::api::Version;
use crate::control::wire;
use crate::daemon::fault_injection;
use crate::error::{Exit, UserError};
use crate::output::Rows;

pub fn execute(context: &Context) -> Result<Exit, UserError> {
    context.out.document(&current(), text, rows)?;
    Ok(Exit::Done)
}

fn current() -> Version {
    Version {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        profile: if cfg!(debug_assertions) { "debug" } else { "release" }.to_owned(),
        target: format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS),
        control: wire::VERSION,
        faults: fault_injection::features(),
    }
}

fn text(version: &Version) -> String {
    let line = format!("pontoon {} ({}, {})\n", version.version, version.profile, version.target);
    if version.faults.is_empty() {
        return line;
    }
    format!("{line}built with fault injection ({}): do not use in production\n", version.faults.join(", "))
}

fn rows(version: &Version) -> Rows {
    Rows::pairs(vec![
        ("version", version.version.clone()),
        ("profile", version.profile.clone()),
        ("target", version.target.clone()),
        ("control", version.control.to_string()),
        ("faults", version.faults.join(",")),
    ])
}
