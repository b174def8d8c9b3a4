//! The certificates for which a partitioned CRL gives a status (RFC 5280, 5.2.5 and 6.3.3 b).

use x509_parser::asn1_rs::Tag;

use crate::certificate::der::{element, explicit, general_name};
use crate::certificate::name::NameId;
use crate::certificate::{Certificate, PathRules};
use crate::der::encode;

// The tags of two forms of `GeneralName`.
const DIRECTORY: u32 = 4;
const URI: u32 = 6;

/// The content of an issuing distribution point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scope {
    /// Sorted. If there are any, a covered certificate names one of them.
    names: Vec<PointName>,
    pub has_full_name: bool,
    users_only: bool,
    cas_only: bool,
}

/// One name of a distribution point.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::certificate) enum PointName {
    Directory(NameId),
    /// The form and the content of another `GeneralName`.
    Other(u32, Vec<u8>),
}

impl Scope {
    /// Returns `None` for an indirect CRL, and for one that has only some reasons or attribute certificates.
    pub fn read(mut der: &[u8], issuer: &[u8]) -> Option<Scope> {
        let mut rest = element(&mut der, Tag::Sequence)?.1;
        let point = explicit(&mut rest, 0);
        let mut names = point.map_or(Some(Vec::new()), |point| names_of(point, issuer))?;
        names.sort();
        let has_full_name = point.is_some_and(|mut point| explicit(&mut point, 0).is_some());
        let [users_only, cas_only, is_indirect, attributes_only] =
            [1, 2, 4, 5].map(|tag| explicit(&mut rest, tag).is_some_and(|flag| flag != [0]));
        let is_supported = rest.is_empty() && !is_indirect && !attributes_only;
        is_supported.then_some(Scope { names, has_full_name, users_only, cas_only })
    }

    //= RV-4
    pub fn covers(&self, certificate: &Certificate, rules: PathRules) -> bool {
        let has_kind = if certificate.is_ca { !self.users_only } else { !self.cas_only };
        // The issuer's name is an implied distribution point of every certificate (end of 6.3.3).
        let is_named = self.names.is_empty()
            || self.names.contains(&PointName::Directory(certificate.issuer_id))
            || certificate.restrictions.crl_points.iter().any(|it| self.names.contains(it));
        let is_tolerated = rules == PathRules::Lenient
            && certificate.crl_urls.as_ref().is_none_or(|urls| urls.iter().any(|url| self.has_url(url)));
        has_kind && (is_named || is_tolerated)
    }

    /// Returns whether it can cover a certificate whose only distribution point is `url`.
    pub fn covers_point(&self, url: &str) -> bool {
        !self.cas_only && (self.names.is_empty() || self.has_url(url))
    }

    pub fn has_url(&self, url: &str) -> bool {
        self.names.iter().any(|name| matches!(name, PointName::Other(URI, own) if own == url.as_bytes()))
    }
}

/// Reads a certificate's `CRLDistributionPoints`, without the points for only some reasons or of another CRL issuer.
pub(in crate::certificate) fn point_names(mut der: &[u8], issuer: &[u8]) -> Option<Vec<PointName>> {
    /// Each relative name repeats the issuer's name, so their number bounds the work.
    const POINTS_MAX: usize = 32;
    let (mut rest, mut all) = (element(&mut der, Tag::Sequence)?.1, Vec::new());
    for (_, mut point) in std::iter::from_fn(|| element(&mut rest, Tag::Sequence)).take(POINTS_MAX) {
        let [name, reasons, crl_issuer] = [0, 1, 2].map(|tag| explicit(&mut point, tag));
        let is_direct = match crl_issuer {
            Some(names) => general_names(names)?.contains(&PointName::Directory(NameId::of(issuer))),
            None => true,
        };
        if let Some(name) = name.filter(|_| reasons.is_none() && is_direct) {
            all.extend(names_of(name, issuer)?);
        }
    }
    Some(all)
}

/// Reads a `DistributionPointName`.
fn names_of(mut point: &[u8], mut issuer: &[u8]) -> Option<Vec<PointName>> {
    if let Some(full) = explicit(&mut point, 0) {
        return general_names(full).filter(|names| !names.is_empty());
    }
    let relative = encode(0x31, explicit(&mut point, 1)?);
    let name = encode(0x30, &[element(&mut issuer, Tag::Sequence)?.1, &relative].concat());
    Some(vec![PointName::Directory(NameId::of(&name))])
}

fn general_names(mut rest: &[u8]) -> Option<Vec<PointName>> {
    let mut all = Vec::new();
    while !rest.is_empty() {
        all.push(match general_name(&mut rest)? {
            (DIRECTORY, name) => PointName::Directory(NameId::of(name)),
            (form, content) => PointName::Other(form, content.to_vec()),
        });
    }
    Some(all)
}
