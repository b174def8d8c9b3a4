//! A certificate authority for tests: roots, authorities below them, and certificates with whatever a test wants in them.
//!
//! Everything is PEM, as an administrator has it. The tests of other crates include this file by its path.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256,
    RevokedCertParams, RsaKeySize, SanType, SerialNumber, date_time_ymd,
};

/// The kinds of keys that gateways and clients have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    Rsa,
    P256,
    P384,
    Ed25519,
}

#[derive(Debug)]
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// Its own certificate.
    pub certificate: String,
}

/// A certificate with its private key.
#[derive(Clone, Debug)]
pub struct Issued {
    /// With those between it and the root, where a test adds them.
    pub certificate: String,
    pub key: String,
}

impl Authority {
    /// One that vouches for itself.
    pub fn root(name: &str) -> Authority {
        let (params, key) = (authority(name), generate(Key::P256));
        let certificate = params.self_signed(&key).expect("a root").pem();
        Authority { issuer: Issuer::new(params, key), certificate }
    }

    /// One that this one vouches for. `shape` may limit what it may do.
    pub fn below(&self, name: &str, shape: impl FnOnce(&mut CertificateParams)) -> Authority {
        let (mut params, key) = (authority(name), generate(Key::P384));
        shape(&mut params);
        let certificate = params.signed_by(&key, &self.issuer).expect("an authority").pem();
        Authority { issuer: Issuer::new(params, key), certificate }
    }

    /// A certificate that names its holder `common_name` and `names`: host names, user@host, or addresses.
    pub fn issue(&self, common_name: &str, names: &[&str], key: Key) -> Issued {
        self.issue_with(common_name, names, key, |_| {})
    }

    /// The same; `shape` may change everything in it.
    pub fn issue_with(
        &self,
        common_name: &str,
        names: &[&str],
        key: Key,
        shape: impl FnOnce(&mut CertificateParams),
    ) -> Issued {
        let key = generate(key);
        let mut params = named(common_name);
        params.subject_alt_names = names.iter().map(|name| alternative(name)).collect();
        shape(&mut params);
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate").pem();
        Issued { certificate, key: key.serialize_pem() }
    }

    /// The same with a serial number that a revocation list can name.
    pub fn issue_numbered(&self, common_name: &str, names: &[&str], serial: u64) -> Issued {
        let shape = |params: &mut CertificateParams| params.serial_number = Some(SerialNumber::from(serial));
        self.issue_with(common_name, names, Key::P256, shape)
    }

    /// A revocation list in DER with these serial numbers. `valid`: seconds since 1970.
    pub fn revoke(&self, serials: &[u64], valid: (u64, u64)) -> Vec<u8> {
        let at = |seconds: u64| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: at(valid.0),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: at(valid.0),
            next_update: at(valid.1),
            crl_number: SerialNumber::from(valid.0),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).expect("a list").der().to_vec()
    }

    pub fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }
}

fn authority(name: &str) -> CertificateParams {
    let mut params = named(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn named(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Example");
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.use_authority_key_identifier_extension = true;
    params
}

fn alternative(name: &str) -> SanType {
    let text = || name.try_into().expect("ASCII");
    match name.parse() {
        Ok(address) => SanType::IpAddress(address),
        Err(_) if name.contains('@') => SanType::Rfc822Name(text()),
        Err(_) => SanType::DnsName(text()),
    }
}

fn generate(key: Key) -> KeyPair {
    let made = match key {
        Key::Rsa => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048),
        Key::P256 => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
        Key::P384 => KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384),
        Key::Ed25519 => KeyPair::generate_for(&PKCS_ED25519),
    };
    made.expect("a key")
}
