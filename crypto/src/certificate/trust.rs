//! Certificate authorities that are trusted, and the path to one of them.

use std::time::Duration;

use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{
    EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage, RequiredEkuNotFoundContext,
    VerifiedPath, anchor_from_trusted_cert,
};

use super::revocation::Word;
use super::{AlternativeName, Certificate, IssuerId, Malformed, Revocations};

#[derive(Clone, Debug, Default)]
pub struct Authorities {
    certificates: Vec<Certificate>,
    /// Of the certificates, in their order.
    anchors: Vec<TrustAnchor<'static>>,
    revocations: Revocations,
    strictness: Strictness,
}

/// Who gets in when no list in date says whether a certificate is revoked. Who is on one never does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strictness {
    /// Nobody.
    Strict,
    /// Who comes from an authority that has no lists, with a certificate that names none.
    IfUri,
    /// Everybody.
    #[default]
    Relaxed,
}

/// What a path was made of, from the certificate that was shown to an authority that is trusted: enough to ask later
/// whether it still holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificationPath {
    pub links: Vec<Link>,
    /// When the first of its certificates expires, in seconds since 1970.
    pub until: i64,
}

/// One certificate, as its issuer would revoke it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub issuer: IssuerId,
    pub serial: Vec<u8>,
}

/// Why a certificate is not believed. For the administrator; a stranger learns none of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distrust {
    Malformed,
    /// No path leads to an authority that is trusted.
    UnknownIssuer,
    /// Out of date, or not valid yet, itself or one on its path.
    Validity,
    Revoked,
    /// Nobody says whether it is revoked: the list of its issuer is missing or out of date.
    RevocationUnknown,
    /// It was issued for something else.
    Purpose,
    /// An authority on its path may not vouch for such a name, or for others at all.
    Constraints,
    /// A signature on its path is wrong, or of a kind that is not accepted.
    Signature,
}

impl Authorities {
    /// None yet; those that will be are judged by these lists, too.
    pub fn with(revocations: Revocations) -> Authorities {
        Authorities { revocations, ..Authorities::default() }
    }

    #[must_use]
    pub fn strict(self, strictness: Strictness) -> Authorities {
        Authorities { strictness, ..self }
    }

    /// Adds all authorities of a PEM text.
    pub fn add(&mut self, pem: &[u8]) -> Result<&[Certificate], Malformed> {
        let fresh = Certificate::from_pem(pem)?;
        let anchor = |certificate: &Certificate| {
            let der = CertificateDer::from(certificate.as_der());
            anchor_from_trusted_cert(&der).map(|anchor| anchor.to_owned()).map_err(|_| Malformed)
        };
        let anchors: Vec<TrustAnchor<'static>> = fresh.iter().map(anchor).collect::<Result<_, _>>()?;
        let before = self.certificates.len();
        self.anchors.extend(anchors);
        self.certificates.extend(fresh);
        Ok(&self.certificates[before..])
    }

    pub fn certificates(&self) -> &[Certificate] {
        &self.certificates
    }

    /// Looks for a path from the first certificate of `chain` over the others to an authority. `purposes`: the extended
    /// key usages that will do, as numbers of their object identifiers; a certificate without any is good for all.
    /// `now`: seconds since 1970.
    pub fn verify(
        &self,
        chain: &[Certificate],
        purposes: &[&[usize]],
        now: u64,
    ) -> Result<CertificationPath, Distrust> {
        let ders: Vec<CertificateDer<'_>> =
            chain.iter().map(|certificate| CertificateDer::from(certificate.as_der())).collect();
        let (first, others) = ders.split_first().ok_or(Distrust::Malformed)?;
        let certificate = EndEntityCert::try_from(first).map_err(|error| distrust(&error))?;
        if !chain[0].signs {
            return Err(Distrust::Purpose);
        }
        // Another path may hold where this one does not.
        let holds = |path: &VerifiedPath<'_>| {
            let steps = self.steps(chain, path)?;
            no_mail_in_disguise(&chain[0], &steps)?;
            self.unrevoked(&steps, now)
        };
        let path = certificate.verify_for_usage(
            webpki::ALL_VERIFICATION_ALGS,
            &self.anchors,
            others,
            UnixTime::since_unix_epoch(Duration::from_secs(now)),
            Purposes(purposes),
            None,
            Some(&holds),
        );
        let steps = path.and_then(|path| self.steps(chain, &path)).map_err(|error| distrust(&error))?;
        let link = |step: &Step<'_>| Link {
            issuer: IssuerId::of(step.issuer),
            serial: step.certificate.serial.clone(),
        };
        let until = steps.iter().map(|step| step.certificate.valid.1).min().unwrap_or_default();
        Ok(CertificationPath { links: steps.iter().map(link).collect(), until })
    }

    /// Whether a path that was found earlier still holds.
    pub fn still_hold(&self, path: &CertificationPath, now: u64) -> Result<(), Distrust> {
        if path.links.iter().any(|link| self.revocations.names(link.issuer, &link.serial)) {
            return Err(Distrust::Revoked);
        }
        if path.until < seconds(now) {
            return Err(Distrust::Validity);
        }
        let trusted = |link: &Link| self.certificates.iter().any(|it| IssuerId::of(it) == link.issuer);
        path.links.last().is_some_and(trusted).then_some(()).ok_or(Distrust::UnknownIssuer)
    }

    fn steps<'a>(
        &'a self,
        chain: &'a [Certificate],
        path: &VerifiedPath<'_>,
    ) -> Result<Vec<Step<'a>>, Error> {
        let between = path
            .intermediate_certificates()
            .map(|it| chain.iter().find(|certificate| certificate.as_der() == &*it.der()));
        let anchor = self.anchors.iter().position(|anchor| anchor == path.anchor());
        let all =
            std::iter::once(chain.first()).chain(between).chain([anchor.map(|at| &self.certificates[at])]);
        let all: Vec<&Certificate> = all.collect::<Option<_>>().ok_or(Error::UnknownIssuer)?;
        Ok(all.windows(2).map(|pair| Step { certificate: pair[0], issuer: pair[1] }).collect())
    }

    fn unrevoked(&self, steps: &[Step<'_>], now: u64) -> Result<(), Error> {
        for Step { certificate, issuer } in steps {
            match self.revocations.say_of(IssuerId::of(issuer), certificate, seconds(now)) {
                Word::Good => {}
                Word::Revoked => return Err(Error::CertRevoked),
                Word::Nothing { expected } => match self.strictness {
                    Strictness::Strict => return Err(Error::UnknownRevocationStatus),
                    Strictness::IfUri if expected => return Err(Error::UnknownRevocationStatus),
                    Strictness::IfUri | Strictness::Relaxed => {}
                },
            }
        }
        Ok(())
    }
}

/// A certificate of a path, and that of who has issued it.
struct Step<'a> {
    certificate: &'a Certificate,
    issuer: &'a Certificate,
}

/// A principal name counts as a mail address here, and `webpki` does not know that: it must be no way around constraints.
fn no_mail_in_disguise(certificate: &Certificate, steps: &[Step<'_>]) -> Result<(), Error> {
    let has_principal = certificate.names.iter().any(|name| matches!(name, AlternativeName::Principal(_)));
    match has_principal && steps.iter().any(|step| step.issuer.constrains_mail) {
        true => Err(Error::NameConstraintViolation),
        false => Ok(()),
    }
}

fn seconds(now: u64) -> i64 {
    i64::try_from(now).unwrap_or(i64::MAX)
}

struct Purposes<'a>(&'a [&'a [usize]]);

impl ExtendedKeyUsageValidator for Purposes<'_> {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), Error> {
        let present: Vec<Vec<usize>> =
            purposes.map(|purpose| Ok(purpose?.to_decoded_oid())).collect::<Result<_, Error>>()?;
        if present.is_empty() || present.iter().any(|purpose| self.0.contains(&purpose.as_slice())) {
            return Ok(());
        }
        let required = KeyUsage::client_auth();
        Err(Error::RequiredEkuNotFoundContext(RequiredEkuNotFoundContext { required, present }))
    }
}

fn distrust(error: &Error) -> Distrust {
    match error {
        Error::CertExpired { .. } | Error::CertNotValidYet { .. } | Error::InvalidCertValidity => {
            Distrust::Validity
        }
        Error::CertRevoked => Distrust::Revoked,
        Error::UnknownRevocationStatus => Distrust::RevocationUnknown,
        Error::UnknownIssuer => Distrust::UnknownIssuer,
        Error::RequiredEkuNotFoundContext(_) | Error::EmptyEkuExtension => Distrust::Purpose,
        Error::NameConstraintViolation
        | Error::PathLenConstraintViolated
        | Error::CaUsedAsEndEntity
        | Error::EndEntityUsedAsCa => Distrust::Constraints,
        Error::InvalidSignatureForPublicKey
        | Error::SignatureAlgorithmMismatch
        | Error::UnsupportedSignatureAlgorithmContext(_)
        | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Distrust::Signature,
        _ => Distrust::Malformed,
    }
}

impl Distrust {
    pub fn text(self) -> &'static str {
        match self {
            Distrust::Malformed => "a certificate that cannot be read",
            Distrust::UnknownIssuer => "a certificate of an authority that is not trusted",
            Distrust::Validity => "a certificate that has expired, or is not valid yet",
            Distrust::Revoked => "a revoked certificate",
            Distrust::RevocationUnknown => "a certificate that no valid revocation list covers",
            Distrust::Purpose => "a certificate for another purpose",
            Distrust::Constraints => "a certificate that its authority may not issue",
            Distrust::Signature => "a certificate with a signature that is not accepted",
        }
    }
}
