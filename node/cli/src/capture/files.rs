//! The files of a capture: the packets and, on request, a Wireshark configuration directory with the keys.
//!
//! Wireshark 4.0 reads no IKE or ESP keys from a Decryption Secrets Block, so the pcapng file never has a key. All
//! files are new, readable only by their owner, and valid after every write.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use node_api::capture::{KeyRow, KeyTable};
use node_api::error::{UserError, describe_io_error};

const PREFERENCES: &str = "esp.enable_encryption_decode: TRUE\n";

/// A file that grows by whole records.
#[derive(Debug)]
pub struct RecordFile {
    file: File,
    path: PathBuf,
    len: u64,
}

#[derive(Debug)]
pub struct KeyDirectory {
    pub path: PathBuf,
    ike: RecordFile,
    esp: RecordFile,
    /// After a handover, a second node exports the same keys.
    written: HashSet<KeyRow>,
}

impl RecordFile {
    /// Fails if `path` exists: other users might have it open, or it might be a link.
    pub fn create(path: &Path) -> Result<RecordFile, UserError> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let file = file.map_err(|error| create_error(path, &error))?;
        Ok(RecordFile { file, path: path.to_owned(), len: 0 })
    }

    /// Appends all of `records`, or nothing if the disk is full.
    pub fn append(&mut self, records: &[u8]) -> Result<(), UserError> {
        if let Err(error) = self.file.write_all(records) {
            let outcome = match self.file.set_len(self.len) {
                Ok(()) => "it keeps what was written before",
                Err(_) => "its last record may be incomplete",
            };
            let what = format!("cannot write {}; {outcome}", self.path.display());
            return Err(UserError::failed(what).why(describe_io_error(&error)));
        }
        self.len += records.len() as u64;
        Ok(())
    }

    /// Removes the file of a capture that could not start.
    pub fn discard(self) {
        // The caller reports the error that led here.
        let _ = fs::remove_file(self.path);
    }
}

impl KeyDirectory {
    /// Creates the directory beside `capture`, with `.keys` appended to its name.
    pub fn create(capture: &Path) -> Result<KeyDirectory, UserError> {
        let mut name = capture.as_os_str().to_owned();
        name.push(".keys");
        let path = PathBuf::from(name);
        DirBuilder::new().mode(0o700).create(&path).map_err(|error| create_error(&path, &error))?;
        RecordFile::create(&path.join("preferences"))?.append(PREFERENCES.as_bytes())?;
        let ike = RecordFile::create(&path.join("ikev2_decryption_table"))?;
        let esp = RecordFile::create(&path.join("esp_sa"))?;
        Ok(KeyDirectory { path, ike, esp, written: HashSet::new() })
    }

    pub fn add(&mut self, row: KeyRow) -> Result<(), UserError> {
        let file = match row.table {
            KeyTable::Ike => &mut self.ike,
            KeyTable::Esp => &mut self.esp,
        };
        let line = format!("{}\n", row.line);
        if self.written.insert(row) { file.append(line.as_bytes()) } else { Ok(()) }
    }

    /// Removes the directory of a capture that could not start.
    pub fn discard(self) {
        // The caller reports the error that led here.
        let _ = fs::remove_dir_all(self.path);
    }
}

fn create_error(path: &Path, error: &io::Error) -> UserError {
    match error.kind() {
        io::ErrorKind::AlreadyExists => UserError::usage(format!("{} already exists", path.display()))
            .hint("remove it, or choose another name"),
        _ => UserError::failed(format!("cannot create {}", path.display())).why(describe_io_error(error)),
    }
}
