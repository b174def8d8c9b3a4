//! The backup file: an encoded backup in the age format (<https://age-encryption.org/v1>), under a passphrase.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use crypto::rng::OsRng;
use crypto::{Secret, age};
use node_api::error::{UserError, describe_io_error};
use node_pki::files;
use raft_state::BACKUP_LEN_MAX;

use super::memory;

/// The base-2 logarithm of scrypt's cost: 256 MiB and about a second. It is fixed, so that a file from a fast machine
/// opens on a slow one.
pub const WORK_FACTOR: u8 = 18;

const PASSPHRASE_LEN_MAX: usize = 4096;

/// Reads a passphrase, without the line ending that an editor adds.
pub fn read_passphrase(path: &Path) -> Result<Secret, UserError> {
    let unusable =
        |why| UserError::usage(format!("cannot use the passphrase file {}", path.display())).why(why);
    let bytes =
        read_prefix(path, PASSPHRASE_LEN_MAX + 1).map_err(|error| unusable(describe_io_error(&error)))?;
    if bytes.len() > PASSPHRASE_LEN_MAX {
        return Err(unusable(format!("it is longer than {PASSPHRASE_LEN_MAX} bytes")));
    }
    let text = str::from_utf8(bytes.as_bytes()).map_err(|_| unusable("it is not UTF-8 text".into()))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(unusable("it is empty".into())),
        passphrase => Ok(Secret::from_slice(passphrase.as_bytes())),
    }
}

/// Refuses a path that exists and is not a backup, such as the passphrase file given twice.
pub fn check_replaceable(path: &Path) -> Result<(), UserError> {
    let is_backup =
        || read_prefix(path, age::MAGIC.len()).is_ok_and(|it| age::MAGIC.starts_with(it.as_bytes()));
    match fs::symlink_metadata(path) {
        Ok(found) if !found.is_file() || !is_backup() => Err(UserError::usage(format!(
            "{} exists and is not a backup; it was not replaced",
            path.display()
        ))
        .hint("choose another file name")),
        _ => Ok(()),
    }
}

/// Encrypts `content` into `path`, which is replaced atomically and readable only by its owner. Returns its size.
pub fn write(path: &Path, content: &Secret, passphrase: Secret, work_factor: u8) -> Result<u64, UserError> {
    let failed = |why: String| UserError::failed(format!("cannot write {}", path.display())).why(why);
    memory::require(age::memory(work_factor).max(3 * content.len()), "encrypt the backup")?;
    let encrypted = age::encrypt(content.as_bytes(), &passphrase, work_factor, &mut OsRng)
        .map_err(|error| failed(error.to_string()))?;
    files::write(path, &encrypted, files::SECRET).map(|()| encrypted.len() as u64)
}

/// Decrypts the whole file, so that a truncated or modified one is refused before any of it is used. The header,
/// the size and the free memory are checked before the rest is read.
pub fn read(path: &Path, passphrase: Secret) -> Result<Secret, UserError> {
    let unusable = |why: &str| {
        UserError::usage(format!("cannot read the backup {}; nothing was changed", path.display())).why(why)
    };
    let unreadable = |error: io::Error| unusable(&describe_io_error(&error));
    let invalid = |error: age::Error| {
        let refusal = unusable(&error.to_string());
        match error {
            age::Error::WrongPassphrase => {
                refusal.hint("the --passphrase-file with which the backup was written")
            }
            age::Error::UnknownVersion => refusal.hint("install a later release"),
            age::Error::Damaged => refusal.hint("another copy of the backup"),
            age::Error::NoPassphrase | age::Error::ExcessiveWork => refusal,
        }
    };
    let (file, mut encrypted) = (File::open(path).map_err(unreadable)?, Vec::new());
    (&file).take(age::HEADER_LEN_MAX as u64).read_to_end(&mut encrypted).map_err(unreadable)?;
    if !encrypted.iter().zip(age::MAGIC).all(|(found, magic)| found == magic) {
        return Err(unusable("it is not a file of `pontoon backup`"));
    }
    let for_key = age::memory(age::work_factor(&encrypted).map_err(invalid)?);
    let check_size = |len: usize, unread: usize| match len {
        0..=BACKUP_LEN_MAX => memory::require(unread + for_key.max(len), "decrypt the backup"),
        _ => Err(unusable(&format!("it is larger than {} MiB, the limit of a backup", BACKUP_LEN_MAX >> 20))),
    };
    let len = usize::try_from(file.metadata().map_err(unreadable)?.len()).unwrap_or(usize::MAX);
    check_size(len, len)?;
    encrypted.reserve_exact(len);
    file.take(BACKUP_LEN_MAX as u64).read_to_end(&mut encrypted).map_err(unreadable)?;
    // The length of a pipe is known only now.
    if encrypted.len() > len {
        check_size(encrypted.len(), 0)?;
    }
    age::decrypt(&encrypted, &passphrase).map_err(invalid)
}

fn read_prefix(path: &Path, len: usize) -> io::Result<Secret> {
    let mut bytes = Vec::with_capacity(len);
    File::open(path)?.take(len as u64).read_to_end(&mut bytes)?;
    Ok(Secret::from(bytes))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use raft_state::Backup;

    use super::*;
    use crate::golden;

    const PASSPHRASE: &str = "correct horse battery staple";
    const FAST: u8 = 2;

    fn passphrase() -> Secret {
        Secret::from_slice(PASSPHRASE.as_bytes())
    }

    fn why(path: &Path, passphrase: &str) -> String {
        read(path, Secret::from_slice(passphrase.as_bytes())).unwrap_err().why.unwrap()
    }

    #[test]
    fn golden_backup_file_opens() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let plain = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../raft/state/tests/golden/backup.v1.bin");
        let content = Secret::from(fs::read(plain).unwrap());
        write(&path, &content, passphrase(), FAST).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read(&path, passphrase()).unwrap(), content);
        fs::write(&path, golden::then("backup.v1.age", &fs::read(&path).unwrap())).unwrap();
        let old = read(&path, passphrase()).unwrap();
        assert_eq!(Backup::decode(old.as_bytes()).unwrap().configurations.revision(), 3);
    }

    #[test]
    fn wrong_passphrase_truncation_and_damage_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        // Two chunks of age's payload.
        write(&path, &Secret::from(vec![7; 65_536 + 9]), passphrase(), FAST).unwrap();
        assert_eq!(why(&path, "another"), "the passphrase is wrong");
        let good = fs::read(&path).unwrap();
        let after_first_chunk = good.len() - 9 - 16;
        for len in [0, 10, 21, 22, 60, 148, 155, 165, 200, after_first_chunk, good.len() - 1] {
            fs::write(&path, &good[..len]).unwrap();
            assert_eq!(why(&path, PASSPHRASE), "the file is truncated or damaged", "{len} bytes");
        }
        let mut flipped = good.clone();
        flipped[1_000] ^= 1;
        let version_2 = [&good[..20], b"2", &good[21..]].concat();
        for (bytes, expected) in [
            (flipped, "the file is truncated or damaged"),
            (version_2, "it has a newer version of the age format"),
            (b"version = 1\n".to_vec(), "it is not a file of `pontoon backup`"),
        ] {
            fs::write(&path, bytes).unwrap();
            assert_eq!(why(&path, PASSPHRASE), expected);
        }
    }

    #[test]
    fn only_a_backup_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        check_replaceable(&path).unwrap();
        write(&path, &Secret::default(), passphrase(), FAST).unwrap();
        check_replaceable(&path).unwrap();
        fs::write(&path, PASSPHRASE).unwrap();
        assert!(check_replaceable(&path).is_err() && check_replaceable(dir.path()).is_err());
    }

    #[test]
    fn passphrase_excludes_line_ending_and_is_not_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("passphrase");
        for (bytes, expected) in [
            (&b" a b \r\n"[..], Some(" a b ")),
            (&b"a"[..], Some("a")),
            (&b"\n"[..], None),
            (&b"\xff"[..], None),
        ] {
            fs::write(&path, bytes).unwrap();
            assert_eq!(
                read_passphrase(&path).ok().as_ref().map(Secret::as_bytes),
                expected.map(str::as_bytes)
            );
        }
    }
}
