//! Gateway policy (connections, pools and secrets) in the form that the IKE engine reads.
//!
//! The node builds a `Gateway` from the replicated configuration. Peers cannot change it.

pub mod access;
mod additional;
mod client;
mod dn;
mod gateway_id;
mod id_patterns;
mod identity;
mod index;
mod link;
mod login_name;
mod managed_user;
mod mapping;
mod matching;
pub(crate) mod nearest;
pub(crate) mod pool;
mod ppk;
mod radius;
mod remote_address;
mod routing;
mod secrets;
pub(crate) mod selection;
mod selector;
mod shadowing;
mod sizing;
pub mod snat;
pub mod suites;
mod typed;

pub use additional::AdditionalKe;
pub use client::ClientIdentities;
pub use gateway_id::GatewayId;
pub use id_patterns::IdPatterns;
pub use identity::{IdKind, IdPattern, Identity};
pub use index::Index;
pub use link::{Learn, Link};
pub(crate) use login_name::LoginName;
pub use managed_user::{ManagedUser, UserName, check_group_name};
pub use mapping::{Map, MapEntry, Mapped, Mapping};
pub use matching::Matching;
pub use pool::LeaseRange;
pub use ppk::Ppk;
pub use radius::Radius;
pub use remote_address::{PeerAddress, PeerName, RemoteAddress};
pub use routing::{Dynamic, Routing};
pub(crate) use secrets::Found;
pub use selection::Criteria;
use selector::prefix_of;
pub use selector::{Network, Selector};
pub use sizing::{OuterDf, Sizing};

use std::net::IpAddr;
use std::sync::Arc;

use crypto::Secret;
use crypto::certificate::{Certificate, Credential, IssuerId, Revocations, TrustStore};
use crypto::cipher::Protection;
use crypto::kex::Group;
use crypto::mschapv2::PasswordHash;
use crypto::prf::Prf;

/// The whole gateway configuration of one revision.
#[derive(Clone, Debug, Default)]
pub struct Gateway {
    pub revision: u64,
    pub dialect: Dialect,
    pub matching: Matching,
    pub index: Index,
    /// In file order.
    pub connections: Vec<Connection>,
    pub pools: Vec<Pool>,
    pub snat: snat::Snat,
    pub access: Arc<access::Rules>,
    /// The kernel table that gets the networks of the tunnels that are up.
    pub publish_table: Option<u8>,
    /// `verify_source = false`: the source of cleartext from the outside is not checked.
    pub trusts_sources: bool,
    pub secrets: Vec<SharedSecret>,
    /// Post-quantum pre-shared keys (RFC 8784). Their identities are PPK_IDs.
    pub ppks: Vec<SharedSecret>,
    pub users: Vec<User>,
    pub radius: Vec<Arc<Radius>>,
    /// Sources of CRLs.
    pub crl_sources: Vec<Arc<CrlSource>>,
    /// `None` if CRLs are not fetched from the distribution points of certificates.
    pub crl_discovery: Option<Arc<CrlDiscovery>>,
    /// The CRLs in force, applied to all CAs of this configuration.
    pub revocations: Revocations,
    /// The authority that has a `key`.
    pub issuing_ca: Option<Arc<IssuingCa>>,
    /// The service addresses at which peers reach the gateway, on any node.
    pub addresses: Vec<IpAddr>,
}

/// The CA from which the cluster issues certificates.
#[derive(Clone, Debug)]
pub struct IssuingCa {
    /// Its name in `[authorities]`.
    pub authority: String,
    pub id: IssuerId,
    /// The subjects of the CAs above it, in DER.
    pub parents: Vec<Vec<u8>>,
    /// PEM.
    pub certificates: Secret,
    pub key: Secret,
    /// The name of the key's file in the configuration.
    pub key_file: String,
}

/// The rules by which a revision is read and enforced.
///
/// Every node compiles the stored text itself, so a revision keeps the dialect with which it was applied. A revision of a
/// later dialect exists only in a cluster whose members all understand it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dialect {
    /// The keys and meanings of cluster version 1.
    #[default]
    V1,
    /// The keys and meanings of cluster version 2.
    V2,
    /// The keys and meanings of cluster version 3.
    V3,
    /// The keys and meanings of cluster version 4.
    V4,
    /// The keys and meanings of cluster version 5.
    V5,
    /// The keys and meanings of cluster version 6.
    V6,
}

/// One `[connections.NAME]`.
#[derive(Clone, Debug)]
pub struct Connection {
    pub name: String,
    /// `Identity::ANY` stands for the identity that the peer requests, or else the service address.
    pub local_id: Identity,
    pub local_auth: Auth<Arc<Credential>>,
    /// The addresses to initiate to. Also restricts the peer's source address.
    pub remote_address: RemoteAddress,
    pub remote_id: IdPatterns,
    pub criteria: Criteria,
    pub remote_auth: Auth<Arc<TrustStore>>,
    pub ppk: Ppk,
    /// `access = "rules"`: peers may send only what the access rules allow.
    pub has_rules: bool,
    /// Acceptable IKE suites, best first; each a full product (a proposal of the peer may mix).
    pub ike: Vec<IkeProposal>,
    /// The names of its pools. Empty if peers lease no address.
    pub pools: Vec<String>,
    pub unique: Unique,
    /// The most logins of one identity; 0 means no limit.
    pub max_tunnels: usize,
    /// ESP is put into UDP even without a NAT.
    pub encap: bool,
    pub sizing: Sizing,
    /// Idle time before a liveness check (DPD); 0 disables it.
    pub dpd_ms: u64,
    pub dpd_idle: DpdIdle,
    /// Time without traffic after which we delete the IKE SA; 0 disables it.
    pub idle_ms: u64,
    /// Age at which we rekey the IKE SA; 0 disables it.
    pub rekey_ms: u64,
    /// The time after which the initiator must authenticate again (RFC 4478); 0 disables it.
    pub reauth_ms: u64,
    pub childless: Childless,
    pub start: Start,
    pub children: Vec<Child>,
}

/// One `[connections.NAME.children.NAME]`.
#[derive(Clone, Debug)]
pub struct Child {
    pub name: String,
    /// As negotiated, like `remote_ts`. `mapping` gives the addresses of our side.
    pub local_ts: Vec<Selector>,
    /// If empty and without dynamic entries, all of the peer's leased addresses, or else its outer address.
    pub remote_ts: Vec<Selector>,
    pub dynamic: Dynamic,
    pub mapping: Mapping,
    pub routing: Routing,
    pub link: Option<Box<Link>>,
    pub esp: Vec<EspProposal>,
    pub rekey_after_ms: u64,
    pub rekey_bytes: u64,
    pub strict_replay: bool,
    /// Overrides the connection's `start`.
    pub start: Option<Start>,
}

/// Addresses leased to clients, and the configuration attributes sent with them.
#[derive(Clone, Debug)]
pub struct Pool {
    pub name: String,
    /// The routed networks, including those that cover `ranges`.
    pub addresses: Vec<Network>,
    /// The entries that are not whole networks. Their first and last addresses are leased too.
    pub ranges: Vec<LeaseRange>,
    pub dns: Vec<IpAddr>,
    /// Domains that split-DNS clients resolve through these servers (RFC 8598).
    pub domains: Vec<String>,
    /// Only a RADIUS server assigns these addresses. If there are none, it may assign any.
    pub from_radius: bool,
}

/// One `[secrets.NAME]` with a `psk` or a `ppk`.
#[derive(Clone, Debug)]
pub struct SharedSecret {
    pub name: String,
    pub ids: Vec<IdPattern>,
    pub psk: Secret,
}

/// One `[secrets.NAME]` with a password, `eap`. Its identities are user names.
#[derive(Clone, Debug)]
pub struct User {
    pub name: String,
    pub ids: Vec<IdPattern>,
    pub password: PasswordHash,
}

/// The kinds of secrets with which peers authenticate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretKind {
    Psk,
    Password,
    Ppk,
    /// The password of a [`ManagedUser`]. `[secrets]` has no entry of this kind.
    Managed,
}

/// The CRLs of one `[authorities.NAME]`. CRLs given as files are in force from the start.
#[derive(Clone, Debug)]
pub struct CrlSource {
    pub authority: String,
    /// The CA certificates that sign the CRLs.
    pub certificates: Vec<Certificate>,
    /// HTTP URLs of the CRLs.
    pub urls: Vec<String>,
}

/// The certificates whose CRL distribution points are followed.
#[derive(Debug, Default)]
pub struct CrlDiscovery {
    /// All configured CAs.
    pub authorities: TrustStore,
    /// The pinned certificates, which a peer need not send.
    pub pinned: Vec<Certificate>,
}

/// The authentication method of one side. `C` is our credential (local side) or the trusted CAs (remote side).
#[derive(Clone, Debug)]
pub enum Auth<C> {
    Psk,
    Certificate(C),
    /// User name and password, by EAP-MSCHAPv2. Only for peers, and only if the gateway has a certificate.
    Eap,
    /// Any EAP method that the peer and a RADIUS server agree on. Restricted like `Eap`.
    Radius(Arc<Radius>),
    /// A certificate within EAP-TLS. As the local method, it is used for peers that request EAP-only authentication
    /// (RFC 5998); for other peers the same certificate is used in IKE.
    Tls(C),
}

impl<C> Auth<C> {
    /// Returns true for the methods that use EAP.
    pub fn is_eap(&self) -> bool {
        matches!(self, Auth::Eap | Auth::Radius(_) | Auth::Tls(_))
    }
}

/// The silence before a liveness check of a peer to which the gateway has sent nothing. It never shortens `dpd_ms`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DpdIdle {
    pub ms: u64,
    /// It applies only to peers that have an inner address and are behind a NAT.
    pub is_for_nat_clients: bool,
}

/// The policy for an existing IKE SA with the same peer identity and connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unique {
    Replace,
    Keep,
    Never,
}

/// Whether IKE_AUTH may, or must, leave the first Child SA to CREATE_CHILD_SA (RFC 6023).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Childless {
    /// As the initiating peer prefers. The gateway itself initiates with a child.
    #[default]
    Allow,
    /// In both roles, so that the first Child SA has a key exchange of its own.
    Force,
    Never,
}

/// When the gateway initiates a child automatically. An administrator may initiate it at any time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    #[default]
    None,
    /// When an outbound packet matches its traffic selectors.
    Trap,
    /// Immediately, and again whenever it closes.
    Always,
}

/// The algorithms of an IKE SA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IkeProposal {
    pub protection: Protection,
    pub prf: Prf,
    pub group: Group,
    pub additional: AdditionalKe,
}

/// The algorithms of a Child SA. `group` gives perfect forward secrecy at rekeys, if the peer offers it. Without a
/// group, the peer also chooses the additional key exchanges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EspProposal {
    pub protection: Protection,
    pub group: Option<Group>,
    pub additional: AdditionalKe,
    pub esn: Option<bool>,
}

impl Auth<Arc<TrustStore>> {
    /// Returns the CAs trusted for peer certificates, if the method uses certificates.
    pub fn trust_store(&self) -> Option<&TrustStore> {
        match self {
            Auth::Certificate(authorities) | Auth::Tls(authorities) => Some(authorities),
            Auth::Psk | Auth::Eap | Auth::Radius(_) => None,
        }
    }
}

impl Dialect {
    pub const LATEST: Dialect = Dialect::V6;

    /// Returns the dialect of the revisions that a cluster of this version stores.
    pub fn of_cluster_version(version: u32) -> Dialect {
        match version {
            0 | 1 => Dialect::V1,
            2 => Dialect::V2,
            3 => Dialect::V3,
            4 => Dialect::V4,
            5 => Dialect::V5,
            _ => Dialect::V6,
        }
    }
}

impl Connection {
    /// Returns true if any IKE or ESP proposal is a legacy one.
    pub fn accepts_legacy(&self) -> bool {
        let mut esp = self.children.iter().flat_map(|child| &child.esp);
        self.ike.iter().any(IkeProposal::is_legacy) || esp.any(EspProposal::is_legacy)
    }

    /// Returns when the gateway initiates `child`.
    pub fn start_of(&self, child: &Child) -> Start {
        child.start.unwrap_or(self.start)
    }

    /// Returns true if the gateway keeps any child up.
    pub fn starts_always(&self) -> bool {
        self.children.iter().any(|child| self.start_of(child) == Start::Always)
    }

    /// Returns true if the gateway initiates any child without an administrator.
    pub fn starts_automatically(&self) -> bool {
        self.children.iter().any(|child| self.start_of(child) != Start::None)
    }

    /// Returns the local certificate and key, if any. A raw key has no certificate.
    pub fn credential(&self) -> Option<&Arc<Credential>> {
        match &self.local_auth {
            Auth::Certificate(credential) | Auth::Tls(credential) => {
                Some(credential).filter(|it| !it.chain.is_empty())
            }
            Auth::Psk | Auth::Eap | Auth::Radius(_) => None,
        }
    }

    /// Returns true if either side can authenticate only with a raw public key.
    pub fn needs_raw_key(&self) -> bool {
        matches!(&self.local_auth, Auth::Certificate(own) if own.chain.is_empty())
            || self.remote_auth.trust_store().is_some_and(TrustStore::binds_raw_keys)
    }

    /// Returns true if EAP alone authenticates both sides.
    pub fn allows_eap_only(&self) -> bool {
        matches!((&self.local_auth, &self.remote_auth), (Auth::Tls(_), Auth::Tls(_)))
    }

    /// Returns the address to initiate to and the required responder identity (`None`: any that `remote_id` allows).
    /// The error explains why the connection is responder-only.
    pub fn initiation_target(&self) -> Result<(&RemoteAddress, Option<Identity>), &'static str> {
        if !self.pools.is_empty() {
            return Err("it has a pool, so only clients initiate it");
        }
        if matches!(self.remote_auth, Auth::Eap | Auth::Radius(_)) {
            return Err("peers that authenticate with a password must initiate");
        }
        if matches!(self.remote_auth, Auth::Tls(_)) {
            return Err("peers that authenticate with EAP must initiate");
        }
        let address = &self.remote_address;
        if address.is_any() {
            return Err("it has no remote.address to initiate to");
        }
        if !address.has_target() {
            return Err("its remote.address has only networks and ranges, and no host to initiate to");
        }
        let id = self.peer_identity();
        // The initiator computes its AUTH before the responder sends its identity (RFC 7296, 2.15). With `Best`, our
        // own identity also selects a key.
        if id.is_none() && self.uses_psk() && self.criteria.matching != Matching::Best {
            return Err("its remote id is not an exact identity, so no pre-shared key can be selected");
        }
        if self.ppk.required && self.ppk.initiator_id().is_none() {
            return Err("its PPK id is not an exact identity, so no PPK can be selected");
        }
        Ok((address, id))
    }
}

impl Gateway {
    pub fn connection(&self, name: &str) -> Option<&Connection> {
        match &self.index.0 {
            Some(index) => self.connections.get(*index.connections.get(name)?),
            None => self.connections.iter().find(|connection| connection.name == name),
        }
    }

    pub fn radius(&self, name: &str) -> Option<&Arc<Radius>> {
        self.radius.iter().find(|radius| radius.name == name)
    }
}
