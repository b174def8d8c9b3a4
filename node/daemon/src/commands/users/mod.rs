//! `pontoon user` in the daemon: validates a change against the active configuration, commits it, and lists the users.

mod connections;
mod import;

use std::collections::BTreeSet;

use crypto::mschapv2::PasswordHash;
use ipsec::limits::USER_GROUPS_MAX;
use ipsec::policy::{Gateway, ManagedUser, UserName, check_group_name};
use ipsec::record::Phase;
use ipsec::types::Millis;
use node_api as api;
use node_api::error::{Exit, UserError};
use node_api::output::{counted, shell_quoted};
use node_api::text::abridged;
use node_control::call::CLOSE_TUNNEL;
use node_control::wire::{HexSecret, UsersPage};
use node_control::{ControlResult, Handle, call};
use node_observe::{Event, HealthCode, Observe};
use raft::state::limits::USERS_MAX;
use raft::state::{ChangeUser, Command, Effect, Refusal, State, UserAction, UserSettings};
use raft::{Cluster, ProposeError};

use self::connections::PasswordConnections;
pub(super) use self::connections::other_ways_in;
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
        let users: Vec<api::User> =
            following.map(|user| self.describe_user(user, &state, &connections)).collect();
        let next = users.get(PAGE_USERS - 1).map(|last| last.name.clone());
        Ok(UsersPage { users, next })
    }
}

impl Handle<call::ShowUser> for Daemon {
    async fn handle(&self, call::ShowUser { name }: call::ShowUser) -> ControlResult<api::User> {
        let (state, gateway) = (self.member()?.state(), self.gateway.load().clone());
        let name = parse_name(&name)?;
        let user = state.users().get(&name).ok_or_else(|| unknown_user(&name, &state))?;
        Ok(self.describe_user(user, &state, &PasswordConnections::of(&gateway)))
    }
}

impl Handle<call::ChangeUser> for Daemon {
    async fn handle(&self, call: call::ChangeUser) -> ControlResult<api::UserChanged> {
        self.change_user(call).await
    }
}

impl Handle<call::DisableUser> for Daemon {
    async fn handle(&self, call::DisableUser { name }: call::DisableUser) -> ControlResult<api::UserChanged> {
        self.change_user(set_disabled(name, true)).await
    }
}

impl Handle<call::EnableUser> for Daemon {
    async fn handle(&self, call::EnableUser { name }: call::EnableUser) -> ControlResult<api::UserChanged> {
        self.change_user(set_disabled(name, false)).await
    }
}

impl Daemon {
    async fn change_user(&self, call: call::ChangeUser) -> ControlResult<api::UserChanged> {
        self.member()?;
        let cluster = self.upgraded_cluster("pontoon user").await?;
        let (before, gateway) = (cluster.state(), self.gateway.load().clone());
        let (connections, now) = (PasswordConnections::of(&gateway), self.clock.utc());
        let (action, password_changed) = (call.action, call.password_hash.is_some());
        let change = validate(call, &before, &connections, now)?;
        let name = change.name.clone();
        let mut notices = unknown_groups(std::slice::from_ref(&change), &gateway);
        let what = match (action, change.settings.disabled) {
            (api::UserAction::Add, _) => "user-added",
            (api::UserAction::Update, None) => "user-changed",
            (api::UserAction::Update, Some(true)) => "user-disabled",
            (api::UserAction::Update, Some(false)) => "user-enabled",
            (api::UserAction::Remove, _) => "user-removed",
        };
        let revoked = (action == api::UserAction::Remove).then(|| before.revocations_of(&name, now));
        // From version 3, the removal itself revokes them.
        if let Some(revoked) = revoked.as_ref().filter(|_| !before.has_user_settings()) {
            self.record_certificates(revoked).await?;
        }
        let command = Command::ChangeUser(change);
        self.audit_user_changes(&command).await?;
        let (closed, index) = commit(&cluster, command, Some(&name)).await?;
        self.observe.emit(Event::User { what, user: name.to_string(), closed });
        let (after, old) = (cluster.state(), before.users().get(&name));
        let user = after.users().get(&name).or(old);
        let user =
            user.ok_or_else(|| UserError::failed("the user was added, and removed again at the same time"))?;
        notices.extend(self::notices(&name, &after, &gateway, &connections, now));
        notices.extend(unrecorded_notices(std::slice::from_ref(&name), &after, &self.observe));
        if old.is_none() && after.certificates().of_user(&name).any(|it| it.revoked_at.is_none()) {
            notices.push(format!("{name} already has a certificate, which removing the user would revoke"));
        }
        Ok(api::UserChanged {
            action,
            user: self.describe_user(user, &after, &connections),
            previous: old.map(|old| self.describe_user(old, &before, &connections)),
            password_changed,
            previous_addresses: old.map(|old| old.addresses.clone()).unwrap_or_default(),
            closed,
            revoked: revoked.map(|all| all.iter().map(|it| hex::encode(&it.serial)).collect()),
            index,
            notices,
            unanswered: self.confirm_applied(index).await,
            password: None,
        })
    }

    fn describe_user(
        &self,
        user: &ManagedUser,
        state: &State,
        connections: &PasswordConnections<'_>,
    ) -> api::User {
        let unusable =
            user.addresses.iter().copied().filter(|&address| !connections.lease(&user.name, address));
        api::User {
            name: user.name.to_string(),
            groups: user.groups.clone(),
            state: match (user.disabled, user.is_active(self.clock.utc())) {
                (true, _) => api::UserState::Disabled,
                (false, true) => api::UserState::Active,
                (false, false) => api::UserState::Expired,
            },
            addresses: user.addresses.clone(),
            unusable_addresses: unusable.collect(),
            tunnels: state.records_of_user(&user.name).len() as u64,
            added_at: timestamp(user.added_at.0),
            password_set_at: timestamp(user.password_set_at.0),
            expires_at: user.expires_at.map(|at| timestamp(at.0)),
            last_login_at: user.last_login_at.map(|at| timestamp(at.0)),
        }
    }
}

/// Counts the fixed addresses that their users can lease under `old`, but not under `new`.
pub(super) fn addresses_lost(state: &State, old: &Gateway, new: &Gateway) -> u64 {
    let (old, new) = (PasswordConnections::of(old), PasswordConnections::of(new));
    let lost = state.users().fixed().filter(|&(ip, name)| !new.lease(name, ip) && old.lease(name, ip));
    lost.count() as u64
}

fn set_disabled(name: String, disabled: bool) -> call::ChangeUser {
    let settings = api::UserSettings { disabled: Some(disabled), ..api::UserSettings::default() };
    let action = api::UserAction::Update;
    call::ChangeUser { action, name, password_hash: None, addresses: None, settings, accept_risk: Vec::new() }
}

/// Checks a request against the state and the configuration, and returns its command.
fn validate(
    call: call::ChangeUser,
    state: &State,
    connections: &PasswordConnections<'_>,
    at: Millis,
) -> ControlResult<ChangeUser> {
    let call::ChangeUser { action, name, password_hash, addresses, settings, accept_risk } = call;
    let name = parse_name(&name)?;
    let bad_hash = || UserError::usage("the request has no valid password hash");
    let password = password_hash.map(|HexSecret(it)| PasswordHash::from_secret(it).ok_or_else(bad_hash));
    let password = password.transpose()?;
    match (action, state.users().get(&name)) {
        (api::UserAction::Add, Some(_)) => return Err(existing_user(&name)),
        (api::UserAction::Update | api::UserAction::Remove, None) => return Err(unknown_user(&name, state)),
        _ => {}
    }
    let addresses = addresses.map(|addresses| connections.check(&name, addresses)).transpose()?;
    let action = match action {
        api::UserAction::Add => UserAction::Add {
            password: password.ok_or_else(bad_hash)?,
            addresses: addresses.unwrap_or_default(),
        },
        api::UserAction::Update => UserAction::Update { password, addresses },
        api::UserAction::Remove => UserAction::Remove,
    };
    let settings = UserSettings {
        groups: settings.groups.map(sorted_groups).transpose()?,
        disabled: settings.disabled,
        expires_at: settings.expires.map(|expiry| match expiry {
            api::Expiry::Never => None,
            api::Expiry::AtMs(ms) => Some(Millis(ms.min(api::sessions::NO_END))),
        }),
    };
    Ok(ChangeUser { name, action, settings, evict: accept_risk.iter().any(|risk| risk == CLOSE_TUNNEL), at })
}

fn sorted_groups(mut groups: Vec<String>) -> ControlResult<Vec<String>> {
    groups.iter().try_for_each(|group| check_group_name(group)).map_err(UserError::usage)?;
    groups.sort_by_cached_key(|group| group.to_ascii_lowercase());
    groups.dedup_by(|one, other| one.eq_ignore_ascii_case(other));
    if groups.len() > USER_GROUPS_MAX {
        return Err(UserError::usage(format!("a user is in at most {USER_GROUPS_MAX} groups")));
    }
    Ok(groups)
}

/// Returns the number of closed IKE SAs and the log index. `name` is the user, if the command has only one.
async fn commit(cluster: &Cluster, command: Command, name: Option<&UserName>) -> ControlResult<(u64, u64)> {
    let committed = cluster.propose(command).await.map_err(|error| match (error, name) {
        (ProposeError::Refused(Refusal::UnknownUser), Some(name)) => unknown_user(name, &cluster.state()),
        (ProposeError::Refused(Refusal::UserExists), Some(name)) => existing_user(name),
        (ProposeError::Refused(refusal), _) => refusal_error(refusal, &cluster.state()),
        (other, _) => proposal_error(other),
    })?;
    Ok((if let Effect::Closed(closed) = committed.effect { closed } else { 0 }, committed.index))
}

/// Returns a notice of the groups in `changes` that no access rule names, if there are any.
fn unknown_groups(changes: &[ChangeUser], gateway: &Gateway) -> Vec<String> {
    let groups: BTreeSet<&String> =
        changes.iter().flat_map(|it| it.settings.groups.iter().flatten()).collect();
    let unknown: Vec<String> =
        groups.into_iter().filter(|it| !gateway.access.has_rule_for(it)).cloned().collect();
    let noun = if unknown.len() == 1 { "group" } else { "groups" };
    let notice = format!("no access rule names the {noun} {}", abridged(&unknown, USER_GROUPS_MAX, ", "));
    if unknown.is_empty() { Vec::new() } else { vec![notice] }
}

/// Returns what health says of missing records, if one of `names` loses access now or later.
fn unrecorded_notices(names: &[UserName], state: &State, observe: &Observe) -> Vec<String> {
    let ends = |name: &UserName| state.users().get(name).is_none_or(|user| user.end().is_some());
    let codes =
        [HealthCode::CertificatesUncompared, HealthCode::CertificatesUnrecorded].map(HealthCode::name);
    let raised =
        observe.health().into_iter().filter(|it| codes.contains(&&*it.code) && names.iter().any(ends));
    raised.map(|it| format!("{}:  pontoon pki list --dir DIR; pontoon pki revoke NAME", it.text)).collect()
}

/// Returns the facts that could make a change surprising. `state` includes the change.
fn notices(
    name: &UserName,
    state: &State,
    gateway: &Gateway,
    connections: &PasswordConnections<'_>,
    now: Millis,
) -> Vec<String> {
    let (user, identity, mut notices) = (state.users().get(name), name.identity(), Vec::new());
    if gateway.password(&identity).is_some() {
        notices.push(match user {
            None => format!("an entry of [secrets] matches {name}, who can now log in with its password"),
            Some(_) => format!(
                "an entry of [secrets] also matches {name}; its password is not accepted for this user"
            ),
        });
    }
    if user.is_none_or(|user| user.end().is_some()) {
        for (connection, credential) in other_ways_in(gateway, name.as_str()) {
            notices.push(format!("connection {connection} still admits {name} with {credential}"));
        }
        for peer in [identity.clone(), identity.unverified()] {
            let others = state.records_of_peer(&peer).filter(|record| record.phase == Phase::Established);
            let others =
                others.filter(|it| it.managed_user().is_none() && state.certificates().of_sa(it).is_none());
            let others = others.count() as u64;
            if others > 0 {
                let (tunnels, peer) = (counted(others, "tunnel"), peer.to_string());
                let quoted = shell_quoted(&peer);
                notices.push(format!(
                    "{peer} still has {tunnels} with other credentials:  pontoon terminate --peer {quoted}"
                ));
            }
        }
    }
    if user.is_some_and(|user| user.is_active(now))
        && !connections.admit(name)
        && state.certificates().of_user(name).next().is_none()
    {
        notices.push(format!("no connection with auth = \"eap-mschapv2\" admits {name} yet"));
    }
    notices
}

fn parse_name(text: &str) -> ControlResult<UserName> {
    UserName::parse(text).map_err(|rule| UserError::usage(format!("a user name {rule}")))
}

fn unknown_user(name: &UserName, state: &State) -> UserError {
    let error = UserError::not_found(format!("there is no user {name}"));
    match state.certificates().of_user(name).find(|certificate| certificate.revoked_at.is_none()) {
        Some(certificate) => error
            .why("the cluster has issued a certificate for this name, which still admits it")
            .hint(format!("pontoon pki revoke {}", certificate.name)),
        None => error.hint("pontoon user list   (the entries of [secrets] are changed in gateway.toml)"),
    }
}

fn existing_user(name: &UserName) -> UserError {
    UserError::failed(format!("the user {name} already exists; nothing was changed"))
        .hint("pontoon user passwd NAME, or pontoon user set NAME   (they change a user)")
}

fn refusal_error(refusal: Refusal, state: &State) -> UserError {
    match refusal {
        Refusal::VersionTooLow { needs, .. } => {
            UserError::failed(format!("this change requires cluster version {needs}; nothing was changed"))
                .hint("pontoon upgrade")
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
