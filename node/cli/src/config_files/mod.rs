//! `pontoon config import` and `pontoon config export`, which both write a `gateway.toml` with its files to a directory.

mod directory;
mod export;
mod import;

pub use export::export;
pub use import::import;
