//! `pontoon config`: the replicated gateway configuration. `apply` and `diff` read the file and the files that it
//! references in the CLI process; the daemon receives only their contents.

use std::cell::Cell;
use std::cmp::Reverse;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use ipsec::policy::Dialect;
use node_api::error::{Exit, UserError};
use node_api::output::{Format, Rows, agreeing, counted, or_dash};
use node_api::{
    ConfigApplied, ConfigChange, ConfigDiff, ConfigHistory, ConfigImpact, ConfigOrigin, ConfigRevision,
    ConfigShown, FileShown, Timing, rows,
};
use node_config::GatewaySource;
use node_control::call;
use node_control::config::{discards_settings, is_revision_conflict, revision_conflict};
use node_control::{Request, is_unknown_request};

use super::pki::handover::{self, CaDirs};
use super::setup::questions::Questions;
use super::{Context, config_files};

/// The default timeout of `diff`, `apply` and `rollback`: long enough for the daemon to name the nodes that do not
/// confirm the largest configuration.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Changes that `apply` and `rollback` list in their text output.
const CHANGES_LISTED_MAX: usize = 100;

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show the current configuration, with secrets as fingerprints
    Show {
        /// Show this revision instead
        #[arg(long, value_name = "REV")]
        revision: Option<u64>,
    },
    /// Show what applying a file would change
    Diff {
        /// A gateway.toml, a swanctl.conf or an ipsec.conf
        file: PathBuf,
    },
    /// Apply a file on all nodes
    Apply {
        /// A gateway.toml, a swanctl.conf or an ipsec.conf
        file: PathBuf,
        /// Comment to store with the revision
        #[arg(long, value_name = "TEXT")]
        comment: Option<String>,
        /// The revision on which the file is based; exit with 6 if another one is in force
        #[arg(long, value_name = "REV", conflicts_with = "if_revision")]
        base: Option<u64>,
        /// Like --base, but exit with 1
        #[arg(long, value_name = "REV")]
        if_revision: Option<u64>,
        /// Proceed despite the named risk: older-certificate installs the file's certificate although it has been renewed
        #[arg(long, value_name = "NAME", value_parser = [call::OLDER_CERTIFICATE], hide_possible_values = true)]
        accept_risk: Vec<String>,
    },
    /// Edit the current configuration with $VISUAL or $EDITOR; exit with 6 if it changes meanwhile
    Edit {
        /// Comment to store with the revision
        #[arg(long, value_name = "TEXT")]
        comment: Option<String>,
    },
    /// Replace only the gateway's certificate and key in the current configuration
    Certificate(config_files::CertificateArgs),
    /// List revisions, newest first
    History,
    /// Reapply an older revision as a new one
    Rollback {
        /// The revision number, as listed by `config history`
        revision: u64,
        /// Proceed despite the named risk: older-certificate installs the revision's certificate although it has been renewed
        #[arg(long, value_name = "NAME", value_parser = [call::OLDER_CERTIFICATE], hide_possible_values = true)]
        accept_risk: Vec<String>,
    },
    /// Translate a swanctl.conf or an ipsec.conf to a gateway.toml; needs no daemon
    Import {
        /// A swanctl.conf or an ipsec.conf
        file: PathBuf,
        /// The directory for gateway.toml and its files; no existing file is replaced
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Write the current configuration with its files and secrets, ready for `config apply`
    Export {
        /// The directory for gateway.toml and its files; no existing file is replaced
        dir: PathBuf,
    },
}

pub fn execute(command: ConfigCommand, context: &Context) -> Result<Exit, UserError> {
    match command {
        ConfigCommand::Show { revision } => {
            context.finish(&context.call(call::ConfigShow { revision })?, show, show_rows)
        }
        ConfigCommand::Diff { file } => {
            let (source, _) = load(&file, context)?;
            let diff = context.slow_call(diff_call(&source), CHANGE_TIMEOUT)?;
            context.finish(&diff, diff_text, |diff| change_rows(&diff.changes))
        }
        ConfigCommand::Apply { file, comment, base, if_revision, accept_risk } => {
            let (source, ca_dirs) = load(&file, context)?;
            let (if_revision, mut exact) = (base.or(if_revision), !accept_risk.is_empty());
            if if_revision.is_none() && context.has_terminal() && context.out.format == Format::Table {
                exact = confirm_if_outdated(&source, exact, context)?;
            }
            let apply = || send(&source, comment, (if_revision, exact, if_revision.is_some()), context);
            match handover::around_apply(ca_dirs, context, apply) {
                Err(error) if base.is_some() => Err(base_error(error)),
                result => print_applied(&result?, context),
            }
        }
        ConfigCommand::Edit { comment } => config_files::edit(comment, context),
        ConfigCommand::Certificate(args) => config_files::certificate(&args, context),
        ConfigCommand::Import { file, out } => config_files::import(&file, &out, context),
        ConfigCommand::Export { dir } => config_files::export(&dir, context),
        ConfigCommand::History => {
            let history = context.call(call::ConfigHistory)?;
            context.finish(&history, history_text, |history| history_rows(&history.revisions))
        }
        ConfigCommand::Rollback { revision, accept_risk } => {
            let call =
                |is_known| call::ConfigRollback { revision, exact: is_known && !accept_risk.is_empty() };
            let applied = call_any_release(call, context)?;
            print_applied(&applied, context)
        }
    }
}

/// Asks before a file that may be outdated undoes a later revision, or changes settings so that anyone gains access.
/// Returns whether to install its certificates although they have been renewed, as `exact` says without a question.
fn confirm_if_outdated(source: &GatewaySource, exact: bool, context: &Context) -> Result<bool, UserError> {
    let diff = preview(source, exact, context)?;
    let older = diff.older_certificates.join(", ");
    if !older.is_empty()
        && asks(&format!("{older} is older than the certificate in force. Go back to it? [y/N]"))?
    {
        return confirm_if_outdated(source, true, context);
    }
    let widens = discards_settings(&diff.changes) && diff.access.iter().any(|it| !it.gains.is_empty());
    let is_old = |it: &ConfigChange| it.new.is_none() && it.added.as_ref().is_some_and(|it| it.or_earlier);
    let harm = match diff.changes.iter().filter_map(|change| change.undoes).min() {
        _ if !exact && !diff.returning_certificates.is_empty() => {
            format!("brings back {}, which had been renewed", diff.returning_certificates.join(", "))
        }
        Some(revision) => format!("undoes changes that were made in revision {revision} or later"),
        None if widens => "changes settings in force and widens access".to_owned(),
        None if diff.changes.iter().any(is_old) => {
            "removes settings that are older than the stored revisions".to_owned()
        }
        None => return Ok(exact),
    };
    let question = format!("{}This {harm}. Apply it? [y/N]", diff_text(&diff));
    if !asks(&question)? {
        return Err(UserError::new(Exit::Dangerous, "nothing was changed")
            .hint("pontoon config edit   (starts from the revision in force)"));
    }
    // The answer holds only for the changes that were shown.
    let current = context.call(call::Status)?.config_revision;
    if current != diff.revision {
        return Err(base_error(revision_conflict(current, diff.revision)));
    }
    Ok(exact)
}

fn asks(question: &str) -> Result<bool, UserError> {
    let is_yes = |answer: &str| Ok(matches!(answer.to_ascii_lowercase().as_str(), "y" | "yes"));
    Ok(Questions::new(Some(&mut std::io::stdin().lock())).offer(question, is_yes)? == Some(true))
}

/// Returns what applying `source` would change.
pub fn preview(source: &GatewaySource, exact: bool, context: &Context) -> Result<ConfigDiff, UserError> {
    call_any_release(|is_known| call::ConfigDiff { exact: is_known && exact, ..diff_call(source) }, context)
}

pub fn diff_call(source: &GatewaySource) -> call::ConfigDiff {
    call::ConfigDiff { source: source.clone().into(), exact: false }
}

/// Applies a change of the revision `base` as it is, even if it brings back an older certificate.
pub fn apply_exact(
    source: &GatewaySource,
    comment: Option<String>,
    base: u64,
    context: &Context,
) -> Result<ConfigApplied, UserError> {
    send(source, comment, (Some(base), true, false), context)
}

fn send(
    source: &GatewaySource,
    comment: Option<String>,
    (if_revision, exact, is_file): (Option<u64>, bool, bool),
    context: &Context,
) -> Result<ConfigApplied, UserError> {
    let call = |is_known| call::ConfigApply {
        source: source.clone().into(),
        comment: comment.clone(),
        if_revision,
        exact: is_known && exact,
        is_file: is_known && is_file,
    };
    call_any_release(call, context)
}

/// `call` is told whether the daemon knows `exact` and `is_file`. One of an older release takes every source as it is.
fn call_any_release<R: Request>(
    call: impl Fn(bool) -> R,
    context: &Context,
) -> Result<R::Response, UserError> {
    match context.slow_call(call(true), CHANGE_TIMEOUT) {
        Err(error) if is_unknown_request(&error) => context.slow_call(call(false), CHANGE_TIMEOUT),
        result => result,
    }
}

pub fn print_applied(applied: &ConfigApplied, context: &Context) -> Result<Exit, UserError> {
    // The rows have no place for them, and a script may discard the text.
    let is_shown =
        context.out.format == Format::Json || context.out.format != Format::Tsv && is_stdout_stderr();
    if !is_shown && !applied.notices.is_empty() {
        context.out.warn(&notes(&applied.notices));
    }
    context.finish_change((applied, &[]), applied_text, |applied| change_rows(&applied.changes))
}

/// Returns whether both streams lead to one terminal, pipe or file.
fn is_stdout_stderr() -> bool {
    let identity = |path| std::fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    identity("/dev/stdout").is_some_and(|it| Some(it) == identity("/dev/stderr"))
}

/// Gives a revision conflict the exit code of `--base`. The daemon reports that of `--if-revision`.
pub fn base_error(error: UserError) -> UserError {
    if is_revision_conflict(&error) { UserError { exit: Exit::Dangerous, ..error } } else { error }
}

/// Returns the dialect in which the cluster stores new revisions.
fn dialect(context: &Context) -> Result<Dialect, UserError> {
    match context.call(call::ClusterVersion) {
        Ok(version) => Ok(Dialect::of_cluster_version(version)),
        // A daemon of an older release does not know the call.
        Err(error) if error.exit == Exit::Usage => Ok(Dialect::V1),
        Err(error) => Err(error),
    }
}

/// Reads and validates a file. Prints diagnostics to stderr and fails if there is an error. Also returns the
/// directories of its CAs.
pub fn load(path: &Path, context: &Context) -> Result<(GatewaySource, CaDirs), UserError> {
    let of_cluster = dialect(context);
    // Errors in the file are reported even without a daemon.
    let dialect = *of_cluster.as_ref().unwrap_or(&Dialect::LATEST);
    let lacks_addresses = Cell::new(false);
    let service = || {
        let Ok(status) = context.call(call::Status) else { return Default::default() };
        lacks_addresses.set(status.witness && status.outside_addresses.is_empty());
        (status.service_addresses, status.outside_addresses)
    };
    let mut loaded = GatewaySource::load_for(path, dialect, service)?;
    if lacks_addresses.get() {
        return Err(UserError::failed(
            "this witness does not know the gateways' addresses; nothing was changed",
        )
        .why("they decide how strongSwan's files are read")
        .hint("run the command on a gateway"));
    }
    // An expired certificate that is in force, or was renewed since, must not keep a change from removing access. From
    // this dialect on, all daemons refuse any other.
    loaded.excuse_expiry(|source| {
        let preview = || context.slow_call(diff_call(source), CHANGE_TIMEOUT);
        dialect >= Dialect::V6 && preview().is_ok_and(|diff| diff.conflicts.is_empty())
    });
    let report = &loaded.report;
    if report.has_errors() || !(context.out.quiet || report.diagnostics.is_empty()) {
        context.out.warn(&report.render(context.out.colour_errors));
    }
    if report.has_errors() {
        let error = UserError::usage(format!("{}: {}. Nothing was changed.", report.name, report.summary()));
        if dialect < Dialect::LATEST
            && GatewaySource::load_for(path, Dialect::LATEST, service)?.gateway.is_some()
        {
            return Err(error.why("the file needs a newer cluster version").hint("pontoon upgrade"));
        }
        return Err(error);
    }
    // A daemon of an earlier release would store the marker of a dialect that it does not know.
    of_cluster?;
    if loaded.gateway.as_ref().and_then(node_config::path_rules::rules_of).is_some() {
        // A daemon that would keep the lenient rules says so. One of an earlier release has no notices: it would store
        // the mark unannounced, and refuse peers after its upgrade.
        let preview = diff_call(&loaded.source);
        if !context.slow_call(preview, CHANGE_TIMEOUT)?.notices.is_empty() {
            loaded.source.mark_path_rules();
        }
    }
    let ca_dirs = CaDirs::of(path, &loaded.source, loaded.gateway.as_ref());
    Ok((loaded.source, ca_dirs))
}

pub fn show(shown: &ConfigShown) -> String {
    let Timing { profile, heartbeat_ms, election_ms: [least, most], probe_ms, suspect_ms, lease_ms, adapt } =
        &shown.timing;
    let bound = if *adapt { "at least " } else { "" };
    let mut text = match &shown.current {
        None => "# nothing has been applied yet:  pontoon config apply gateway.toml\n".to_owned(),
        Some(about) => format!("# {}\n", about_line(about)),
    };
    if !shown.confirmed {
        text.push_str("# possibly out of date: not confirmed by a majority\n");
    }
    for FileShown { name, octets, fingerprint } in &shown.files {
        text.push_str(&format!(
            "# file {name:?}: {}, fingerprint {fingerprint}\n",
            agreeing(octets, "byte", "bytes")
        ));
    }
    text.push_str(&format!(
        "# timing of this node, profile {profile}: heartbeat {heartbeat_ms} ms, election {least}-{most} ms, \
         probe {probe_ms} ms, suspect {bound}{suspect_ms} ms, lease {bound}{lease_ms} ms\n"
    ));
    if shown.current.is_some() {
        text.push('\n');
        text.push_str(&shown.toml);
    }
    text
}

pub fn diff_text(diff: &ConfigDiff) -> String {
    let against = match diff.revision {
        0 => "nothing has been applied yet".to_owned(),
        revision => format!("against revision {revision}"),
    };
    let refused: String = diff.conflicts.iter().map(|text| format!("cannot be enforced {text}\n")).collect();
    let impact =
        impact_text(diff.impact) + &super::access::changes_text(&diff.access) + &notes(&diff.notices);
    format!("{}{}: {against}\n{impact}{refused}", changes(&diff.changes), change_count(diff.changes.len()))
}

pub fn applied_text(applied: &ConfigApplied) -> String {
    let revision = &applied.revision;
    let origin = revision.rollback_of.map(|old| format!(", a copy of revision {old}")).unwrap_or_default();
    let undo = match applied.previous {
        0 => "undo:  apply another file\n".to_owned(),
        previous => format!("undo:  pontoon config rollback {previous}\n"),
    };
    let notices = notes(&applied.notices);
    if !applied.changed {
        return format!(
            "no change: revision {} stays active on all live nodes\n{notices}",
            revision.revision
        );
    }
    let mut listed: Vec<&ConfigChange> = applied.changes.iter().collect();
    if listed.len() > CHANGES_LISTED_MAX {
        // A short list must still show that another administrator's recent change is undone.
        listed.sort_by_key(|change| Reverse(change.added.map(|added| added.revision)));
        listed.truncate(CHANGES_LISTED_MAX);
    }
    let more = match applied.changes.len() - listed.len() {
        0 => String::new(),
        n => format!("... and {n} more, which -o json and -o tsv list\n"),
    };
    format!(
        "{}{more}{}: revision {} is active on all live nodes{origin}\n{}{notices}{undo}",
        changes(listed),
        if applied.changes.is_empty() {
            "no setting changed".into()
        } else {
            change_count(applied.changes.len())
        },
        revision.revision,
        impact_text(applied.impact)
    )
}

fn notes(notices: &[String]) -> String {
    notices.iter().map(|notice| format!("note:  {notice}\n")).collect()
}

fn impact_text(impact: Option<ConfigImpact>) -> String {
    let Some(impact) = impact else { return String::new() };
    let children = match impact.children_ended {
        0 => String::new(),
        n => format!(" and {} of other tunnels", counted(n, "Child SA")),
    };
    let fixed = match impact.fixed_addresses_lost {
        0 => String::new(),
        n => format!("fixed addresses that their users can no longer lease: {n}; see pontoon user list\n"),
    };
    let translated = match impact.tunnels_with_changed_snat {
        0 => String::new(),
        n => format!("; ends the connections in {}", counted(n, "tunnel")),
    };
    format!(
        "closes {}{children}{translated}; keeps {} authenticated with a replaced secret\n{fixed}",
        counted(impact.tunnels_ended, "tunnel"),
        counted(impact.tunnels_with_replaced_secret, "tunnel")
    )
}

pub fn history_text(history: &ConfigHistory) -> String {
    if history.revisions.is_empty() {
        return "nothing has been applied yet\n".to_owned();
    }
    let mut table = Rows::new(&["revision>", "applied", "by", "comment"]);
    for about in &history.revisions {
        let comment = remarks(about);
        table.push(vec![about.revision.to_string(), about.applied_at.clone(), about.node.clone(), comment]);
    }
    table.table()
}

fn about_line(about: &ConfigRevision) -> String {
    let line = format!("revision {}, applied {} on {}", about.revision, about.applied_at, about.node);
    match remarks(about).as_str() {
        "" => line,
        remarks => format!("{line}: {remarks}"),
    }
}

/// Returns a revision's comment, and which earlier one it equals. Both a rollback and `apply` can make such a copy.
fn remarks(about: &ConfigRevision) -> String {
    let comment = about.comment.iter().map(|it| it.escape_debug().to_string());
    let copy = about.rollback_of.map(|old| format!("a copy of revision {old}"));
    Vec::from_iter(comment.chain(copy)).join("; ")
}

fn changes<'a>(changes: impl IntoIterator<Item = &'a ConfigChange>) -> String {
    let line = |ConfigChange { key, old, new, added, undoes }: &ConfigChange| {
        let origin = |verb: &str| match added {
            Some(ConfigOrigin { revision, or_earlier }) => {
                format!("    # {verb} revision {revision}{}", if *or_earlier { " or earlier" } else { "" })
            }
            None => String::new(),
        };
        match (old, new) {
            (None, Some(new)) => match undoes {
                Some(revision) => format!("+ {key} = {new}    # was removed by revision {revision}\n"),
                None => format!("+ {key} = {new}\n"),
            },
            (Some(old), None) => format!("- {key} = {old}{}\n", origin("added by")),
            _ => format!("~ {key} = {} -> {}{}\n", or_dash(old), or_dash(new), origin("was set by")),
        }
    };
    changes.into_iter().map(line).collect()
}

fn change_count(changes: usize) -> String {
    match changes {
        0 => "no change".to_owned(),
        n => counted(n as u64, "change"),
    }
}

fn change_rows(changes: &[ConfigChange]) -> Rows {
    // The values are TOML, with quoted strings.
    rows!(for it in changes => key, old, new).verbatim()
}

fn history_rows(revisions: &[ConfigRevision]) -> Rows {
    rows!(for it in revisions =>
        revision, applied_at, node, rollback_of, comment = it.comment.as_deref().unwrap_or_default()
    )
}

fn show_rows(shown: &ConfigShown) -> Rows {
    rows!(for it in &shown.files => file = it.name, octets, fingerprint)
}
