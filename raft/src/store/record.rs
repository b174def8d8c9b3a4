//! The on-disk form of an entry in any engine: a cleartext log id, and a payload sealed to its position in this log.

use std::sync::Arc;

use prost::Message;

use super::seal::{Keyring, encode_context};
use super::{Entry, LogId, Payload};
use crate::proto::store as pb;
use crate::state::{ClusterId, NodeId};

/// The maximum size of a record, and thus of an entry, in bytes.
pub const RECORD_LEN_MAX: usize = 16 << 20;

/// An entry as it is stored, its payload still sealed.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    pub id: LogId,
    sealed: Vec<u8>,
}

/// Seals and opens payloads for the log of one node.
#[derive(Debug)]
pub struct Sealer {
    pub keyring: Arc<Keyring>,
    pub cluster: ClusterId,
    pub node: NodeId,
}

impl Record {
    /// Decodes a record. The error describes the defect.
    pub fn decode(bytes: &[u8]) -> Result<Record, &'static str> {
        let message = pb::Record::decode(bytes).map_err(|_| "is malformed")?;
        Ok(Record { id: message.id.ok_or("has no log id")?, sealed: message.sealed })
    }
}

impl Sealer {
    /// Returns the encoded record, or its length as the error if it is too long.
    pub fn seal(&self, entry: &Entry) -> Result<Vec<u8>, usize> {
        let sealed = self.keyring.seal(&self.context(entry.id), entry.payload.encode().as_bytes());
        let record = pb::Record { id: Some(entry.id), sealed }.encode_to_vec();
        if record.len() > RECORD_LEN_MAX { Err(record.len()) } else { Ok(record) }
    }

    pub fn open(&self, record: &Record) -> Result<Entry, String> {
        let plain = self
            .keyring
            .open_sealed(&self.context(record.id), &record.sealed)
            .map_err(|error| error.to_string())?;
        let payload = Payload::decode(plain.as_bytes()).map_err(|error| error.to_string())?;
        Ok(Entry { id: record.id, payload })
    }

    fn context(&self, id: LogId) -> Vec<u8> {
        let numbers = [id.term.to_be_bytes(), id.node.to_be_bytes(), id.index.to_be_bytes()].concat();
        encode_context(&[b"pontoon log 1", &self.cluster.0, &self.node.0.to_be_bytes(), &numbers])
    }
}
