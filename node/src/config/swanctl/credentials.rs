//! The credential directories next to a `swanctl.conf`. strongSwan loads every file in them and matches related files
//! itself.

use std::fs;
use std::path::{Path, PathBuf};

use crypto::Secret;
use crypto::certificate::{Certificate, Credential, RevocationList};
use ipsec::policy::Identity;

use crate::config::source::{CRL_LEN_MAX, FILE_LEN_MAX, read_bounded};
use crate::config::suites::InvalidValue;

/// Directories that may contain private keys.
const KEY_DIRS: [&str; 4] = ["private", "rsa", "ecdsa", "pkcs8"];
/// Maximum number of certificates in a chain built from x509ca.
const CHAIN_MAX: usize = 8;

pub struct CredentialDirs(PathBuf);

/// A local certificate and its key, by file name.
pub struct CredentialFiles {
    pub certificate: String,
    pub key: String,
    /// The PEM text of `certificate` followed by its intermediate CAs, if x509ca contains any.
    pub chain: Option<Secret>,
    pub subject: String,
}

impl CredentialDirs {
    pub fn of(base: &Path) -> CredentialDirs {
        CredentialDirs(base.to_owned())
    }

    /// Resolves a file name as swanctl does: a relative path is relative to `folder`.
    pub fn resolve(folder: &str, file: &str) -> String {
        if file.starts_with('/') { file.to_owned() } else { format!("{folder}/{file}") }
    }

    pub fn authorities(&self) -> Vec<String> {
        self.files("x509ca")
    }

    pub fn holds_certificates(&self, file: &str) -> bool {
        self.read(file)
            .is_ok_and(|pem| Certificate::from_pem(pem.as_bytes()).is_ok_and(|all| !all.is_empty()))
    }

    /// Returns the CRLs in x509crl whose issuer is a CA in the given file.
    pub fn revocations_of(&self, authority: &str) -> Vec<String> {
        let pem = self.read(authority).unwrap_or_default();
        let authorities = Certificate::from_pem(pem.as_bytes()).unwrap_or_default();
        let mut lists = self.files("x509crl");
        lists.retain(|list| {
            let issuers = self.issuers(list);
            authorities.iter().any(|authority| issuers.contains(&authority.subject))
        });
        lists
    }

    /// Returns the CRLs in x509crl whose issuer is in none of these files. They would have no effect.
    pub fn orphaned_crls(&self, authorities: &[String]) -> Vec<String> {
        let read = |file: &String| Certificate::from_pem(self.read(file).ok()?.as_bytes()).ok();
        let known: Vec<Certificate> = authorities.iter().filter_map(read).flatten().collect();
        let mut lists = self.files("x509crl");
        lists.retain(|list| {
            let issuers = self.issuers(list);
            !known.iter().any(|authority| issuers.contains(&authority.subject))
        });
        lists
    }

    fn issuers(&self, list: &str) -> Vec<Vec<u8>> {
        let bytes = read_bounded(&self.0.join(list), CRL_LEN_MAX).unwrap_or_default();
        RevocationList::issuers_of(&bytes).unwrap_or_default()
    }

    /// Finds a certificate in x509 and its matching private key.
    pub fn credential(&self, name: &str) -> Result<CredentialFiles, InvalidValue> {
        let certificate = CredentialDirs::resolve("x509", name);
        let pem = self.read(&certificate).map_err(|why| {
            (
                format!("cannot read {certificate}: {why}"),
                "the path is relative to the x509 directory next to this file".to_owned(),
            )
        })?;
        let chain = Certificate::from_pem(pem.as_bytes()).map_err(|_| {
            (
                format!("{certificate} contains no PEM certificate"),
                format!("openssl x509 -inform der -in {name} -out NEW"),
            )
        })?;
        let belongs = |file: &String| {
            self.read(file).is_ok_and(|key| Credential::from_pem(pem.as_bytes(), key.as_bytes()).is_ok())
        };
        let key = KEY_DIRS.iter().flat_map(|folder| self.files(folder)).find(belongs).ok_or_else(|| {
            let folders = KEY_DIRS.join(", ");
            (
                format!("no private key matches {certificate}"),
                format!("put an unencrypted PEM key in one of {folders}"),
            )
        })?;
        let subject = Identity::subject_of(&chain[0]).to_string();
        Ok(CredentialFiles { key, chain: self.chain(&pem, chain), subject, certificate })
    }

    /// Appends the intermediate CAs that clients need. Like strongSwan, takes them from x509ca.
    fn chain(&self, pem: &Secret, mut chain: Vec<Certificate>) -> Option<Secret> {
        let mut text = pem.as_bytes().to_vec();
        let own = chain.len();
        let authorities: Vec<(Secret, Vec<Certificate>)> = self
            .authorities()
            .iter()
            .filter_map(|file| {
                let pem = self.read(file).ok()?;
                let certificates = Certificate::from_pem(pem.as_bytes()).ok()?;
                Some((pem, certificates))
            })
            .collect();
        while chain.len() < CHAIN_MAX
            && let Some(last) = chain.last()
            && let Some((pem, next)) = authorities.iter().find_map(|(pem, certificates)| {
                let issuer = certificates
                    .iter()
                    .find(|authority| authority.subject == last.issuer && !authority.is_self_issued());
                issuer.map(|issuer| (pem, issuer.clone()))
            })
        {
            text.push(b'\n');
            text.extend_from_slice(pem.as_bytes());
            chain.push(next);
        }
        (chain.len() > own).then(|| Secret::from(text))
    }

    /// Lists the files of a directory in alphabetical order.
    fn files(&self, folder: &str) -> Vec<String> {
        let entries = fs::read_dir(self.0.join(folder)).into_iter().flatten().filter_map(Result::ok);
        let files = entries.filter(|entry| entry.path().is_file());
        let mut names: Vec<String> =
            files.map(|entry| format!("{folder}/{}", entry.file_name().to_string_lossy())).collect();
        names.sort();
        names
    }

    fn read(&self, file: &str) -> Result<Secret, String> {
        read_bounded(&self.0.join(file), FILE_LEN_MAX).map(Secret::from)
    }
}
