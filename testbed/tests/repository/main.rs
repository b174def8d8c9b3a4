//! Checks of the repository itself: source rules and cargo features.
#![allow(clippy::unwrap_used)]

mod features;
mod tidy;
