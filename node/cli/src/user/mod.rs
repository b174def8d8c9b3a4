//! `pontoon user`: adds, changes, removes and lists the managed users (`docs/clients/users.md`).

pub(super) mod password;
mod text;

use std::io::IsTerminal as _;
use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use crypto::Secret;
use crypto::mschapv2::PasswordHash;
use ipsec::policy::UserName;
use node_api::error::{Exit, UserError};
use node_api::output::shell_quoted;
use node_api::{UserAction, UserChanged, Users};
use node_control::call;
use node_control::call::CLOSE_TUNNEL;
use node_control::wire::HexSecret;
use node_control::wire::UsersPage;
pub(super) use text::unanswered;

use super::Context;

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user; asks for the password at a terminal
    Add(ChangeArgs),
    /// Change a user's password or fixed address; established tunnels stay up
    Passwd(PasswdArgs),
    /// Remove a user and close the user's tunnels
    Remove(NameArgs),
    /// List the users with their fixed addresses and tunnels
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
    /// Proceed despite the named risk: close-tunnel takes the address from the peer that is using it
    #[arg(long, value_name = "NAME", value_parser = [CLOSE_TUNNEL], hide_possible_values = true)]
    pub accept_risk: Vec<String>,
}

#[derive(Debug, Args)]
pub struct PasswdArgs {
    #[command(flatten)]
    pub change: ChangeArgs,
    /// Remove the fixed addresses
    #[arg(long, conflicts_with = "address")]
    pub no_address: bool,
}

pub fn execute(command: UserCommand, context: &Context) -> Result<Exit, UserError> {
    let changed = match command {
        UserCommand::Add(args) => set(UserAction::Add, args, false, context)?,
        UserCommand::Passwd(args) => set(UserAction::Update, args.change, args.no_address, context)?,
        UserCommand::Remove(NameArgs { name }) => context.call(call::ChangeUser {
            action: UserAction::Remove,
            name: name.to_string(),
            password_hash: None,
            addresses: None,
            accept_risk: Vec::new(),
        })?,
        UserCommand::List => return list(context),
    };
    context.finish(&changed, text::changed, text::changed_rows)
}

/// Adds or updates a user. An update that names only addresses keeps the password.
fn set(
    action: UserAction,
    args: ChangeArgs,
    no_address: bool,
    context: &Context,
) -> Result<UserChanged, UserError> {
    let ChangeArgs { user: NameArgs { name }, password_file, generate, address, accept_risk } = args;
    let addresses = (no_address || !address.is_empty()).then_some(address);
    let generated = generate.then(password::generate);
    let hash = match (&generated, password_file) {
        (Some(password), _) => Some(PasswordHash::of(password)),
        (None, Some(path)) => Some(password::from_file(&path, &context.out)?),
        (None, None) if action == UserAction::Update && addresses.is_some() => None,
        (None, None) => Some(ask(action, &name, context)?),
    };
    let password_hash = hash.map(|hash| HexSecret(Secret::from_slice(hash.as_bytes())));
    let request = call::ChangeUser { action, name: name.to_string(), password_hash, addresses, accept_risk };
    let changed = context.call(request).map_err(|error| match error.exit == Exit::TimedOut && generate {
        true => error.hint("pontoon user passwd NAME --generate   (the generated password was not printed)"),
        false => error,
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
    let (mut client, mut all, mut after) = (context.client()?, Users::default(), None);
    loop {
        let UsersPage { users, next } = client.call(call::ListUsers { after }, context.timeout())?;
        all.users.extend(users);
        if next.is_none() {
            break;
        }
        after = next;
    }
    context.finish(&all, text::list, text::list_rows)
}

fn user_name(text: &str) -> Result<UserName, String> {
    UserName::parse(text).map_err(|rule| format!("a user name {rule}"))
}
