//! `pontoon user import`: sends the users of a CSV file to the daemon in one call.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use crypto::Secret;
use crypto::mschapv2::PasswordHash;
use node_api::error::{Exit, UserError, describe_io_error};
use node_api::output::{Rows, counted};
use node_api::text::abridged;
use node_api::{UsersImported, rows, table};
use node_control::call::{self, CLOSE_TUNNEL};
use node_control::is_unknown_request;
use node_control::wire::{HexSecret, ImportedUser};

use super::sheet::Sheet;
use super::{explain_unknown, password, unanswered};
use crate::Context;

const FILE_LEN_MAX: usize = 16 << 20;
/// Errors or warnings that are printed. The others are counted.
const SHOWN_MAX: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// A CSV file whose header names its columns: name, and any of password, groups, expires, address and state; - is
    /// stdin
    pub file: PathBuf,
    /// Change the users that already exist, instead of refusing the file
    #[arg(long)]
    pub update: bool,
    /// Generate a password for each new user without one, and print it once
    #[arg(long)]
    pub generate: bool,
    /// Skip the column with this heading; may be repeated
    #[arg(long, value_name = "NAME")]
    pub ignore_column: Vec<String>,
    /// Proceed despite the named risk: close-tunnel takes an address from the peer that is using it
    #[arg(long, value_name = "NAME", value_parser = [CLOSE_TUNNEL], hide_possible_values = true)]
    pub accept_risk: Vec<String>,
}

pub fn execute(args: ImportArgs, context: &Context) -> Result<Exit, UserError> {
    let ImportArgs { file, update, generate, ignore_column, accept_risk } = args;
    let unusable = |why: String| {
        UserError::usage(format!("cannot import {}; nothing was changed", file.display())).why(why)
    };
    let Sheet { mut users, warnings, errors } =
        Sheet::read(read(&file).map_err(unusable)?.as_bytes(), &ignore_column).map_err(unusable)?;
    if !errors.is_empty() {
        return Err(unusable(abridged(&errors, SHOWN_MAX, "\n")));
    }
    if !warnings.is_empty() {
        context.out.warn(&format!("warning: {}", abridged(&warnings, SHOWN_MAX, "\nwarning: ")));
    }
    let mut passwords = BTreeMap::new();
    for user in users.iter_mut().filter(|user| generate && user.password_hash.is_none()) {
        let password = password::generate();
        user.password_hash = Some(HexSecret(Secret::from_slice(PasswordHash::of(&password).as_bytes())));
        user.keep_password = true;
        passwords.insert(user.name.clone(), password);
    }
    let send = |users: Vec<ImportedUser>| {
        context.slow_call(call::ImportUsers { users, update, accept_risk: accept_risk.clone() }, TIMEOUT)
    };
    let done = match send(users.clone()) {
        Err(error) if is_unknown_request(&error) && users.iter().any(|it| it.groups_split_at_spaces) => {
            context.out.warn("warning: the daemon's release reads each word in a cell of groups as a group");
            send(users.into_iter().map(|it| ImportedUser { groups_split_at_spaces: false, ..it }).collect())
        }
        done => done,
    };
    let done = done.map_err(|error| match error.exit == Exit::TimedOut && generate {
        true => error.hint("pontoon user list   (the generated passwords were not printed)"),
        false => explain_unknown(error),
    })?;
    let passwords = done.added.iter().filter_map(|name| passwords.remove_entry(name)).collect();
    let done = UsersImported { passwords, ..done };
    let awaited = super::awaited(&done.unanswered, !done.updated.is_empty());
    context.finish_change((&done, &awaited), text, rows)
}

fn read(file: &Path) -> Result<Secret, String> {
    if file != Path::new("-") {
        return node_config::read_bounded(file, FILE_LEN_MAX).map(Secret::from);
    }
    let mut bytes = Vec::new();
    match std::io::stdin().take(FILE_LEN_MAX as u64 + 1).read_to_end(&mut bytes) {
        Ok(..=FILE_LEN_MAX) => Ok(bytes.into()),
        Ok(_) => Err(format!("the input exceeds {FILE_LEN_MAX} bytes")),
        Err(error) => Err(describe_io_error(&error)),
    }
}

fn text(done: &UsersImported) -> String {
    let (added, closed) = (counted(done.added.len() as u64, "user"), counted(done.closed, "tunnel"));
    let mut text = format!("added {added}, updated {} and closed {closed}\n", done.updated.len());
    if !done.passwords.is_empty() {
        let table =
            table!(for (name, it) in &done.passwords => "user" = name, "password (not shown again)" = it);
        text += &table.table();
    }
    text.extend(done.notices.iter().map(|notice| format!("note:  {notice}\n")));
    text + &unanswered(&done.unanswered)
}

fn rows(done: &UsersImported) -> Rows {
    let all = done.added.iter().map(|it| (it, "add")).chain(done.updated.iter().map(|it| (it, "update")));
    rows!(for it, action in all => action = action, name = it, password = done.passwords.get(it))
}
