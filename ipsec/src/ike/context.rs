//! What the engine reads from its caller: the time, the configuration and the replicated state.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crypto::rng::Rng;

use super::{CookieSecrets, LogLoad, NodeAddress, Quotas};
use crate::policy::{Auth, Gateway, GatewayId, Identity, ManagedUser, Pool, SecretKind, UserName};
use crate::record::{IkeRecord, Tombstone};
use crate::throttle::Throttle;
use crate::types::{ChildSpi, Millis, Spi};

/// Read-only access to the replicated state and to the datapath's activity times.
pub trait View {
    fn record(&self, spi: Spi) -> Option<Arc<IkeRecord>>;
    /// Returns the tombstone of a deleted IKE SA.
    fn tombstone(&self, spi: Spi) -> Option<Arc<Tombstone>>;
    /// Returns all IKE SAs of the engine's segment.
    fn records(&self) -> Vec<Arc<IkeRecord>>;
    /// Returns the IKE SA of the Child SA with this inbound SPI.
    fn ike_of(&self, child: ChildSpi) -> Option<Spi>;
    /// Returns the IKE SAs of this connection and peer identity, in all segments and phases. It includes every
    /// identity that `is_same`; `Context::sas_of_peer` keeps those with the same credential.
    fn of_peer(&self, connection: &str, peer: &Identity) -> Vec<Arc<IkeRecord>>;
    /// Like `of_peer` for the connection and peer of `record`, but returns at most `max`, and only those whose IKE messages or
    /// ESP packets go to `endpoint`, if that is given. They follow the SPI of `record`, so each login gets others.
    fn some_of_peer(
        &self,
        record: &IkeRecord,
        endpoint: Option<SocketAddr>,
        max: usize,
    ) -> Vec<Arc<IkeRecord>>;
    /// Returns the number of records that `is_login`, with the connection and the exact peer identity of `record`.
    fn logins(&self, record: &IkeRecord) -> u32;
    /// Returns true if all members can apply `Step::RequireLogins`, which needs cluster version 6.
    fn can_require_logins(&self) -> bool;
    /// Returns the IKE SAs of this connection with any peer, in all segments and phases.
    fn of_connection(&self, connection: &str) -> Vec<Arc<IkeRecord>>;
    /// Returns true if a live or recently deleted IKE SA has this SPI. Late messages must not reach a different SA.
    fn ike_spi_taken(&self, spi: Spi) -> bool;
    /// Returns true if a Child SA has this inbound SPI, or an outstanding request offers it.
    fn child_spi_taken(&self, spi: ChildSpi) -> bool;
    /// Returns true if the IKE SA's keys predate the last discontinuity, and so may have been used in a history that
    /// the log has lost. Constant for the life of the SA and of the engine.
    fn is_stale_ike(&self, spi: Spi) -> bool;
    /// Like `is_stale_ike`, for the Child SA with this inbound SPI, even after a new IKE SA has inherited it.
    fn is_stale_child(&self, spi: ChildSpi) -> bool;
    /// Returns true if the last request on this stale IKE SA was made after the last discontinuity, by any owner.
    fn has_requested_since_discontinuity(&self, spi: Spi) -> bool;
    /// Picks an address of `pool` for `peer`: its previous one if possible, else `requested` if free, else any free one
    /// of that family.
    fn free_address(
        &self,
        pool: &Pool,
        peer: &Identity,
        requested: Option<IpAddr>,
        v4: bool,
    ) -> Option<IpAddr>;
    /// Returns true if the pool of this inner address has few free ones.
    fn has_few_free_addresses(&self, _address: IpAddr) -> bool {
        false
    }
    /// Returns the IKE SA that holds this inner address.
    fn holder(&self, address: IpAddr) -> Option<Arc<IkeRecord>>;
    /// Returns true if a connection other than the named one has learned a route to `address`. A default route does not count.
    fn is_learned_elsewhere(&self, _address: IpAddr, _connection: &str) -> bool {
        false
    }
    fn user(&self, name: &UserName) -> Option<&ManagedUser>;
    /// Returns the managed users as whom the peer has authenticated: with a password, or with a certificate that the
    /// cluster issued for their names.
    fn users_of(&self, record: &IkeRecord) -> Vec<&ManagedUser>;
    fn cookie_secrets(&self) -> CookieSecrets;
    /// Returns when this Child SA last received a packet, on the caller's monotonic clock.
    fn last_inbound(&self, child: ChildSpi) -> Option<Millis>;
    /// Like `last_inbound`, for packets to the peer.
    fn last_outbound(&self, child: ChildSpi) -> Option<Millis>;
    /// Returns true if this Child SA is known to have carried traffic shortly before the handover.
    fn was_active(&self, _child: ChildSpi) -> bool {
        false
    }
    /// Returns the public addresses of all nodes, in the same order on each. Empty if the nodes share their addresses.
    fn node_addresses(&self) -> Vec<NodeAddress> {
        Vec::new()
    }
    /// Returns true if this node lacks a service address that the cluster has, and so serves segments only in an emergency.
    fn is_unfit(&self) -> bool {
        false
    }
    /// Returns true if all members can store an address update of ours, which needs cluster version 3.
    fn supports_address_updates(&self) -> bool {
        true
    }
    /// Returns how many Child SAs a record may have, in any phase.
    fn children_max(&self) -> usize {
        crate::limits::CHILDREN_PER_IKE_SA
    }
    /// Returns the UTC time by which certificates are checked, if that is not `Context::utc`.
    fn certificate_time(&self) -> Option<Millis> {
        None
    }
    /// Returns true if ESP must be UDP-encapsulated because of a 1:1 NAT, which public addresses hide from NAT detection.
    fn forces_encapsulation(&self) -> bool {
        false
    }
    /// Returns where the administrator redirects the peer of this IKE SA or, for `None`, a peer not yet identified.
    fn redirect_of(&self, _record: Option<&IkeRecord>) -> Option<GatewayId> {
        None
    }
    /// Returns the node's count of password attempts, or `None` if they are not limited.
    fn throttle(&self) -> Option<&Throttle>;
    /// Returns the node's quotas for unauthenticated peers, or `None` if they are not limited.
    fn quotas(&self) -> Option<&Quotas>;
    fn log_load(&self) -> LogLoad {
        LogLoad::Unbatched
    }
    /// Returns when the newest configuration was applied (UTC).
    fn configured_at(&self) -> Option<Millis> {
        None
    }
    /// Returns false if the cluster has committed a configuration later than `revision`, or none at all.
    fn is_newest(&self, _revision: u64) -> bool {
        true
    }
}

/// The environment that the caller passes to each call.
pub struct Context<'a> {
    /// Monotonic time, used for all timers.
    pub now: Millis,
    /// UTC time, used only in records.
    pub utc: Millis,
    pub rng: &'a mut dyn Rng,
    pub gateway: &'a Gateway,
    pub view: &'a dyn View,
}

impl Context<'_> {
    /// Returns the UTC time by which certificates are checked.
    pub(super) fn certificate_time(&self) -> Millis {
        self.view.certificate_time().unwrap_or(self.utc)
    }

    /// Returns `certificate_time` in Unix seconds.
    pub(super) fn certificate_time_s(&self) -> i64 {
        i64::try_from(self.certificate_time().0 / 1_000).unwrap_or(i64::MAX)
    }

    /// Returns the IKE SAs of one peer on the named connection, in all segments and phases.
    pub(super) fn sas_of_peer(&self, connection: &str, peer: &Identity) -> Vec<Arc<IkeRecord>> {
        let mut sas = self.view.of_peer(connection, peer);
        sas.retain(|sa| self.is_of_peer(sa, peer));
        sas
    }

    /// Returns true if the peer of `sa` is `peer`, or another spelling of it with the same credential.
    pub(super) fn is_of_peer(&self, sa: &IkeRecord, peer: &Identity) -> bool {
        sa.peer_id == *peer || (sa.peer_id.is_same(peer) && self.has_credential_of(sa, peer))
    }

    /// Returns true if the credential of the peer of `sa` also proves `spelling`, which `is_same` as its identity.
    fn has_credential_of(&self, sa: &IkeRecord, spelling: &Identity) -> bool {
        let has_same = |kind| {
            let secret_of = |peer| self.gateway.secret(kind, &sa.local_id, peer).map(|it| it.value);
            secret_of(&sa.peer_id) == secret_of(spelling)
        };
        match self.gateway.connection(&sa.connection).map(|it| &it.remote_auth) {
            Some(Auth::Psk) => has_same(SecretKind::Psk),
            Some(Auth::Eap) => has_same(SecretKind::Password),
            _ => sa.peer_id.kind == spelling.kind,
        }
    }
}

impl std::fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Context(now {}, configuration {})", self.now.0, self.gateway.revision)
    }
}
