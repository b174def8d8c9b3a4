//! Searches for a certification path, and checks its signatures, validity periods and purposes (RFC 5280, 6.1).
//!
//! `webpki` only verifies the signatures. Its own search follows the rules of the web, which exclude certificates that
//! are common in private PKIs: version 1, a peer with `CA:TRUE`, critical policies, and constraints on email addresses.
//!
//! The search follows issuer names. A path is checked once it ends at a trusted CA, from that CA downwards, so no
//! uncertified key is ever used.

use super::{Certificate, ChainError, PathRules};

const INTERMEDIATES_MAX: usize = 6;
/// How many issuers one search may try. Certificates with equal names form a number of paths that grows factorially.
const ISSUERS_MAX: usize = 1_000;
/// How many signatures one search may verify.
const SIGNATURES_MAX: usize = 100;

/// The inputs of a search.
pub(super) struct Search<'a, 's> {
    /// The trusted CAs. Only their names and keys are used here.
    pub anchors: Vec<&'a Certificate>,
    pub intermediates: Vec<&'a Certificate>,
    /// The acceptable extended key usages, as OID arcs. `None` accepts all.
    pub purposes: Option<&'s [&'s [usize]]>,
    pub rules: PathRules,
    /// In Unix seconds.
    pub now: i64,
}

impl<'a> Search<'a, '_> {
    /// Returns the result of `accept` for the first valid path that it accepts, or else the most specific error. A path
    /// starts with `own` and ends with a trusted CA.
    pub fn find<T>(
        &self,
        own: &'a Certificate,
        accept: impl Fn(Vec<&'a Certificate>) -> Result<T, ChainError>,
    ) -> Result<T, ChainError> {
        self.check_certificate(own)?;
        let (mut issuers, mut signatures) = (0, 0);
        let (mut pending, mut error) = (vec![vec![own]], ChainError::UnknownIssuer);
        while let Some(partial) = pending.pop() {
            let top = partial[partial.len() - 1];
            let extended = |ca: &'a Certificate| partial.iter().copied().chain([ca]).collect::<Vec<_>>();
            let is_named = |ca: &Certificate| match self.rules {
                PathRules::Rfc5280 => top.names_issuer(ca),
                PathRules::Lenient => top.issuer == ca.subject,
            };
            for anchor in self.anchors.iter().filter(|ca| is_named(ca)) {
                signatures += partial.len();
                if signatures > SIGNATURES_MAX {
                    return Err(more_specific(error, ChainError::TooManyPaths));
                }
                let path = extended(anchor);
                match self.check_path(&path).and_then(|()| accept(path)) {
                    Ok(accepted) => return Ok(accepted),
                    Err(why) => error = more_specific(error, why),
                }
            }
            if partial.len() > INTERMEDIATES_MAX {
                continue;
            }
            // In reverse, so that the first one is tried first.
            for &ca in self.intermediates.iter().rev().filter(|ca| is_named(ca)) {
                let is_loop = partial.iter().any(|it| it.id == ca.id);
                if is_loop || ca.is_self_issued() && self.anchors.contains(&ca) {
                    continue;
                }
                issuers += 1;
                if issuers > ISSUERS_MAX {
                    return Err(more_specific(error, ChainError::TooManyPaths));
                }
                pending.push(extended(ca));
            }
        }
        Err(error)
    }

    fn check_path(&self, path: &[&Certificate]) -> Result<(), ChainError> {
        for at in (0..path.len() - 1).rev() {
            let (certificate, issuer) = (path[at], path[at + 1]);
            if issuer.has_short_key() {
                return Err(ChainError::ShortKey);
            }
            if certificate.has_weak_signature() {
                return Err(ChainError::WeakHash);
            }
            if !certificate.is_issued_by(issuer) {
                return Err(ChainError::Signature);
            }
            if at > 0 {
                let cas_below = path[1..at].iter().filter(|ca| !ca.is_self_issued()).count();
                self.check_certificate(certificate)?;
                if !certificate.is_ca
                    || certificate.path_len_max.is_some_and(|most| cas_below > most as usize)
                {
                    return Err(ChainError::Constraints);
                }
            }
        }
        Ok(())
    }

    /// Checks what does not depend on the issuer.
    fn check_certificate(&self, certificate: &Certificate) -> Result<(), ChainError> {
        if let Some(defect) = certificate.defect_under(self.rules) {
            return Err(defect);
        }
        if !certificate.is_valid_at(self.now) {
            return Err(ChainError::Validity);
        }
        match certificate.restrictions.purposes.as_ref().zip(self.purposes) {
            Some((all, wanted)) if !all.iter().any(|it| wanted.contains(&it.as_slice())) => {
                Err(ChainError::Purpose)
            }
            _ => Ok(()),
        }
    }
}

/// Of the errors of two paths, returns the one whose path came closer to being valid.
fn more_specific(first: ChainError, second: ChainError) -> ChainError {
    let rank = |error: ChainError| match error {
        ChainError::UnknownIssuer => 0,
        // Several CAs may have the same name.
        ChainError::Signature => 1,
        ChainError::RevocationUnknown => 3,
        ChainError::Revoked => 4,
        _ => 2,
    };
    if rank(second) > rank(first) { second } else { first }
}

#[cfg(test)]
pub(crate) mod tests;
