//! `pontoon config certificate`: replaces the gateway's certificate and key in the revision in force.

use std::path::{Path, PathBuf};

use crypto::Secret;
use node_api::error::{Exit, UserError};
use node_config::read_bounded;
use node_config::source::FILE_LEN_MAX;
use node_control::config::is_revision_conflict;

use super::export::{Revision, fetch};
use crate::Context;
use crate::config::{CHANGE_TIMEOUT, apply_exact, base_error, print_applied};

/// An attempt fails if another revision is applied between its export and its commit.
const ATTEMPTS_MAX: usize = 3;

#[derive(Debug, clap::Args)]
pub struct CertificateArgs {
    /// The new certificate, followed by its chain, in PEM
    #[arg(long, value_name = "FILE")]
    cert: PathBuf,
    /// Its private key in PEM
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Replace the files that this connection names, if several certificates have the same identity
    #[arg(long, value_name = "NAME")]
    connection: Option<String>,
    /// Comment to store with the revision
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
}

pub fn certificate(args: &CertificateArgs, context: &Context) -> Result<Exit, UserError> {
    let read = |path: &Path| {
        let bytes = read_bounded(path, FILE_LEN_MAX).map(Secret::from);
        bytes.map_err(|why| UserError::usage(format!("cannot read {}", path.display())).why(why))
    };
    let (chain, key) = (read(&args.cert)?, read(&args.key)?);
    let mut attempts = 1;
    loop {
        let Revision { revision, source, .. } = fetch(context, CHANGE_TIMEOUT)?;
        let source = source.with_certificate(&chain, &key, args.connection.as_deref())?;
        match apply_exact(&source, args.comment.clone(), revision, context) {
            Err(error) if is_revision_conflict(&error) && attempts < ATTEMPTS_MAX => attempts += 1,
            result => return print_applied(&result.map_err(base_error)?, context),
        }
    }
}
