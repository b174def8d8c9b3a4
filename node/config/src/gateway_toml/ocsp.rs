//! The sources of revocation data besides `crl`: the `ocsp` table of an authority, and `certificate_urls`.

use crypto::certificate::{Certificate, IssuerId, Responders, RevocationSources};
use ipsec::policy::Dialect;

use super::Compiler;
use crate::diagnostic::{Code, Diagnostic};
use crate::reader::Reader;
use crate::url::HttpUrl;

/// The most responders of one CA that are tried.
const URLS_MAX: usize = 4;

/// The `ocsp` table of one authority.
pub(super) struct Ocsp {
    urls: Vec<String>,
    signers: Vec<Certificate>,
}

impl Ocsp {
    /// Adds the responders to each CA of the authority.
    pub fn add_to(&self, sources: &mut RevocationSources, cas: &[Certificate]) {
        for ca in cas {
            let new = || Responders { ca: ca.clone(), urls: Vec::new(), signers: Vec::new() };
            let responders = sources.ocsp.entry(IssuerId::of(ca)).or_insert_with(new);
            responders.urls.extend_from_slice(&self.urls);
            responders.signers.extend_from_slice(&self.signers);
        }
    }
}

impl<'a> Compiler<'a> {
    /// Reads `certificate_urls`.
    pub(super) fn revocation_sources(&self, file: &mut Reader<'a, '_>) -> RevocationSources {
        if self.dialect < Dialect::V2 {
            return RevocationSources::default();
        }
        let kind = |text: &str| match text {
            "crl" | "ocsp" => Ok(text.to_owned()),
            _ => Err((
                format!("{text:?} is not a kind of URL"),
                "list \"crl\", \"ocsp\", both or neither".to_owned(),
            )),
        };
        let kinds = file.list("certificate_urls", kind);
        let follows = |kind: &str| kinds.as_ref().is_none_or(|kinds| kinds.iter().any(|it| it.value == kind));
        RevocationSources {
            follows_crl_urls: follows("crl"),
            follows_ocsp_urls: follows("ocsp"),
            ..RevocationSources::default()
        }
    }

    pub(super) fn ocsp(&self, authority: &mut Reader<'a, '_>) -> Option<Ocsp> {
        let mut table = (self.dialect >= Dialect::V2).then(|| authority.table("ocsp")).flatten()?;
        let url = |text: &str| HttpUrl::parse(text).map(|_| text.to_owned());
        let urls = table.list("url", url).unwrap_or_default();
        if let Some(excess) = urls.get(URLS_MAX) {
            let error = Diagnostic::error(Code::Value, excess.span.clone(), "too many OCSP responders");
            self.notes.add(error.help(format!("at most {URLS_MAX} for each CA")));
        }
        let mut signers = Vec::new();
        for at in table.strings("cert").unwrap_or_default() {
            match self.file(&at).map(|pem| Certificate::from_pem(pem.as_bytes())) {
                Some(Ok(certificates)) => {
                    certificates.iter().for_each(|certificate| self.check_validity(certificate, &at, false));
                    signers.extend(certificates);
                }
                Some(Err(_)) => self.notes.error(Code::File, at.span, self.no_certificate()),
                None => {}
            }
        }
        table.finish();
        Some(Ocsp { urls: urls.into_iter().map(|url| url.value).collect(), signers })
    }
}
