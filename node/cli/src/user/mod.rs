//! `pontoon user`: adds, changes, disables, removes, imports and lists the managed users (`docs/clients/users.md`).

mod header;
mod import;
pub(super) mod password;
mod sheet;
pub(super) mod text;

use std::io::IsTerminal as _;
use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use crypto::Secret;
use crypto::mschapv2::PasswordHash;
use ipsec::policy::{UserName, check_group_name};
use node_api::error::{Exit, UserError};
use node_api::output::shell_quoted;
use node_api::{Expiry, Unanswered, UserAction, UserChanged, UserSettings, Users};
use node_control::call;
use node_control::call::CLOSE_TUNNEL;
use node_control::wire::HexSecret;
use node_control::wire::UsersPage;
pub(super) use text::unanswered;

use super::{Context, time};

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user; asks for the password at a terminal
    Add(ChangeArgs),
    /// Change a user's password or fixed address; established tunnels stay up
    Passwd(UpdateArgs),
    /// Change a user's groups, expiry, fixed address or password
    Set(UpdateArgs),
    /// Close a user's tunnels, and refuse the user's password and issued certificates
    Disable(NameArgs),
    /// Let a disabled user log in again
    Enable(NameArgs),
    /// Remove a user, revoke the user's certificates and close the user's tunnels
    #[command(visible_alias = "delete", aliases = ["del", "rm"])]
    Remove(NameArgs),
    /// Add the users of a CSV file, all or none
    Import(import::ImportArgs),
    /// List the users with their groups, state, tunnels and last login
    #[command(alias = "ls")]
    List,
}

#[derive(Debug, Args)]
pub struct NameArgs {
    /// The user name, without a Windows domain; letter case does not matter
    #[arg(value_parser = user_name)]
    pub name: UserName,
}

#[derive(Debug, Args)]
pub struct ChangeArgs {
    #[command(flatten)]
    pub user: NameArgs,
    /// A file that contains the password; - is stdin
    #[arg(long, value_name = "F")]
    pub password_file: Option<PathBuf>,
    /// Generate a random password and print it once
    #[arg(long, conflicts_with = "password_file")]
    pub generate: bool,
    /// A fixed inner address from a pool; may be given once for IPv4 and once for IPv6
    #[arg(long, value_name = "IP")]
    pub address: Vec<IpAddr>,
    /// A group of the user; may be repeated, and replaces all earlier groups
    #[arg(long, value_name = "G", value_delimiter = ',', value_parser = group_name)]
    pub group: Vec<String>,
    /// When access ends: after a day (2026-12-31), at a local time ("2026-12-31 18:00"), in 30d, or never
    #[arg(long, value_name = "TIME", value_parser = time::expiry)]
    pub expires: Option<Expiry>,
    /// Proceed despite the named risk: close-tunnel takes the address from the peer that is using it
    #[arg(long, value_name = "NAME", value_parser = [CLOSE_TUNNEL], hide_possible_values = true)]
    pub accept_risk: Vec<String>,
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    #[command(flatten)]
    pub change: ChangeArgs,
    /// Remove the fixed addresses
    #[arg(long, conflicts_with = "address")]
    pub no_address: bool,
    /// Remove the user from all groups
    #[arg(long, conflicts_with = "group")]
    pub no_group: bool,
}

pub fn execute(command: UserCommand, context: &Context) -> Result<Exit, UserError> {
    let revokes = matches!(command, UserCommand::Disable(_) | UserCommand::Remove(_));
    let has_exchanged = revokes && crate::pki::handover::exchange_with_defaults(context);
    let changed = match command {
        UserCommand::Add(change) => {
            if let Some(warning) = name_warning(&change.user.name) {
                context.out.warn(&format!("warning: {warning}"));
            }
            set(UserAction::Add, UpdateArgs { change, no_address: false, no_group: false }, true, context)?
        }
        UserCommand::Passwd(args) => {
            let keeps_password = args.no_address || !args.change.address.is_empty();
            set(UserAction::Update, args, !keeps_password, context)?
        }
        UserCommand::Set(args) => set(UserAction::Update, args, false, context)?,
        UserCommand::Disable(NameArgs { name }) => {
            context.call(call::DisableUser { name: name.to_string() }).map_err(explain_unknown)?
        }
        UserCommand::Enable(NameArgs { name }) => {
            context.call(call::EnableUser { name: name.to_string() }).map_err(explain_unknown)?
        }
        UserCommand::Import(args) => return import::execute(args, context),
        UserCommand::Remove(NameArgs { name }) => context.call(call::ChangeUser {
            action: UserAction::Remove,
            name: name.to_string(),
            password_hash: None,
            addresses: None,
            settings: UserSettings::default(),
            accept_risk: Vec::new(),
        })?,
        UserCommand::List => return list(context),
    };
    // The directory keeps the new revocations for a cluster that is restored from a backup.
    if has_exchanged {
        crate::pki::handover::exchange_with_defaults(context);
    }
    let awaited = awaited(&changed.unanswered, changed.action != UserAction::Add);
    context.finish_change((&changed, &awaited), text::changed, text::changed_rows)
}

/// A change that only adds users has not failed because a running node lacks it.
fn awaited(unanswered: &[Unanswered], may_withdraw: bool) -> Vec<Unanswered> {
    let node = |it: &Unanswered| Unanswered { still_serving: it.still_serving && may_withdraw, ..it.clone() };
    unanswered.iter().map(node).collect()
}

/// Adds or updates a user. With `needs_password`, asks for the password unless an option supplies it.
fn set(
    action: UserAction,
    args: UpdateArgs,
    needs_password: bool,
    context: &Context,
) -> Result<UserChanged, UserError> {
    let UpdateArgs { change, no_address, no_group } = args;
    let ChangeArgs { user: NameArgs { name }, password_file, generate, address, group, expires, accept_risk } =
        change;
    let settings =
        UserSettings { groups: (no_group || !group.is_empty()).then_some(group), disabled: None, expires };
    let addresses = (no_address || !address.is_empty()).then_some(address);
    let generated = generate.then(password::generate);
    let hash = match (&generated, password_file) {
        (Some(password), _) => Some(PasswordHash::of(password)),
        (None, Some(path)) => Some(password::from_file(&path, &context.out)?),
        (None, None) if needs_password => Some(ask(action, &name, context)?),
        (None, None) if addresses.is_some() || !settings.is_empty() => None,
        (None, None) => {
            return Err(UserError::usage("no change was given").hint("add --group, --expires or --address"));
        }
    };
    let password_hash = hash.map(|hash| HexSecret(Secret::from_slice(hash.as_bytes())));
    let request =
        call::ChangeUser { action, name: name.to_string(), password_hash, addresses, settings, accept_risk };
    let timeout = if generate { crate::SECRET_TIMEOUT } else { context.timeout() };
    let changed = context.slow_call(request, timeout).map_err(|error| {
        match error.exit == Exit::TimedOut && generate {
            true => {
                error.hint("pontoon user passwd NAME --generate   (the generated password was not printed)")
            }
            false => explain_unknown(error),
        }
    })?;
    Ok(UserChanged { password: generated, ..changed })
}

/// Asks for the password, unless the command is certain to fail.
fn ask(action: UserAction, name: &UserName, context: &Context) -> Result<PasswordHash, UserError> {
    if !std::io::stdin().is_terminal() {
        return Err(UserError::usage("no password was given, and stdin is not a terminal")
            .hint("add --password-file FILE, or --password-file - to read it from stdin")
            .hint("add --generate to print a random password"));
    }
    match (action, context.call(call::ShowUser { name: name.to_string() })) {
        (UserAction::Add, Ok(_)) => Err(UserError::failed(format!("the user {name} already exists"))
            .hint(format!("pontoon user passwd {}", shell_quoted(name.as_str())))),
        (_, Err(error)) if action != UserAction::Add || error.exit != Exit::NotFound => Err(error),
        _ => password::from_terminal(&context.out),
    }
}

fn list(context: &Context) -> Result<Exit, UserError> {
    context.finish(&all(context)?, text::list, text::list_rows)
}

pub(super) fn all(context: &Context) -> Result<Users, UserError> {
    let (mut client, mut all, mut after) = (context.client()?, Users::default(), None);
    loop {
        let UsersPage { users, next } = client.call(call::ListUsers { after }, context.timeout())?;
        all.users.extend(users);
        if next.is_none() {
            break;
        }
        after = next;
    }
    Ok(all)
}

fn user_name(text: &str) -> Result<UserName, String> {
    UserName::parse(text).map_err(|rule| format!("a user name {rule}"))
}

fn group_name(text: &str) -> Result<String, String> {
    check_group_name(text.trim()).map(|()| text.trim().to_owned())
}

/// Returns a warning about a valid name that is probably a mistake.
fn name_warning(name: &UserName) -> Option<String> {
    let is_list = name.as_str().contains([',', ';']);
    is_list
        .then(|| format!("the name {:?} has a comma or semicolon: it is one user, not a list", name.as_str()))
}

/// Explains the error with which a daemon refuses a call or a field that it does not know.
pub(crate) fn explain_unknown(error: UserError) -> UserError {
    if !node_control::is_unknown_request(&error) {
        return error;
    }
    UserError::usage("the daemon does not support this command or one of its options; nothing was changed")
        .why("it runs an older release")
        .hint("systemctl restart pontoon   (to run the installed release), then pontoon upgrade")
}
