//! Checks of the repository itself: source rules, cargo features and generated code.
#![allow(clippy::unwrap_used)]

mod features;
mod generated;
mod tidy;
