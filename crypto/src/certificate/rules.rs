//! The two sets of rules for path validation, and descriptions of what only the lenient set admits.

use std::fmt;

use super::{Certificate, ChainError, name_text};

/// The rules of a configuration. The same certificates are revoked under both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathRules {
    Rfc5280,
    /// For configurations that release 0.2.0 or an earlier one stored. Also admits what those releases admitted: they
    /// did not check configured CAs, `keyCertSign`, policy constraints, `thisUpdate`, or all of a CRL's scope.
    Lenient,
}

/// Certificates that only [`PathRules::Lenient`] admits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tolerated {
    pub(super) issuer: String,
    /// `None` stands for all certificates of the issuer.
    subject: Option<String>,
    pub(super) why: ChainError,
}

impl Tolerated {
    pub(super) fn peer(certificate: &Certificate, why: ChainError) -> Tolerated {
        Tolerated {
            issuer: short_name(&certificate.issuer),
            subject: Some(short_name(&certificate.subject)),
            why,
        }
    }

    /// Describes those of the configured `cas` that may not issue certificates at `now`, in Unix seconds. Leaves out a CA
    /// that also has a usable certificate, and a key that only signs CRLs.
    pub fn among(cas: &[Certificate], now: i64) -> Vec<Tolerated> {
        let refusal = |ca: &Certificate| {
            let has_issuer = !ca.is_self_issued() && cas.iter().any(|it| ca.names_issuer(it));
            let defect = ca.defect_under(PathRules::Rfc5280).filter(|_| has_issuer);
            ca.check_issuer(ca.is_self_issued(), now).err().or(defect)
        };
        let describe = |ca: &Certificate| {
            let why = refusal(ca)?;
            let signs_only_crls = why == ChainError::IssuerUsage && ca.is_crl_signer();
            let mut usable = cas.iter().filter(|it| it.subject_id == ca.subject_id && refusal(it).is_none());
            let is_harmless = usable.any(|it| it.id == ca.id || signs_only_crls);
            (!is_harmless).then(|| Tolerated { issuer: short_name(&ca.subject), subject: None, why })
        };
        cas.iter().filter_map(describe).collect()
    }
}

impl fmt::Display for Tolerated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            Some(subject) => write!(f, "the peer {subject:?}")?,
            None => f.write_str("every peer")?,
        }
        write!(f, " of the CA {:?}, whose path has {}", self.issuer, self.why.text())
    }
}

fn short_name(der: &[u8]) -> String {
    const LEN_MAX: usize = 200;
    name_text(der).unwrap_or_default().chars().take(LEN_MAX).collect()
}
