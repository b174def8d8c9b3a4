//! The facts about a peer from which its groups follow. A name or an attribute that was only claimed is left out.

use crate::policy::{Auth, Connection, Gateway, Identity, ManagedUser, SecretKind};
use crate::record::IkeRecord;

/// An authenticated peer. The default is in no group but that of all peers.
#[derive(Clone, Debug, Default)]
pub struct Peer<'a> {
    /// The identity that is compared with the `ids` of groups.
    pub id: Option<&'a Identity>,
    /// A certificate binds the identity, so its type must match too.
    pub is_certified: bool,
    /// From `pontoon user` or from RADIUS.
    pub groups: Vec<&'a str>,
}

impl<'a> Peer<'a> {
    /// Describes the peer of an IKE SA that `connection` admits. `user` is the managed user whose password or
    /// certificate it has shown.
    pub fn of(
        record: &'a IkeRecord,
        user: Option<&'a ManagedUser>,
        connection: &Connection,
        gateway: &Gateway,
    ) -> Peer<'a> {
        let mut groups: Vec<&str> = user.into_iter().flat_map(|it| &it.groups).map(String::as_str).collect();
        let is_proven = match &connection.remote_auth {
            Auth::Certificate(_) | Auth::Tls(_) => true,
            Auth::Psk => has_own_secret(record, SecretKind::Psk, gateway),
            Auth::Eap => user.is_some() || has_own_secret(record, SecretKind::Password, gateway),
            Auth::Radius(_) => {
                let Some(session) = record.session.as_ref().filter(|it| it.groups.verified) else {
                    return Peer::default();
                };
                groups.extend(session.class.iter().filter_map(|class| std::str::from_utf8(class).ok()));
                groups.extend(session.groups.filter_ids.iter().map(String::as_str));
                !connection.is_unverified(&record.peer_id)
            }
        };
        Peer { id: is_proven.then_some(&record.peer_id), is_certified: record.certified.is_some(), groups }
    }
}

/// Returns true if the peer's secret is one for its identity. With `selection = "best"`, a secret that names the gateway
/// admits any identity, including the gateway's.
fn has_own_secret(record: &IkeRecord, kind: SecretKind, gateway: &Gateway) -> bool {
    let mut used = record.secrets.iter().filter(|used| used.kind == kind);
    used.any(|used| gateway.matching.matches(&used.pattern, &record.peer_id))
        && !gateway.matching.is_same(&record.local_id, &record.peer_id)
}
