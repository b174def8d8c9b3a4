//! An empty replacement for `chrono-tz`.
//!
//! openraft's dependency `display-more` requires that crate and uses nothing of it. The original compiles the time zone
//! database, with a dozen further crates.
