//! Moves the records of a CA between its directory and the cluster, so that one of them always has all.
//!
//! ```text
//!   directory ── a revision names its key ──> cluster ── no revision does, and `pki` uses the directory ──> directory
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use node_api::error::UserError;
use node_api::text::abridged;
use node_api::{CertificateKind, ClusterCertificates};
use node_control::call;
use node_pki::directory::{self, Directory, IN_CLUSTER, RECORDS};
use node_pki::{files, record};
use raft_state::IssuedCertificate;

use super::now_s;
use super::store::{TIMEOUT, list};
use crate::Context;

/// The records in one call, well within the limits of a request.
const RECORDS_PER_CALL: usize = 10_000;
/// The most users that the warning of a late handover names.
const NAMES_LISTED_MAX: usize = 100;

/// Hands over the records in `dir`, which holds the key of a revision that is about to be applied. They go first, so that a
/// certificate that was revoked in the directory is never accepted. Hold the result until the revision is committed: it keeps
/// `pki issue` out of the directory.
pub fn before_apply(dir: Option<&Path>, context: &Context) -> Result<Option<File>, UserError> {
    let Some(dir) = dir else { return Ok(None) };
    if !files::exists(&dir.join(RECORDS)) {
        if list(None, false, context)?.issuer.is_none() {
            context.out.warn(&format!(
                "note: there is no {RECORDS} beside the authority's key, so the cluster cannot revoke earlier certificates; \
                 `pontoon pki list --dir DIR` gives it the records of a directory"
            ));
        }
        return Ok(None);
    }
    let lock = directory::lock(dir)?;
    to_cluster(dir, &directory::records(dir)?, context)?;
    Ok(Some(lock))
}

/// Gives the cluster the records and revocations that it lacks, and marks the directory.
pub(super) fn to_cluster(
    dir: &Path,
    records: &[IssuedCertificate],
    context: &Context,
) -> Result<(), UserError> {
    let ClusterCertificates { certificates: known, issuer, .. } = list(None, false, context)?;
    let is_revoked: BTreeMap<&str, bool> =
        known.iter().map(|it| (it.serial.as_str(), it.revoked_at.is_some())).collect();
    let mut missing: Vec<_> = records.iter().map(record::to_json).collect();
    missing.retain(|it| {
        is_revoked.get(it.serial.as_str()).is_none_or(|known| !known && it.revoked_at.is_some())
    });
    for part in missing.chunks(RECORDS_PER_CALL) {
        context.slow_call(call::RecordCertificates { certificates: part.to_vec() }, TIMEOUT)?;
    }
    let valid = missing.iter().filter(|it| it.revoked_at.is_none() && it.kind == CertificateKind::User);
    let names: Vec<String> = valid.map(|it| it.name.clone()).collect();
    if issuer.is_some() && !names.is_empty() {
        context.out.warn(&format!(
            "warning: the cluster had no record of the certificates of {}; if you have removed or revoked \
             one of these users, run `pontoon pki revoke NAME`",
            abridged(&names, NAMES_LISTED_MAX, ", ")
        ));
    }
    if !files::exists(&dir.join(IN_CLUSTER))
        && let Some(cluster) = context.call(call::Status)?.cluster
        && let Err(error) = directory::hand_over(dir, &cluster)
    {
        context.out.warn(&format!(
            "warning: {}; do not issue from that directory while no daemon answers",
            error.what
        ));
    }
    Ok(())
}

/// Copies the records back, if the directory was handed over. The cluster must have confirmed that it no longer issues from its CA.
pub(super) fn to_directory(directory: &mut Directory, context: &Context) -> Result<(), UserError> {
    if directory.cluster.is_none() {
        return Ok(());
    }
    if context.call(call::Status)?.cluster != directory.cluster {
        return Err(needs_cluster(directory, UserError::failed("this node is not a member of that cluster")));
    }
    directory.take_back(&records_of(directory, &list(None, true, context)?)?, now_s())?;
    context.out.warn(&format!(
        "note: the cluster no longer issues from the CA in {}, which has taken its records back",
        directory.path.display()
    ));
    Ok(())
}

/// Returns those of the cluster's records that are of the CA in `directory`.
pub(super) fn records_of(
    directory: &Directory,
    listed: &ClusterCertificates,
) -> Result<Vec<IssuedCertificate>, UserError> {
    let issuer = hex::encode(directory.authority.id().0);
    let own = listed.certificates.iter().filter(|it| it.issuer == issuer);
    own.map(record::from_json).collect::<Result<_, _>>().map_err(UserError::failed)
}

/// Explains why a directory that was handed over does not serve in place of its cluster.
pub(super) fn needs_cluster(directory: &Directory, cause: UserError) -> UserError {
    let (path, cluster) = (directory.path.display(), directory.cluster.as_deref().unwrap_or_default());
    UserError::new(
        cause.exit,
        format!("the cluster {cluster:?} has the records of the CA in {path}; nothing was changed"),
    )
    .why(cause.what)
    .hint("run the command on a running node of that cluster, or with --api")
    .hint(format!("rm {path}/{IN_CLUSTER}   (only if the cluster is gone for good)"))
}
