//! `pontoon backup` and `pontoon restore`: write a cluster's configuration, secrets and leases to an encrypted file, and
//! found a new cluster on such a file.

mod file;
mod memory;

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use crypto::Secret;
use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_api::{BackedUp, BackupInfo, Initialized, Restored};
use node_control::call;
use node_control::wire::{BackupContent, HexSecret, RESTORE_PART_LEN};
use node_observe::rfc3339;
use raft_state::{Backup, BackupError};

use super::Context;

/// The default time limit of a reply, which may carry a long history.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The file to write; an earlier backup of that name is replaced
    pub file: PathBuf,
    /// A file that contains the passphrase
    #[arg(long, value_name = "F")]
    pub passphrase_file: PathBuf,
    /// Proceed despite the named risk: stale-backup copies the state of a node that has no quorum
    #[arg(long, value_name = "NAME")]
    pub accept_risk: Vec<String>,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// A file that `pontoon backup` wrote
    pub file: PathBuf,
    /// A file that contains the passphrase
    #[arg(long, value_name = "F")]
    pub passphrase_file: PathBuf,
}

pub fn backup(args: BackupArgs, context: &Context) -> Result<Exit, UserError> {
    let passphrase = file::read_passphrase(&args.passphrase_file)?;
    file::check_replaceable(&args.file)?;
    let call = call::Backup { accept_risk: args.accept_risk };
    let BackupContent { content: HexSecret(content), confirmed } = context.slow_call(call, TIMEOUT)?;
    let backup = describe(&content)?;
    let bytes = file::write(&args.file, &content, passphrase, file::WORK_FACTOR)?;
    let done = BackedUp { file: args.file.display().to_string(), bytes, confirmed, backup };
    context.out.document(&done, backed_up_text, |done| {
        let own =
            [("file", done.file.clone()), ("bytes", bytes.to_string()), ("confirmed", confirmed.to_string())];
        rows(own, &done.backup)
    })?;
    Ok(Exit::Done)
}

pub fn restore(args: &RestoreArgs, context: &Context) -> Result<Exit, UserError> {
    let content = file::read(&args.file, file::read_passphrase(&args.passphrase_file)?)?;
    let backup = describe(&content)?;
    let (mut client, timeout) = (context.client()?, context.global.timeout.unwrap_or(TIMEOUT));
    for part in content.as_bytes().chunks(RESTORE_PART_LEN) {
        client.call(call::RestorePart { content: HexSecret(Secret::from_slice(part)) }, timeout)?;
    }
    let Initialized { cluster, node, id, .. } = client.call(call::Restore, timeout)?;
    context.finish(&Restored { cluster, node, id, backup }, restored_text, |done| {
        rows([("node", done.node.clone()), ("id", id.to_string())], &done.backup)
    })
}

fn describe(content: &Secret) -> Result<BackupInfo, UserError> {
    let unusable = |error: BackupError| {
        let fault = UserError::usage("cannot use the backup; nothing was changed").why(&error);
        if error.is_newer() { fault.hint("install the release that wrote it, or a later one") } else { fault }
    };
    memory::require(Backup::memory(content.as_bytes()).map_err(unusable)?, "decode the backup")?;
    let backup = Backup::decode(content.as_bytes()).map_err(unusable)?;
    Ok(BackupInfo {
        cluster_id: backup.cluster_id.to_string(),
        created_at: rfc3339(UNIX_EPOCH + Duration::from_millis(backup.created_at.0)),
        index: backup.index,
        config_revision: backup.configurations.revision(),
        revisions: backup.configurations.history().count() as u64,
        users: backup.users.len() as u64,
        leases: backup.leases.len() as u64,
        cluster: backup.cluster_name,
    })
}

fn backed_up_text(done: &BackedUp) -> String {
    let BackedUp { file, bytes, confirmed, backup } = done;
    let caveat =
        if *confirmed { "" } else { "No majority has confirmed it: it may lack the latest changes.\n" };
    format!("wrote {file} ({bytes} bytes): cluster {}, {}\n{caveat}", backup.cluster, content_text(backup))
}

fn restored_text(done: &Restored) -> String {
    let Restored { cluster, node, id, backup } = done;
    format!(
        "created the cluster {cluster} with {node} as its first member (id {id})\n\
         restored from the backup of {}: {}\n\
         The backup has no SAs, so clients must reconnect. Power off any node of the old cluster.\n\
         next:  pontoon config show   (changes made after the backup are lost)\n\
         then:  pontoon token create, and pontoon join on the other nodes\n",
        backup.created_at,
        content_text(backup)
    )
}

fn content_text(backup: &BackupInfo) -> String {
    let BackupInfo { config_revision, revisions, users, leases, .. } = backup;
    format!(
        "configuration revision {config_revision}; revisions kept: {revisions}; address leases: {leases}; users: {users}"
    )
}

fn rows(own: impl IntoIterator<Item = (&'static str, String)>, backup: &BackupInfo) -> Rows {
    let shared = [
        ("cluster", backup.cluster.clone()),
        ("created_at", backup.created_at.clone()),
        ("config_revision", backup.config_revision.to_string()),
        ("revisions", backup.revisions.to_string()),
        ("leases", backup.leases.to_string()),
        ("users", backup.users.to_string()),
    ];
    Rows::pairs(own.into_iter().chain(shared).collect())
}
