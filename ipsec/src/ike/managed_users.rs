//! The parts of IKE_AUTH that concern managed users: their passwords, their state and their fixed inner addresses.

use std::net::IpAddr;

use crypto::mschapv2::PasswordHash;

use crate::policy::{Auth, Connection, Identity, LoginName, UserName};
use crate::record::{IkeRecord, UsedSecret};

use super::Context;
use super::diagnosis::{Cause, Reason};

/// The user that an MS-CHAPv2 response names.
pub(super) struct Login {
    pub name: LoginName,
    /// `None` if the user is unknown.
    pub password: Option<PasswordHash>,
    /// Set for a managed user.
    pub managed: Option<UsedSecret>,
}

/// Looks the user up among the managed users, and then in `[secrets]`.
pub(super) fn login(presented: &[u8], local_id: &Identity, ctx: &Context<'_>) -> Login {
    let name = LoginName::of_password(presented, ctx.gateway.matching);
    if let Some(user) = ctx.view.user(name.user()) {
        let managed = Some(UsedSecret::of_user(user));
        return Login { name: LoginName::of_user(user), password: Some(user.password.clone()), managed };
    }
    let password =
        ctx.gateway.password_between(local_id, name.id()).filter(|_| !name.id().data.is_empty()).cloned();
    Login { name, password, managed: None }
}

/// Refuses an authenticated peer whose user is disabled or has expired.
pub(super) fn check_active(record: &IkeRecord, ctx: &Context<'_>) -> Result<(), Reason> {
    match ctx.view.users_of(record).into_iter().find(|user| !user.is_active(ctx.utc)) {
        Some(user) if user.disabled => Err(Cause::UserDisabled.because("the user is disabled")),
        Some(_) => Err(Cause::UserExpired.because("the user has expired")),
        None => Ok(()),
    }
}

/// Returns the fixed addresses of the user of `record` that `connection` can lease. Returns `None` if the user was
/// added or removed, or got another password, after the password was checked.
pub(super) fn fixed_addresses(
    record: &IkeRecord,
    connection: &Connection,
    ctx: &Context<'_>,
) -> Option<Vec<IpAddr>> {
    let Some(name) = record.managed_user() else {
        let is_managed_now = matches!(connection.remote_auth, Auth::Eap)
            && ctx.view.user(&UserName::of_identity(&record.peer_id)).is_some();
        return (!is_managed_now).then(Vec::new);
    };
    let user = ctx.view.user(&name).filter(|user| record.secrets.contains(&UsedSecret::of_user(user)))?;
    Some(
        user.addresses
            .iter()
            .copied()
            .filter(|&address| ctx.gateway.can_lease(connection, address))
            .collect(),
    )
}
