//! Chooses where `pontoon pki` issues and keeps its records: in the cluster or in a directory.
//!
//! | directory | the cluster | signs | keeps the records |
//! |---|---|---|---|
//! | has a CA | has its key | the cluster | the cluster |
//! | has a CA | has had its key | the directory | both |
//! | has a CA | has never had a key, or is not reachable | the directory, unless it was handed over | the directory |
//! | has a CA | has another key | as above if `--dir` names it, or else the cluster | |
//! | none | | the cluster | the cluster |

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crypto::container::Contents;
use node_api::error::{Exit, UserError};
use node_api::output::shell_quoted;
use node_api::text::abridged;
use node_api::{CertificateRequest, ClusterCertificates, Unanswered};
use node_config::node_toml::{CONTROL_SOCKET, DEFAULT_PATH};
use node_control::wire::{HexSecret, IssueReply};
use node_control::{call, is_unknown_request};
use node_pki::directory::{Directory, merged};
use node_pki::{Issued, record};
use raft_state::IssuedCertificate;
use serde::Serialize;

use super::missed::Missed;
use super::{comparison, handover, now_s};
use crate::Context;

pub const DEFAULT_DIR: &str = "pki";

/// The default time limit of a reply, which may have to wait for a new RSA key.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// The most peers that a warning names.
const PEERS_NAMED_MAX: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    List,
    Issue,
    Revoke,
}

#[derive(Debug)]
pub struct Store {
    backing: Backing,
    /// The records of the name given to `open`, or else all. Oldest first. Except for issuing, a further name counts too.
    pub records: Vec<IssuedCertificate>,
    /// Those of them that only one store has, until a revocation decides the matter.
    held_back: Vec<IssuedCertificate>,
    /// All certificates that only a login has shown, as after `restore`, each with the peer's identity.
    pub presented: Vec<(IssuedCertificate, String)>,
}

#[derive(Debug)]
enum Backing {
    Directory {
        directory: Box<Directory>,
        /// Whether the cluster keeps the records too.
        is_shared: bool,
    },
    /// `dir` is a directory with the same CA.
    Cluster { authority: Option<String>, dir: Option<PathBuf> },
}

/// Says in a document which CA was used.
#[derive(Debug, Serialize)]
pub struct Source {
    pub directory: Option<String>,
    /// The cluster's entry in `[authorities]`.
    pub authority: Option<String>,
}

impl Purpose {
    /// A user can log in under any name of a certificate. A renewal replaces the files of the first one, so only that counts.
    fn concerns(self, record: &IssuedCertificate, name: &str) -> bool {
        let further = record.alternative_names.iter().filter(|_| self != Purpose::Issue);
        [&record.name].into_iter().chain(further).any(|it| it.eq_ignore_ascii_case(name))
    }
}

impl Store {
    /// A cluster's records include every committed change, unless they are only listed.
    pub fn open(
        dir: Option<&Path>,
        name: Option<&str>,
        purpose: Purpose,
        context: &Context,
    ) -> Result<Store, UserError> {
        let is_wanted = |it: &IssuedCertificate| name.is_none_or(|name| purpose.concerns(it, name));
        let is_valid = |it: &IssuedCertificate| it.revoked_at.is_none() && it.expires_at >= now_s();
        let path = dir.unwrap_or(Path::new(DEFAULT_DIR));
        let directory =
            (dir.is_some() || Directory::has_ca(path)).then(|| Directory::open(path)).transpose()?;
        let exchange = |directory: &mut Directory, known: &ClusterCertificates| {
            let mut missed: Missed = handover::exchange(directory, known, context)?;
            if purpose == Purpose::List && dir.is_some() && missed.is_empty() {
                comparison::complete(directory, known, context);
            }
            name.filter(|_| purpose == Purpose::Revoke).inspect(|name| missed.on_decision(name));
            missed.warn(&directory.path, context);
            Ok::<Vec<_>, UserError>(missed.held_back().filter(|it| is_wanted(it)).cloned().collect())
        };
        let (mut same_dir, mut held_back) = (None, Vec::new());
        if let Some(mut directory) = directory {
            let known = list_beside(&directory, purpose, context)?;
            let issuer = hex::encode(directory.authority.id().0);
            if known.issuer.as_ref() == Some(&issuer) {
                held_back = exchange(&mut directory, &known)?;
                same_dir = Some(directory.path);
            } else if known.issuer.is_some() && dir.is_none() {
                context.out.warn(&format!(
                    "note: using the cluster's authority; add --dir {DEFAULT_DIR} for the other CA"
                ));
                let is_revoked = |it: &IssuedCertificate| {
                    let serial = hex::encode(&it.serial);
                    known.certificates.iter().any(|it| it.serial == serial && it.revoked_at.is_some())
                };
                if purpose == Purpose::Revoke
                    && directory.records.iter().any(|it| is_valid(it) && is_wanted(it) && !is_revoked(it))
                {
                    context.out.warn(&format!(
                        "warning: that CA has a valid certificate of this name; repeat the command with --dir {DEFAULT_DIR}"
                    ));
                }
            } else {
                handover::check_cluster(&directory, &known, context)?;
                let is_other = |it: &IssuedCertificate| hex::encode(it.issuer) != issuer && is_valid(it);
                let mut recorded = known.certificates.iter().filter_map(|it| record::from_json(it).ok());
                if purpose != Purpose::Issue && recorded.any(|it| is_other(&it) && is_wanted(&it)) {
                    context.out.warn(&format!(
                        "warning: this omits valid certificates that the cluster has from another CA; for those, run \
                         the command without --dir and not beside ./{DEFAULT_DIR}"
                    ));
                }
                // Earlier releases did not mark a handover.
                let is_shared = directory.cluster.is_some() || handover::has_ca(&known, &issuer);
                if is_shared {
                    held_back = exchange(&mut directory, &known)?;
                }
                let records = Vec::from_iter(directory.records.iter().filter(|it| is_wanted(it)).cloned());
                let mut presented = presented(&known);
                presented.retain(|(it, _)| {
                    hex::encode(it.issuer) == issuer
                        && directory.records.iter().all(|own| own.serial != it.serial)
                });
                let backing = Backing::Directory { directory: Box::new(directory), is_shared };
                return Ok(Store { backing, records: merged(&records, &held_back), held_back, presented });
            }
        }
        let with_hint =
            |error: UserError| error.hint("--dir DIR   (names the directory of a CA), or pontoon pki init");
        let listed = list(name.filter(|_| purpose == Purpose::Issue), purpose != Purpose::List, context)
            .map_err(|error| if error.exit == Exit::NoQuorum { error } else { with_hint(error) })?;
        if listed.authority.is_none() && listed.certificates.is_empty() {
            let why =
                format!("no entry of the cluster's [authorities] has a key, and ./{DEFAULT_DIR} has none");
            return Err(with_hint(UserError::not_found("found no CA that can issue or revoke").why(why)));
        }
        warn_of_missing_records(&listed, purpose, context);
        let records = listed.certificates.iter().map(record::from_json).collect::<Result<Vec<_>, _>>();
        let records = Vec::from_iter(records.map_err(UserError::failed)?.into_iter().filter(is_wanted));
        let presented = presented(&listed);
        let backing = Backing::Cluster { authority: listed.authority, dir: same_dir };
        Ok(Store { backing, records: merged(&records, &held_back), held_back, presented })
    }

    /// Adds the `presented` certificates of `name`, or else all, to `records`. Their place in the order of issue is unknown.
    pub fn include_presented(&mut self, name: Option<&str>) {
        let all = self.presented.iter().map(|(it, _)| it);
        self.records
            .extend(all.filter(|it| name.is_none_or(|name| it.name.eq_ignore_ascii_case(name))).cloned());
    }

    /// Names the `presented` certificates that are not among `revoked`.
    pub fn warn_of_presented(&self, revoked: &[IssuedCertificate], context: &Context) {
        let left =
            self.presented.iter().filter(|(it, _)| revoked.iter().all(|other| other.serial != it.serial));
        let names = Vec::from_iter(BTreeSet::from_iter(left.map(|(it, _)| it.name.clone())));
        if !names.is_empty() {
            context.out.warn(&format!(
                "warning: only logins have shown valid certificates of {}, and the cluster may lack others; `pontoon pki list` \
                 shows them, and with `--dir DIR` hands over the records of the CA's directory",
                abridged(&names, PEERS_NAMED_MAX, ", ")
            ));
        }
    }

    pub fn source(&self) -> Source {
        match &self.backing {
            Backing::Directory { directory, .. } => {
                Source { directory: Some(directory.path.display().to_string()), authority: None }
            }
            Backing::Cluster { authority, .. } => Source { directory: None, authority: authority.clone() },
        }
    }

    /// Returns whether the cluster keeps the records, and so enforces a revocation at once.
    pub fn is_in_cluster(&self) -> bool {
        !matches!(self.backing, Backing::Directory { is_shared: false, .. })
    }

    /// Returns the default directory for new files.
    pub fn out_dir(&self) -> PathBuf {
        match &self.backing {
            Backing::Directory { directory, .. } => directory.path.clone(),
            Backing::Cluster { dir, .. } => dir.clone().unwrap_or_else(|| PathBuf::from(".")),
        }
    }

    /// Returns the records of the name given to `open`. Fails if there is none.
    pub fn named(&self, name: &str) -> Result<&[IssuedCertificate], UserError> {
        if self.records.is_empty() {
            return Err(UserError::not_found(format!(
                "{} has issued no certificate for {name:?}",
                self.source()
            ))
            .hint("pontoon pki list"));
        }
        Ok(&self.records)
    }

    /// Fails if a directory would sign names for which it has only a daemon's word.
    pub fn check_renewal(&self, record: &IssuedCertificate) -> Result<(), UserError> {
        let Backing::Directory { directory, .. } = &self.backing else { return Ok(()) };
        if record.alternative_names.is_empty() || directory.has_issued(&record.serial) {
            return Ok(());
        }
        let names = String::from_iter(
            record.alternative_names.iter().map(|it| format!(" --san {}", shell_quoted(it))),
        );
        let (name, kind) = (shell_quoted(&record.name), if record.is_gateway { " --gateway" } else { "" });
        Err(UserError::failed(format!(
            "{} has not issued this certificate; nothing was issued",
            self.source()
        ))
        .why("it signs the further names in a record of the cluster only if you state them")
        .hint(format!("pontoon pki issue {name}{kind}{names} --dir {} --out DIR", directory.path.display())))
    }

    pub fn issue(&mut self, request: &CertificateRequest, context: &Context) -> Result<Issued, UserError> {
        if let Backing::Directory { directory, .. } = &mut self.backing {
            let issued = directory.issue(request, now_s())?;
            self.record_in_cluster(std::slice::from_ref(&issued.record), context)?;
            return Ok(issued);
        }
        let IssueReply::Issued { record, pem: HexSecret(pem) } =
            context.slow_call(call::IssueCertificate { request: request.clone() }, TIMEOUT)?;
        let record = record::from_json(&record).map_err(UserError::failed)?;
        handover::warn_unless_copied(self.record_in_directory(std::slice::from_ref(&record)), context);
        let contents = Contents::open(pem.as_bytes(), None)
            .map_err(|why| UserError::failed("the daemon sent an unexpected reply").why(why))?;
        Ok(Issued { record, contents })
    }

    /// Stores records that have a `revoked_at`. Returns the nodes that have not confirmed them.
    pub fn revoke(
        &mut self,
        revoked: &[IssuedCertificate],
        context: &Context,
    ) -> Result<Vec<Unanswered>, UserError> {
        let records = merged(revoked, &self.held_back);
        self.record_in_cluster(&records, context)?;
        let recorded = self.record_in_directory(&records);
        if !self.is_in_cluster() {
            return recorded.map(|()| Vec::new());
        }
        handover::warn_unless_copied(recorded, context);
        match context.slow_call(call::ConfirmRecords, TIMEOUT) {
            // A daemon of an older release does not know the call.
            Err(error) if is_unknown_request(&error) => Ok(Vec::new()),
            Err(error) => {
                Err(UserError { what: format!("the revocation is committed; {}", error.what), ..error })
            }
            Ok(confirmed) => Ok(confirmed.unanswered),
        }
    }

    fn record_in_directory(&mut self, records: &[IssuedCertificate]) -> Result<(), UserError> {
        match &mut self.backing {
            Backing::Directory { directory, .. } => directory.record(records, now_s()),
            Backing::Cluster { dir, .. } => {
                dir.iter().try_for_each(|dir| Directory::open(dir)?.record(records, now_s()))
            }
        }
    }

    fn record_in_cluster(&self, records: &[IssuedCertificate], context: &Context) -> Result<(), UserError> {
        if self.is_in_cluster() {
            let certificates = records.iter().map(record::to_json).collect();
            context.slow_call(call::RecordCertificates { certificates }, TIMEOUT)?;
        }
        Ok(())
    }
}

/// Asks the cluster for its CA and all its records. The result is empty if no daemon answers, and `directory` needs none.
fn list_beside(
    directory: &Directory,
    purpose: Purpose,
    context: &Context,
) -> Result<ClusterCertificates, UserError> {
    let own = Some(hex::encode(directory.authority.id().0));
    match list(None, false, context) {
        Ok(listed) if listed.issuer == own => Ok(listed),
        // A node that is starting may not know the CA yet.
        listed if directory.cluster.is_some() => listed
            .and_then(|_| list(None, true, context))
            .map_err(|error| handover::needs_cluster(directory, error)),
        // A daemon of an older release does not know the call.
        Err(error)
            if context.global.remote.api.is_none()
                && matches!(error.exit, Exit::Unreachable | Exit::Usage) =>
        {
            // An earlier release has left no mark in a directory whose key it gave to the cluster.
            if purpose != Purpose::List && error.exit == Exit::Unreachable && may_be_node(context) {
                let dir = directory.path.display();
                context.out.warn(&format!(
                    "warning: no daemon answers; if a cluster has or had the key of this CA, it misses what is issued or \
                     revoked now, until you run `pontoon pki list --dir {dir}` on a running node"
                ));
            }
            Ok(ClusterCertificates::default())
        }
        listed => listed,
    }
}

/// Returns whether this host is set up to run a daemon, unlike one that only keeps a CA.
fn may_be_node(context: &Context) -> bool {
    context.global.socket != Path::new(CONTROL_SOCKET) || Path::new(DEFAULT_PATH).exists()
}

fn warn_of_missing_records(listed: &ClusterCertificates, purpose: Purpose, context: &Context) {
    if purpose == Purpose::Revoke {
        comparison::warn_if_pending(listed, context);
    }
    if listed.authority.is_none() {
        context.out.warn("warning: the cluster no longer issues, and may have no record of newer certificates; add --dir DIR for the CA's directory");
    }
}

fn presented(known: &ClusterCertificates) -> Vec<(IssuedCertificate, String)> {
    // One whose serial number does not fit a record must not block the other commands.
    known
        .presented
        .iter()
        .filter_map(|it| Some((record::from_json(&it.record).ok()?, it.peer_id.clone())))
        .collect()
}

pub(super) fn list(
    name: Option<&str>,
    confirmed: bool,
    context: &Context,
) -> Result<ClusterCertificates, UserError> {
    Ok(context
        .slow_call(call::ListCertificates { name: name.map(str::to_owned), confirmed }, TIMEOUT)?
        .listed)
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.directory {
            Some(directory) => write!(f, "the CA in the directory {directory}"),
            None => write!(
                f,
                "the cluster's authority {}",
                self.authority.as_deref().unwrap_or("of an earlier revision")
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_name_counts_except_for_a_renewal() {
        let record = IssuedCertificate {
            name: "laptop".into(),
            issuer: [1; 32],
            serial: vec![1],
            alternative_names: vec!["anna".into()],
            is_gateway: false,
            issued_at: 0,
            expires_at: 1,
            revoked_at: None,
        };
        for (name, expected) in [("Laptop", [true; 3]), ("Anna", [true, true, false]), ("ben", [false; 3])] {
            let purposes = [Purpose::List, Purpose::Revoke, Purpose::Issue];
            assert_eq!(purposes.map(|purpose| purpose.concerns(&record, name)), expected, "{name}");
        }
    }
}
