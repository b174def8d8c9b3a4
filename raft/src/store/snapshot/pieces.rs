//! Writes and reads the header and the sealed pieces of a snapshot file. The parent module shows the layout.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crypto::Secret;

use crate::store::error::StoreError;
use crate::store::seal::{Keys, OVERHEAD, encode_context};

const MAGIC: &[u8; 8] = b"pontoonS";
const VERSION: u32 = 1;
const HEADER_LEN_MAX: usize = 1 << 20;
/// The number of state bytes in one piece.
pub const PIECE_LEN: usize = 64 * 1024;

#[derive(Debug)]
pub struct Seal {
    pub keys: Keys,
    pub context: Vec<u8>,
}

impl Seal {
    fn piece_context(&self, number: u64, last: bool) -> Vec<u8> {
        encode_context(&[&self.context, &number.to_be_bytes(), &[u8::from(last)]])
    }
}

pub struct PieceWriter<'a, W> {
    out: W,
    seal: &'a Seal,
    number: u64,
    piece: Vec<u8>,
}

impl<'a, W: Write> PieceWriter<'a, W> {
    pub fn begin(mut out: W, header: &[u8], seal: &'a Seal) -> io::Result<Self> {
        out.write_all(MAGIC)?;
        out.write_all(&VERSION.to_be_bytes())?;
        out.write_all(&crc32c::crc32c(header).to_be_bytes())?;
        out.write_all(&(header.len() as u32).to_be_bytes())?;
        out.write_all(header)?;
        Ok(PieceWriter { out, seal, number: 0, piece: Vec::with_capacity(PIECE_LEN) })
    }

    fn put(&mut self, last: bool) -> io::Result<()> {
        let plain = Secret::from(std::mem::replace(&mut self.piece, Vec::with_capacity(PIECE_LEN)));
        let sealed = self.seal.keys.seal(&self.seal.piece_context(self.number, last), plain.as_bytes());
        self.number += 1;
        self.out.write_all(&(sealed.len() as u32).to_be_bytes())?;
        self.out.write_all(&crc32c::crc32c(&sealed).to_be_bytes())?;
        self.out.write_all(&sealed)
    }

    pub fn finish(mut self) -> io::Result<W> {
        self.put(true)?;
        self.out.flush()?;
        Ok(self.out)
    }
}

impl<W: Write> Write for PieceWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.piece.len() == PIECE_LEN {
            self.put(false)?;
        }
        let len = bytes.len().min(PIECE_LEN - self.piece.len());
        self.piece.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    /// Nothing to do: pieces are of fixed length, and `finish` writes the last one.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub struct PieceReader<R> {
    input: BufReader<R>,
    path: PathBuf,
    seal: Arc<Seal>,
    number: u64,
    piece: Secret,
    at: usize,
    ended: bool,
}

impl<R: Read> PieceReader<R> {
    /// Takes a `file` whose header has been read.
    pub fn new(file: R, path: PathBuf, seal: Arc<Seal>) -> Self {
        PieceReader {
            input: BufReader::new(file),
            path,
            seal,
            number: 0,
            piece: Secret::default(),
            at: 0,
            ended: false,
        }
    }

    fn next(&mut self) -> io::Result<()> {
        let damaged = |what: &str| io::Error::from(damaged(&self.path, what));
        let mut head = [0; 8];
        read_exact(&mut self.input, &mut head, &self.path)?;
        let length = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let checksum = u32::from_be_bytes([head[4], head[5], head[6], head[7]]);
        if length > PIECE_LEN + OVERHEAD {
            return Err(damaged("has an invalid length"));
        }
        let mut sealed = vec![0; length];
        read_exact(&mut self.input, &mut sealed, &self.path)?;
        if crc32c::crc32c(&sealed) != checksum {
            return Err(damaged("has a wrong checksum"));
        }
        let last = self.input.fill_buf()?.is_empty();
        self.piece = self
            .seal
            .keys
            .open_sealed(&self.seal.piece_context(self.number, last), &sealed)
            .map_err(|error| damaged(&error.to_string()))?;
        self.number += 1;
        self.at = 0;
        self.ended = last;
        Ok(())
    }
}

impl<R: Read> Read for PieceReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.at == self.piece.len() {
            if self.ended {
                return Ok(0);
            }
            self.next()?;
        }
        let len = out.len().min(self.piece.len() - self.at);
        out[..len].copy_from_slice(&self.piece.as_bytes()[self.at..self.at + len]);
        self.at += len;
        Ok(len)
    }
}

pub fn read_header(file: &mut impl Read, path: &Path) -> Result<Vec<u8>, StoreError> {
    let mut head = [0; 20];
    read_exact(file, &mut head, path)?;
    let number = |at: usize| u32::from_be_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    if &head[..8] != MAGIC {
        return Err(damaged(path, "has a wrong magic number"));
    }
    if number(8) != VERSION {
        return Err(StoreError::Version { path: path.to_owned(), found: number(8), known: VERSION });
    }
    let length = number(16) as usize;
    if length > HEADER_LEN_MAX {
        return Err(damaged(path, "has an invalid length"));
    }
    let mut header = vec![0; length];
    read_exact(file, &mut header, path)?;
    if crc32c::crc32c(&header) != number(12) {
        return Err(damaged(path, "has a wrong checksum"));
    }
    Ok(header)
}

/// Fills `out`. Only an early end of the file is damage, because another error may pass.
fn read_exact(file: &mut impl Read, out: &mut [u8], path: &Path) -> Result<(), StoreError> {
    file.read_exact(out).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged(path, "is truncated"),
        _ => StoreError::io("read the snapshot", path)(error),
    })
}

pub fn damaged(path: &Path, what: &str) -> StoreError {
    let dir = path.parent().and_then(Path::parent).unwrap_or(path);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    StoreError::damaged(dir, format!("the snapshot {name} {what}"))
}
