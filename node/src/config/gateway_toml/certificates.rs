//! Certificates in `gateway.toml`: the CAs that issue client certificates, and the gateway's own certificate.
//!
//! Errors in a file are reported at the key that references it. Validity periods depend on the date, so only `check`
//! and `config apply` check them: nodes must derive the same policy whenever they compile it.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use crypto::Secret;
use crypto::certificate::{
    Certificate, Credential, CredentialError, IssuerId, RevocationList, RevocationPolicy, Revocations,
    TrustStore,
};
use ipsec::limits::CERTREQ_CAS_MAX;
use ipsec::policy::{CrlSource, Identity};

use super::Compiler;
use crate::config::EXPIRY_WARNING_S;
use crate::config::diagnostic::{Code, Diagnostic};
use crate::config::reader::{Located, Reader, nearest};
use crate::config::url::{HttpUrl, is_url};

/// Maximum size in bytes of an encoded chain, which must fit into the fragments of one message.
const CHAIN_LEN_MAX: usize = 12_000;
/// The contents of `[authorities]`.
pub(super) struct Trust<'a> {
    named: Vec<NamedCa<'a>>,
    all: TrustStore,
    pub revocations: Revocations,
    pub crl_sources: Vec<Arc<CrlSource>>,
}

struct NamedCa<'a> {
    name: String,
    pem: &'a Secret,
    has_crl: bool,
}

/// The values of `revocation`, as in swanctl.
const STRICTNESS: [(&str, RevocationPolicy); 3] = [
    ("strict", RevocationPolicy::Strict),
    ("ifuri", RevocationPolicy::IfUri),
    ("relaxed", RevocationPolicy::Relaxed),
];

impl<'a> Compiler<'a> {
    pub(super) fn authorities(&self, file: &mut Reader<'a, '_>) -> Trust<'a> {
        let revocations = Revocations::default();
        let (mut named, mut crl_sources) = (Vec::new(), Vec::new());
        let mut all = TrustStore::with_revocations(revocations.clone());
        for (name, mut table) in file.named_tables("authorities") {
            let pem = table.required("file", "file = \"corp-ca.pem\"");
            let crl = table.strings("crl");
            table.finish();
            let pem = pem.and_then(|at| Some((self.file(&at)?, at)));
            let Some((pem, at)) = pem else { continue };
            let Ok(certificates) = all.add(pem.as_bytes()) else {
                self.notes.error(Code::File, at.span, "the file contains no readable PEM certificates");
                continue;
            };
            if certificates.iter().any(|certificate| !certificate.is_ca) {
                let text = "the file contains a non-CA certificate, which cannot issue certificates";
                self.notes.add(Diagnostic::warning(Code::Advice, at.span.clone(), text));
            }
            certificates.iter().for_each(|certificate| self.check_validity(certificate, &at, false));
            named.push(NamedCa { name: name.clone(), pem, has_crl: crl.is_some() });
            if let Some(crl) = crl {
                certificates.iter().for_each(|certificate| revocations.expect(IssuerId::of(certificate)));
                let urls =
                    crl.iter().filter_map(|at| self.revocations(at, certificates, &revocations)).collect();
                let certificates = certificates.to_vec();
                crl_sources.push(Arc::new(CrlSource { authority: name, certificates, urls }));
            }
        }
        if all.certificates().len() > CERTREQ_CAS_MAX {
            let text = format!(
                "more than {CERTREQ_CAS_MAX} CA certificates: they do not fit into a certificate \
                 request"
            );
            self.notes.error(Code::Value, file.key_span("authorities"), text);
        }
        Trust { named, all, revocations, crl_sources }
    }

    /// Reads one entry of `crl`. The CRLs in a file take effect immediately; a URL is returned.
    fn revocations(
        &self,
        at: &Located<String>,
        authorities: &[Certificate],
        known: &Revocations,
    ) -> Option<String> {
        if is_url(&at.value) {
            let fetched = HttpUrl::parse(&at.value);
            if let Err((text, help)) = &fetched {
                self.notes.add(Diagnostic::error(Code::Value, at.span.clone(), text).help(help));
            }
            return fetched.is_ok().then(|| at.value.clone());
        }
        match RevocationList::parse_all(self.file(at)?.as_bytes(), authorities) {
            Ok(lists) => {
                for list in lists {
                    if self.now_s.is_some_and(|now_s| list.is_expired(now_s)) {
                        let text = format!("the CRL expired on {}", day(list.next_update));
                        let warning = Diagnostic::warning(Code::Expired, at.span.clone(), text);
                        self.notes.add(warning.help("it lacks later revocations: get a current CRL"));
                    }
                    known.put(Arc::new(list));
                }
            }
            Err(why) => self.notes.error(Code::File, at.span.clone(), why.text()),
        }
        None
    }

    /// Returns the CAs that a connection trusts: the one named by `authority`, or else all of them.
    pub(super) fn trusted_cas(
        &self,
        side: &mut Reader<'a, '_>,
        trust: &Trust<'a>,
    ) -> Option<Arc<TrustStore>> {
        let strictness = side.word("revocation", &STRICTNESS, &[]);
        let Some(at) = side.string("authority") else {
            if trust.all.certificates().is_empty() {
                let text = "no CA is configured to verify peer certificates";
                self.notes.add(
                    Diagnostic::error(Code::Reference, side.key_span("auth"), text)
                        .help("add  [authorities.NAME] with file = \"ca.pem\""),
                );
            }
            return Some(self.with_revocation_policy(trust.all.clone(), strictness, trust.named.iter()));
        };
        let Some(named) = trust.named.iter().find(|named| named.name == at.value) else {
            let text = format!("[authorities.{}] is not defined", at.value);
            let near = nearest(&at.value, trust.named.iter().map(|named| named.name.as_str()));
            let help = near.map_or("define it".to_owned(), |near| format!("did you mean {near:?}?"));
            self.notes.add(Diagnostic::error(Code::Reference, at.span, text).help(help));
            return None;
        };
        let mut own = TrustStore::with_revocations(trust.revocations.clone());
        own.add(named.pem.as_bytes()).ok()?;
        Some(self.with_revocation_policy(own, strictness, std::iter::once(named)))
    }

    /// Applies the revocation policy. A policy that needs CRLs must have them, or it would reject or admit all peers.
    fn with_revocation_policy<'t>(
        &self,
        authorities: TrustStore,
        strictness: Option<Located<RevocationPolicy>>,
        mut from: impl Iterator<Item = &'t NamedCa<'a>>,
    ) -> Arc<TrustStore>
    where
        'a: 't,
    {
        let Some(Located { value: strictness, span }) = strictness else { return Arc::new(authorities) };
        let without = match strictness {
            RevocationPolicy::Strict => from.find(|named| !named.has_crl),
            RevocationPolicy::IfUri => {
                let all: Vec<&NamedCa<'a>> = from.collect();
                all.first().copied().filter(|_| all.iter().all(|named| !named.has_crl))
            }
            RevocationPolicy::Relaxed => None,
        };
        if let Some(NamedCa { name, .. }) = without {
            let text = format!("revocation cannot be checked: [authorities.{name}] has no crl");
            let error = Diagnostic::error(Code::Missing, span, text);
            self.notes.add(error.help("add  crl = \"http://pki.example.org/corp.crl\", or a file"));
        }
        Arc::new(authorities.with_policy(strictness))
    }

    /// Reads the gateway's certificate chain and key, and the identity that they certify. `id` is from `local_id`.
    pub(super) fn credential(
        &self,
        side: &mut Reader<'a, '_>,
        id: Option<Option<&str>>,
    ) -> Option<(Arc<Credential>, Identity)> {
        let cert = side.required("cert", "cert = \"gw.pem\"   (the gateway's certificate, then its chain)");
        let key = side.required("key", "key = \"gw.key\"");
        let (cert, key) = (cert?, key?);
        let (chain, private) = (self.file(&cert), self.file(&key));
        let credential = match Credential::from_pem(chain?.as_bytes(), private?.as_bytes()) {
            Ok(credential) => credential,
            Err(why) => {
                let (at, text) = match why {
                    CredentialError::Certificate => {
                        (cert, "the file contains no readable PEM certificate".to_owned())
                    }
                    CredentialError::Key(why) => (key, why.to_string()),
                    CredentialError::Mismatch => (key, format!("the key does not match {:?}", cert.value)),
                };
                self.notes.error(Code::File, at.span, text);
                return None;
            }
        };
        if credential.chain.iter().map(|certificate| certificate.as_der().len()).sum::<usize>()
            > CHAIN_LEN_MAX
        {
            let text =
                format!("the certificate chain exceeds {CHAIN_LEN_MAX} bytes, which clients do not accept");
            self.notes.error(Code::File, cert.span, text);
            return None;
        }
        credential.chain.iter().for_each(|certificate| self.check_validity(certificate, &cert, true));
        let own = credential.certificate();
        let (identity, text) = (self.certified_identity(id?, own), id?.unwrap_or_default());
        if !identity.is_named_by(own) {
            let text =
                format!("the certificate does not contain the identity {text:?}, so clients would reject it");
            let names: Vec<String> = Identity::all_of(own).iter().map(|name| format!("{name:?}")).collect();
            let help = format!("it contains {}", names.join(", "));
            self.notes.add(Diagnostic::error(Code::Conflict, cert.span, text).help(help));
            return None;
        }
        Some((Arc::new(credential), identity))
    }

    /// Returns the contents of a referenced file.
    fn file(&self, at: &Located<String>) -> Option<&'a Secret> {
        let bytes = self.source.files.get(&at.value);
        if bytes.is_none() {
            let text = format!("the file {:?} was not supplied", at.value);
            self.notes.error(Code::File, at.span.clone(), text);
        }
        bytes
    }

    /// Reports a certificate that is expired, not yet valid or about to expire. An invalid gateway certificate
    /// (`is_local`) is an error, because no client could connect.
    fn check_validity(&self, certificate: &Certificate, at: &Located<String>, is_local: bool) {
        let Some(now_s) = self.now_s else { return };
        let (from, until) = certificate.valid;
        let name = Identity::subject_of(certificate);
        let (strict, text) = if now_s > until {
            (is_local, format!("the certificate of {name} expired on {}", day(until)))
        } else if now_s < from {
            (is_local, format!("the certificate of {name} is not valid before {}", day(from)))
        } else if until - now_s < EXPIRY_WARNING_S {
            (false, format!("the certificate of {name} expires on {}", day(until)))
        } else {
            return;
        };
        let span = at.span.clone();
        self.notes.add(match strict {
            true => Diagnostic::error(Code::Expired, span, text),
            false => Diagnostic::warning(Code::Expired, span, text),
        });
    }
}

/// `2026-12-31`
fn day(seconds: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    humantime::format_rfc3339_seconds(time).to_string().chars().take(10).collect()
}
