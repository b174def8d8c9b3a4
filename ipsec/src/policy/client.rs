//! Predicts how the gateway treats a client that logs in under a name, so that a profile can be written for it.

use std::mem::discriminant;
use std::net::{IpAddr, Ipv4Addr};

use crypto::Secret;
use crypto::mschapv2::PasswordHash;

use super::selection::{Claimed, Claims};
use super::{Auth, Connection, Gateway, IdKind, IdPattern, Identity, IkeProposal, LoginName, Matching};

/// The identities with which a connection admits a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentities {
    /// The identity that the client sends in IDi.
    pub claimed: Identity,
    /// The identity that the gateway authenticates. With EAP, it is the user name.
    pub authenticated: Identity,
}

impl Gateway {
    /// Returns `None` if `connection` does not admit the client `name`. A certificate is assumed to have that name as an
    /// alternative name and as its common name.
    pub fn client_identities(&self, connection: &Connection, name: &str) -> Option<ClientIdentities> {
        let id = Identity::parse(name);
        let authenticated = match &connection.remote_auth {
            Auth::Psk => return connection.admits(&id).then(|| same(id)),
            Auth::Certificate(_) if connection.admits_certified(&id) => return Some(same(id)),
            Auth::Certificate(_) => return connection.client_by_subject(name),
            Auth::Eap => LoginName::of_password(name.as_bytes(), self.matching).into_id(),
            Auth::Radius(_) | Auth::Tls(_) => LoginName::of_eap(name.as_bytes(), self.matching).into_id(),
        };
        let claimed = match self.matching {
            Matching::Best if !connection.remote_id.matches(self.matching, &id) => {
                // `remote.id` alone selects by IDi, and says nothing about which users it is meant for.
                connection.criteria.eap_id.as_ref()?;
                connection.remote_id.0.iter().find_map(|pattern| self.matching.identity(pattern))?
            }
            _ => id,
        };
        connection.admits(&authenticated).then_some(ClientIdentities { claimed, authenticated })
    }

    /// Returns the password that `[secrets]` has for a client.
    pub fn client_password(
        &self,
        connection: &Connection,
        client: &ClientIdentities,
    ) -> Option<&PasswordHash> {
        self.password_between(&connection.local_id, &client.authenticated)
    }

    pub fn client_key(&self, connection: &Connection, client: &ClientIdentities) -> Option<&Secret> {
        self.psk_between(&connection.local_id, &client.authenticated)
    }

    /// Returns another connection with the same method that the gateway tries first for this client, from any address.
    pub fn tried_before(
        &self,
        connection: &Connection,
        client: &ClientIdentities,
        suite: IkeProposal,
    ) -> Option<&Connection> {
        let method = match connection.remote_auth.is_eap() {
            true => Claimed::EapUser(&client.authenticated),
            false => Claimed::Auth,
        };
        let (address, id_r) = (IpAddr::V4(Ipv4Addr::UNSPECIFIED), Some(&connection.local_id));
        let local = connection.service_addresses(self).first().copied().unwrap_or(address);
        let order = self.candidates(&Claims { address, local, suite, id_i: &client.claimed, id_r, method });
        let place = order.iter().position(|other| other.name == connection.name)?;
        let mut earlier = order.into_iter().take(place);
        earlier.find(|other| discriminant(&other.remote_auth) == discriminant(&connection.remote_auth))
    }
}

impl Connection {
    /// Like `Gateway::client_identities`, for a client that sends its certificate's subject. `name` is that subject, or
    /// its common name.
    pub fn client_by_subject(&self, name: &str) -> Option<ClientIdentities> {
        let subject = IdPattern(if name.contains('=') { name.to_owned() } else { format!("CN={name}") });
        let subject = Matching::Best.identity(&subject).filter(|id| id.kind == IdKind::Dn)?;
        self.admits_certified(&subject).then(|| same(subject))
    }

    fn admits_certified(&self, id: &Identity) -> bool {
        let is_subject_text = id.kind != IdKind::Dn && id.data.contains(&b'=');
        !is_subject_text && self.admits(id) && self.admits_type(id)
    }
}

fn same(id: Identity) -> ClientIdentities {
    ClientIdentities { claimed: id.clone(), authenticated: id }
}
