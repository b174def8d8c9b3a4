//! Reports the fault injection that was compiled into this build.
//!
//! Each fault is a cargo feature that only the testbed enables. An environment variable then makes the process break a safety
//! rule on purpose, so such a build must never carry real traffic.

/// Each feature, and whether this build has it.
const FEATURES: [(&str, bool); 3] = [
    ("mutants", ipsec::mutants::COMPILED_IN),
    ("tiny", ipsec::tiny::COMPILED_IN),
    ("next-version", raft::state::NEXT_VERSION_COMPILED_IN),
];

/// True if this build has any fault injection.
pub const COMPILED_IN: bool = FEATURES[0].1 || FEATURES[1].1 || FEATURES[2].1;

/// Returns the names of the fault injection features in this build; empty in an ordinary build.
pub fn features() -> Vec<String> {
    FEATURES.iter().filter(|(_, enabled)| *enabled).map(|(name, _)| (*name).to_owned()).collect()
}

/// Logs a warning if this build has fault injection.
pub fn warn() {
    if COMPILED_IN {
        let faults = features().join(",");
        tracing::warn!(%faults, "this binary was built with fault injection; do not use it in production");
    }
}
