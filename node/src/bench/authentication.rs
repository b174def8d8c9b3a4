//! The ways in which a gateway and its clients prove who they are: keys, certificates and a configuration for each, made
//! on the spot.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use crypto::Secret;
use crypto::certificate::{Authorities, Credential};
use crypto::mschapv2::PasswordHash;
use crypto::rng::{OsRng, Rng};
use crypto::signature::Kind;
use ipsec::client::{Certificates, User};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256, RsaKeySize, SanType,
};

use super::gateway::Guest;
use crate::config::GatewaySource;
use crate::demo::{CLIENT_ID, GATEWAY_ID, client_config};
use crate::io::clock::{Clock, SystemClock};

/// Gateway and client, each in its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// One pre-shared key for both.
    Psk,
    /// Certificates on both sides, with keys of this kind.
    Certificates(Kind),
    /// The gateway by RSA, its client by name and password: what laptops and phones do out of the box.
    Password,
}

impl Method {
    pub const ALL: [Method; 4] =
        [Method::Psk, Method::Certificates(Kind::P256), Method::Certificates(Kind::Rsa), Method::Password];

    pub fn word(self) -> String {
        match self {
            Method::Psk => "psk".to_owned(),
            Method::Certificates(kind) => format!("cert-{}", word(kind)),
            Method::Password => "eap-mschapv2".to_owned(),
        }
    }

    /// A configuration, and a client that it lets in.
    pub fn prepare(self) -> Result<(GatewaySource, Guest), String> {
        let secret: String = OsRng.vec(16).iter().map(|octet| format!("{octet:02x}")).collect();
        let mut files = BTreeMap::from([("secret".to_owned(), Secret::from_slice(secret.as_bytes()))]);
        let mut guest =
            Guest { config: client_config(&secret), certificates: Certificates::default(), user: None };
        let kind = match self {
            Method::Psk => return Ok((source("auth = \"psk\"", "psk", "psk", files), guest)),
            Method::Certificates(kind) => kind,
            Method::Password => Kind::Rsa,
        };
        let root = Root::new()?;
        let (certificate, key) = root.issue(SanType::DnsName(named(GATEWAY_ID)?), kind)?;
        let text = [("ca.pem", &root.certificate), ("gw.pem", &certificate), ("gw.key", &key)];
        files.extend(text.map(|(name, text)| (name.to_owned(), Secret::from_slice(text.as_bytes()))));
        let mut authorities = Authorities::default();
        authorities.add(root.certificate.as_bytes()).map_err(|_| "the root cannot be read".to_owned())?;
        guest.certificates.authorities = Some(Arc::new(authorities));
        guest.certificates.epoch_s = SystemClock.utc().since(SystemClock.now()) / 1_000;
        let theirs = if self == Method::Password {
            guest.user = Some(User { name: CLIENT_ID.to_owned(), password: PasswordHash::of(&secret) });
            "eap-mschapv2"
        } else {
            let (certificate, key) = root.issue(SanType::Rfc822Name(named(CLIENT_ID)?), kind)?;
            let own = Credential::from_pem(certificate.as_bytes(), key.as_bytes());
            guest.certificates.own = Some(Arc::new(own.map_err(|why| format!("{why:?}"))?));
            "cert"
        };
        let ours = "auth = \"cert\", cert = \"gw.pem\", key = \"gw.key\"";
        Ok((source(ours, theirs, "eap", files), guest))
    }
}

/// `secret`: what the one secret is for.
fn source(ours: &str, theirs: &str, secret: &str, files: BTreeMap<String, Secret>) -> GatewaySource {
    let authorities = if theirs == "cert" { "[authorities.bench]\nfile = \"ca.pem\"\n" } else { "" };
    let toml = format!(
        r#"version = 1
{authorities}
[pools.staff]
addresses = "10.64.0.0/12"

[connections.staff]
local  = {{ id = "{GATEWAY_ID}", {ours} }}
remote = {{ id = "{CLIENT_ID}", auth = "{theirs}" }}
pool   = "staff"
unique = "never"

[connections.staff.children.net]
local_ts = ["10.10.0.0/24"]

[secrets.anna]
ids = ["{CLIENT_ID}"]
{secret} = {{ file = "secret" }}
"#
    );
    GatewaySource { toml, files }
}

/// As the words of swanctl.conf begin.
pub fn word(kind: Kind) -> &'static str {
    match kind {
        Kind::Rsa => "rsa-2048",
        Kind::P256 => "ecdsa-256",
        Kind::P384 => "ecdsa-384",
        Kind::Ed25519 => "ed25519",
    }
}

pub fn key(kind: Kind) -> Result<KeyPair, String> {
    let made = match kind {
        Kind::Rsa => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048),
        Kind::P256 => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
        Kind::P384 => KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384),
        Kind::Ed25519 => KeyPair::generate_for(&PKCS_ED25519),
    };
    made.map_err(in_words)
}

/// The text that files have (RFC 7468).
pub fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64.encode(der))
}

/// An authority that vouches for itself.
struct Root {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

impl Root {
    fn new() -> Result<Root, String> {
        let key = key(Kind::P256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "pontoon bench");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = pem("CERTIFICATE", params.self_signed(&key).map_err(in_words)?.der());
        Ok(Root { issuer: Issuer::new(params, key), certificate })
    }

    /// A certificate for who has this name, and its key.
    fn issue(&self, name: SanType, kind: Kind) -> Result<(String, String), String> {
        let key = key(kind)?;
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![name];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer).map_err(in_words)?;
        Ok((pem("CERTIFICATE", certificate.der()), pem("PRIVATE KEY", &key.serialize_der())))
    }
}

fn named<T: TryFrom<&'static str>>(name: &'static str) -> Result<T, String> {
    name.try_into().map_err(|_| format!("{name} is no name for a certificate"))
}

fn in_words(error: rcgen::Error) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::super::gateway::Gateway;
    use super::*;

    #[test]
    fn every_method_lets_its_client_in_and_no_other() {
        for method in Method::ALL {
            let (source, guest) = method.prepare().unwrap();
            let mut gateway = Gateway::new(&source).unwrap();
            for count in 1..=2 {
                let connected = gateway.connect(&guest).unwrap_or_else(|why| panic!("{method:?}: {why}"));
                assert!(!connected.by_gateway.is_zero() && !connected.by_client.is_zero());
                assert_eq!(gateway.records().count(), count);
            }
            let (_, stranger) = method.prepare().unwrap();
            assert!(gateway.connect(&stranger).is_err(), "{method:?}");
        }
    }
}
