//! Certificates in `gateway.toml`: the CAs that issue client certificates, and the gateway's own certificate.
//!
//! Errors in a file are reported at the key that references it. Validity periods depend on the date, so only `check`
//! and `config apply` check them: nodes must derive the same policy whenever they compile it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use crypto::Secret;
use crypto::certificate::{
    Certificate, ChainError, Constraints, Credential, CredentialError, CrlError, IssuerId, PeerRules,
    RevocationList, RevocationPolicy, Revocations, Tolerated, TrustStore,
};
use crypto::signature::{KeyType, PrivateKeyError};
use ipsec::limits::CERTREQ_CAS_MAX;
use ipsec::policy::{CrlDiscovery, CrlSource, Dialect, Identity, IssuingCa};
use node_pki::Authority;

use super::Compiler;
use super::peer_keys::policy_oid;
use crate::crl_cache::local_time_s;
use crate::diagnostic::Code;
use crate::expiry::Expiry;
use crate::model::{Located, values};
use crate::notes::Notes;
use crate::reader::Reader;
use crate::signatures;
use crate::url::{LdapUrl, is_url};

/// Maximum size in bytes of an encoded chain, which must fit into the fragments of one message.
const CHAIN_LEN_MAX: usize = 12_000;
const SECTION: [&str; 2] = ["authorities", "authority"];

/// The contents of `[authorities]`.
pub(super) struct Trust<'a> {
    named: Vec<NamedCa<'a>>,
    all: TrustStore,
    pub revocations: Revocations,
    pub crl_sources: Vec<Arc<CrlSource>>,
    pub issuing_ca: Option<Arc<IssuingCa>>,
    known_cas: Arc<Vec<Certificate>>,
    /// The pinned certificates that a CA has issued.
    pinned: RefCell<Vec<Certificate>>,
}

/// The credentials loaded so far, by the names of certificate and key. Loading an RSA key is slow.
pub(super) type Credentials = RefCell<BTreeMap<(String, String), Result<Arc<Credential>, CredentialError>>>;

impl Trust<'_> {
    /// Returns the certificates whose distribution points are followed. Call it after reading the connections.
    pub fn crl_discovery(&self, dialect: Dialect) -> Option<Arc<CrlDiscovery>> {
        (dialect >= Dialect::V2 && !self.known_cas.is_empty()).then(|| {
            let pinned = self.pinned.take();
            let rules = PeerRules {
                known_cas: self.known_cas.clone(),
                pinned: pinned.clone(),
                ..PeerRules::default()
            };
            Arc::new(CrlDiscovery { authorities: self.all.clone().with_rules(rules), pinned })
        })
    }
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
    pub(super) fn authorities(&self, file: &mut Reader<'a>) -> Trust<'a> {
        let revocations = Revocations::default();
        let (mut named, mut crl_sources) = (Vec::new(), Vec::new());
        let mut issuing_ca: Option<Arc<IssuingCa>> = None;
        let mut all = TrustStore::with_revocations(revocations.clone());
        let mut sources = self.revocation_sources(file);
        sources.rules = self.source.path_rules();
        let refused =
            |cas: &[Certificate]| self.context.now_s.map_or(Vec::new(), |now_s| Tolerated::among(cas, now_s));
        let mut refusals = Vec::new();
        for (name, mut table) in file.named_tables("authorities") {
            let pem = table.required("file", "file = \"corp-ca.pem\"");
            let (crl, ocsp) = (table.strings("crl"), self.ocsp(&mut table));
            let key = if self.is_v2() { table.string("key") } else { None };
            table.finish();
            let pem = pem.and_then(|at| Some((self.file(&at)?, at)));
            let Some((pem, at)) = pem else { continue };
            let Ok(certificates) = all.add(pem.as_bytes()) else {
                self.notes.error(Code::File, &at.span, self.no_certificate());
                continue;
            };
            if certificates.iter().any(|certificate| !certificate.is_ca && !certificate.is_crl_signer()) {
                let text = "the file contains a non-CA certificate, which cannot issue certificates";
                self.notes.advice(&at.span, text);
            }
            certificates.iter().for_each(|certificate| self.check_validity(certificate, &at, false));
            certificates.iter().for_each(|certificate| self.check_usable(certificate, &at, None));
            refusals.extend(refused(certificates).into_iter().map(|peers| (peers, at.span.clone())));
            if let Some(ca) = key.and_then(|key| self.issuing_ca(&name, pem, &key, issuing_ca.as_deref())) {
                revocations.mark_complete(ca.id);
                let signed = certificates.iter().filter(|it| it.issuer != it.subject);
                let parents = signed.map(|it| it.issuer.clone()).collect();
                issuing_ca = Some(Arc::new(IssuingCa { parents, ..ca }));
            }
            ocsp.iter().for_each(|ocsp| ocsp.add_to(&mut sources, certificates));
            named.push(NamedCa { name: name.clone(), pem, has_crl: crl.is_some() });
            if let Some(crl) = crl {
                certificates.iter().for_each(|certificate| revocations.expect(IssuerId::of(certificate)));
                let urls: Vec<String> =
                    crl.iter().filter_map(|at| self.revocations(at, certificates, &revocations)).collect();
                for url in &urls {
                    let cas = sources.crl_urls.entry(url.clone()).or_default();
                    cas.extend(certificates.iter().map(IssuerId::of));
                }
                let certificates = certificates.to_vec();
                crl_sources.push(Arc::new(CrlSource { authority: name, certificates, urls }));
            }
        }
        // Another authority may have a usable certificate of the same CA.
        let of_all = if refusals.is_empty() { Vec::new() } else { refused(all.certificates()) };
        for (peers, span) in refusals.iter().filter(|(peers, _)| of_all.contains(peers)) {
            self.notes
                .advice(span, format!("this refuses {peers}"))
                .help("issue the CA's certificate again, or remove it if one with a new key has replaced it");
        }
        if all.certificates().len() > CERTREQ_CAS_MAX {
            let text = format!(
                "more than {CERTREQ_CAS_MAX} CA certificates: they do not fit into a certificate \
                 request"
            );
            file.error(Code::Value, "authorities", text);
        }
        revocations.set_sources(sources);
        let known_cas = Arc::new(all.certificates().to_vec());
        Trust { named, all, revocations, crl_sources, issuing_ca, known_cas, pinned: RefCell::default() }
    }

    /// Reads the `key` of an authority. `earlier` is another authority that has one.
    fn issuing_ca(
        &self,
        name: &str,
        certificates: &Secret,
        at: &Located<String>,
        earlier: Option<&IssuingCa>,
    ) -> Option<IssuingCa> {
        if let Some(IssuingCa { authority, .. }) = earlier {
            let text =
                format!("[authorities.{authority}] also has a key, but the cluster issues from only one CA");
            self.notes.error(Code::Conflict, &at.span, text);
            return None;
        }
        let key = self.file(at)?;
        let loaded = Authority::load(certificates.as_bytes(), key.as_bytes());
        let id = loaded.map_err(|why| self.notes.error(Code::File, &at.span, why)).ok()?.id();
        Some(IssuingCa {
            authority: name.to_owned(),
            id,
            parents: Vec::new(),
            certificates: certificates.clone(),
            key: key.clone(),
            key_file: at.value.clone(),
        })
    }

    /// Reads one entry of `crl`. The CRLs in a file take effect immediately; a URL is returned.
    fn revocations(
        &self,
        at: &Located<String>,
        authorities: &[Certificate],
        known: &Revocations,
    ) -> Option<String> {
        if is_url(&at.value) {
            let fetched = match self.is_v2() && at.value.starts_with(LdapUrl::PREFIX) {
                true => LdapUrl::parse(&at.value).map(drop),
                false => self.check_http_url(&at.value),
            };
            self.notes.valid(&at.span, fetched)?;
            self.check_url_port(at);
            return Some(at.value.clone());
        }
        let needs_v3 = |list: &RevocationList| !list.is_version_1() && !list.is_readable_by_webpki();
        match RevocationList::parse_all(self.file(at)?.as_bytes(), authorities) {
            Ok(lists) if !self.is_v2() && lists.iter().any(RevocationList::is_version_1) => {
                self.notes.error(Code::File, &at.span, CrlError::Malformed.text());
            }
            Ok(lists) if !self.is_v3() && lists.iter().any(needs_v3) => {
                let help = "delta CRLs and version 2 CRLs without extensions require cluster version 3";
                self.notes.error(Code::File, &at.span, CrlError::Unsupported.text()).help(help);
            }
            Ok(lists) => {
                for list in lists {
                    if self.context.now_s.is_some_and(|now_s| list.is_expired(now_s)) {
                        let text = format!("the CRL expired on {}", day(list.next_update));
                        let help = "it lacks later revocations: get a current CRL";
                        self.notes.warning(Code::Expired, &at.span, text).help(help);
                    }
                    if self.context.now_s.is_some_and(|now_s| list.is_postdated(now_s)) {
                        let text = format!("the CRL is not valid before {}", day(list.this_update));
                        self.notes
                            .warning(Code::Expired, &at.span, text)
                            .help("until then it only revokes: check the CA's clock");
                    }
                    known.put(Arc::new(list.received(local_time_s(), false)));
                }
            }
            Err(why) => _ = self.notes.error(Code::File, &at.span, why.text()),
        }
        None
    }

    /// Returns the CAs that a connection trusts: the one named by `authority`, or else all of them.
    pub(super) fn trusted_cas(&self, side: &mut Reader<'a>, trust: &Trust<'a>) -> Option<Arc<TrustStore>> {
        let strictness = side.word("revocation", &STRICTNESS, &[]);
        let rules = self.is_v2().then(|| self.peer_rules(side, trust));
        let Some(at) = side.string("authority") else {
            if trust.all.certificates().is_empty()
                && !(rules.is_some() && (side.has("cert") || side.has("pubkey")))
            {
                let text = "no CA is configured to verify peer certificates";
                let folder = self.notes.or_ipsec_conf("x509ca", "ipsec.d/cacerts");
                side.error(Code::Reference, "auth", text)
                    .toml_help("add  [authorities.NAME] with file = \"ca.pem\"")
                    .help(format!("put the CA certificate in the {folder} directory next to this file"));
            }
            return Some(self.with_revocation_policy(
                (trust.all.clone(), rules),
                strictness,
                trust.named.iter(),
            ));
        };
        let Some(named) = trust.named.iter().find(|named| named.name == at.value) else {
            self.undefined(SECTION, &at, trust.named.iter().map(|named| named.name.as_str()), "define it");
            return None;
        };
        let mut own = TrustStore::with_revocations(trust.revocations.clone());
        own.add(named.pem.as_bytes()).ok()?;
        Some(self.with_revocation_policy((own, rules), strictness, std::iter::once(named)))
    }

    /// Reads `cert`, the pinned certificates, and the other rules for a peer's credential.
    pub(super) fn peer_rules(&self, side: &mut Reader<'a>, trust: &Trust<'a>) -> PeerRules {
        ["cert", "signatures", "pubkey", "cert_policy"].iter().for_each(|key| side.reject_empty(key));
        let mut pinned = Vec::new();
        for at in side.strings("cert").unwrap_or_default() {
            let Some(certificate) = self.certificates(&at).into_iter().next() else { continue };
            if certificate.key.is_some() {
                self.check_validity(&certificate, &at, false);
                let cas = (!certificate.is_self_issued()).then_some(trust.all.certificates());
                self.check_usable(&certificate, &at, cas);
                pinned.push(certificate);
            } else {
                self.notes.error(Code::File, &at.span, PrivateKeyError::Unsupported.to_string());
            }
        }
        trust.pinned.borrow_mut().extend(pinned.iter().filter(|it| !it.is_self_issued()).cloned());
        let mut constraints = Constraints::default();
        for Located { value, span } in side.list("signatures", signatures::parse).unwrap_or_default() {
            if value.is_empty() {
                let text = "a key type without a size or a hash restricts nothing";
                self.notes.advice(&span, text).help("as in rsa-3072 or ecdsa-256");
            }
            constraints.keys.extend(value.keys);
            constraints.signatures.extend(value.signatures);
            constraints.authentication.extend(value.authentication);
        }
        if !constraints.authentication.is_empty()
            && side.string("auth").is_some_and(|auth| auth.value == "eap-tls")
        {
            side.error(Code::Conflict, "signatures", "ike: requires auth = \"cert\"");
        }
        let policies = side.list("cert_policy", policy_oid).unwrap_or_default();
        PeerRules {
            known_cas: trust.known_cas.clone(),
            pinned,
            pinned_needs_ca: side.has("authority"),
            constraints,
            ca_name: self.ca_name(side),
            policies: values(policies),
            raw_keys: self.raw_keys(side),
            binds_raw_keys: false,
        }
    }

    /// Applies the rules and the revocation policy. In `Dialect::V1`, which follows no distribution points, a policy
    /// that needs CRLs must have them, or it would reject or admit all peers.
    fn with_revocation_policy<'t>(
        &self,
        (authorities, rules): (TrustStore, Option<PeerRules>),
        strictness: Option<Located<RevocationPolicy>>,
        mut from: impl Iterator<Item = &'t NamedCa<'a>>,
    ) -> Arc<TrustStore>
    where
        'a: 't,
    {
        let authorities = rules.into_iter().fold(authorities, TrustStore::with_rules);
        let Some(Located { value: strictness, span }) = strictness else { return Arc::new(authorities) };
        let without = match strictness {
            _ if self.is_v2() => None,
            RevocationPolicy::Strict => from.find(|named| !named.has_crl),
            RevocationPolicy::IfUri => {
                let all: Vec<&NamedCa<'a>> = from.collect();
                all.first().copied().filter(|_| all.iter().all(|named| !named.has_crl))
            }
            RevocationPolicy::Relaxed => None,
        };
        if let Some(NamedCa { name, .. }) = without {
            let crl = if self.notes.is_toml() { "crl" } else { "CRL" };
            let text =
                format!("revocation cannot be checked: {} has no {crl}", self.notes.table(SECTION, name));
            self.notes
                .error(Code::Missing, &span, text)
                .toml_help("add  crl = \"http://pki.example.org/corp.crl\", or a file")
                .ipsec_conf_help("name the CRL in crluri of a ca section, or put it in ipsec.d/crls")
                .help("name the CRL in crl_uris of  authorities { … }, or put it in x509crl");
        }
        Arc::new(authorities.with_policy(strictness))
    }

    /// Reads the gateway's certificate chain and key, and the identity that they certify. `id` is from `local_id`.
    pub(super) fn credential(
        &self,
        side: &mut Reader<'a>,
        id: Option<Option<&str>>,
        trust: &Trust<'a>,
    ) -> Option<(Arc<Credential>, Identity)> {
        let cert = side.required("cert", "cert = \"gw.pem\"   (the gateway's certificate, then its chain)");
        let key = side.required("key", "key = \"gw.key\"");
        self.passphrase(side);
        let (cert, key) = (cert?, key?);
        let (chain, private) = self.file(&cert).zip(self.file(&key))?;
        let load = || match Credential::from_pem(chain.as_bytes(), private.as_bytes())? {
            own if own.key.kind() == KeyType::P521 && !self.is_v2() => {
                Err(CredentialError::Key(PrivateKeyError::Unsupported))
            }
            mut own => {
                // A root replaces an expired cross-certificate of its CA.
                let ids = Vec::from_iter(own.chain.iter().map(IssuerId::of));
                let roots = trust.known_cas.iter().filter(|ca| ca.is_self_issued());
                own.roots.extend(roots.filter(|ca| ids.contains(&IssuerId::of(ca))).cloned());
                Ok(Arc::new(own))
            }
        };
        let names = (cert.value.clone(), key.value.clone());
        let loaded = self.credentials.borrow_mut().entry(names).or_insert_with(load).clone();
        let credential = match loaded {
            Ok(credential) => credential,
            Err(why) => {
                let (at, text) = match why {
                    CredentialError::Certificate => (cert, self.no_certificate().to_owned()),
                    CredentialError::Key(
                        why @ (PrivateKeyError::Encrypted | PrivateKeyError::Unsupported),
                    ) if !self.is_v2() => {
                        (key, format!("{why}; passphrases and P-521 require cluster version 2"))
                    }
                    CredentialError::Key(why) => (key, why.to_string()),
                    CredentialError::Mismatch => (key, format!("the key does not match {:?}", cert.value)),
                };
                self.notes.error(Code::File, &at.span, text);
                return None;
            }
        };
        if credential.chain.iter().map(|certificate| certificate.as_der().len()).sum::<usize>()
            > CHAIN_LEN_MAX
        {
            let text =
                format!("the certificate chain exceeds {CHAIN_LEN_MAX} bytes, which clients do not accept");
            self.notes.error(Code::File, &cert.span, text);
            return None;
        }
        for certificate in credential.needed_at(self.context.now_s.unwrap_or_default()) {
            self.check_validity(certificate, &cert, true);
        }
        let own = credential.certificate();
        let (identity, text) = (self.certified_identity(id?, own), id?.unwrap_or_default());
        if !identity.is_named_by(own) {
            let text =
                format!("the certificate does not contain the identity {text:?}, so clients would reject it");
            let names: Vec<String> = Identity::all_of(own).iter().map(Identity::to_string).collect();
            let mut help = format!("it contains {}", names.join(", "));
            if names.iter().any(|name| name.starts_with("*.")) {
                help +=
                    "; IKE identities have no wildcards, so leave `id` out to use the certificate's subject";
            }
            self.notes.error(Code::Conflict, &cert.span, text).help(help);
            return None;
        }
        Some((credential, identity))
    }

    /// Checks the form of `passphrase`. The files were decrypted when they were read (`config::containers`).
    pub(super) fn passphrase(&self, side: &mut Reader<'a>) {
        if self.is_v2()
            && let Some(mut passphrase) = side.table("passphrase")
        {
            passphrase.required("file", "passphrase = { file = \"gw.pass\" }");
            passphrase.finish();
        }
    }

    /// Returns the certificates in a referenced file, or none after an error.
    pub(super) fn certificates(&self, at: &Located<String>) -> Vec<Certificate> {
        let report = |_| self.notes.error(Code::File, &at.span, self.no_certificate());
        self.file(at)
            .and_then(|pem| Certificate::from_pem(pem.as_bytes()).map_err(report).ok())
            .unwrap_or_default()
    }

    fn no_certificate(&self) -> &'static str {
        match self.dialect {
            Dialect::V1 => "the file contains no readable PEM certificate",
            _ => "the file contains no readable certificate (PEM, DER or PKCS #12)",
        }
    }

    /// Returns the contents of a referenced file.
    pub(super) fn file(&self, at: &Located<String>) -> Option<&'a Secret> {
        if self.context.unreadable.contains(at.value.as_str()) {
            return None;
        }
        let bytes = self.source.files.get(&at.value);
        if bytes.is_none() {
            let text = format!("the file {:?} was not supplied", at.value);
            self.notes.error(Code::File, &at.span, text);
        }
        bytes
    }

    /// Warns about a CA or a pinned certificate that admits no peer. `cas` holds the possible issuers of a certificate
    /// that is not a trust anchor itself.
    fn check_usable(&self, certificate: &Certificate, at: &Located<String>, cas: Option<&[Certificate]>) {
        let has_issuer = cas.is_some_and(|cas| cas.iter().any(|ca| certificate.names_issuer(ca)));
        let why = match certificate.defect() {
            _ if certificate.has_short_key() => ChainError::ShortKey,
            Some(defect) if cas.is_some() => defect,
            _ if has_issuer && certificate.has_weak_signature() => ChainError::WeakHash,
            _ => return,
        };
        let text = format!("{} admits no peer: it is {}", Identity::subject_of(certificate), why.text());
        self.notes
            .advice(&at.span, text)
            .help("issue it again; docs/clients/certificates.md has the requirements");
    }

    /// Reports a certificate that is expired, not yet valid or about to expire. An invalid gateway certificate
    /// (`is_local`) is an error, because no client could connect.
    pub(super) fn check_validity(&self, certificate: &Certificate, at: &Located<String>, is_local: bool) {
        let Some(now_s) = self.context.now_s else { return };
        let Some(Expiry { is_valid, text }) = Expiry::of(certificate, now_s, day) else { return };
        let report = if is_local && !is_valid { Notes::error } else { Notes::warning };
        report(self.notes, Code::Expired, &at.span, text);
    }
}

/// `2026-12-31`
fn day(seconds: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    humantime::format_rfc3339_seconds(time).to_string().chars().take(10).collect()
}
