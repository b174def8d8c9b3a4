//! The node's key and certificates on disk, sealed with the storage key.
//!
//! ```text
//!   joining       the key for a join request; reused after an interruption
//!   credentials   key, certificate and CA certificate; on the founder also the CA key, until that is in the
//!                 replicated state
//! ```
//!
//! The key is stored before it is first presented, so that a repeated join is recognized and does not use the token
//! twice.

use std::{fs, io};

use crypto::Secret;
use prost::Message;

use super::error::StoreError;
use super::identity::{DataDir, write_atomically};
use super::seal::{Keyring, encode_context};
use crate::pki::{Credentials, NodeKey, Trust};
use crate::proto::store as pb;
use crate::state::{KeyHash, NodeId};

const CREDENTIALS: &str = "credentials";
const JOINING: &str = "joining";

/// The number of earlier CAs whose nodes get a notice when they connect.
const FORMER_MAX: usize = 8;

/// The contents of the `credentials` file.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredCredentials {
    pub credentials: Credentials,
    /// The CA key (PKCS #8), kept until the cluster's first command is committed.
    pub ca_key: Option<Secret>,
    /// The credentials that a recovery or a rotation has replaced on this node, newest first.
    pub former: Vec<Credentials>,
    pub trust: Trust,
    /// The key (PKCS #8) to which a rotation will switch.
    pub next_key: Option<Secret>,
    /// The key from before the first rotation. No link accepts it, but derived keys still depend on it.
    pub first_key: Option<Secret>,
}

pub fn save(dir: &DataDir, keyring: &Keyring, stored: &StoredCredentials) -> Result<(), StoreError> {
    let plain = Secret::from(pb::Credentials::from(stored).encode_to_vec());
    write_atomically(&dir.file(CREDENTIALS), &keyring.seal(&context_for(CREDENTIALS, b""), plain.as_bytes()))
}

/// Loads a member's credentials. A missing file counts as damage: the node cannot authenticate or obtain new ones.
pub fn load(dir: &DataDir, keyring: &Keyring) -> Result<StoredCredentials, StoreError> {
    let file = dir.file(CREDENTIALS);
    let sealed = match fs::read(&file) {
        Ok(sealed) => sealed,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(StoreError::damaged(dir.path(), "the credentials are missing"));
        }
        Err(error) => return Err(StoreError::io("read", file)(error)),
    };
    let damaged = |_| StoreError::damaged(dir.path(), "the credentials cannot be decrypted");
    let plain = keyring.open_sealed(&context_for(CREDENTIALS, b""), &sealed).map_err(damaged)?;
    let message = pb::Credentials::decode(plain.as_bytes())
        .map_err(|_| StoreError::damaged(dir.path(), "the credentials are malformed"))?;
    Ok(message.into())
}

/// Returns the key for joining the cluster whose CA has this hash, reusing a stored key if there is one. A key that
/// cannot be decrypted or was generated for another cluster is replaced, since nothing depends on it yet.
pub fn joining_key(dir: &DataDir, ca_hash: &[u8; 32]) -> Result<NodeKey, StoreError> {
    let keyring = dir.keyring()?;
    let context = context_for(JOINING, ca_hash);
    let known =
        fs::read(dir.file(JOINING)).ok().and_then(|sealed| keyring.open_sealed(&context, &sealed).ok());
    if let Some(key) = known.and_then(|octets| NodeKey::from_pkcs8(&octets).ok()) {
        return Ok(key);
    }
    let key = NodeKey::generate()
        .map_err(|error| StoreError::Engine { doing: "generate a key", why: error.to_string() })?;
    write_atomically(&dir.file(JOINING), &keyring.seal(&context, key.to_pkcs8().as_bytes()))?;
    Ok(key)
}

fn context_for(name: &str, of: &[u8]) -> Vec<u8> {
    encode_context(&[b"pontoon credentials", name.as_bytes(), of])
}

impl StoredCredentials {
    /// Returns the credentials of an ordinary member.
    pub fn new(credentials: Credentials) -> StoredCredentials {
        StoredCredentials {
            credentials,
            ca_key: None,
            former: Vec::new(),
            trust: Trust::default(),
            next_key: None,
            first_key: None,
        }
    }

    /// Switches to the credentials of another CA.
    pub fn replace(&mut self, credentials: Credentials) {
        self.former.insert(0, std::mem::replace(&mut self.credentials, credentials));
        self.former.truncate(FORMER_MAX);
        (self.ca_key, self.next_key, self.trust) = (None, None, Trust::default());
    }
}

impl From<&StoredCredentials> for pb::Credentials {
    fn from(stored: &StoredCredentials) -> Self {
        let encode = |it: &Credentials| pb::Credentials {
            ca_certificate: it.ca_certificate.clone(),
            certificate: it.certificate.clone(),
            key: it.key.as_bytes().to_vec(),
            ..pb::Credentials::default()
        };
        pb::Credentials {
            ca_key: stored.ca_key.as_ref().map(|key| key.as_bytes().to_vec()),
            former: stored.former.iter().map(encode).collect(),
            other_ca: stored.trust.other_ca.clone(),
            pins: stored
                .trust
                .pins
                .iter()
                .map(|(node, key)| pb::Pin { node: node.0, key: key.0.to_vec() })
                .collect(),
            next_key: stored.next_key.as_ref().map(|key| key.as_bytes().to_vec()),
            first_key: stored.first_key.as_ref().map(|key| key.as_bytes().to_vec()),
            ..encode(&stored.credentials)
        }
    }
}

impl From<pb::Credentials> for StoredCredentials {
    fn from(message: pb::Credentials) -> Self {
        // A hash of the wrong length becomes one that matches no key.
        let pin = |it: pb::Pin| (NodeId(it.node), KeyHash(it.key.try_into().unwrap_or_default()));
        StoredCredentials {
            credentials: Credentials {
                ca_certificate: message.ca_certificate,
                certificate: message.certificate,
                key: Secret::from(message.key),
            },
            trust: Trust { other_ca: message.other_ca, pins: message.pins.into_iter().map(pin).collect() },
            next_key: message.next_key.map(Secret::from),
            first_key: message.first_key.map(Secret::from),
            ca_key: message.ca_key.map(Secret::from),
            former: message.former.into_iter().map(|it| StoredCredentials::from(it).credentials).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::temp_data_dir;

    #[test]
    fn credentials_round_trip_and_are_encrypted() {
        let (_dir, data_dir) = temp_data_dir();
        let keyring = data_dir.keyring().unwrap();
        assert!(load(&data_dir, &keyring).unwrap_err().is_damage());
        let credentials = Credentials {
            ca_certificate: b"a certificate".to_vec(),
            certificate: b"another".to_vec(),
            key: Secret::from_slice(b"a private key"),
        };
        for ca_key in [Some(Secret::from_slice(b"the authority's")), None] {
            let stored = StoredCredentials {
                credentials: credentials.clone(),
                ca_key,
                former: vec![credentials.clone()],
                trust: Trust { other_ca: Some(vec![1]), pins: [(NodeId(2), KeyHash([3; 32]))].into() },
                next_key: Some(Secret::from_slice(b"next")),
                first_key: Some(Secret::from_slice(b"first")),
            };
            save(&data_dir, &keyring, &stored).unwrap();
            assert_eq!(load(&data_dir, &keyring).unwrap(), stored);
        }
        let on_disk = fs::read(data_dir.file(CREDENTIALS)).unwrap();
        assert!(!on_disk.windows(13).any(|octets| octets == b"a private key"));
    }

    #[test]
    fn joining_key_is_reused_only_for_same_cluster() {
        let (_dir, data_dir) = temp_data_dir();
        let first = joining_key(&data_dir, &[1; 32]).unwrap();
        assert_eq!(joining_key(&data_dir, &[1; 32]).unwrap().public(), first.public());
        assert_ne!(joining_key(&data_dir, &[2; 32]).unwrap().public(), first.public());
        assert!(data_dir.identity().unwrap().is_none(), "the directory is still uninitialized");
    }
}
