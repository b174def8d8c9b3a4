//! `pontoon user import` in the daemon: adds and updates many users in one log entry.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipsec::policy::{Gateway, UserName};
use ipsec::types::Millis;
use node_api::error::UserError;
use node_api::text::findings;
use node_api::{UserAction, UsersImported};
use node_control::config::blocking;
use node_control::wire::ImportedUser;
use node_control::{ControlResult, Handle, call};
use node_observe::Event;
use raft::state::limits::{USERS_COMMAND_LEN_MAX, USERS_PER_COMMAND_MAX};
use raft::state::{ChangeUser, Command, State, UserAction as Action, UserSettings};

use super::{PasswordConnections, commit, notices, parse_name, unknown_groups, unrecorded_notices, validate};
use crate::daemon::Daemon;

const NOTICES_MAX: usize = 20;

impl Handle<call::ImportUsers> for Daemon {
    async fn handle(&self, call: call::ImportUsers) -> ControlResult<UsersImported> {
        self.member()?;
        let cluster = self.upgraded_cluster("pontoon user").await?;
        let (before, gateway, now) = (cluster.state(), self.gateway.load().clone(), self.clock.utc());
        let checked = gateway.clone();
        let (command, mut done) = blocking(move || prepare(call, &before, &checked, now)).await??;
        self.audit_user_changes(&command).await?;
        (done.closed, done.index) = commit(&cluster, command, None).await?;
        let (added, updated) = (done.added.len(), done.updated.len());
        self.observe.emit(Event::UsersImported { added, updated, closed: done.closed });
        let (after, names) = (cluster.state(), [&done.added[..], &done.updated[..]].concat());
        let names = Vec::from_iter(names.into_iter().map(UserName::from_stored));
        done.notices.extend(unrecorded_notices(&names, &after, &self.observe));
        done.notices.extend(blocking(move || first_notices(&names, &after, &gateway, now)).await?);
        done.unanswered = self.confirm_applied(done.index).await;
        Ok(done)
    }
}

/// Returns the command, and a result with the names that it adds and updates.
fn prepare(
    call::ImportUsers { users, update, accept_risk }: call::ImportUsers,
    state: &State,
    gateway: &Gateway,
    now: Millis,
) -> ControlResult<(Command, UsersImported)> {
    let too_large = || {
        let limits = format!("{USERS_PER_COMMAND_MAX} users and {USERS_COMMAND_LEN_MAX} bytes");
        UserError::usage(format!("one import has at most {limits}; nothing was changed"))
            .hint("split the file")
    };
    // Each text takes two bytes more in the command, which is built last.
    let texts = users.iter().flat_map(|it| it.settings.groups.iter().flatten().chain([&it.name]));
    let len_min: usize = texts.map(|text| text.len() + 2).sum();
    if users.len() > USERS_PER_COMMAND_MAX || len_min > USERS_COMMAND_LEN_MAX {
        return Err(too_large());
    }
    // Each change gets a copy, and this is the only risk that concerns it.
    let accept_risk = Vec::from_iter(accept_risk.into_iter().find(|risk| risk == call::CLOSE_TUNNEL));
    let (connections, mut done, mut changes) =
        (PasswordConnections::of(gateway), UsersImported::default(), Vec::new());
    for ImportedUser { name, password_hash, keep_password, addresses, settings, groups_split_at_spaces } in
        users
    {
        let name = parse_name(&name)?;
        let groups = settings.groups.as_deref().unwrap_or_default();
        let unknown = Vec::from_iter(groups.iter().filter(|it| !gateway.access.has_rule_for(it)).cloned());
        if groups_split_at_spaces && (1..groups.len()).contains(&unknown.len()) {
            return Err(UserError::usage(format!(
                "the groups of {name} may be the words of one name; nothing was changed"
            ))
            .why(format!("spaces separate them, and no access rule names {}", findings(&unknown)))
            .hint("separate groups by commas or semicolons, and write a name without spaces"));
        }
        let (action, list, password_hash) = match state.users().get(&name) {
            Some(_) if update => {
                (UserAction::Update, &mut done.updated, password_hash.filter(|_| !keep_password))
            }
            Some(_) => {
                return Err(UserError::failed(format!(
                    "the user {name} already exists; nothing was changed"
                ))
                .hint("add --update to change existing users"));
            }
            None if password_hash.is_some() => (UserAction::Add, &mut done.added, password_hash),
            None => {
                return Err(UserError::usage(format!(
                    "the new user {name} has no password; nothing was changed"
                ))
                .hint("add --generate to print random passwords"));
            }
        };
        let (name, accept_risk) = (name.to_string(), accept_risk.clone());
        list.push(name.clone());
        let change = call::ChangeUser { action, name, password_hash, addresses, settings, accept_risk };
        changes.push(validate(change, state, &connections, now)?);
    }
    done.notices = unknown_groups(&changes, gateway);
    let changes = owners_first(changes, state);
    let changes = [releases(&changes, state, now), changes].concat();
    if changes.len() > USERS_PER_COMMAND_MAX {
        return Err(too_large().why("one user of each group that exchanges fixed addresses counts twice"));
    }
    let command = Command::ChangeUsers(changes);
    if command.encode().len() > USERS_COMMAND_LEN_MAX { Err(too_large()) } else { Ok((command, done)) }
}

/// Moves the row of a fixed address's owner before the row that takes the address, except within a cycle.
fn owners_first(changes: Vec<ChangeUser>, state: &State) -> Vec<ChangeUser> {
    let mut owners = BTreeMap::new();
    for (row, change) in changes.iter().enumerate() {
        owners.extend(
            state.users().get(&change.name).iter().flat_map(|old| &old.addresses).map(|ip| (*ip, row)),
        );
    }
    let mut pending = Vec::from_iter(changes.into_iter().map(Some));
    let (mut ordered, mut waiting) = (Vec::new(), Vec::new());
    for first in 0..pending.len() {
        waiting.extend(pending[first].take());
        while let Some(last) = waiting.last() {
            let mut rows = new_addresses(last).into_iter().flatten().filter_map(|ip| owners.get(ip));
            match rows.find_map(|row| pending[*row].take()) {
                Some(owner) => waiting.push(owner),
                None => ordered.extend(waiting.pop()),
            }
        }
    }
    ordered
}

fn new_addresses(change: &ChangeUser) -> Option<&Vec<IpAddr>> {
    match &change.action {
        Action::Add { addresses, .. } | Action::Update { addresses: Some(addresses), .. } => Some(addresses),
        _ => None,
    }
}

/// Returns the changes that free the fixed addresses which a row takes before the row of their owner replaces them.
fn releases(changes: &[ChangeUser], state: &State, at: Millis) -> Vec<ChangeUser> {
    let (mut taken, mut releases) = (BTreeSet::new(), Vec::new());
    for change in changes {
        let Some(addresses) = new_addresses(change) else { continue };
        if state
            .users()
            .get(&change.name)
            .is_some_and(|old| old.addresses.iter().any(|ip| taken.contains(ip)))
        {
            let action = Action::Update { password: None, addresses: Some(Vec::new()) };
            releases.push(ChangeUser {
                name: change.name.clone(),
                action,
                settings: UserSettings::default(),
                evict: false,
                at,
            });
        }
        taken.extend(addresses.iter().copied());
    }
    releases
}

fn first_notices(names: &[UserName], state: &State, gateway: &Gateway, now: Millis) -> Vec<String> {
    let connections = PasswordConnections::of(gateway);
    let mut all = names.iter().flat_map(|name| notices(name, state, gateway, &connections, now));
    let mut first: Vec<String> = all.by_ref().take(NOTICES_MAX).collect();
    first.extend(all.next().map(|_| format!("only the first {NOTICES_MAX} notes are shown")));
    first
}
