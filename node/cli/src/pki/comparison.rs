//! Notes in the cluster that it has all records of a CA: at the first handover, or when `pki list --dir` names the directory.
//!
//! Until then, the cluster raises `certificates-uncompared`, and a revocation may miss a certificate.

use std::collections::BTreeSet;
use std::path::Path;

use node_api::ClusterCertificates;
use node_api::output::counted;
use node_control::call;
use node_pki::directory::Directory;

use super::store::{TIMEOUT, list};
use super::{handover, now_s};
use crate::Context;

/// Does what it can about the records that an earlier release has missed, and asks for the rest.
pub fn after_upgrade(context: &Context) {
    handover::exchange_with_defaults(context);
    if let Ok(known) = list(None, false, context) {
        warn_if_pending(&known, context);
    }
}

pub(super) fn warn_if_pending(known: &ClusterCertificates, context: &Context) {
    if known.is_uncompared {
        context.out.warn("note: the cluster may lack records of its CA's directory; `pontoon pki list --dir DIR` compares them");
    }
}

/// Ends `certificates-uncompared` after an exchange with a directory that the administrator has named, and says what to check.
pub(super) fn complete(directory: &Directory, known: &ClusterCertificates, context: &Context) {
    let issuer = hex::encode(directory.authority.id().0);
    if !mark(&issuer, known, context) {
        return;
    }
    match directory.count_issued() {
        0 => context.out.warn(&format!(
            "warning: {} has issued nothing; if the CA has another directory, repeat this command with it",
            directory.path.display()
        )),
        issued => note(&directory.path, issued, context),
    }
    let users = match crate::user::all(context) {
        Ok(listed) => listed.users,
        Err(error) => return context.out.warn(&format!("warning: cannot compare the users: {}", error.what)),
    };
    let users = BTreeSet::from_iter(users.into_iter().map(|it| it.name.to_ascii_lowercase()));
    let valid = directory.records.iter().filter(|it| it.revoked_at.is_none() && it.expires_at >= now_s());
    let names =
        valid.filter(|it| !it.is_gateway).flat_map(|it| [&it.name].into_iter().chain(&it.alternative_names));
    let names = names.map(|name| name.to_ascii_lowercase());
    let names = Vec::from_iter(BTreeSet::from_iter(names.filter(|it| !users.contains(it))));
    if !names.is_empty() {
        context.out.warn(&format!(
            "warning: these have a valid certificate, and are no managed users: {}; if you have removed or revoked one of \
             them, run `pontoon pki revoke NAME`",
            names.join(", ")
        ));
    }
}

pub(super) fn note(dir: &Path, records: usize, context: &Context) {
    context.out.warn(&format!(
        "note: the cluster has {} from {}; if another copy of it has issued any, run `pontoon pki list --dir DIR`",
        counted(records as u64, "record"),
        dir.display()
    ));
}

/// Returns whether the cluster has noted it only now.
pub(super) fn mark(issuer: &str, known: &ClusterCertificates, context: &Context) -> bool {
    if known.compared.as_ref().is_none_or(|all| all.iter().any(|it| it == issuer)) {
        return false;
    }
    let marked = context.slow_call(call::MarkCompared { issuer: issuer.to_owned() }, TIMEOUT);
    if let Err(error) = &marked {
        context.out.warn(&format!(
            "warning: the cluster has not noted the comparison of the records: {}",
            error.what
        ));
    }
    marked.is_ok()
}
