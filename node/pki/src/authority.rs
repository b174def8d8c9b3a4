//! Creates a CA, and signs certificates and CRLs with it. docs/clients/pki.md gives the reason for each field.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, SystemTime};

use crypto::Secret;
use crypto::certificate::{Certificate, Credential, CredentialError, IssuerId, RevocationList};
use crypto::container::{Contents, pem};
use crypto::rng::{OsRng, Rng as _};
use node_api::error::UserError;
use node_api::{CertificateKind, CertificateRequest};
use raft_state::IssuedCertificate;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_RSA_SHA256, RevokedCertParams, RsaKeySize,
    SerialNumber, date_time_ymd,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateRevocationListDer, PrivateKeyDer};

use super::names::{self, NAME_LEN_MAX};

/// The default lifetimes of a CA and of a certificate.
pub const CA_DAYS: u32 = 7_300;
pub const DAYS: u32 = 730;

const DAY_S: u64 = 86_400;
const CRL_LABEL: &str = "X509 CRL";
/// Certificates and CRLs are valid from this long before they were made, for clients whose clocks are slow.
const BACKDATE_S: u64 = 3_600;
/// "IP security IKE intermediate", which Windows and older Apple clients look for.
const IKE_INTERMEDIATE: [u64; 9] = [1, 3, 6, 1, 5, 5, 8, 2, 2];
const UNSUPPORTED_SUBJECT: &str = "the CA's subject repeats an attribute type or has an unusual encoding, which is not supported for issuing";

/// A CA with its private key.
pub struct Authority {
    /// The CA's own certificate first, then the others of its file.
    chain: Vec<Certificate>,
    issuer: Issuer<'static, KeyPair>,
}

/// A new certificate.
#[derive(Debug)]
pub struct Issued {
    pub record: IssuedCertificate,
    /// The certificate, the CA's certificates, and the new key.
    pub contents: Contents,
}

impl Authority {
    /// Creates a root CA with the common name `name`. Returns its certificate and its key, in PEM.
    pub fn create(name: &str, days: u32, now_s: u64) -> Result<(Secret, Secret), UserError> {
        if name.trim().is_empty() || name.chars().count() > NAME_LEN_MAX || name.contains(char::is_control) {
            return Err(UserError::usage(format!(
                "a CA's name has 1 to {NAME_LEN_MAX} printable characters"
            )));
        }
        let key = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_3072).map_err(signing_error)?;
        let mut params = params(name, &new_serial(), now_s, now_s + u64::from(days) * DAY_S);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(signing_error)?;
        Ok((pem("CERTIFICATE", certificate.der()), pem("PRIVATE KEY", key.serialized_der())))
    }

    /// Loads a CA from PEM. The key must be that of the first certificate. The error is a phrase for the user.
    pub fn load(certificates: &[u8], key: &[u8]) -> Result<Authority, String> {
        Credential::from_pem(certificates, key).map_err(|error| match error {
            CredentialError::Certificate => "the CA's file contains no readable certificate".to_owned(),
            CredentialError::Key(why) => why.to_string(),
            CredentialError::Mismatch => {
                "the key does not match the first certificate of the CA's file".to_owned()
            }
        })?;
        let mut chain = Certificate::from_pem(certificates).unwrap_or_default();
        // The file may have the CA's renewal behind its expired certificate.
        if let Some(first) = chain.first().cloned() {
            let is_copy =
                |it: &mut Certificate| IssuerId::of(it) == IssuerId::of(&first) && it.issuer == first.issuer;
            let now_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |it| it.as_secs().cast_signed());
            let rank = |it: &Certificate| (!it.is_valid_at(now_s), std::cmp::Reverse(it.valid.1));
            let longest = chain.extract_if(.., is_copy).min_by_key(rank);
            chain.splice(..0, longest);
        }
        let own = chain.first().filter(|own| own.is_ca).ok_or("the key's certificate is not a CA")?;
        let key = PrivateKeyDer::from_pem_slice(key).ok().and_then(|der| KeyPair::try_from(&der).ok());
        let mut params = CertificateParams::default();
        params.distinguished_name = names::subject_of(own).ok_or(UNSUPPORTED_SUBJECT)?;
        if let Some(id) = &own.key_id {
            params.key_identifier_method = KeyIdMethod::PreSpecified(id.clone());
        }
        Ok(Authority { issuer: Issuer::new(params, key.ok_or("the key cannot sign certificates")?), chain })
    }

    pub fn certificate(&self) -> &Certificate {
        &self.chain[0]
    }

    pub fn id(&self) -> IssuerId {
        IssuerId::of(self.certificate())
    }

    /// Generates a key and certifies it, at most until the CA expires. Blocks for up to a few seconds.
    pub fn issue(&self, request: &CertificateRequest, now_s: u64) -> Result<Issued, UserError> {
        names::check_request(request)?;
        let expires_at = self.expires_at(now_s)?.min(now_s + u64::from(request.days) * DAY_S);
        let (serial, is_gateway) = (new_serial(), request.kind == CertificateKind::Gateway);
        let mut params = params(&request.name, &serial, now_s, expires_at);
        params.subject_alt_names = names::alternative_names(request).map_err(signing_error)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = self.certificate().key_id.is_some();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = match is_gateway {
            true => vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::Other(IKE_INTERMEDIATE.to_vec()),
            ],
            false => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        let key = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048).map_err(signing_error)?;
        let signed = params.signed_by(&key, &self.issuer).map_err(signing_error)?;
        let certificate =
            Certificate::from_der(signed.der()).ok().filter(|it| it.issuer == self.certificate().subject);
        let certificate = certificate.ok_or_else(|| UserError::failed(UNSUPPORTED_SUBJECT))?;
        Ok(Issued {
            record: IssuedCertificate {
                issuer: self.id().0,
                serial,
                name: request.name.clone(),
                alternative_names: request.alternative_names.clone(),
                is_gateway,
                issued_at: now_s,
                expires_at,
                revoked_at: None,
            },
            contents: Contents {
                certificates: std::iter::once(certificate).chain(self.chain.iter().cloned()).collect(),
                key: Some(pem("PRIVATE KEY", key.serialized_der())),
            },
        })
    }

    /// Returns the successor of the file `previous`, in PEM. This CA's CRL gains the revoked ones of `records`, and lasts as
    /// long as the CA, because nothing refreshes it. The CRLs of other CAs stay.
    pub fn crl(
        &self,
        records: &[IssuedCertificate],
        previous: &[u8],
        now_s: u64,
    ) -> Result<Secret, UserError> {
        let time = |seconds| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        let recorded = records.iter().filter_map(|it| Some((it.serial.clone(), it.revoked_at?)));
        let (mut revoked, others) = self.read_crls(previous);
        revoked.extend(recorded);
        let entry = |(serial, revoked_at): (Vec<u8>, u64)| RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time: time(revoked_at),
            reason_code: None,
            invalidity_date: None,
        };
        let revoked_certs: Vec<RevokedCertParams> = revoked.into_iter().map(entry).collect();
        let params = CertificateRevocationListParams {
            this_update: time(now_s.saturating_sub(BACKDATE_S)),
            next_update: time(self.expires_at(now_s)?),
            crl_number: SerialNumber::from(revoked_certs.len() as u64 + 1),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: self
                .certificate()
                .key_id
                .clone()
                .map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified),
        };
        let own = pem(CRL_LABEL, params.signed_by(&self.issuer).map_err(signing_error)?.der());
        Ok([own.as_bytes(), &others].concat().into())
    }

    /// Returns the serial numbers and revocation times in this CA's CRLs, and the file's other CRLs in PEM.
    fn read_crls(&self, file: &[u8]) -> (BTreeMap<Vec<u8>, u64>, Vec<u8>) {
        let (mut revoked, mut others) = (BTreeMap::new(), Vec::new());
        // A file that is not in PEM is one CRL in DER.
        for der in CertificateRevocationListDer::pem_slice_iter(file).flatten().chain([file.to_vec().into()])
        {
            let Ok((_, crl)) = x509_parser::parse_x509_crl(&der) else { continue };
            if RevocationList::parse_all(&der, &self.chain[..1]).is_err() {
                others.extend(pem(CRL_LABEL, &der).as_bytes());
                continue;
            }
            revoked.extend(crl.iter_revoked_certificates().map(|it| {
                (it.serial().to_bytes_be(), it.revocation_date.timestamp().try_into().unwrap_or(0))
            }));
        }
        (revoked, others)
    }

    fn expires_at(&self, now_s: u64) -> Result<u64, UserError> {
        let expires_at = u64::try_from(self.certificate().valid.1).ok().filter(|end| *end > now_s);
        expires_at.ok_or_else(|| UserError::failed("the CA has expired").hint("pontoon pki init --dir DIR"))
    }
}

fn params(name: &str, serial: &[u8], now_s: u64, expires_at: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = names::common_name(name);
    params.serial_number = Some(SerialNumber::from_slice(serial));
    params.not_before = date_time_ymd(1970, 1, 1) + Duration::from_secs(now_s.saturating_sub(BACKDATE_S));
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(expires_at);
    params
}

/// Returns 12 bytes that are positive and have no leading zero. They are random, so that nodes need not agree on them.
fn new_serial() -> Vec<u8> {
    let mut serial = OsRng.vec(12);
    serial[0] = (serial[0] & 0x3f) | 0x40;
    serial
}

fn signing_error(error: rcgen::Error) -> UserError {
    UserError::failed("cannot sign with the CA").why(error)
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({:?})", self.certificate())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_crl_keeps_the_entries_of_the_old_one_and_the_crls_of_other_cas() {
        const NOW_S: u64 = 1_800_000_000;
        let [own, other] = ["own", "other"].map(|name| {
            let (certificate, key) = Authority::create(name, 1, NOW_S).unwrap();
            Authority::load(certificate.as_bytes(), key.as_bytes()).unwrap()
        });
        let revoke = |ca: &Authority, serial: u8, previous: &Secret| {
            let record = IssuedCertificate {
                issuer: ca.id().0,
                serial: vec![serial],
                name: "anna".into(),
                alternative_names: Vec::new(),
                is_gateway: false,
                issued_at: NOW_S,
                expires_at: NOW_S + 1,
                revoked_at: Some(NOW_S),
            };
            ca.crl(&[record], previous.as_bytes(), NOW_S).unwrap()
        };
        let file = revoke(&own, 3, &revoke(&own, 2, &revoke(&other, 1, &Secret::default())));
        let serials = |ca: &Authority| Vec::from_iter(ca.read_crls(file.as_bytes()).0.into_keys().flatten());
        assert_eq!([serials(&own), serials(&other)], [vec![2, 3], vec![1]]);
    }
}
