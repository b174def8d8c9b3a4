//! Reads the DER encoding of a CRL (RFC 5280, 5.1 to 5.3). `webpki` reads neither version 1, nor delta CRLs, nor a
//! version 2 CRL without extensions.

use std::sync::Arc;

use x509_parser::asn1_rs::Tag;
use x509_parser::extensions::{CRLDistributionPoints, X509Extension};
use x509_parser::prelude::FromDer;

use super::{RevocationList, Scope, addresses, time, trimmed};
use crate::certificate::Certificate;
use crate::certificate::der::{Signed, element, explicit, extension, serial};

/// The contents of the object identifiers of extensions.
const CRL_NUMBER: &[u8] = &[0x55, 0x1d, 20];
const REASON_CODE: &[u8] = &[0x55, 0x1d, 21];
const INVALIDITY_DATE: &[u8] = &[0x55, 0x1d, 24];
const DELTA_INDICATOR: &[u8] = &[0x55, 0x1d, 27];
const ISSUING_POINT: &[u8] = &[0x55, 0x1d, 28];
const CERTIFICATE_ISSUER: &[u8] = &[0x55, 0x1d, 29];
const AUTHORITY_KEY_ID: &[u8] = &[0x55, 0x1d, 35];
const FRESHEST_CRL: &[u8] = &[0x55, 0x1d, 46];

/// The encoded reason code `removeFromCRL`.
const REMOVE_FROM_CRL: &[u8] = &[0x0a, 1, 8];
const NUMBER_LEN_MAX: usize = 20;

/// A CRL whose entries and extensions have not been read.
pub(super) struct CrlEnvelope<'a> {
    pub signed: Signed<'a>,
    /// `None` in version 1.
    pub version: Option<&'a [u8]>,
    pub issuer: &'a [u8],
    der: &'a [u8],
    algorithm: &'a [u8],
    this_update: i64,
    next_update: i64,
    entries: &'a [u8],
    extensions: &'a [u8],
}

impl<'a> CrlEnvelope<'a> {
    pub fn read(der: &'a [u8]) -> Option<CrlEnvelope<'a>> {
        let signed = Signed::read(der)?;
        let mut inside = signed.data.1;
        let version = element(&mut inside, Tag::Integer).map(|(_, content)| content);
        let algorithm = element(&mut inside, Tag::Sequence)?.0;
        let issuer = element(&mut inside, Tag::Sequence)?.0;
        let (this_update, next_update) = (time(&mut inside)?, time(&mut inside)?);
        let entries = element(&mut inside, Tag::Sequence).unwrap_or_default().1;
        let extensions: &[u8] = match version.and_then(|_| explicit(&mut inside, 0)) {
            Some(mut wrapped) => element(&mut wrapped, Tag::Sequence).filter(|_| wrapped.is_empty())?.1,
            None => &[],
        };
        let envelope = CrlEnvelope {
            signed,
            version,
            issuer,
            der,
            algorithm,
            this_update,
            next_update,
            entries,
            extensions,
        };
        inside.is_empty().then_some(envelope)
    }

    /// Reads the rest of a CRL that `signer` has signed. Returns `None` if any part is not supported.
    pub fn open(&self, signer: &Certificate) -> Option<RevocationList> {
        if self.version.is_some_and(|version| version != [1] || self.algorithm != self.signed.algorithm.0) {
            return None;
        }
        let mut list = RevocationList {
            der: self.der.to_vec(),
            signer: Arc::new(signer.clone()),
            received_at: self.this_update,
            is_early: false,
            this_update: self.this_update,
            next_update: self.next_update,
            number: Vec::new(),
            base_number: None,
            delta_urls: None,
            scope: None,
            serials: Vec::new(),
            released: Vec::new(),
        };
        self.read_extensions(&mut list)?;
        self.read_entries(&mut list)?;
        Some(list)
    }

    fn read_extensions(&self, list: &mut RevocationList) -> Option<()> {
        let mut rest = self.extensions;
        while !rest.is_empty() {
            let (after, found) = X509Extension::from_der(rest).ok()?;
            rest = after;
            match found.oid.as_bytes() {
                CRL_NUMBER => list.number = number(found.value)?,
                DELTA_INDICATOR => list.base_number = Some(number(found.value)?),
                FRESHEST_CRL => list.delta_urls = delta_urls(&found),
                ISSUING_POINT if list.scope.is_some() => return None,
                ISSUING_POINT => list.scope = Some(Scope::read(found.value, self.issuer)?),
                AUTHORITY_KEY_ID => {}
                _ if found.critical => return None,
                _ => {}
            }
        }
        Some(())
    }

    fn read_entries(&self, list: &mut RevocationList) -> Option<()> {
        let mut rest = self.entries;
        while !rest.is_empty() {
            let mut entry = element(&mut rest, Tag::Sequence)?.1;
            let serial = serial(element(&mut entry, Tag::Integer)?.1);
            time(&mut entry)?;
            let extensions = self.version.and_then(|_| element(&mut entry, Tag::Sequence));
            entry.is_empty().then_some(())?;
            // Only a delta CRL can release a certificate (5.3.1).
            match is_removal(extensions.unwrap_or_default().1)? && list.is_delta() {
                true => list.released.push(serial.into()),
                false => list.serials.push(serial.into()),
            }
        }
        list.serials.sort_unstable();
        list.released.sort_unstable();
        Some(())
    }
}

/// Returns the URIs in a Freshest CRL extension of a CRL or certificate, and `None` for any other extension.
pub(in crate::certificate) fn delta_urls(found: &X509Extension<'_>) -> Option<Vec<String>> {
    (found.oid.as_bytes() == FRESHEST_CRL).then(|| {
        let points =
            CRLDistributionPoints::from_der(found.value).map(|(_, all)| all.points).unwrap_or_default();
        points.iter().filter_map(|point| point.distribution_point.as_ref()).flat_map(addresses).collect()
    })
}

fn number(mut value: &[u8]) -> Option<Vec<u8>> {
    let digits = element(&mut value, Tag::Integer)?.1;
    (*digits.first()? < 0x80 && trimmed(digits).len() <= NUMBER_LEN_MAX).then(|| trimmed(digits).to_vec())
}

/// Returns whether the extensions of an entry give the reason `removeFromCRL`, or `None` if one is not supported.
fn is_removal(mut extensions: &[u8]) -> Option<bool> {
    let mut removes = false;
    while !extensions.is_empty() {
        match extension(&mut extensions)? {
            (REASON_CODE, _, value) => removes = value == REMOVE_FROM_CRL,
            (INVALIDITY_DATE, ..) => {}
            (CERTIFICATE_ISSUER, ..) | (_, true, _) => return None,
            _ => {}
        }
    }
    Some(removes)
}
