//! Encoding of managed users, in commands, snapshots and backups (`proto/users.proto`).

use std::net::IpAddr;

use crypto::mschapv2::PasswordHash;
use ipsec::policy::{ManagedUser, UserName};
use ipsec::types::Millis;

use super::{ChangeUser, UserAction, UserSettings};
use crate::codec::{DecodeError, Result, required};
use crate::proto::users as pb;

// The values of `pb::ChangeUser::action`.
const ADD: u32 = 1;
const UPDATE: u32 = 2;
const REMOVE: u32 = 3;

impl From<&ChangeUser> for pb::ChangeUser {
    fn from(it: &ChangeUser) -> Self {
        let (action, password, addresses) = match &it.action {
            UserAction::Add { password, addresses } => (ADD, Some(password), Some(addresses)),
            UserAction::Update { password, addresses } => (UPDATE, password.as_ref(), addresses.as_ref()),
            UserAction::Remove => (REMOVE, None, None),
        };
        pb::ChangeUser {
            name: it.name.to_string(),
            action,
            password_hash: password.map(|password| password.as_bytes().to_vec()),
            addresses: addresses.map(|addresses| encode_addresses(addresses)),
            evict: it.evict,
            at: it.at.0,
            groups: it.settings.groups.clone().map(|names| pb::Groups { names }),
            disabled: it.settings.disabled,
            expiry: it.settings.expires_at.map(|at| pb::Expiry { at: at.map(|at| at.0) }),
        }
    }
}

impl TryFrom<pb::ChangeUser> for ChangeUser {
    type Error = DecodeError;
    fn try_from(it: pb::ChangeUser) -> Result<Self> {
        let password = it.password_hash.map(decode_password).transpose()?;
        let addresses = it.addresses.map(decode_addresses).transpose()?;
        let action = match it.action {
            ADD => UserAction::Add {
                password: required(password, "a password hash")?,
                addresses: required(addresses, "the fixed addresses")?,
            },
            UPDATE => UserAction::Update { password, addresses },
            REMOVE => UserAction::Remove,
            _ => return Err(DecodeError::Unknown),
        };
        let settings = UserSettings {
            groups: it.groups.map(|groups| groups.names),
            disabled: it.disabled,
            expires_at: it.expiry.map(|expiry| expiry.at.map(Millis)),
        };
        Ok(ChangeUser {
            name: UserName::from_stored(it.name),
            action,
            settings,
            evict: it.evict,
            at: Millis(it.at),
        })
    }
}

pub(crate) fn encode_user(it: &ManagedUser) -> pb::User {
    pb::User {
        name: it.name.to_string(),
        password_hash: it.password.as_bytes().to_vec(),
        addresses: Some(encode_addresses(&it.addresses)),
        added_at: it.added_at.0,
        password_set_at: it.password_set_at.0,
        groups: it.groups.clone(),
        disabled: it.disabled,
        expires_at: it.expires_at.map(|at| at.0),
        last_login_at: it.last_login_at.map(|at| at.0),
    }
}

pub(crate) fn decode_user(it: pb::User) -> Result<ManagedUser> {
    Ok(ManagedUser {
        name: UserName::from_stored(it.name),
        password: decode_password(it.password_hash)?,
        addresses: decode_addresses(it.addresses.unwrap_or_default())?,
        added_at: Millis(it.added_at),
        password_set_at: Millis(it.password_set_at),
        groups: it.groups,
        disabled: it.disabled,
        expires_at: it.expires_at.map(Millis),
        last_login_at: it.last_login_at.map(Millis),
    })
}

fn decode_password(octets: Vec<u8>) -> Result<PasswordHash> {
    required(PasswordHash::from_secret(octets.into()), "a password hash")
}

fn encode_addresses(addresses: &[IpAddr]) -> pb::Addresses {
    let octets = |address: &IpAddr| match address {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    pb::Addresses { addresses: addresses.iter().map(octets).collect() }
}

fn decode_addresses(it: pb::Addresses) -> Result<Vec<IpAddr>> {
    let address = |octets: &Vec<u8>| {
        let v4 = <[u8; 4]>::try_from(&octets[..]).map(IpAddr::from);
        required(v4.or_else(|_| <[u8; 16]>::try_from(&octets[..]).map(IpAddr::from)).ok(), "an address")
    };
    it.addresses.iter().map(address).collect()
}
