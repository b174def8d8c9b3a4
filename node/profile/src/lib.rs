//! Client profiles: the file that configures one user's device for one connection (docs/clients/clients.md).
//!
//! ```text
//!   Request + Sources ─> select ─> algorithms, server ─> Profile ─> (a certificate) ─> apple | windows | android | swanctl
//! ```
//!
//! Everything that can refuse a request happens before the certificate is issued. The writers only format.

mod algorithms;
mod android;
mod apple;
#[cfg(test)]
#[allow(dead_code, reason = "these tests use a part of the test CA")]
#[path = "../../../testbed/net/src/ca.rs"]
mod ca;
mod select;
mod server;
mod swanctl;
#[cfg(test)]
mod tests;
mod windows;

use std::collections::BTreeMap;
use std::net::IpAddr;

use crypto::Secret;
use crypto::certificate::Certificate;
use crypto::container::Contents;
use crypto::hash::sha256;
use crypto::mschapv2::PasswordHash;
use crypto::rng::OsRng;
use ipsec::policy::{EspProposal, Gateway, Identity, IkeProposal, Network, Selector};
use node_api::error::UserError;
use node_api::profile::{ClientAuth, ClientKind, ProfileChild, ProfileSettings};
use node_config::networks::cover;

/// The words by which a file is recognized as a profile. JSON has no comments, so `android` has its own.
const MARK: &str = "Written by pontoon profile";

/// What the administrator asked for.
#[derive(Clone, Debug)]
pub struct Request {
    /// Empty for a profile that all users with passwords share.
    pub user: String,
    pub client: ClientKind,
    pub connection: Option<String>,
    pub server: Option<String>,
    /// The root of the gateway's certificate, if the configuration lacks it.
    pub ca: Vec<Certificate>,
    /// UTF-8.
    pub password: Option<Secret>,
    /// The device has a certificate already.
    pub without_certificate: bool,
    /// The device is to connect and reconnect by itself.
    pub always_on: bool,
    /// The device is to offer ML-KEM, as an Apple device does in any case.
    pub post_quantum: bool,
}

/// What the cluster knows.
#[derive(Clone, Copy, Debug)]
pub struct Sources<'a> {
    pub gateway: &'a Gateway,
    /// The files of that revision.
    pub files: &'a BTreeMap<String, Secret>,
    /// The public CAs that this host trusts.
    pub system_cas: &'a [Certificate],
    pub cluster_name: &'a str,
    pub cluster_id: &'a [u8],
    /// The nodes have `steering = "own"`.
    pub has_own_addresses: bool,
    /// The password of the user, if `pontoon user` manages it.
    pub managed_password: Option<&'a PasswordHash>,
}

/// Settings that both the client and the gateway support.
#[derive(Debug)]
pub struct Profile {
    client: ClientKind,
    /// Letters, digits, `-` and `_`.
    name: String,
    connection: String,
    revision: u64,
    user: String,
    /// The client's IDi.
    id: Identity,
    auth: ClientAuth,
    server: server::Server,
    ike: IkeProposal,
    /// `ike` with a post-quantum key exchange, for a client that can fall back to `ike`.
    preferred_ike: Option<IkeProposal>,
    always_on: bool,
    /// Not empty. Only strongSwan on Linux has several.
    tunnels: Vec<Tunnel>,
    /// Whether the client leases an IPv4 address, and an IPv6 address.
    families: (bool, bool),
    dns: Vec<IpAddr>,
    domains: Vec<String>,
    password: Option<Secret>,
    psk: Option<Secret>,
    /// The PPK_ID and the key.
    ppk: Option<(String, Secret)>,
    needs_certificate: bool,
    credential: Option<Credential>,
    /// The top of the chain of the user's certificate, if it is known.
    client_ca: Option<Certificate>,
    /// The same for every profile of this cluster, connection and user, so that a new one replaces the old one.
    seed: [u8; 32],
    warnings: Vec<String>,
}

/// One child of the connection.
#[derive(Debug)]
struct Tunnel {
    name: String,
    selectors: Vec<Selector>,
    esp: EspProposal,
}

/// The user's certificate and key.
#[derive(Debug)]
struct Credential {
    contents: Contents,
    pkcs12: Vec<u8>,
    passphrase: Secret,
}

/// A finished profile.
#[derive(Debug)]
pub struct Written {
    pub settings: ProfileSettings,
    pub content: Secret,
    /// The private key in PEM, if it needs a file of its own.
    pub key: Option<Secret>,
    /// The passphrase of the PKCS #12 container in `content`.
    pub passphrase: Option<Secret>,
}

impl Request {
    fn is_shared(&self) -> bool {
        self.user.is_empty()
    }

    /// Names the user in a message.
    fn users(&self) -> &str {
        if self.is_shared() { "all users" } else { &self.user }
    }
}

impl Profile {
    /// Returns the name with which the user logs in, unless the client is to ask for it.
    fn login_name(&self) -> Option<&str> {
        Some(self.user.as_str()).filter(|user| self.auth.uses_password() && !user.is_empty())
    }

    /// Returns the name that the device shows.
    fn title(&self) -> String {
        if self.user.is_empty() { self.name.clone() } else { format!("{} ({})", self.name, self.user) }
    }

    /// Derives the profile. The error says what to change if the client cannot use any connection.
    pub fn new(request: &Request, sources: Sources<'_>) -> Result<Profile, UserError> {
        select::profile(request, sources)
    }

    pub fn connection(&self) -> &str {
        &self.connection
    }

    /// Returns whether the caller has to issue a certificate for the user, and pass it to `add_certificate`.
    pub fn needs_certificate(&self) -> bool {
        self.needs_certificate
    }

    pub fn add_certificate(&mut self, contents: Contents) -> Result<(), UserError> {
        let passphrase = node_pki::passphrase();
        let pkcs12 = contents.to_pkcs12(&self.user, passphrase.as_bytes(), &mut OsRng);
        let pkcs12 = pkcs12.ok_or_else(|| UserError::failed("cannot encode the certificate as PKCS #12"))?;
        self.client_ca = contents.certificates.last().cloned();
        self.credential = Some(Credential { contents, pkcs12, passphrase });
        Ok(())
    }

    pub fn write(self) -> Written {
        let text = match self.client {
            ClientKind::Apple => apple::write(&self),
            ClientKind::Windows => windows::write(&self),
            ClientKind::Android => android::write(&self),
            ClientKind::Swanctl => swanctl::write(&self),
        };
        let settings = self.settings();
        let (key, passphrase) = match self.credential {
            Some(credential) if self.client == ClientKind::Swanctl => (credential.contents.key, None),
            credential => (None, credential.map(|credential| credential.passphrase)),
        };
        Written { settings, content: text.into_bytes().into(), key, passphrase }
    }

    fn settings(&self) -> ProfileSettings {
        let child = |tunnel: &Tunnel| ProfileChild {
            name: tunnel.name.clone(),
            esp: algorithms::esp_text(&tunnel.esp),
            routes: tunnel.routes().iter().map(ToString::to_string).collect(),
        };
        let secrets =
            [self.password.is_some(), self.psk.is_some(), self.ppk.is_some(), self.credential.is_some()];
        ProfileSettings {
            user: self.user.clone(),
            client: self.client,
            name: self.name.clone(),
            connection: self.connection.clone(),
            config_revision: self.revision,
            server: self.server.address.clone(),
            server_id: self.server.id.to_string(),
            auth: self.auth,
            ca: self.server.root.as_ref().map(|root| Identity::subject_of(root).to_string()),
            ike: algorithms::ike_text(&self.ike),
            children: self.tunnels.iter().map(child).collect(),
            dns: self.dns.iter().map(ToString::to_string).collect(),
            domains: self.domains.clone(),
            always_on: self.always_on,
            has_password: self.password.is_some(),
            has_secret: secrets.contains(&true),
            serial: self.certificate().map(|certificate| hex::encode(&certificate.serial)),
            warnings: self.warnings.clone(),
        }
    }

    fn certificate(&self) -> Option<&Certificate> {
        self.credential.as_ref()?.contents.certificates.first()
    }

    /// Returns a UUID of version 8 (RFC 9562, 5.8) for one part of the profile.
    fn uuid(&self, part: &str) -> String {
        let mut bytes = sha256(&[&self.seed, part.as_bytes()]);
        bytes[6] = (bytes[6] & 0x0f) | 0x80;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        [0..4, 4..6, 6..8, 8..10, 10..16].map(|range| hex::encode(&bytes[range])).join("-")
    }
}

impl Tunnel {
    fn routes(&self) -> Vec<Network> {
        let networks = self.selectors.iter().filter_map(|selector| cover(selector.start, selector.end));
        let mut routes: Vec<Network> = networks.flatten().collect();
        // A selector for the broadcast address only admits DHCPINFORM. Its route would divert the device's own DHCP.
        routes.retain(|route| route.address != std::net::Ipv4Addr::BROADCAST);
        routes.sort();
        routes.dedup();
        routes
    }
}

/// Returns whether a file that starts with these bytes is a profile.
pub fn is_profile(start: &[u8]) -> bool {
    start.starts_with(android::OPENING.as_bytes()) || String::from_utf8_lossy(start).contains(MARK)
}

/// Replaces the characters that some client does not allow in a name.
fn plain_name(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_")
}

/// Returns a secret as text. `select` has refused the ones that are not.
fn text_of(secret: &Secret) -> String {
    String::from_utf8_lossy(secret.as_bytes()).into_owned()
}
