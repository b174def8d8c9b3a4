//! The CA for gateway and user certificates. It is unrelated to the CA of the links between nodes (`raft::pki`).
//!
//! ```text
//!   Authority ── issue ──> certificate and key ──> the administrator's files, or a client profile
//!                  └─────> record ──> a directory's issued.json ── config apply ──> the replicated table
//! ```

mod authority;
pub mod directory;
pub mod files;
mod names;
pub mod record;

pub use authority::{Authority, CA_DAYS, DAYS, Issued};
use crypto::Secret;
use crypto::rng::{OsRng, Rng as _};
pub use names::check_request;
use node_api::{CertificateKind, CertificateRequest};

/// Requests a certificate with one name and the default lifetime.
pub fn request(name: &str, kind: CertificateKind) -> CertificateRequest {
    CertificateRequest { name: name.to_owned(), kind, alternative_names: Vec::new(), days: DAYS }
}

/// Returns a passphrase of 100 random bits for a user or a PKCS #12 file, in characters that are easy to type on a
/// phone and not easily confused.
pub fn passphrase() -> Secret {
    const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
    let random = Secret::from(OsRng.vec(20));
    Secret::from(random.as_bytes().iter().map(|byte| ALPHABET[usize::from(byte % 32)]).collect::<Vec<u8>>())
}
