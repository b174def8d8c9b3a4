//! Cryptographic algorithms and secrets. Contains no pontoon protocol logic, sockets or clock.
//!
//! ```text
//!   secret    bytes that are zeroized on drop, never printed, compared in constant time
//!   rng       the only source of randomness: the system's, or a seeded one for simulation
//!   prf, kex  IKEv2 key derivation and key exchange
//!   cipher    protection of ESP packets and IKE messages: `SealKey`, `OpenKey`
//!   signature, certificate   digital signatures, X.509 path validation and CRLs
//!   container certificates and keys in PEM, DER and PKCS #12, with or without a passphrase
//!   der       writing of DER elements
//!   sealing   encryption of state at rest
//!   age       files under a passphrase
//!   mschapv2  MS-CHAPv2 password authentication
//!   tls       the TLS handshake of EAP-TLS
//!   hash      MD5 and SHA-1 (where a protocol requires them), SHA-256, constant-time comparison
//! ```
//!
//! `cipher` has two backends: aws-lc-rs (`fast`, for the datapath) and the RustCrypto crates (`reference`, for IKE SK
//! payloads). Tests cross-check them.
//!
//! By design, no API takes a raw nonce. The IV of an AEAD comes from the epoch and counter that a `SealKey` owns; see
//! docs/internals/architecture.md.
#![forbid(unsafe_code)]

// The test CA, which several crates include, calls this crate by its name.
#[cfg(test)]
extern crate self as crypto;

pub mod age;
pub mod certificate;
pub mod cipher;
pub mod container;
pub mod der;
pub mod hash;
pub mod kex;
pub mod mschapv2;
pub mod prf;
pub mod rng;
pub mod sealing;
pub mod secret;
pub mod signature;
pub mod tls;
#[cfg(test)]
mod vectors;

pub use secret::Secret;
