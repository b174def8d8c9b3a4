//! Founds a cluster on an existing state, in one atomic step.
//!
//! ```text
//!   write `seed` ──> delete any log ─> credentials ─> identity (founding) ─> snapshot ─> delete `seed`
//!   the commit       '------------------------------ `install` ------------------------------------'
//! ```
//!
//! Until the file exists, the directory is unchanged. From then on, every start repeats `install` until it has
//! completed, so a crash leaves either the old directory or the new cluster.

use std::sync::Arc;
use std::{fs, io};

use crypto::Secret;
use prost::Message;

use super::credentials::{self, StoredCredentials};
use super::error::StoreError;
use super::identity::{DIVERGED, DataDir, Identity, LOG_FILES, Phase, SEED, write_atomically};
use super::seal::{Keyring, encode_context};
use super::snapshot::{Meta, Snapshots};
use super::{LogId, Members, Peer};
use crate::proto::store as pb;
use crate::state::State;

/// The first state of a cluster of one, and its member's credentials.
#[derive(Debug)]
pub struct Seed {
    pub state: State,
    /// The term of the snapshot that will hold `state`.
    pub term: u64,
    pub credentials: StoredCredentials,
}

impl Seed {
    /// Commits the directory to the new cluster. Changes nothing if it fails.
    pub fn write(&self, dir: &DataDir, keyring: &Keyring) -> Result<(), StoreError> {
        let file = dir.file(SEED);
        let mut state = Vec::new();
        self.state.encode_snapshot(&mut state).map_err(StoreError::io("write", &file))?;
        let message = pb::Seed { credentials: Some((&self.credentials).into()), term: self.term, state };
        let plain = Secret::from(message.encode_to_vec());
        // `install` deletes the log, so it must not be the first to find that the state cannot be read.
        Seed::decode(&plain).map_err(|why| StoreError::Engine { doing: "encode the new cluster", why })?;
        write_atomically(&file, &keyring.seal(&context(), plain.as_bytes())).inspect_err(|_| {
            // The rename may have succeeded.
            let _ = fs::remove_file(&file);
        })
    }

    /// Replaces the content of `dir` with the cluster of its seed. Returns whether there was a seed.
    pub fn install(dir: &DataDir) -> Result<bool, StoreError> {
        let file = dir.file(SEED);
        let sealed = match fs::read(&file) {
            Ok(sealed) => sealed,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(StoreError::io("read", file)(error)),
        };
        let keyring = dir.existing_keyring()?;
        let wrong_key = |_| StoreError::WrongKey { key_file: keyring.file().into(), dir: dir.path().into() };
        let plain = keyring.open_sealed(&context(), &sealed).map_err(wrong_key)?;
        let (seed, identity) = Seed::decode(&plain).map_err(|why| StoreError::SoftwareTooOld { why })?;
        dir.remove(&LOG_FILES)?;
        credentials::save(dir, &keyring, &seed.credentials)?;
        dir.bind(&identity)?;
        let node = identity.node.0;
        let last = Some(LogId { term: seed.term, node, index: seed.state.applied() });
        let members = Members { voters: vec![[node].into()], nodes: [(node, identity.me.clone())].into() };
        Snapshots::open(&dir.file("snapshots"), &identity, Arc::new(keyring))?
            .create(Meta { last, members, members_at: last }, |out| seed.state.encode_snapshot(out))?;
        dir.remove_all(&[DIVERGED], SEED).map(|()| true)
    }

    fn decode(plain: &Secret) -> Result<(Seed, Identity), String> {
        let message = pb::Seed::decode(plain.as_bytes()).map_err(|error| error.to_string())?;
        let state =
            State::decode_snapshot(&mut message.state.as_slice()).map_err(|error| error.to_string())?;
        let (Some(cluster), Some(founder), Some(credentials)) =
            (state.cluster(), state.members().iter().next(), message.credentials)
        else {
            return Err("the seed lacks a cluster, a member or credentials".into());
        };
        let identity = Identity {
            cluster: cluster.id,
            cluster_name: cluster.name.clone(),
            node: founder.id,
            me: Peer { name: founder.name.clone(), address: founder.address.clone() },
            phase: Phase::Founding,
        };
        Ok((Seed { state, term: message.term, credentials: credentials.into() }, identity))
    }
}

fn context() -> Vec<u8> {
    encode_context(&[b"pontoon seed 1"])
}
