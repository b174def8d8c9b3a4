//! The developer commands behind the cargo aliases.

pub mod compose;
pub mod fuzz;
pub mod lanes;
pub mod mutants;
pub mod package;
pub mod spec;
pub mod verify;
