//! The credential directories next to a `swanctl.conf` or an `ipsec.conf`. strongSwan loads every file in them and
//! matches related files itself. Each file is read and decrypted once.

use std::cell::{OnceCell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crypto::Secret;
use crypto::certificate::{Certificate, IssuerId, RawKey, RevocationList, without_replaced};
use crypto::container::{Contents, put_leaf_first};
use crypto::signature::{PrivateKeyError, SigningKey, VerifyingKey};
use ipsec::policy::Identity;

use super::grammar::Section;
use crate::diagnostic::{Code, InvalidValue, invalid};
use crate::files::is_absent;
use crate::notes::Notes;
use crate::source::{CRL_LEN_MAX, FILE_LEN_MAX, read_bounded};

/// Maximum number of certificates in a chain built from the CA directory.
const CHAIN_MAX: usize = 8;
/// Appended to the name of a PKCS #12 file to name the CA certificates in it.
const BUNDLED_SUFFIX: &str = ".bundled-ca.pem";

/// The names of the directories.
struct Layout {
    certificates: &'static str,
    authorities: &'static str,
    crls: &'static str,
    ocsp_signers: &'static str,
    public_keys: Option<&'static str>,
    /// Directories whose private keys are all loaded.
    keys: &'static [&'static str],
}

const SWANCTL: Layout = Layout {
    certificates: "x509",
    authorities: "x509ca",
    crls: "x509crl",
    ocsp_signers: "x509ocsp",
    public_keys: Some("pubkey"),
    keys: &["private", "rsa", "ecdsa", "pkcs8", "pkcs12"],
};
const IPSEC_D: Layout = Layout {
    certificates: "ipsec.d/certs",
    authorities: "ipsec.d/cacerts",
    crls: "ipsec.d/crls",
    ocsp_signers: "ipsec.d/ocspcerts",
    public_keys: None,
    keys: &[],
};

pub struct CredentialDirs {
    base: PathBuf,
    layout: Layout,
    /// The key files that a secret names, with their passphrases.
    named_keys: BTreeMap<String, Option<Secret>>,
    opened: RefCell<BTreeMap<String, Result<Rc<Contents>, String>>>,
    keys: OnceCell<Vec<(String, Result<SigningKey, String>)>>,
    authorities: OnceCell<Vec<String>>,
    public_keys: OnceCell<Vec<String>>,
}

/// A local certificate and its key.
#[derive(Clone)]
pub struct CredentialFiles {
    /// The value of `cert`; empty for a raw key.
    pub certificate: String,
    /// The value of `key`.
    pub key: String,
    /// Entries for `GatewaySource::files`: the chain with its intermediate CAs, and the key if it was encrypted.
    pub files: Vec<(String, Secret)>,
    /// The default identity.
    pub subject: String,
    /// An earlier file for the same identity, which is not valid now.
    pub passed_over: Option<String>,
}

impl CredentialDirs {
    /// Uses the directories of swanctl in `base`.
    pub fn of(base: &Path) -> CredentialDirs {
        CredentialDirs {
            base: base.to_owned(),
            layout: SWANCTL,
            named_keys: BTreeMap::new(),
            opened: RefCell::default(),
            keys: OnceCell::new(),
            authorities: OnceCell::new(),
            public_keys: OnceCell::new(),
        }
    }

    /// Uses the directories in `base/ipsec.d`. Private keys are read only if a secret names them.
    pub fn of_ipsec_d(base: &Path) -> CredentialDirs {
        CredentialDirs { layout: IPSEC_D, ..CredentialDirs::of(base) }
    }

    /// Takes key files and passphrases from the `private`, `rsa`, `ecdsa`, `pkcs8` and `pkcs12` sections of `secrets`,
    /// each with `file` and an optional `secret`.
    #[must_use]
    pub fn with_secrets(mut self, secrets: &Section) -> CredentialDirs {
        for (name, section) in &secrets.sections {
            let name = name.to_ascii_lowercase();
            let kind = SWANCTL.keys.iter().copied().find(|kind| name.starts_with(kind));
            let Some((kind, file)) = kind.zip(section.value("file")) else { continue };
            let folder = if self.layout.keys.is_empty() { "ipsec.d/private" } else { kind };
            let passphrase = section.value("secret").map(|value| Secret::from_slice(value.text.as_bytes()));
            self.named_keys.insert(CredentialDirs::resolve(folder, &file.text), passphrase);
        }
        self
    }

    /// Warns about each directory that exists but cannot be listed, and so counts as empty.
    pub fn report_unreadable(&self, notes: &Notes) {
        let Layout { certificates, authorities, crls, ocsp_signers, public_keys, keys } = self.layout;
        let folders = [certificates, authorities, crls, ocsp_signers].into_iter().chain(public_keys);
        for folder in folders.chain(keys.iter().copied()) {
            // The dot also tests the permission to reach the files.
            if let Err(why) = fs::read_dir(self.base.join(folder).join("."))
                && !is_absent(&why)
            {
                notes.warning(Code::File, &(0..0), format!("the files in {folder} are skipped: {why}"));
            }
        }
    }

    /// Resolves a file name as swanctl does: a relative path is relative to `folder`.
    pub fn resolve(folder: &str, file: &str) -> String {
        if file.starts_with('/') { file.to_owned() } else { format!("{folder}/{file}") }
    }

    /// Returns the path of an end-entity certificate, such as one for `remote.cert`.
    pub fn certificate_path(&self, name: &str) -> String {
        CredentialDirs::resolve(self.layout.certificates, name)
    }

    /// Returns the path of a CA certificate.
    pub fn authority_path(&self, name: &str) -> String {
        CredentialDirs::resolve(self.layout.authorities, name)
    }

    /// Returns the path of a raw public key.
    pub fn public_key_path(&self, name: &str) -> String {
        CredentialDirs::resolve(self.layout.public_keys.unwrap_or("."), name)
    }

    pub fn public_key(&self, file: &str) -> Result<RawKey, String> {
        let bytes = read_bounded(&self.base.join(file), FILE_LEN_MAX);
        let bytes = bytes.map_err(|why| format!("cannot read {file}: {why}"))?;
        RawKey::read(&bytes).ok_or_else(|| format!("{file} contains no supported public key"))
    }

    /// Returns the usable files in the directory of raw public keys.
    pub fn public_keys(&self) -> &[String] {
        self.public_keys.get_or_init(|| {
            let all = self.layout.public_keys.into_iter().flat_map(|folder| self.files(folder));
            all.filter(|file| self.public_key(file).is_ok()).collect()
        })
    }

    /// Returns the certificate files of the OCSP responders that are trusted for every CA.
    pub fn ocsp_signers(&self) -> Vec<String> {
        self.files(self.layout.ocsp_signers)
            .into_iter()
            .filter(|file| self.holds_certificates(file))
            .collect()
    }

    /// Returns the files of the CA directory, and a name for the CAs of each PKCS #12 file, which strongSwan trusts
    /// too. See `bundled_authority`.
    pub fn authorities(&self) -> Vec<String> {
        let all = self.authorities.get_or_init(|| {
            let bundled = self.key_files().into_iter().map(|file| format!("{file}{BUNDLED_SUFFIX}"));
            let mut all = self.files(self.layout.authorities);
            all.extend(bundled.filter(|name| self.holds_certificates(name)));
            all
        });
        all.clone()
    }

    /// Returns the entry for `GatewaySource::files` if `name` stands for the CAs of a PKCS #12 file and so is not on
    /// disk.
    pub fn bundled_authority(&self, name: &str) -> Option<Secret> {
        name.ends_with(BUNDLED_SUFFIX).then(|| {
            Contents { certificates: self.certificates(name).unwrap_or_default(), key: None }.to_pem()
        })
    }

    pub fn holds_certificates(&self, file: &str) -> bool {
        self.certificates(file).is_ok()
    }

    /// Returns the certificates in a file, at least one. The error is a complete message.
    pub fn certificates(&self, file: &str) -> Result<Vec<Certificate>, String> {
        let bundle = file.strip_suffix(BUNDLED_SUFFIX);
        let mut all = self.open(bundle.unwrap_or(file))?.certificates.clone();
        if bundle.is_some() {
            all = all.into_iter().skip(1).filter(|it| it.is_ca).collect();
        }
        put_leaf_first(&mut all);
        if all.is_empty() { Err(format!("{file} contains no certificate")) } else { Ok(all) }
    }

    /// Returns the certificates of those files that are readable.
    pub fn certificates_in(&self, files: &[String]) -> Vec<Certificate> {
        files.iter().filter_map(|file| self.certificates(file).ok()).flatten().collect()
    }

    /// Returns the CRLs in the CRL directory whose issuer is a CA in the given file.
    pub fn revocations_of(&self, authority: &str, known: &[Certificate]) -> Vec<String> {
        let authorities = self.certificates(authority).unwrap_or_default();
        let mut lists = self.files(self.layout.crls);
        lists.retain(|list| self.is_issued_by(list, &authorities));
        // After a change of key, several of the `known` CAs have that name.
        lists.retain(|list| {
            let bytes = read_bounded(&self.base.join(list), CRL_LEN_MAX).unwrap_or_default();
            RevocationList::parse_all(&bytes, &authorities).is_ok()
                || RevocationList::parse_all(&bytes, known).is_err()
        });
        lists
    }

    /// Returns the CRLs in the CRL directory whose issuer is none of these CAs. They would have no effect.
    pub fn orphaned_crls(&self, known: &[Certificate]) -> Vec<String> {
        let mut lists = self.files(self.layout.crls);
        lists.retain(|list| !self.is_issued_by(list, known));
        lists
    }

    fn is_issued_by(&self, list: &str, authorities: &[Certificate]) -> bool {
        let bytes = read_bounded(&self.base.join(list), CRL_LEN_MAX).unwrap_or_default();
        let issuers = RevocationList::issuers_of(&bytes).unwrap_or_default();
        authorities.iter().any(|authority| issuers.contains(&authority.subject))
    }

    /// Finds a certificate by its file name, and the matching private key.
    pub fn credential(&self, name: &str) -> Result<CredentialFiles, InvalidValue> {
        self.with_key(self.certificate_path(name))
    }

    /// Finds a certificate that names `id` and has a private key, as strongSwan does for a side without `certs`.
    /// The first valid one is taken, or else the first.
    pub fn credential_named_by(&self, id: &Identity) -> Result<CredentialFiles, InvalidValue> {
        let mut files = self.files(self.layout.certificates);
        files.extend(self.key_files());
        files.retain(|file| self.certificates(file).is_ok_and(|all| id.is_named_by(&all[0])));
        let now_s = crate::crl_cache::local_time_s();
        let authorities = self.certificates_in(&self.authorities());
        let first_with_key = files.iter().find(|file| self.with_key((*file).clone()).is_ok()).cloned();
        files.sort_by_cached_key(|file| {
            let mut chain = self.chain(self.certificates(file).unwrap_or_default());
            let roots = Vec::from_iter(chain.extract_if(chain.len().min(1).., |it| it.is_self_issued()));
            let sent = Vec::from_iter(without_replaced(&chain, &roots, now_s));
            !sent.iter().all(|it| it.is_valid_at(now_s))
                || sent.last().is_some_and(|it| {
                    has_only_expired_issuers(it, &[&authorities[..], &roots].concat(), now_s)
                })
        });
        let read = |file: String| {
            let passed_over = first_with_key.clone().filter(|first| *first != file);
            self.with_key(file).map(|found| CredentialFiles { passed_over, ..found })
        };
        let found = files.into_iter().map(read).reduce(Result::or);
        found.unwrap_or_else(|| {
            let text = format!("no certificate contains the identity {id}{}", self.unusable_keys());
            invalid(text, format!("put one in {}, or a PKCS #12 file with its key", self.layout.certificates))
        })
    }

    /// Finds the private key of a raw public key.
    pub fn raw_credential(&self, name: &str) -> Result<CredentialFiles, InvalidValue> {
        let file = self.public_key_path(name);
        let help = || "write it with  openssl pkey -pubout".to_owned();
        let public = self.public_key(&file).map_err(|why| (why, help()))?;
        let key = self.private_key(&public.key, &file)?;
        let decrypted = self.open(key).ok().and_then(|contents| contents.key.clone());
        let decrypted = decrypted.filter(|_| self.named_keys.get(key).is_some_and(Option::is_some));
        let files = decrypted.map(|pem| (key.clone(), pem)).into_iter().collect();
        let subject = format!("@#{}", hex::encode(public.key_id));
        Ok(CredentialFiles {
            certificate: String::new(),
            key: key.clone(),
            files,
            subject,
            passed_over: None,
        })
    }

    /// Returns the file with the private key of `public`, which was read from `file`.
    fn private_key(&self, public: &VerifyingKey, file: &str) -> Result<&String, InvalidValue> {
        let matching =
            self.keys().iter().find(|(_, key)| key.as_ref().is_ok_and(|key| key.belongs_to(public)));
        let (key, _) = matching.ok_or_else(|| {
            let help = match self.layout.keys {
                [] => "name the key in ipsec.secrets, with its passphrase if it has one".to_owned(),
                folders => {
                    format!("put the key in one of {}, and its passphrase in secrets", folders.join(", "))
                }
            };
            (format!("no private key matches {file}{}", self.unusable_keys()), help)
        })?;
        Ok(key)
    }

    fn with_key(&self, certificate: String) -> Result<CredentialFiles, InvalidValue> {
        let help = || format!("a relative path starts at {} next to this file", self.layout.certificates);
        let chain = self.chain(self.certificates(&certificate).map_err(|why| (why, help()))?);
        let public = chain[0].key.as_ref().ok_or_else(|| {
            (format!("{certificate}: {}", PrivateKeyError::Unsupported), "issue a new certificate".to_owned())
        })?;
        let key = self.private_key(public, &certificate)?;
        let subject = Identity::subject_of(&chain[0]).to_string();
        let private = self.open(key).ok().and_then(|contents| contents.key.clone());
        let mut files = Vec::new();
        if *key != certificate && self.named_keys.get(key).is_some_and(Option::is_some) {
            files.push((key.clone(), Contents { certificates: Vec::new(), key: private.clone() }.to_pem()));
        }
        let own = Contents { certificates: chain, key: private.filter(|_| *key == certificate) };
        files.push((certificate.clone(), own.to_pem()));
        Ok(CredentialFiles { certificate, key: key.clone(), files, subject, passed_over: None })
    }

    /// Appends the intermediate CAs that clients need. Like strongSwan, takes them from the trusted CAs.
    fn chain(&self, mut chain: Vec<Certificate>) -> Vec<Certificate> {
        let authorities = self.certificates_in(&self.authorities());
        let now_s = crate::crl_cache::local_time_s();
        // A valid root ends the chain before an expired certificate of the same CA from an older root extends it.
        let rank = |it: &Certificate| (!it.is_valid_at(now_s), it.is_self_issued());
        for ca in chain.iter_mut().skip(1).filter(|ca| !ca.is_valid_at(now_s)) {
            let is_renewal =
                |it: &&Certificate| IssuerId::of(it) == IssuerId::of(ca) && rank(it) == (false, false);
            *ca = authorities.iter().find(is_renewal).unwrap_or(ca).clone();
        }
        while chain.len() < CHAIN_MAX
            && let Some(last) = chain.last()
            && let Some(next) = authorities
                .iter()
                .filter(|it| it.subject == last.issuer && !chain.contains(it))
                .min_by_key(|it| (!last.is_issued_by(it), rank(it), has_only_expired_issuers(it, &authorities, now_s)))
            && !next.is_self_issued()
            // Clients may trust that CA itself.
            && (chain.len() == 1 || next.valid.1 >= now_s)
        {
            // A renewal has the same key and the same issuer.
            let is_renewal = |it: &&Certificate| {
                IssuerId::of(it) == IssuerId::of(next) && it.issuer == next.issuer && rank(it) == rank(next)
            };
            let longest = authorities.iter().filter(is_renewal).min_by_key(|it| Reverse(it.valid.1));
            chain.push(longest.unwrap_or(next).clone());
        }
        // A root is not sent, but replaces a cross-certificate of its CA once that has expired.
        let ids = Vec::from_iter(chain.iter().skip(1).map(IssuerId::of));
        let is_new_root =
            |it: &Certificate| it.is_self_issued() && ids.contains(&IssuerId::of(it)) && !chain.contains(it);
        let root = authorities.into_iter().find(is_new_root);
        chain.extend(root.filter(|_| chain.len() < CHAIN_MAX));
        chain
    }

    /// Returns every key file with its key, or with the reason why it is unusable.
    fn keys(&self) -> &[(String, Result<SigningKey, String>)] {
        let load = |file: &str| -> Result<SigningKey, String> {
            let pem = self.open(file)?.key.clone().unwrap_or_default();
            SigningKey::from_pem(pem.as_bytes()).map_err(|why| format!("{file}: {why}"))
        };
        self.keys.get_or_init(|| self.key_files().iter().map(|file| (file.clone(), load(file))).collect())
    }

    /// Lists why key files could not be read, as the end of a message: one of them may be the missing one.
    fn unusable_keys(&self) -> String {
        self.keys().iter().filter_map(|(_, key)| key.as_ref().err()).flat_map(|why| ["; ", why]).collect()
    }

    fn key_files(&self) -> Vec<String> {
        let mut all: Vec<String> = self.layout.keys.iter().flat_map(|folder| self.files(folder)).collect();
        all.retain(|file| !self.named_keys.contains_key(file));
        all.extend(self.named_keys.keys().cloned());
        all
    }

    /// Lists the files of a directory in alphabetical order.
    fn files(&self, folder: &str) -> Vec<String> {
        let entries = fs::read_dir(self.base.join(folder)).into_iter().flatten().filter_map(Result::ok);
        let files = entries.filter(|entry| entry.path().is_file());
        let mut names: Vec<String> =
            files.map(|entry| format!("{folder}/{}", entry.file_name().to_string_lossy())).collect();
        names.sort();
        names
    }

    fn open(&self, file: &str) -> Result<Rc<Contents>, String> {
        let read = || {
            let bytes = read_bounded(&self.base.join(file), FILE_LEN_MAX).map(Secret::from);
            let bytes = bytes.map_err(|why| format!("cannot read {file}: {why}"))?;
            let passphrase = self.named_keys.get(file).and_then(Option::as_ref).map(Secret::as_bytes);
            Contents::open(bytes.as_bytes(), passphrase).map(Rc::new).map_err(|why| format!("{file}: {why}"))
        };
        self.opened.borrow_mut().entry(file.to_owned()).or_insert_with(read).clone()
    }
}

/// Returns whether `authorities` has certificates of the issuer's name, and none of them is valid.
fn has_only_expired_issuers(certificate: &Certificate, authorities: &[Certificate], now_s: i64) -> bool {
    let issuers = authorities.iter().filter(|ca| certificate.names_issuer(ca));
    issuers.map(|ca| ca.is_valid_at(now_s)).max() == Some(false)
}
