//! A CA in a directory, which needs no daemon: its certificate, its key, its CRL and the records of what it has issued.
//!
//! Once a cluster has issued from the CA, only that cluster has all records. The file `in-cluster` then names it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crypto::Secret;
use crypto::certificate::IssuerId;
use node_api::error::{UserError, describe_io_error};
use node_api::{CertificateRecord, CertificateRequest};
use raft_state::IssuedCertificate;
use serde::{Deserialize, Serialize};

use super::files::{self, PUBLIC, SECRET};
use super::{Authority, Issued, record};

pub const CERTIFICATE: &str = "ca.pem";
pub const KEY: &str = "ca.key";
pub const CRL: &str = "ca.crl";
pub const RECORDS: &str = "issued.json";
pub const IN_CLUSTER: &str = "in-cluster";

/// The size limit of each of these files, in bytes.
const FILE_LEN_MAX: u64 = 64 << 20;

/// An open CA directory. Other processes wait to open it until it is dropped.
#[derive(Debug)]
pub struct Directory {
    pub path: PathBuf,
    pub authority: Authority,
    /// Oldest first.
    pub records: Vec<IssuedCertificate>,
    /// The serial numbers of the records that a cluster has supplied.
    copied: BTreeSet<Vec<u8>>,
    /// The cluster to which the records were handed over.
    pub cluster: Option<String>,
    _lock: File,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RecordsFile {
    certificates: Vec<Entry>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    #[serde(flatten)]
    record: CertificateRecord,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    from_cluster: bool,
}

impl Directory {
    /// Creates a CA with the common name `name`. Never replaces one.
    pub fn create(path: &Path, name: &str, days: u32, now_s: u64) -> Result<Directory, UserError> {
        let (certificate, key) = Authority::create(name, days, now_s)?;
        files::create_dir(path)?;
        let lock = lock(path)?;
        if let Some(found) =
            [KEY, CERTIFICATE, CRL, RECORDS, IN_CLUSTER].iter().find(|name| files::exists(&path.join(name)))
        {
            return Err(UserError::failed(format!(
                "{} exists; nothing was written",
                path.join(found).display()
            ))
            .why("a new CA would not accept the certificates of the old one")
            .hint("name another directory with --dir"));
        }
        files::write(&path.join(KEY), key.as_bytes(), SECRET)?;
        files::write(&path.join(CERTIFICATE), certificate.as_bytes(), PUBLIC)?;
        let mut directory = Directory::read(path, lock)?;
        directory.record(&[], now_s)?;
        Ok(directory)
    }

    pub fn has_ca(path: &Path) -> bool {
        files::exists(&path.join(KEY))
    }

    /// Returns the ID of the CA in `path`, if that is usable.
    pub fn issuer(path: &Path) -> Option<IssuerId> {
        Some(authority(path).ok()?.id())
    }

    pub fn open(path: &Path) -> Result<Directory, UserError> {
        if !Directory::has_ca(path) {
            return Err(UserError::not_found(format!("there is no CA in {}", path.display()))
                .hint(format!("pontoon pki init --dir {}", path.display())));
        }
        Directory::read(path, lock(path)?)
    }

    /// Like `open`, for a command that has more urgent work than the directory of this CA.
    pub fn open_within(path: &Path, patience: Duration) -> Result<Directory, UserError> {
        Directory::read(path, lock_within(path, patience)?)
    }

    fn read(path: &Path, lock: File) -> Result<Directory, UserError> {
        let authority = authority(path)?;
        let marker =
            Some(path.join(IN_CLUSTER)).filter(|it| files::exists(it)).map(|it| read(&it)).transpose()?;
        let cluster = marker.map(|it| String::from_utf8_lossy(without_bom(&it)).trim().to_owned());
        let entries = entries(path)?;
        let copied =
            entries.iter().filter(|(_, is_copied)| *is_copied).map(|(it, _)| it.serial.clone()).collect();
        let records = entries.into_iter().map(|(record, _)| record).collect();
        Ok(Directory { path: path.to_owned(), authority, records, copied, cluster, _lock: lock })
    }

    /// Returns whether this directory has signed the certificate. Any other record is only what a daemon has claimed.
    pub fn has_issued(&self, serial: &[u8]) -> bool {
        !self.copied.contains(serial) && self.records.iter().any(|it| it.serial == serial)
    }

    pub fn count_issued(&self) -> usize {
        self.records.iter().filter(|it| !self.copied.contains(&it.serial)).count()
    }

    /// Issues and records a certificate.
    pub fn issue(&mut self, request: &CertificateRequest, now_s: u64) -> Result<Issued, UserError> {
        let issued =
            self.authority.issue(request, record::issue_time(self.records.iter(), &request.name, now_s))?;
        self.records.push(issued.record.clone());
        self.save()?;
        Ok(issued)
    }

    /// Adds the records and revocations of this CA. A new CRL keeps the entries of the old one, which may have no record.
    pub fn record(&mut self, records: &[IssuedCertificate], now_s: u64) -> Result<(), UserError> {
        let records =
            &Vec::from_iter(records.iter().filter(|it| it.issuer == self.authority.id().0).cloned());
        let own: BTreeSet<&Vec<u8>> = self.records.iter().map(|it| &it.serial).collect();
        self.copied.extend(records.iter().map(|it| &it.serial).filter(|it| !own.contains(it)).cloned());
        self.records = merged(&self.records, records);
        let path = self.path.join(CRL);
        let has_crl = files::exists(&path);
        // The CRL first: a record that is not marked yet can be revoked again.
        if !has_crl || records.iter().any(|it| it.revoked_at.is_some()) {
            let previous = if has_crl { read(&path)? } else { Vec::new().into() };
            let crl = self.authority.crl(&self.records, without_bom(&previous), now_s)?;
            files::write(&path, crl.as_bytes(), PUBLIC)?;
        }
        self.save()
    }

    fn save(&self) -> Result<(), UserError> {
        let entry =
            |it| Entry { record: record::to_json(it), from_cluster: self.copied.contains(&it.serial) };
        let file = RecordsFile { certificates: self.records.iter().map(entry).collect() };
        let text = serde_json::to_string_pretty(&file)
            .map_err(|error| UserError::failed("cannot serialize the certificate records").why(error))?;
        files::write(&self.path.join(RECORDS), (text + "\n").as_bytes(), PUBLIC)
    }
}

/// Notes in the directory `path` that `cluster` has taken over its records.
pub fn hand_over(path: &Path, cluster: &str) -> Result<(), UserError> {
    files::write(&path.join(IN_CLUSTER), format!("{cluster}\n").as_bytes(), PUBLIC)
}

/// Returns the records of one CA from two stores, oldest first. A certificate is revoked if either store says so.
pub fn merged(own: &[IssuedCertificate], others: &[IssuedCertificate]) -> Vec<IssuedCertificate> {
    let mut all = own.to_vec();
    let mut positions: BTreeMap<&[u8], usize> = own.iter().map(|it| &it.serial[..]).zip(0..).collect();
    for other in others {
        let at = *positions.entry(&other.serial).or_insert(all.len());
        match all.get_mut(at) {
            Some(known) => known.revoked_at = known.revoked_at.or(other.revoked_at),
            None => all.push(other.clone()),
        }
    }
    all.sort_by_key(|it| it.issued_at);
    all
}

/// Reads the records in the directory `path`. There are none if it has no such file.
pub fn records(path: &Path) -> Result<Vec<IssuedCertificate>, UserError> {
    Ok(entries(path)?.into_iter().map(|(record, _)| record).collect())
}

/// Returns whether `path` is where its CA has issued, unlike an export of the key: it has a record of its own, or is new.
pub fn is_original(path: &Path) -> bool {
    let is_own = |all: Vec<(_, bool)>| all.is_empty() || all.iter().any(|(_, is_copied)| !is_copied);
    files::exists(&path.join(RECORDS)) && entries(path).is_ok_and(is_own)
}

/// Returns each record, and whether a cluster has supplied it.
fn entries(path: &Path) -> Result<Vec<(IssuedCertificate, bool)>, UserError> {
    let path = path.join(RECORDS);
    if !files::exists(&path) {
        return Ok(Vec::new());
    }
    let invalid = |why: String| {
        UserError::usage(format!("cannot use {}", path.display())).why(why)
        .hint("restore that file; a cluster that has the CA's key can also issue and revoke from another working directory")
    };
    let file: RecordsFile =
        serde_json::from_slice(without_bom(&read(&path)?)).map_err(|error| invalid(error.to_string()))?;
    let convert = |it: &Entry| Ok((record::from_json(&it.record).map_err(invalid)?, it.from_cluster));
    file.certificates.iter().map(convert).collect()
}

/// Makes other processes wait to open the directory until the result is dropped.
pub fn lock(path: &Path) -> Result<File, UserError> {
    File::open(path).and_then(|dir| dir.lock().map(|()| dir)).map_err(|error| {
        UserError::failed(format!("cannot lock {}", path.display())).why(describe_io_error(&error))
    })
}

/// Like `lock`, but fails if another process keeps the directory for longer than `patience`.
fn lock_within(path: &Path, patience: Duration) -> Result<File, UserError> {
    let (sender, locked) = mpsc::channel();
    let owned = path.to_owned();
    // A lock that arrives too late is dropped with the channel.
    thread::spawn(move || sender.send(lock(&owned)));
    let in_use = |_| UserError::failed(format!("another command is using {}", path.display()));
    locked.recv_timeout(patience).map_err(in_use)?
}

fn authority(path: &Path) -> Result<Authority, UserError> {
    let (certificate, key) = (read(&path.join(CERTIFICATE))?, read(&path.join(KEY))?);
    Authority::load(without_bom(&certificate), without_bom(&key))
        .map_err(|why| UserError::usage(format!("cannot use the CA in {}", path.display())).why(why))
}

fn read(path: &Path) -> Result<Secret, UserError> {
    let unreadable = |why: String| UserError::usage(format!("cannot read {}", path.display())).why(why);
    let mut bytes = Vec::new();
    let len = File::open(path).and_then(|file| file.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes));
    match len.map_err(|error| unreadable(describe_io_error(&error)))? as u64 {
        0..=FILE_LEN_MAX => Ok(bytes.into()),
        _ => Err(unreadable(format!("the file exceeds {FILE_LEN_MAX} bytes"))),
    }
}

fn without_bom(file: &Secret) -> &[u8] {
    file.as_bytes().strip_prefix("\u{feff}".as_bytes()).unwrap_or(file.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_for_a_locked_directory_ends_and_leaves_no_lock() {
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path()).unwrap();
        let error = lock_within(dir.path(), Duration::from_millis(10)).unwrap_err();
        assert!(error.what.contains("another command is using"), "{}", error.what);
        drop(held);
        lock_within(dir.path(), Duration::from_secs(60)).unwrap();
    }
}
