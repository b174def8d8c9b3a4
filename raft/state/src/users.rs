//! The managed users (`docs/clients/users.md`), from cluster version 2.
//!
//! The entry that removes or disables a user, or that fixes an address which another peer holds, also closes the affected
//! IKE SAs, and `logins` refuses an IKE SA that was decided before that entry. Neither depends on the owner of a segment.
//! Any other change touches the user's IKE SAs, so that their owners read the new groups and expiry.
//!
//! Invariants: a fixed address belongs to one user; an established IKE SA that holds a fixed address belongs to that
//! user (I9); the user of an established IKE SA exists.

mod codec;
mod logins;

use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

pub(super) use codec::{decode_user, encode_user};
use crypto::mschapv2::PasswordHash;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ipsec::limits::{USER_GROUPS_MAX, USER_NAME_LEN_MAX};
use ipsec::policy::{ManagedUser, UserName, check_group_name};
use ipsec::record::{CloseReason, IkeRecord, Phase};
use ipsec::types::{Millis, Spi};

use super::State;
use super::limits::{USERS_MAX, USERS_PER_COMMAND_MAX};
use super::members::ensure;
use super::outcome::{Effect, Refusal, Touched};
use super::upload::Hashed;

/// The first cluster version with `UserSettings` and last logins, and in which issued certificates belong to users.
pub const USER_SETTINGS_VERSION: u32 = 3;

/// A command that changes one user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeUser {
    pub name: UserName,
    pub action: UserAction,
    pub settings: UserSettings,
    /// Closes the IKE SA of another peer that holds a new fixed address, instead of refusing the command.
    pub evict: bool,
    /// UTC.
    pub at: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserAction {
    Add {
        password: PasswordHash,
        addresses: Vec<IpAddr>,
    },
    /// `None` keeps the present value.
    Update {
        password: Option<PasswordHash>,
        addresses: Option<Vec<IpAddr>>,
    },
    Remove,
}

/// New values for fields of `ManagedUser`. `None` keeps the present one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserSettings {
    pub groups: Option<Vec<String>>,
    pub disabled: Option<bool>,
    pub expires_at: Option<Option<Millis>>,
}

#[derive(Clone, Debug, Default)]
pub struct Users {
    pub(super) by_name: OrdMap<UserName, Arc<Hashed<ManagedUser>>>,
    by_address: OrdMap<IpAddr, Arc<UserName>>,
}

impl Users {
    pub fn get(&self, name: &UserName) -> Option<&ManagedUser> {
        self.by_name.get(name).map(|stored| &stored.value)
    }

    pub fn is_fixed(&self, address: IpAddr) -> bool {
        self.by_address.contains_key(&address)
    }

    /// Returns the user whose fixed address this is.
    pub fn owner_of(&self, address: IpAddr) -> Option<&ManagedUser> {
        self.get(self.by_address.get(&address)?)
    }

    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Returns the fixed addresses in order, each with its user.
    pub fn fixed(&self) -> impl Iterator<Item = (IpAddr, &UserName)> {
        self.by_address.iter().map(|(&address, name)| (address, &**name))
    }

    /// Returns the addresses that are fixed in only one of `self` and `before`. Skips the parts that they share.
    pub(super) fn fixed_changes_since(&self, before: &Users) -> Vec<IpAddr> {
        let changes = before.by_address.diff(&self.by_address).filter_map(|change| match change {
            DiffItem::Add(&address, _) | DiffItem::Remove(&address, _) => Some(address),
            DiffItem::Update { .. } => None,
        });
        changes.collect()
    }

    /// Returns the users in the order of their names: all, or those that follow `name`.
    pub fn after(&self, name: Option<UserName>) -> impl Iterator<Item = &ManagedUser> {
        let start = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_name.range::<_, UserName>((start, Bound::Unbounded)).map(|(_, stored)| &stored.value)
    }

    /// Adds a user, from a command, a snapshot or a backup. A refusal may leave `self` partly changed.
    pub(super) fn insert(&mut self, user: ManagedUser) -> Result<(), Refusal> {
        if !(1..=USER_NAME_LEN_MAX).contains(&user.name.as_str().len())
            || !matches!(user.addresses[..], [] | [_] | [IpAddr::V4(_), IpAddr::V6(_)])
            || user.groups.len() > USER_GROUPS_MAX
            || user.groups.iter().any(|group| check_group_name(group).is_err())
        {
            return Err(Refusal::BadUser);
        }
        let stored = Hashed::new(user);
        if self.by_name.insert(stored.value.name.clone(), stored.clone()).is_some() {
            return Err(Refusal::UserExists);
        }
        if self.len() > USERS_MAX {
            return Err(Refusal::TooManyUsers);
        }
        for &address in &stored.value.addresses {
            if self.by_address.insert(address, Arc::new(stored.value.name.clone())).is_some() {
                return Err(Refusal::AddressFixed { address });
            }
        }
        Ok(())
    }

    fn remove(&mut self, name: &UserName) -> Result<ManagedUser, Refusal> {
        let stored = self.by_name.remove(name).ok_or(Refusal::UnknownUser)?;
        for address in &stored.value.addresses {
            assert!(self.by_address.remove(address).is_some(), "each fixed address is indexed");
        }
        Ok(stored.value.clone())
    }

    fn may_hold_addresses(&self, record: &IkeRecord) -> bool {
        let mut owners = record.inner_addresses.iter().filter_map(|&address| self.owner_of(address));
        owners.all(|owner| record.managed_user().as_ref() == Some(&owner.name))
    }

    /// Checks the invariants that concern `record`.
    pub(super) fn check(&self, record: &IkeRecord) -> Result<(), &'static str> {
        if record.phase != Phase::Established {
            return Ok(());
        }
        ensure(
            record.managed_user().is_none_or(|name| self.get(&name).is_some()),
            "an SA of a removed user",
        )?;
        ensure(self.may_hold_addresses(record), "an SA with the fixed address of another user")
    }
}

impl State {
    pub fn users(&self) -> &Users {
        &self.users
    }

    pub(super) fn change_users(&mut self, changes: &[ChangeUser]) -> Result<(Effect, Vec<Touched>), Refusal> {
        if changes.len() > USERS_PER_COMMAND_MAX {
            return Err(Refusal::TooLarge);
        }
        let (mut closed, mut touched) = (0, vec![Touched::Users]);
        for change in changes {
            let (own, evicted) = (self.records_of_user(&change.name), self.change_user(change)?);
            let ending = match self.users.get(&change.name) {
                Some(user) => user.end().filter(|&(at, _)| at <= change.at).map(|(_, why)| why),
                None => {
                    if self.has_user_settings() && self.revoke_certificates(&change.name, change.at) {
                        touched.push(Touched::Certificates);
                    }
                    Some(CloseReason::UserRemoved)
                }
            };
            touched.extend(own.iter().chain(&evicted).copied().map(Touched::Ike));
            let own = own.into_iter().filter(|spi| !evicted.contains(spi)).collect();
            for (spis, why) in [(own, ending), (evicted, Some(CloseReason::AddressFixed))] {
                if let Some(why) = why.filter(|_| !spis.is_empty()) {
                    closed += spis.len() as u64;
                    self.close(&spis, why);
                }
            }
        }
        Ok((Effect::Closed(closed), touched))
    }

    /// Changes the table. Returns the IKE SAs that hold one of the user's fixed addresses, and must close.
    fn change_user(&mut self, change: &ChangeUser) -> Result<Vec<Spi>, Refusal> {
        let ChangeUser { name, action, settings, evict, at } = change.clone();
        let mut user = match action {
            UserAction::Add { password, addresses } => {
                ManagedUser { addresses, ..ManagedUser::new(name, password, at) }
            }
            UserAction::Update { password, addresses } => {
                let old = self.users.remove(&name)?;
                ManagedUser {
                    password_set_at: if password.is_some() { at } else { old.password_set_at },
                    password: password.unwrap_or(old.password),
                    addresses: addresses.unwrap_or(old.addresses),
                    ..old
                }
            }
            UserAction::Remove => return self.users.remove(&name).map(|_| Vec::new()),
        };
        user.groups = settings.groups.unwrap_or(user.groups);
        user.disabled = settings.disabled.unwrap_or(user.disabled);
        user.expires_at = settings.expires_at.unwrap_or(user.expires_at);
        self.users.insert(user.clone())?;
        let mut evicted = Vec::new();
        for address in user.addresses {
            let holder = self.leases.holder(address).and_then(|spi| self.sas.get(spi));
            match holder.filter(|holder| self.users.check(holder).is_err()) {
                Some(holder) if evict => evicted.push(holder.spi),
                Some(_) => return Err(Refusal::AddressLeased { address }),
                None => {}
            }
        }
        evicted.dedup();
        Ok(evicted)
    }
}
