//! The `pontoon config` commands that write or replace the files of a configuration.

mod certificate;
mod directory;
mod edit;
mod export;
mod import;

pub use certificate::{CertificateArgs, certificate};
pub use edit::edit;
pub use export::export;
pub use import::import;
