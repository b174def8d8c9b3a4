//! Checks of the repository itself: source rules, cargo's commands and features, and generated code.
#![allow(clippy::unwrap_used)]

mod commands;
mod features;
mod generated;
mod tidy;
