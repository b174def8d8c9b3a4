//! Tests of the store and of a one-node cluster, on real and on simulated disks.
#![allow(clippy::unwrap_used)]

mod cluster;
mod common;
mod copies;
mod crash_points;
mod damage;
mod full_disk;
mod kill;
mod power_cut;
mod successor;
mod upgrade;
