//! The sources of revocation data besides `crl`: the `ocsp` table of an authority, and `certificate_urls`.

use crypto::certificate::{Certificate, IssuerId, Responders, RevocationSources};

use super::Compiler;
use crate::diagnostic::{Code, InvalidValue, invalid};
use crate::model::{Located, values};
use crate::reader::Reader;
use crate::url::{HttpUrl, invalid_port};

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
    pub(super) fn revocation_sources(&self, file: &mut Reader<'a>) -> RevocationSources {
        if !self.is_v2() {
            return RevocationSources::default();
        }
        let kind = |text: &str| match text {
            "crl" | "ocsp" => Ok(text.to_owned()),
            _ => invalid(format!("{text:?} is not a kind of URL"), "list \"crl\", \"ocsp\", both or neither"),
        };
        let kinds = file.list("certificate_urls", kind);
        let follows = |kind: &str| kinds.as_ref().is_none_or(|kinds| kinds.iter().any(|it| it.value == kind));
        RevocationSources {
            follows_crl_urls: follows("crl"),
            requires_deltas: self.is_v3(),
            follows_ocsp_urls: follows("ocsp"),
            follows_https_responders: self.is_v3(),
            ..RevocationSources::default()
        }
    }

    /// Checks the URL of a CRL or of a responder.
    pub(super) fn check_http_url(&self, text: &str) -> Result<(), InvalidValue> {
        if HttpUrl::parse(text)?.is_https && !self.is_v3() {
            let help = "before cluster version 3, configured URLs are fetched without TLS: use http://";
            return invalid(format!("{text:?} cannot be fetched"), help);
        }
        Ok(())
    }

    /// Warns about an invalid port. It is no error, because a stored revision may work with the default port.
    pub(super) fn check_url_port(&self, url: &Located<String>) {
        if let Some(port) = invalid_port(&url.value) {
            let text = format!("{port:?} is not a valid port, so the default port is used");
            self.notes.advice(&url.span, text).help("write a port up to 65535, or none");
        }
    }

    pub(super) fn ocsp(&self, authority: &mut Reader<'a>) -> Option<Ocsp> {
        let mut table = self.is_v2().then(|| authority.table("ocsp")).flatten()?;
        let url = |text: &str| self.check_http_url(text).map(|()| text.to_owned());
        let urls = table.list("url", url).unwrap_or_default();
        urls.iter().for_each(|url| self.check_url_port(url));
        if let Some(excess) = urls.get(URLS_MAX) {
            let help = format!("at most {URLS_MAX} for each CA");
            self.notes.error(Code::Value, &excess.span, "too many OCSP responders").help(help);
        }
        let mut signers = Vec::new();
        for at in table.strings("cert").unwrap_or_default() {
            signers
                .extend(self.certificates(&at).into_iter().inspect(|it| self.check_validity(it, &at, false)));
        }
        table.finish();
        Some(Ocsp { urls: values(urls), signers })
    }
}
