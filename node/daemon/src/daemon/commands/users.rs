//! `pontoon user` in the daemon: validates a change against the active configuration, commits it, and lists the users.

use std::net::IpAddr;

use crypto::mschapv2::PasswordHash;
use ipsec::policy::{Auth, Connection, Gateway, ManagedUser, UserName};
use node_api as api;
use node_api::error::{Exit, UserError};
use node_control::call::CLOSE_TUNNEL;
use node_control::wire::UsersPage;
use node_control::{ControlResult, Handle, call};
use node_observe::Event;
use raft::ProposeError;
use raft::state::limits::USERS_MAX;
use raft::state::{ChangeUser, Command, Effect, Refusal, State, UserAction};

use super::timestamp;
use crate::cluster::propose::proposal_error;
use crate::daemon::Daemon;

/// Users in one reply to `call::ListUsers`.
const PAGE_USERS: usize = 1_000;

impl Handle<call::ListUsers> for Daemon {
    async fn handle(&self, call::ListUsers { after }: call::ListUsers) -> ControlResult<UsersPage> {
        let (state, gateway) = (self.member()?.state(), self.gateway.load().clone());
        let connections = PasswordConnections::of(&gateway);
        let following = state.users().after(after.map(UserName::from_stored)).take(PAGE_USERS);
        let users: Vec<api::User> = following.map(|user| describe(user, &state, &connections)).collect();
        let next = users.get(PAGE_USERS - 1).map(|last| last.name.clone());
        Ok(UsersPage { users, next })
    }
}

impl Handle<call::ShowUser> for Daemon {
    async fn handle(&self, call::ShowUser { name }: call::ShowUser) -> ControlResult<api::User> {
        let (state, gateway) = (self.member()?.state(), self.gateway.load().clone());
        let name = parse_name(&name)?;
        let user = state.users().get(&name).ok_or_else(|| unknown_user(&name))?;
        Ok(describe(user, &state, &PasswordConnections::of(&gateway)))
    }
}

impl Handle<call::ChangeUser> for Daemon {
    async fn handle(&self, call: call::ChangeUser) -> ControlResult<api::UserChanged> {
        let call::ChangeUser { action, name, password_hash, addresses, accept_risk } = call;
        self.member()?;
        let name = parse_name(&name)?;
        let bad_hash = || UserError::usage("the request has no valid password hash");
        let password =
            password_hash.map(|it| PasswordHash::from_secret(it.0).ok_or_else(bad_hash)).transpose()?;
        let cluster = self.upgraded_cluster("pontoon user").await?;
        let (before, gateway) = (cluster.state(), self.gateway.load().clone());
        let connections = PasswordConnections::of(&gateway);
        let old = before.users().get(&name);
        match (action, old) {
            (api::UserAction::Add, Some(_)) => {
                return Err(refusal_error(Refusal::UserExists, &name, &before));
            }
            (api::UserAction::Update | api::UserAction::Remove, None) => return Err(unknown_user(&name)),
            _ => {}
        }
        let addresses = addresses.map(|addresses| connections.check(&name, addresses)).transpose()?;
        let password_changed = password.is_some();
        let change = ChangeUser {
            name: name.clone(),
            action: match action {
                api::UserAction::Add => UserAction::Add {
                    password: password.ok_or_else(bad_hash)?,
                    addresses: addresses.unwrap_or_default(),
                },
                api::UserAction::Update => UserAction::Update { password, addresses },
                api::UserAction::Remove => UserAction::Remove,
            },
            settings: raft::state::UserSettings::default(),
            evict: accept_risk.iter().any(|risk| risk == CLOSE_TUNNEL),
            at: self.clock.utc(),
        };
        let committed = cluster.propose(Command::ChangeUser(change)).await.map_err(|error| match error {
            ProposeError::Refused(refusal) => refusal_error(refusal, &name, &cluster.state()),
            other => proposal_error(other),
        })?;
        let closed = if let Effect::Closed(closed) = committed.effect { closed } else { 0 };
        let what = match action {
            api::UserAction::Add => "user-added",
            api::UserAction::Update => "user-changed",
            api::UserAction::Remove => "user-removed",
        };
        self.observe.emit(Event::User { what, user: name.to_string(), closed });
        let after = cluster.state();
        let user = after.users().get(&name).or(old);
        let user =
            user.ok_or_else(|| UserError::failed("the user was added, and removed again at the same time"))?;
        Ok(api::UserChanged {
            action,
            user: describe(user, &after, &connections),
            password_changed,
            previous_addresses: old.map(|old| old.addresses.clone()).unwrap_or_default(),
            closed,
            index: committed.index,
            notices: connections.notices(&name, action),
            unanswered: self.confirm_applied(committed.index).await?,
            password: None,
        })
    }
}

/// Counts the fixed addresses that their users can lease under `old`, but not under `new`.
pub(super) fn addresses_lost(state: &State, old: &Gateway, new: &Gateway) -> u64 {
    let (old, new) = (PasswordConnections::of(old), PasswordConnections::of(new));
    let lost = state.users().fixed().filter(|&(ip, name)| !new.lease(name, ip) && old.lease(name, ip));
    lost.count() as u64
}

/// The connections of a configuration that use EAP-MSCHAPv2.
struct PasswordConnections<'a> {
    gateway: &'a Gateway,
    connections: Vec<&'a Connection>,
}

impl<'a> PasswordConnections<'a> {
    fn of(gateway: &'a Gateway) -> PasswordConnections<'a> {
        let connections =
            gateway.connections.iter().filter(|it| matches!(it.remote_auth, Auth::Eap)).collect();
        PasswordConnections { gateway, connections }
    }

    /// Returns true if a connection that admits the user can lease `address`.
    fn lease(&self, name: &UserName, address: IpAddr) -> bool {
        self.connections.iter().any(|it| self.gateway.can_lease(it, address) && it.admits_user(name))
    }

    /// Validates new fixed addresses, and returns them in the order in which they are stored.
    fn check(&self, name: &UserName, mut addresses: Vec<IpAddr>) -> ControlResult<Vec<IpAddr>> {
        addresses.sort();
        if !matches!(addresses[..], [] | [_] | [IpAddr::V4(_), IpAddr::V6(_)]) {
            return Err(UserError::usage("a user has at most one fixed IPv4 and one fixed IPv6 address"));
        }
        let Some(address) = addresses.iter().find(|&&address| !self.lease(name, address)) else {
            return Ok(addresses);
        };
        let own = self.connections.iter().filter(|connection| connection.admits_user(name));
        let pools = own.flat_map(|connection| self.gateway.pools_of(connection));
        let ranges = pools.flat_map(|pool| pool.leasable(address.is_ipv4()));
        let mut ranges: Vec<String> =
            ranges.map(|range| format!("{} to {}", range.first, range.last)).collect();
        ranges.sort();
        ranges.dedup();
        let why = match ranges.is_empty() {
            true => {
                "no eap-mschapv2 connection that admits the user has a pool of this address family".to_owned()
            }
            false => format!("the user's connections lease {}", ranges.join(", ")),
        };
        Err(UserError::usage(format!("{address} is not in a pool of {name}; nothing was changed"))
            .why(why)
            .hint("pontoon config show"))
    }

    /// Returns the facts about the configuration that could make a change surprising.
    fn notices(&self, name: &UserName, action: api::UserAction) -> Vec<String> {
        let is_removed = action == api::UserAction::Remove;
        let mut notices = Vec::new();
        if !is_removed && !self.connections.iter().any(|connection| connection.admits_user(name)) {
            notices.push(format!("no connection with auth = \"eap-mschapv2\" admits {name} yet"));
        }
        if self.gateway.password(&name.identity()).is_some() {
            notices.push(match is_removed {
                true => format!("an entry of [secrets] matches {name}, who can now log in with its password"),
                false => format!(
                    "an entry of [secrets] also matches {name}; its password is not accepted for this user"
                ),
            });
        }
        notices
    }
}

fn describe(user: &ManagedUser, state: &State, connections: &PasswordConnections<'_>) -> api::User {
    let unusable = user.addresses.iter().copied().filter(|&address| !connections.lease(&user.name, address));
    api::User {
        name: user.name.to_string(),
        addresses: user.addresses.clone(),
        unusable_addresses: unusable.collect(),
        tunnels: state.records_of_user(&user.name).len() as u64,
        added_at: timestamp(user.added_at.0),
        password_set_at: timestamp(user.password_set_at.0),
    }
}

fn parse_name(text: &str) -> ControlResult<UserName> {
    UserName::parse(text).map_err(|rule| UserError::usage(format!("a user name {rule}")))
}

fn unknown_user(name: &UserName) -> UserError {
    UserError::not_found(format!("there is no user {name}"))
        .hint("pontoon user list   (the entries of [secrets] are changed in gateway.toml)")
}

fn refusal_error(refusal: Refusal, name: &UserName, state: &State) -> UserError {
    match refusal {
        Refusal::UnknownUser => unknown_user(name),
        Refusal::UserExists => {
            UserError::failed(format!("the user {name} already exists; nothing was changed"))
                .hint("pontoon user passwd NAME   (changes the password or the fixed address)")
        }
        Refusal::TooManyUsers => {
            UserError::failed(format!("the cluster has reached its limit of {USERS_MAX} users"))
        }
        Refusal::AddressFixed { address } => {
            let owner = state.users().owner_of(address).map_or("another user", |owner| owner.name.as_str());
            UserError::failed(format!("{address} is the fixed address of {owner}; nothing was changed"))
                .hint("pontoon user list")
        }
        Refusal::AddressLeased { address } => {
            let holder =
                state.lease(address).map_or("another peer".to_owned(), |lease| lease.peer.to_string());
            UserError::new(Exit::Dangerous, format!("{address} is in use by {holder}; nothing was changed"))
                .hint("choose another address")
                .hint(format!("add --accept-risk {CLOSE_TUNNEL} to close that tunnel"))
        }
        other => proposal_error(ProposeError::Refused(other)),
    }
}
