//! A certificate authority for tests: root CAs, intermediate CAs, and certificates with arbitrary contents.
//!
//! Certificates and keys are in PEM, as an administrator has them. The tests of other crates include this file by its
//! path.

use std::time::Duration;

use crypto::der::encode as der;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512,
    PKCS_ED25519, PKCS_RSA_SHA256, RevocationReason, RevokedCertParams, RsaKeySize, SanType, SerialNumber,
    SigningKey as _, date_time_ymd,
};

/// The key types of gateways and clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    Rsa,
    P256,
    P384,
    P521,
    Ed25519,
}

#[derive(Debug)]
pub struct Ca {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's own certificate.
    pub certificate: String,
}

/// A certificate with its private key.
#[derive(Clone, Debug)]
pub struct Issued {
    /// The certificate, followed by any intermediates that a test appends.
    pub certificate: String,
    pub key: String,
}

impl Ca {
    /// Creates a self-signed root CA.
    pub fn root(name: &str) -> Ca {
        Ca::root_with(name, |_| {})
    }

    /// Like `root`; `customize` may change any parameter.
    pub fn root_with(name: &str, customize: impl FnOnce(&mut CertificateParams)) -> Ca {
        let (mut params, key) = (ca_params(name), generate(Key::P256));
        customize(&mut params);
        let certificate = pem("CERTIFICATE", params.self_signed(&key).expect("a root").der());
        Ca { issuer: Issuer::new(params, key), certificate }
    }

    /// Creates an intermediate CA signed by this one. `customize` may add constraints.
    pub fn intermediate(&self, name: &str, customize: impl FnOnce(&mut CertificateParams)) -> Ca {
        let (mut params, key) = (ca_params(name), generate(Key::P384));
        customize(&mut params);
        let certificate =
            pem("CERTIFICATE", params.signed_by(&key, &self.issuer).expect("an intermediate CA").der());
        Ca { issuer: Issuer::new(params, key), certificate }
    }

    /// Returns a cross-certificate of `other` for the key of this CA, which is called `name`.
    pub fn certified_by(
        &self,
        name: &str,
        other: &Ca,
        customize: impl FnOnce(&mut CertificateParams),
    ) -> String {
        let mut params = ca_params(name);
        customize(&mut params);
        pem("CERTIFICATE", params.signed_by(self.issuer.key(), &other.issuer).expect("a certificate").der())
    }

    /// Issues a certificate for `common_name` with the alternative `names`: host names, user@host, or addresses.
    pub fn issue(&self, common_name: &str, names: &[&str], key: Key) -> Issued {
        self.issue_with(common_name, names, key, |_| {})
    }

    /// Like `issue`; `customize` may change any parameter.
    pub fn issue_with(
        &self,
        common_name: &str,
        names: &[&str],
        key: Key,
        customize: impl FnOnce(&mut CertificateParams),
    ) -> Issued {
        let key = generate(key);
        let mut params = params_for(common_name);
        params.subject_alt_names = names.iter().map(|name| subject_alt_name(name)).collect();
        customize(&mut params);
        let certificate =
            pem("CERTIFICATE", params.signed_by(&key, &self.issuer).expect("a certificate").der());
        Issued { certificate, key: pem("PRIVATE KEY", key.serialized_der()) }
    }

    /// Like `issue`, with a serial number that a CRL can list.
    pub fn issue_numbered(&self, common_name: &str, names: &[&str], serial: u64) -> Issued {
        let customize =
            |params: &mut CertificateParams| params.serial_number = Some(SerialNumber::from(serial));
        self.issue_with(common_name, names, Key::P256, customize)
    }

    /// Returns a DER CRL with these serial numbers. `valid` is (thisUpdate, nextUpdate) in seconds since 1970.
    pub fn revoke(&self, serials: &[u64], valid: (u64, u64)) -> Vec<u8> {
        self.crl(serials, &[], valid)
    }

    /// Like `revoke`, for a CRL with this number that announces delta CRLs at `url`.
    pub fn base_crl(&self, number: u8, serials: &[u64], valid: (u64, u64), url: &str) -> Vec<u8> {
        let extensions = [(20, false, der(2, &[number])), (46, false, distribution_points(url))];
        self.with_extensions(&self.revoke(serials, valid), &extensions)
    }

    /// Like `revoke`, for a delta CRL that also takes `released` off hold. The numbers are below 128.
    pub fn delta_crl(
        &self,
        (number, base): (u8, u8),
        serials: &[u64],
        released: &[u64],
        valid: (u64, u64),
    ) -> Vec<u8> {
        let extensions = [(20, false, der(2, &[number])), (27, true, der(2, &[base]))];
        self.with_extensions(&self.crl(serials, released, valid), &extensions)
    }

    /// Replaces all extensions of a CRL from `revoke`. Each is the last arc of 2.5.29.N, the critical flag and the value.
    pub fn with_extensions(&self, crl: &[u8], extensions: &[(u8, bool, Vec<u8>)]) -> Vec<u8> {
        let encode = |(arc, is_critical, value): &(u8, bool, Vec<u8>)| {
            let flag = if *is_critical { der(1, &[0xff]) } else { Vec::new() };
            der(0x30, &[der(6, &[0x55, 0x1d, *arc]), flag, der(4, value)].concat())
        };
        let outer = der_members(crl);
        let mut fields = der_members(&outer[0]);
        fields.pop();
        if !extensions.is_empty() {
            fields.push(der(0xa0, &der(0x30, &extensions.iter().flat_map(encode).collect::<Vec<u8>>())));
        }
        let data = der(0x30, &fields.concat());
        let signature = [vec![0], self.issuer.key().sign(&data).expect("a signature")].concat();
        der(0x30, &[data, outer[1].clone(), der(3, &signature)].concat())
    }

    fn crl(&self, serials: &[u64], released: &[u64], valid: (u64, u64)) -> Vec<u8> {
        let at = |seconds: u64| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: at(valid.0),
            reason_code: released.contains(serial).then_some(RevocationReason::RemoveFromCrl),
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: at(valid.0),
            next_update: at(valid.1),
            crl_number: SerialNumber::from(valid.0),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().chain(released).map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).expect("a CRL").der().to_vec()
    }

    pub fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }
}

/// Encodes a `CRLDistributionPoints` with one URL.
pub fn distribution_points(url: &str) -> Vec<u8> {
    [0x86, 0xa0, 0xa0, 0x30, 0x30].into_iter().fold(url.as_bytes().to_vec(), |inner, tag| der(tag, &inner))
}

/// Splits an encoded sequence into its encoded members.
fn der_members(sequence: &[u8]) -> Vec<Vec<u8>> {
    let lengths = |element: &[u8]| -> (usize, usize) {
        match element[1] {
            0x81 => (3, element[2].into()),
            0x82 => (4, u16::from_be_bytes([element[2], element[3]]).into()),
            short => (2, short.into()),
        }
    };
    let (mut rest, mut members) = (&sequence[lengths(sequence).0..], Vec::new());
    while !rest.is_empty() {
        let (header, content) = lengths(rest);
        members.push(rest[..header + content].to_vec());
        rest = &rest[header + content..];
    }
    members
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = params_for(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn params_for(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Example");
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.use_authority_key_identifier_extension = true;
    params
}

fn subject_alt_name(name: &str) -> SanType {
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
        Key::P521 => KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512),
        Key::Ed25519 => KeyPair::generate_for(&PKCS_ED25519),
    };
    made.expect("a key")
}

fn pem(label: &str, der: &[u8]) -> String {
    String::from_utf8_lossy(crypto::container::pem(label, der).as_bytes()).into_owned()
}
