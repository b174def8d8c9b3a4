//! The certificates of a `gateway.toml`: authorities that clients' certificates come from, and the gateway's own.
//!
//! What is wrong with a file is told at the place that names it. Whether a certificate is in date depends on the day, so
//! only `check` and `config apply` look at that: nodes must come to one policy whenever they read it.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use crypto::Secret;
use crypto::certificate::{
    Authorities, BadCredential, Certificate, Credential, IssuerId, RevocationList, Revocations, Strictness,
};
use ipsec::limits::AUTHORITIES_MAX;
use ipsec::policy::{CrlSource, Identity};

use super::Compiler;
use crate::config::EXPIRY_WARNING_S;
use crate::config::diagnostic::{Code, Diagnostic};
use crate::config::reader::{At, Reader, nearest};
use crate::config::url::{Address, is_url};

/// Octets of a chain as it is sent: it must fit into the fragments of one message.
const CHAIN_LEN_MAX: usize = 12_000;
/// All of `[authorities]`.
pub(super) struct Trust<'a> {
    named: Vec<Named<'a>>,
    all: Authorities,
    pub revocations: Revocations,
    pub crl_sources: Vec<Arc<CrlSource>>,
}

struct Named<'a> {
    name: String,
    pem: &'a Secret,
    has_lists: bool,
}

/// The words of `revocation`, which are swanctl's.
const STRICTNESS: [(&str, Strictness); 3] =
    [("strict", Strictness::Strict), ("ifuri", Strictness::IfUri), ("relaxed", Strictness::Relaxed)];

impl<'a> Compiler<'a> {
    pub(super) fn authorities(&self, file: &mut Reader<'a, '_>) -> Trust<'a> {
        let revocations = Revocations::default();
        let (mut named, mut crl_sources) = (Vec::new(), Vec::new());
        let mut all = Authorities::with(revocations.clone());
        for (name, mut table) in file.named_tables("authorities") {
            let pem = table.required("file", "file = \"corp-ca.pem\"");
            let crl = table.strings("crl");
            table.finish();
            let pem = pem.and_then(|at| Some((self.file(&at)?, at)));
            let Some((pem, at)) = pem else { continue };
            let Ok(certificates) = all.add(pem.as_bytes()) else {
                self.notes.error(Code::File, at.span, "no certificates can be read in it (PEM)");
                continue;
            };
            if certificates.iter().any(|certificate| !certificate.is_authority) {
                let text = "a certificate in it is no authority's: it may sign for nobody";
                self.notes.add(Diagnostic::warning(Code::Advice, at.span.clone(), text));
            }
            certificates.iter().for_each(|certificate| self.in_date(certificate, &at, false));
            named.push(Named { name: name.clone(), pem, has_lists: crl.is_some() });
            if let Some(crl) = crl {
                certificates.iter().for_each(|certificate| revocations.expect(IssuerId::of(certificate)));
                let urls =
                    crl.iter().filter_map(|at| self.revocations(at, certificates, &revocations)).collect();
                let certificates = certificates.to_vec();
                crl_sources.push(Arc::new(CrlSource { authority: name, certificates, urls }));
            }
        }
        if all.certificates().len() > AUTHORITIES_MAX {
            let text = format!("more than {AUTHORITIES_MAX} authorities: clients cannot be told of all");
            self.notes.error(Code::Value, file.key_span("authorities"), text);
        }
        Trust { named, all, revocations, crl_sources }
    }

    /// One entry of `crl`: a file, whose lists are in force at once, or an address, which is returned.
    fn revocations(
        &self,
        at: &At<String>,
        authorities: &[Certificate],
        known: &Revocations,
    ) -> Option<String> {
        if is_url(&at.value) {
            let fetched = Address::parse(&at.value);
            if let Err((text, help)) = &fetched {
                self.notes.add(Diagnostic::error(Code::Value, at.span.clone(), text).help(help));
            }
            return fetched.is_ok().then(|| at.value.clone());
        }
        match RevocationList::all_of(self.file(at)?.as_bytes(), authorities) {
            Ok(lists) => {
                for list in lists {
                    if self.now_s.is_some_and(|now_s| list.has_ended(now_s)) {
                        let text = format!("the revocation list ended on {}", day(list.next_update));
                        let warning = Diagnostic::warning(Code::Expired, at.span.clone(), text);
                        self.notes.add(warning.help("who was revoked since is not on it: get a newer one"));
                    }
                    known.put(Arc::new(list));
                }
            }
            Err(why) => self.notes.error(Code::File, at.span.clone(), why.text()),
        }
        None
    }

    /// Whose certificates the peers of a connection may have: those of `authority`, else of all.
    pub(super) fn trusted(&self, side: &mut Reader<'a, '_>, trust: &Trust<'a>) -> Option<Arc<Authorities>> {
        let strictness = side.word("revocation", &STRICTNESS, &[]);
        let Some(at) = side.string("authority") else {
            if trust.all.certificates().is_empty() {
                let text = "there is no authority that the certificates could come from";
                self.notes.add(
                    Diagnostic::error(Code::Reference, side.key_span("auth"), text)
                        .help("add  [authorities.NAME] with file = \"ca.pem\""),
                );
            }
            return Some(self.strict(trust.all.clone(), strictness, trust.named.iter()));
        };
        let Some(named) = trust.named.iter().find(|named| named.name == at.value) else {
            let text = format!("there is no [authorities.{}]", at.value);
            let near = nearest(&at.value, trust.named.iter().map(|named| named.name.as_str()));
            let help = near.map_or("add it".to_owned(), |near| format!("did you mean {near:?}?"));
            self.notes.add(Diagnostic::error(Code::Reference, at.span, text).help(help));
            return None;
        };
        let mut own = Authorities::with(trust.revocations.clone());
        own.add(named.pem.as_bytes()).ok()?;
        Some(self.strict(own, strictness, std::iter::once(named)))
    }

    /// What needs lists must have them, else nobody would get in, or everybody.
    fn strict<'t>(
        &self,
        authorities: Authorities,
        strictness: Option<At<Strictness>>,
        mut from: impl Iterator<Item = &'t Named<'a>>,
    ) -> Arc<Authorities>
    where
        'a: 't,
    {
        let Some(At { value: strictness, span }) = strictness else { return Arc::new(authorities) };
        let without = match strictness {
            Strictness::Strict => from.find(|named| !named.has_lists),
            Strictness::IfUri => {
                let all: Vec<&Named<'a>> = from.collect();
                all.first().copied().filter(|_| all.iter().all(|named| !named.has_lists))
            }
            Strictness::Relaxed => None,
        };
        if let Some(Named { name, .. }) = without {
            let text = format!("nothing says who is revoked: [authorities.{name}] has no crl");
            let error = Diagnostic::error(Code::Missing, span, text);
            self.notes.add(error.help("add  crl = \"http://pki.example.org/corp.crl\", or a file"));
        }
        Arc::new(authorities.strict(strictness))
    }

    /// Our certificate with its key, and the identity that it gives us.
    pub(super) fn credential(
        &self,
        side: &mut Reader<'a, '_>,
        id: Option<&str>,
    ) -> Option<(Arc<Credential>, Identity)> {
        let cert = side.required("cert", "cert = \"gw.pem\"   (ours first, then those up to the root)");
        let key = side.required("key", "key = \"gw.key\"");
        let (cert, key) = (cert?, key?);
        let (chain, private) = (self.file(&cert), self.file(&key));
        let credential = match Credential::from_pem(chain?.as_bytes(), private?.as_bytes()) {
            Ok(credential) => credential,
            Err(why) => {
                let (at, text) = match why {
                    BadCredential::Certificate => (cert, "no certificate can be read in it (PEM)".to_owned()),
                    BadCredential::Key(why) => (key, why.to_string()),
                    BadCredential::Mismatch => (key, format!("it is not the key of {:?}", cert.value)),
                };
                self.notes.error(Code::File, at.span, text);
                return None;
            }
        };
        if credential.chain.iter().map(|certificate| certificate.as_der().len()).sum::<usize>()
            > CHAIN_LEN_MAX
        {
            let text =
                format!("its certificates have more than {CHAIN_LEN_MAX} octets: no client takes them");
            self.notes.error(Code::File, cert.span, text);
            return None;
        }
        credential.chain.iter().for_each(|certificate| self.in_date(certificate, &cert, true));
        let own = credential.certificate();
        let subject = Identity::subject_of(own);
        let text = id?;
        let identity = if subject.to_string() == text { subject } else { Identity::parse(text) };
        if !identity.is_named_by(own) {
            let text = format!("the certificate does not name {text:?}, so no client would believe it");
            let names: Vec<String> = Identity::all_of(own).iter().map(|name| format!("{name:?}")).collect();
            let help = format!("it names {}", names.join(", "));
            self.notes.add(Diagnostic::error(Code::Conflict, cert.span, text).help(help));
            return None;
        }
        Some((Arc::new(credential), identity))
    }

    /// The octets of a file that the text names.
    fn file(&self, at: &At<String>) -> Option<&'a Secret> {
        let octets = self.source.files.get(&at.value);
        if octets.is_none() {
            let text = format!("the file {:?} did not come along", at.value);
            self.notes.error(Code::File, at.span.clone(), text);
        }
        octets
    }

    /// Says so when a certificate is out of date, or soon will be. With one of ours out of date nobody gets in.
    fn in_date(&self, certificate: &Certificate, at: &At<String>, ours: bool) {
        let Some(now_s) = self.now_s else { return };
        let (from, until) = certificate.valid;
        let name = Identity::subject_of(certificate);
        let (strict, text) = if now_s > until {
            (ours, format!("the certificate of {name} expired on {}", day(until)))
        } else if now_s < from {
            (ours, format!("the certificate of {name} is valid from {} on only", day(from)))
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
