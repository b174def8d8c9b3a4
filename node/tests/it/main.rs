//! Tests of the `pontoon` binary and of its manual.
#![allow(clippy::unwrap_used)]

mod alerts;
mod demo;
mod how_to;
mod manual;
mod pki;
mod restore;
mod tool;
