//! Hands the records of a CA over from its directory to the cluster, which from then on has all of them.
//!
//! ```text
//!   the directory has the records ── a revision names its key ──> the cluster has them, also if the key leaves it again
//! ```
//!
//! A directory that was handed over is used only while its cluster answers, and records there whatever it issues or revokes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};

use ipsec::policy::Gateway;
use node_api::error::UserError;
use node_api::{CertificateKind, ClusterCertificates};
use node_config::{GatewaySource, node_toml};
use node_control::{call, is_unknown_request};
use node_pki::directory::{self, Directory, IN_CLUSTER, RECORDS};
use node_pki::{files, record};
use raft_state::IssuedCertificate;

use super::missed::Missed;
use super::store::{DEFAULT_DIR, TIMEOUT, list};
use super::{comparison, now_s};
use crate::Context;

/// The records in one call, well within the limits of a request.
const RECORDS_PER_CALL: usize = 10_000;

/// The directories of the CAs that a configuration names.
pub struct CaDirs {
    /// The ID of the CA whose key the configuration has.
    issuer: Option<String>,
    /// The directory of that CA, or else that of its key, unless it belongs to another CA.
    pub of_key: Option<PathBuf>,
    /// Those in which it names other files, such as the CRL.
    others: BTreeSet<PathBuf>,
}

impl CaDirs {
    /// `path` is the file from which `source` was read.
    pub fn of(path: &Path, source: &GatewaySource, gateway: Option<&Gateway>) -> CaDirs {
        let dir_of =
            |file: &str| Path::new(".").join(path.parent()?).join(file).parent()?.canonicalize().ok();
        let ca = gateway.and_then(|it| it.issuing_ca.as_ref());
        let mut others: BTreeSet<PathBuf> =
            source.named_files().filter_map(|(file, _)| dir_of(file)).collect();
        others.retain(|dir| Directory::issuer(dir).is_some());
        let of_key = ca.and_then(|ca| {
            let (beside_key, has_ca) =
                (dir_of(&ca.key_file), |dir: &&PathBuf| Directory::issuer(dir) == Some(ca.id));
            let found = beside_key.iter().chain(&others).find(has_ca).cloned();
            found.or(beside_key.filter(|dir| !others.contains(dir)))
        });
        others.retain(|dir| Some(dir) != of_key.as_ref());
        CaDirs { issuer: ca.map(|ca| hex::encode(ca.id.0)), of_key, others }
    }
}

/// Runs `apply` for a revision that names `dirs`. The records go first, so that a certificate that was revoked in a
/// directory is never accepted.
pub fn around_apply<T>(
    dirs: CaDirs,
    context: &Context,
    apply: impl FnOnce() -> Result<T, UserError>,
) -> Result<T, UserError> {
    dirs.others.iter().for_each(|dir| _ = exchange_or_warn(dir, context));
    let Some(issuer) = dirs.issuer else { return apply() };
    let dir = dirs.of_key;
    let has_records = dir.as_ref().is_some_and(|dir| files::exists(&dir.join(RECORDS)));
    // This keeps `pki issue` out of the directory.
    let locked = dir.as_deref().filter(|dir| has_records || Directory::has_ca(dir));
    let _lock: Option<File> = locked.map(directory::lock).transpose()?;
    let known = list(None, false, context)?;
    if !has_records && known.issuer.as_ref() != Some(&issuer) {
        context.out.warn(&format!(
            "note: the authority has no {RECORDS} beside its key, so the cluster cannot revoke earlier certificates; \
             `pontoon pki list --dir DIR` gives it the records of a directory"
        ));
    }
    let Some(dir) = dir.as_deref() else { return apply() };
    warn_of_earlier_cluster(dir, &known, context);
    let records = directory::records(dir)?;
    Missed::find(&records, &known)?.warn(dir, context);
    // This revision may drop the CRL, so no revocation is held back.
    let has_sent = to_cluster(&records, &known, context)?;
    // Otherwise this may be one of several directories, or a copy.
    if !has_ca(&known, &issuer) && directory::is_original(dir) && comparison::mark(&issuer, &known, context) {
        comparison::note(dir, records.len(), context);
    }
    // The mark goes first, because the revision may be committed although this command is interrupted or fails.
    let was_marked = files::exists(&dir.join(IN_CLUSTER));
    mark(dir, context);
    let result = apply();
    let lacks_key = || list(None, true, context).is_ok_and(|now| now.issuer != Some(issuer));
    if result.is_err() && !was_marked && lacks_key() {
        // A mark that stays only makes `pki` ask for the cluster.
        let _ = std::fs::remove_file(dir.join(IN_CLUSTER));
    }
    if result.is_err() && has_sent {
        context.out.warn(&format!(
            "note: the cluster keeps the records that it has received from {}",
            dir.display()
        ));
    }
    result
}

/// Exchanges the records with the usual directories, in which an earlier release may have left some. Returns false
/// if it has warned of an error.
pub fn exchange_with_defaults(context: &Context) -> bool {
    let of_setup = Path::new(node_toml::DEFAULT_PATH).with_file_name(DEFAULT_DIR);
    let dirs = [Path::new(DEFAULT_DIR), &of_setup].into_iter().filter_map(|dir| dir.canonicalize().ok());
    let dirs = BTreeSet::from_iter(dirs.filter(|dir| Directory::has_ca(dir)));
    dirs.iter().filter(|dir| !exchange_or_warn(dir, context)).count() == 0
}

fn exchange_or_warn(dir: &Path, context: &Context) -> bool {
    // A daemon of an older release does not know the call.
    if let Some(error) = exchange_if_shared(dir, context).err().filter(|it| !is_unknown_request(it)) {
        context.out.warn(&format!(
            "warning: cannot compare the records of {}: {}",
            dir.display(),
            error.what
        ));
        return false;
    }
    true
}

fn exchange_if_shared(dir: &Path, context: &Context) -> Result<(), UserError> {
    let known = list(None, false, context)?;
    warn_of_earlier_cluster(dir, &known, context);
    if Directory::issuer(dir).is_some_and(|id| has_ca(&known, &hex::encode(id.0))) {
        let mut directory = Directory::open_within(dir, context.timeout())?;
        exchange(&mut directory, &known, context)?.warn(dir, context);
    }
    Ok(())
}

fn warn_of_earlier_cluster(dir: &Path, known: &ClusterCertificates, context: &Context) {
    let is_new = Directory::issuer(dir).is_some_and(|id| !has_ca(known, &hex::encode(id.0)));
    let has_issued =
        directory::records(dir).is_ok_and(|all| !all.is_empty()) || !files::exists(&dir.join(RECORDS));
    if is_new && has_issued && files::exists(&dir.join(IN_CLUSTER)) {
        context.out.warn(&format!(
            "warning: an earlier cluster had the records of the CA in {}, and what it issued or revoked is unknown here; \
             restore its backup, or check `pontoon pki list` and revoke again",
            dir.display()
        ));
    }
}

/// Gives `directory` and the cluster that has or had its key each other's records, except those that it returns. `known` is the
/// cluster's whole list.
pub(super) fn exchange(
    directory: &mut Directory,
    known: &ClusterCertificates,
    context: &Context,
) -> Result<Missed, UserError> {
    let missed = Missed::find(&directory.records, known)?;
    let sent = Vec::from_iter(directory.records.iter().filter(|it| !missed.holds_back(it)).cloned());
    to_cluster(&sent, known, context)?;
    let issuer = hex::encode(directory.authority.id().0);
    if known.issuer.as_ref() == Some(&issuer) {
        mark(&directory.path, context);
    }
    let own: BTreeSet<_> = directory.records.iter().map(|it| (&it.serial, it.revoked_at.is_some())).collect();
    let listed = known.certificates.iter().filter(|it| it.issuer == issuer);
    let mut new: Vec<_> =
        listed.map(record::from_json).collect::<Result<_, _>>().map_err(UserError::failed)?;
    new.retain(|it| {
        let is_known =
            [true, it.revoked_at.is_some()].iter().any(|state| own.contains(&(&it.serial, *state)));
        !is_known && !missed.holds_back(it)
    });
    if !new.is_empty() {
        warn_unless_copied(directory.record(&new, now_s()), context);
    }
    Ok(missed)
}

/// The directory's copy outlasts a lost cluster, but a full disk must not block a revocation.
pub(super) fn warn_unless_copied(copied: Result<(), UserError>, context: &Context) {
    if let Err(error) = copied {
        context.out.warn(&format!("warning: only the cluster has all records: {}", error.what));
    }
}

/// Gives the cluster the records and revocations that `known`, its whole list, lacks. Returns whether there were any.
fn to_cluster(
    records: &[IssuedCertificate],
    known: &ClusterCertificates,
    context: &Context,
) -> Result<bool, UserError> {
    let is_revoked: BTreeMap<&str, bool> =
        known.certificates.iter().map(|it| (it.serial.as_str(), it.revoked_at.is_some())).collect();
    let mut missing: Vec<_> = records.iter().map(record::to_json).collect();
    missing.retain(|it| {
        is_revoked.get(it.serial.as_str()).is_none_or(|known| !known && it.revoked_at.is_some())
    });
    for part in missing.chunks(RECORDS_PER_CALL) {
        context.slow_call(call::RecordCertificates { certificates: part.to_vec() }, TIMEOUT)?;
    }
    let valid = missing.iter().filter(|it| it.revoked_at.is_none() && it.kind == CertificateKind::User);
    let names: Vec<String> = valid.map(|it| it.name.clone()).collect();
    let is_late = records.first().is_some_and(|it| has_ca(known, &hex::encode(it.issuer)));
    if is_late && !names.is_empty() {
        context.out.warn(&format!(
            "warning: the cluster had no record of the certificates of {}; if you have removed or revoked \
             one of these users, run `pontoon pki revoke NAME`",
            // The records are complete from now on, so nothing else will name them.
            names.join(", ")
        ));
    }
    Ok(!missing.is_empty())
}

/// Returns whether the cluster issues from the CA with the ID `issuer`, or has records of it.
pub(super) fn has_ca(known: &ClusterCertificates, issuer: &str) -> bool {
    known.issuer.as_deref() == Some(issuer) || known.certificates.iter().any(|it| it.issuer == issuer)
}

/// Notes in `dir`, which has the key of the cluster's CA, that the cluster has the records, if `pki` can use that directory.
pub fn mark(dir: &Path, context: &Context) {
    if !Directory::has_ca(dir) {
        return;
    }
    let marked = std::fs::read_to_string(dir.join(IN_CLUSTER)).ok();
    let cluster = context.call(call::Status).map(|status| status.cluster.unwrap_or_default());
    let update = |cluster: String| {
        if marked.is_some_and(|it| it.trim() == cluster) {
            Ok(())
        } else {
            directory::hand_over(dir, &cluster)
        }
    };
    if let Err(error) = cluster.and_then(update) {
        context.out.warn(&format!(
            "warning: {}; do not issue from {} while no daemon answers",
            error.what,
            dir.display()
        ));
    }
}

/// Fails if `directory` was handed over to another cluster than the one that has `known`. A rebuilt cluster may have the
/// same name, but lacks the records.
pub(super) fn check_cluster(
    directory: &Directory,
    known: &ClusterCertificates,
    context: &Context,
) -> Result<(), UserError> {
    if directory.cluster.is_none() {
        return Ok(());
    }
    let is_rebuilt = directory.records.iter().any(|it| it.expires_at >= now_s())
        && !has_ca(known, &hex::encode(directory.authority.id().0));
    let cause = if context.call(call::Status)?.cluster != directory.cluster {
        "this node is not a member of that cluster"
    } else if is_rebuilt {
        "this node's cluster has that name, but none of the records"
    } else {
        return Ok(());
    };
    Err(needs_cluster(directory, UserError::failed(cause)))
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
    .hint(format!(
        "to take the CA offline for good, run `pontoon pki list --dir {path}` on such a node, and then rm {path}/{IN_CLUSTER}"
    ))
    .hint(format!("rm {path}/{IN_CLUSTER}   (only if the cluster is gone: what it has issued or revoked may be missing)"))
}
