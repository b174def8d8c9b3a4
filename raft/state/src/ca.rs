//! The cluster CA as plain data: its certificate and the key that signs node certificates.
//!
//! The CA is replicated so that any node can admit a new one. Its key is in cleartext only in memory: the log and
//! snapshots are sealed at rest, and links use TLS (I12). Certificate operations are in `pki`.

use crypto::Secret;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ca {
    /// X.509, DER.
    pub certificate: Vec<u8>,
    /// PKCS #8, DER.
    pub key: Secret,
}

/// SHA-256 of a node's SubjectPublicKeyInfo. Distinguishes two keys that claim the same name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct KeyHash(pub [u8; 32]);

impl std::fmt::Debug for KeyHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyHash(")?;
        self.0.iter().take(8).try_for_each(|octet| write!(f, "{octet:02x}"))?;
        f.write_str("..)")
    }
}
