//! Generates the keys, certificates and configuration for each authentication method that is benchmarked.

use std::collections::BTreeMap;
use std::sync::Arc;

use crypto::Secret;
use crypto::certificate::{Credential, TrustStore};
use crypto::container::pem;
use crypto::mschapv2::PasswordHash;
use crypto::rng::{OsRng, Rng};
use crypto::signature::KeyType;
use ipsec::client::{Certificates, User};
use node_config::GatewaySource;
use node_io::clock::{Clock, SystemClock};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512, PKCS_ED25519, PKCS_RSA_SHA256,
    RsaKeySize, SanType,
};

use super::gateway::TestClient;
use crate::{CLIENT_ID, GATEWAY_ID, client_config};

/// The authentication method of gateway and client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthMethod {
    /// One pre-shared key for both.
    Psk,
    /// Certificates on both sides, with keys of this kind.
    Certificates(KeyType),
    /// An RSA certificate for the gateway and EAP-MSCHAPv2 for the client: the default of laptops and phones.
    Password,
}

impl AuthMethod {
    pub const ALL: [AuthMethod; 4] = [
        AuthMethod::Psk,
        AuthMethod::Certificates(KeyType::P256),
        AuthMethod::Certificates(KeyType::Rsa),
        AuthMethod::Password,
    ];

    pub fn name(self) -> String {
        match self {
            AuthMethod::Psk => "psk".to_owned(),
            AuthMethod::Certificates(kind) => format!("cert-{}", key_name(kind)),
            AuthMethod::Password => "eap-mschapv2".to_owned(),
        }
    }

    /// Returns a gateway configuration and a client that it accepts.
    pub fn prepare(self) -> Result<(GatewaySource, TestClient), String> {
        let secret = hex::encode(OsRng.vec(16));
        let mut files = BTreeMap::from([("secret".to_owned(), Secret::from_slice(secret.as_bytes()))]);
        let mut test_client =
            TestClient { config: client_config(&secret), certificates: Certificates::default(), user: None };
        let kind = match self {
            AuthMethod::Psk => return Ok((source("auth = \"psk\"", "psk", "psk", files), test_client)),
            AuthMethod::Certificates(kind) => kind,
            AuthMethod::Password => KeyType::Rsa,
        };
        let root = RootCa::new()?;
        let (certificate, key) = root.issue(SanType::DnsName(parse_name(GATEWAY_ID)?), kind)?;
        let text = [("ca.pem", &root.certificate), ("gw.pem", &certificate), ("gw.key", &key)];
        files.extend(text.map(|(name, text)| (name.to_owned(), text.clone())));
        let mut authorities = TrustStore::default();
        authorities
            .add(root.certificate.as_bytes())
            .map_err(|_| "cannot parse the root certificate".to_owned())?;
        test_client.certificates.trust_store = Some(Arc::new(authorities));
        test_client.certificates.epoch_s = SystemClock.utc().since(SystemClock.now()) / 1_000;
        let theirs = if self == AuthMethod::Password {
            test_client.user = Some(User { name: CLIENT_ID.to_owned(), password: PasswordHash::of(&secret) });
            "eap-mschapv2"
        } else {
            let (certificate, key) = root.issue(SanType::Rfc822Name(parse_name(CLIENT_ID)?), kind)?;
            let own = Credential::from_pem(certificate.as_bytes(), key.as_bytes());
            test_client.certificates.own = Some(Arc::new(own.map_err(|why| format!("{why:?}"))?));
            "cert"
        };
        let ours = "auth = \"cert\", cert = \"gw.pem\", key = \"gw.key\"";
        Ok((source(ours, theirs, "eap", files), test_client))
    }
}

/// Builds `gateway.toml`. `secret` is the key under which the secret is configured: `psk` or `eap`.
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

/// Returns the key type's name, in the style of swanctl.conf.
pub fn key_name(kind: KeyType) -> &'static str {
    match kind {
        KeyType::Rsa => "rsa-2048",
        KeyType::P256 => "ecdsa-256",
        KeyType::P384 => "ecdsa-384",
        KeyType::P521 => "ecdsa-521",
        KeyType::Ed25519 => "ed25519",
    }
}

pub fn generate_key(kind: KeyType) -> Result<KeyPair, String> {
    let made = match kind {
        KeyType::Rsa => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048),
        KeyType::P256 => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
        KeyType::P384 => KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384),
        KeyType::P521 => KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512),
        KeyType::Ed25519 => KeyPair::generate_for(&PKCS_ED25519),
    };
    made.map_err(describe_error)
}

/// A self-signed CA.
struct RootCa {
    issuer: Issuer<'static, KeyPair>,
    certificate: Secret,
}

impl RootCa {
    fn new() -> Result<RootCa, String> {
        let key = generate_key(KeyType::P256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "pontoon bench");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = pem("CERTIFICATE", params.self_signed(&key).map_err(describe_error)?.der());
        Ok(RootCa { issuer: Issuer::new(params, key), certificate })
    }

    /// Issues a certificate for `name`, and returns it with its private key.
    fn issue(&self, name: SanType, kind: KeyType) -> Result<(Secret, Secret), String> {
        let key = generate_key(kind)?;
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![name];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer).map_err(describe_error)?;
        Ok((pem("CERTIFICATE", certificate.der()), pem("PRIVATE KEY", &key.serialize_der())))
    }
}

fn parse_name<T: TryFrom<&'static str>>(name: &'static str) -> Result<T, String> {
    name.try_into().map_err(|_| format!("{name} is not a valid certificate name"))
}

fn describe_error(error: rcgen::Error) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::super::gateway::Gateway;
    use super::*;

    #[test]
    fn every_method_accepts_only_its_own_client() {
        for method in AuthMethod::ALL {
            let (source, test_client) = method.prepare().unwrap();
            let mut gateway = Gateway::new(&source).unwrap();
            for count in 1..=2 {
                let connected =
                    gateway.connect(&test_client).unwrap_or_else(|why| panic!("{method:?}: {why}"));
                assert!(!connected.gateway_time.is_zero() && !connected.client_time.is_zero());
                assert_eq!(gateway.records().count(), count);
            }
            let (_, unauthorized) = method.prepare().unwrap();
            assert!(gateway.connect(&unauthorized).is_err(), "{method:?}");
        }
    }
}
