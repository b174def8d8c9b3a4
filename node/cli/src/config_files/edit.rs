//! `pontoon config edit`: exports the revision in force, opens it in an editor, and applies the result on the condition
//! that no other revision was applied in the meantime.

use std::fs::Permissions;
use std::io::{BufRead, IsTerminal as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use node_api::error::{Exit, UserError, describe_io_error};
use node_api::{ConfigApplied, rows};
use node_config::read_bounded;
use node_config::source::GatewaySource;
use node_control::config::revision_conflict;
use node_pki::files::write_error;
use serde::Serialize;
use tempfile::TempDir;
use tokio::signal::unix::SignalKind;

use super::directory;
use super::export::{Revision, fetch};
use crate::Context;
use crate::config::{CHANGE_TIMEOUT, apply_exact, base_error, diff_text, load, preview, print_applied};
use crate::pki::handover;
use crate::setup::questions::Questions;
use crate::signals::StopSignals;

/// The status that a shell reports after Ctrl-C.
const INTERRUPTED: i32 = 130;

/// A revision, and the directory and main file to which it was written.
struct Export {
    source: GatewaySource,
    dir: PathBuf,
    file: PathBuf,
    /// Whether the editor runs.
    is_open: AtomicBool,
}

/// The output if nothing is applied, with the field names of `ConfigApplied`.
#[derive(Serialize)]
struct Unchanged {
    revision: u64,
    changed: bool,
}

pub fn edit(comment: Option<String>, context: &Context) -> Result<Exit, UserError> {
    let Revision { revision, source, .. } = fetch(context, CHANGE_TIMEOUT)?;
    let source = source.relocated().unwrap_or(source);
    let mut signals = StopSignals::catch()?;
    let mut dir = private_directory()?;
    let (file, _) = directory::write(&source, dir.path())?;
    let export = Arc::new(Export { source, dir: dir.path().to_owned(), file, is_open: false.into() });
    let watched = export.clone();
    std::thread::spawn(move || {
        while let Some(signal) = signals.wait(Duration::MAX) {
            // Ctrl-C in the editor is meant for the editor.
            if signal != SignalKind::interrupt() || !watched.is_open.load(Ordering::Relaxed) {
                watched.exit_interrupted();
            }
        }
    });

    let opened = export.open();
    let is_edited = export.is_edited();
    match opened.and_then(|()| if is_edited { apply(&export, revision, comment, context) } else { Ok(None) })
    {
        Ok(Some(applied)) => print_applied(&applied, context),
        Ok(None) => context.finish(
            &Unchanged { revision, changed: false },
            |_| "nothing was applied\n".to_owned(),
            |it| rows!(it => revision, changed),
        ),
        Err(error) if is_edited => {
            dir.disable_cleanup(true);
            Err(export.kept(error))
        }
        Err(error) => Err(error),
    }
}

impl Export {
    fn open(&self) -> Result<(), UserError> {
        self.is_open.store(true, Ordering::Relaxed);
        let result = run_editor(&self.file);
        self.is_open.store(false, Ordering::Relaxed);
        result
    }

    fn is_edited(&self) -> bool {
        let has = |path: &Path, bytes: &[u8]| read_bounded(path, bytes.len()).is_ok_and(|it| it == bytes);
        !has(&self.file, self.source.toml.as_bytes())
            || self.source.named_files().any(|(name, content)| !has(&self.dir.join(name), content.as_bytes()))
    }

    /// Adds to `error` where the edit stays.
    fn kept(&self, error: UserError) -> UserError {
        let (file, dir) = (self.file.display(), self.dir.display());
        error.hint(format!("find your edit in {file}\nthen delete its secrets:  rm -r {dir}"))
    }

    /// Ends the process. Deletes the secrets, unless the directory has an edit.
    fn exit_interrupted(&self) -> ! {
        if self.is_edited() && self.dir.exists() {
            // After a hang-up there is no terminal to report to.
            let _ = writeln!(std::io::stderr(), "\n{}", self.kept(UserError::failed("interrupted")));
        } else {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
        std::process::exit(INTERRUPTED)
    }
}

/// Checks and applies the edited file. At a terminal, shows the changes first; returns `None` if they are declined.
fn apply(
    export: &Export,
    base: u64,
    comment: Option<String>,
    context: &Context,
) -> Result<Option<ConfigApplied>, UserError> {
    let mut stdin = std::io::stdin().lock();
    let is_terminal = stdin.is_terminal();
    let mut questions = Questions::new(is_terminal.then_some(&mut stdin as &mut dyn BufRead));
    let (source, ca_dirs) = loop {
        match load(&export.file, context) {
            Ok(loaded) => break loaded,
            Err(error) if error.exit != Exit::Usage => return Err(error),
            Err(error) if questions.confirm(&format!("{error}\nEdit it again?"))? != Some(true) => {
                return Err(error);
            }
            Err(_) => export.open()?,
        }
    };
    if is_terminal {
        let diff = preview(&source, true, context)?;
        if diff.revision != base {
            return Err(base_error(revision_conflict(diff.revision, base)));
        }
        if questions.confirm(&format!("{}Apply this edit?", diff_text(&diff)))? != Some(true) {
            return Ok(None);
        }
    }
    let apply = || apply_exact(&source, comment, base, context);
    handover::around_apply(ca_dirs, context, apply).map(Some).map_err(base_error)
}

/// Creates the directory for the export, in memory if possible because it holds secrets.
fn private_directory() -> Result<TempDir, UserError> {
    let create = |parent: PathBuf| {
        let mut builder = tempfile::Builder::new();
        builder.prefix("pontoon-edit-").permissions(Permissions::from_mode(0o700));
        builder.tempdir_in(&parent).map_err(|error| write_error(&parent, &error))
    };
    create("/dev/shm".into()).or_else(|_| create(std::env::temp_dir()))
}

/// Runs `$VISUAL` or `$EDITOR`, which may include arguments, or else the system's editor.
fn run_editor(file: &Path) -> Result<(), UserError> {
    let mut named = ["VISUAL", "EDITOR"].into_iter().filter_map(|name| std::env::var(name).ok());
    let editor = match named.find(|it| !it.trim().is_empty()) {
        Some(editor) => editor,
        None if !std::io::stdin().is_terminal() => {
            return Err(UserError::usage("config edit needs a terminal, or a command in EDITOR")
                .hint("pontoon config export DIR, then pontoon config apply DIR/gateway.toml --base REV"));
        }
        None if Path::new("/usr/bin/editor").exists() => "editor".to_owned(),
        None => "vi".to_owned(),
    };
    let why = match Command::new("/bin/sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(file).status()
    {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => describe_io_error(&error),
    };
    Err(UserError::failed("the editor failed; nothing was changed").why(format!("{editor}: {why}")))
}
