//! Processes certificate policies along a path (RFC 5280, 6.1.3 to 6.1.5).
//!
//! The policy tree of RFC 5280 can grow exponentially (RFC 9618). Any policy is acceptable at the start, so only the
//! deepest level of the tree matters. It is kept as a set, which cannot outgrow the extensions of the path.

use std::collections::BTreeSet;

use x509_parser::asn1_rs::{Oid, Tag};
use x509_parser::extensions::X509Extension;

use super::der::{element, explicit};
use super::{Certificate, ChainError};

/// The policy with which a CA allows all policies (RFC 5280, 4.2.1.4).
pub(super) const ANY_POLICY: &str = "2.5.29.32.0";

// The last arcs of the extensions below 2.5.29.
const MAPPINGS: u8 = 33;
const CONSTRAINTS: u8 = 36;
const INHIBIT_ANY: u8 = 54;

/// The extensions with which a CA controls the policies below it. A number counts the certificates that are still exempt.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct PolicyControls {
    /// Pairs of the issuer's and the subject's policy.
    mappings: Vec<(String, String)>,
    require_explicit: Option<usize>,
    inhibit_mapping: Option<usize>,
    inhibit_any: Option<usize>,
    seen: BTreeSet<u8>,
    pub is_critical: bool,
    pub is_malformed: bool,
}

/// Returns the policies that are valid for the first certificate of `path`, which continues upwards and lacks the root.
/// Fails if there is none although a CA requires one.
pub(super) fn valid_policies<'a>(path: &[&'a Certificate]) -> Result<BTreeSet<&'a str>, ChainError> {
    let mut valid = BTreeSet::from([ANY_POLICY]);
    let [mut explicit_policy, mut policy_mapping, mut inhibit_any] = [usize::MAX; 3];
    for (at, certificate) in path.iter().enumerate().rev() {
        let is_counted = at == 0 || !certificate.is_self_issued();
        let (expected, mut own) =
            (valid, BTreeSet::from_iter(certificate.policies.iter().map(String::as_str)));
        let inherits = own.remove(ANY_POLICY) && (inhibit_any > 0 || !is_counted);
        valid = if expected.contains(ANY_POLICY) { own } else { &own & &expected };
        if inherits {
            valid.extend(expected);
        }
        let controls = &certificate.restrictions.policy_controls;
        if at > 0 {
            controls.map(&mut valid, policy_mapping > 0)?;
        }
        for (counter, limit) in [
            (&mut explicit_policy, controls.require_explicit),
            (&mut policy_mapping, controls.inhibit_mapping),
            (&mut inhibit_any, controls.inhibit_any),
        ] {
            *counter = counter.saturating_sub(is_counted.into()).min(limit.unwrap_or(usize::MAX));
        }
    }
    if explicit_policy == 0 && valid.is_empty() { Err(ChainError::Policy) } else { Ok(valid) }
}

impl PolicyControls {
    /// Reads `extension` if it is one of the three, and returns whether it is.
    pub fn read(&mut self, extension: &X509Extension<'_>) -> bool {
        let [0x55, 0x1d, arc @ (MAPPINGS | CONSTRAINTS | INHIBIT_ANY)] = *extension.oid.as_bytes() else {
            return false;
        };
        self.is_critical |= extension.critical;
        self.is_malformed |= !self.seen.insert(arc) || self.read_value(arc, extension.value).is_none();
        true
    }

    fn read_value(&mut self, arc: u8, mut der: &[u8]) -> Option<()> {
        if arc == INHIBIT_ANY {
            self.inhibit_any = Some(count(element(&mut der, Tag::Integer)?.1)?);
            return Some(());
        }
        let mut rest = element(&mut der, Tag::Sequence)?.1;
        if arc == CONSTRAINTS {
            for (tag, field) in [(0, &mut self.require_explicit), (1, &mut self.inhibit_mapping)] {
                if let Some(content) = explicit(&mut rest, tag) {
                    *field = Some(count(content)?);
                }
            }
            return rest.is_empty().then_some(());
        }
        while !rest.is_empty() {
            let mut pair = element(&mut rest, Tag::Sequence)?.1;
            self.mappings.push((policy(&mut pair)?, policy(&mut pair)?));
        }
        Some(())
    }

    /// Replaces each mapped policy by its equivalents, or removes it if mapping is inhibited (6.1.4 a and b).
    fn map<'a>(&'a self, valid: &mut BTreeSet<&'a str>, is_allowed: bool) -> Result<(), ChainError> {
        if self.mappings.iter().any(|(from, to)| from == ANY_POLICY || to == ANY_POLICY) {
            return Err(ChainError::Policy);
        }
        let applying = self.mappings.iter().filter(|(from, _)| is_allowed && valid.contains(from.as_str()));
        let equivalents: Vec<&str> = applying.map(|(_, to)| to.as_str()).collect();
        for (from, _) in &self.mappings {
            valid.remove(from.as_str());
        }
        valid.extend(equivalents);
        Ok(())
    }
}

/// Reads the content of `SkipCerts`.
fn count(content: &[u8]) -> Option<usize> {
    let append = |sum: usize, digit: &u8| sum.saturating_mul(256).saturating_add((*digit).into());
    (*content.first()? < 0x80).then(|| content.iter().fold(0, append))
}

fn policy(rest: &mut &[u8]) -> Option<String> {
    let content = element(rest, Tag::Oid)?.1;
    (!content.is_empty()).then(|| Oid::new(content.into()).to_id_string())
}
