//! Reads certificates and private keys from the files in which they are distributed, and converts them to plain PEM
//! or to PKCS #12.
//!
//! ```text
//!   PEM, with the key plain, in encrypted PKCS #8, or with DEK-Info ─┐
//!   DER: a certificate, a plain key, or encrypted PKCS #8 ───────────┼─> Contents ─> to_pem
//!   PKCS #7, PKCS #12 ───────────────────────────────────────────────┘
//! ```
//!
//! The weak ciphers of older tools are accepted: they only protect a file that the administrator already has.

mod ber;
mod export;
mod pbe;
mod pkcs12;
mod pkcs7;
#[cfg(test)]
pub(crate) mod tests;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls_pki_types::PrivateKeyDer;
use zeroize::Zeroizing;

use crate::Secret;
use crate::certificate::Certificate;
use ber::Elements;
use pbe::Passphrase;

/// The certificates and the private key of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// In the order of the file. From PKCS #12, the certificate of the key comes first.
    pub certificates: Vec<Certificate>,
    /// The unencrypted key, in PEM.
    pub key: Option<Secret>,
}

/// The reason why a file cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContainerError {
    #[error("the file contains no readable certificate or key (PEM, DER or PKCS #12)")]
    Malformed,
    #[error("the file is encrypted, and no passphrase is given")]
    PassphraseMissing,
    #[error("the passphrase is wrong, or the file is damaged")]
    PassphraseWrong,
    /// Names the algorithm or feature.
    #[error("the file uses {0}, which is not supported")]
    Unsupported(String),
}

impl Contents {
    /// Reads a file in any supported format. `passphrase` is used only if the file is encrypted.
    pub fn open(file: &[u8], passphrase: Option<&[u8]>) -> Result<Contents, ContainerError> {
        let given = passphrase.unwrap_or_default();
        match if is_binary(file) { from_der(file, given) } else { from_pem(file, given) } {
            Err(ContainerError::PassphraseWrong) if passphrase.is_none() => {
                Err(ContainerError::PassphraseMissing)
            }
            Ok(Contents { certificates, key: None }) if certificates.is_empty() => {
                Err(ContainerError::Malformed)
            }
            other => other,
        }
    }

    /// Returns the certificates, followed by the key.
    pub fn to_pem(&self) -> Secret {
        let certificates = self.certificates.iter().map(|it| pem("CERTIFICATE", it.as_der()));
        let sections: Vec<Secret> = certificates.chain(self.key.clone()).collect();
        Secret::from(sections.iter().map(Secret::as_bytes).collect::<Vec<_>>().concat())
    }
}

/// Returns whether a file is DER or PKCS #12 rather than text.
pub fn is_binary(file: &[u8]) -> bool {
    file.first() == Some(&0x30) && Elements(file).sequence().is_ok() && !contains(file, b"-----BEGIN ")
}

/// Returns whether a PEM file contains an encrypted key.
pub fn has_encrypted_key(file: &[u8]) -> bool {
    contains(file, b"BEGIN ENCRYPTED PRIVATE KEY") || contains(file, b"DEK-Info:")
}

/// Returns whether a file has PEM that only [`Contents::open`] reads completely: in UTF-16, indented, behind a byte
/// order mark, or with PKCS #7.
pub fn is_irregular_pem(file: &[u8]) -> bool {
    let text = text_of(file);
    let is_shifted = |line: &str| {
        let start = line.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        start.len() < line.len() && start.starts_with("-----BEGIN ")
    };
    text.contains("-----BEGIN ") && file.contains(&0)
        || text.lines().any(is_shifted)
        || text.contains("-----BEGIN PKCS7-")
        || text.contains("-----BEGIN CERTIFICATE-") && Certificate::from_pem(file).is_err()
}

/// If the first certificate is the issuer of another, moves each certificate before its issuer and returns true.
pub fn put_leaf_first(chain: &mut [Certificate]) -> bool {
    let is_issuer = |ca: &Certificate, of: &[Certificate]| {
        of.iter().any(|it| it.names_issuer(ca) && !it.is_self_issued())
    };
    if chain.first().is_none_or(|first| !is_issuer(first, chain)) {
        return false;
    }
    for at in 0..chain.len() {
        let rest = &mut chain[at..];
        let next = rest.iter().position(|it| !is_issuer(it, rest)).unwrap_or(0);
        rest[..=next].rotate_right(1);
    }
    true
}

/// Decodes a text file. PEM is ASCII, so removing the zero bytes decodes UTF-16 of either byte order.
fn text_of(file: &[u8]) -> Zeroizing<String> {
    let mut bytes = Zeroizing::new(file.to_vec());
    bytes.retain(|byte| *byte != 0);
    Zeroizing::new(String::from_utf8_lossy(&bytes).into_owned())
}

/// Reads one certificate, or a PKCS #7 bundle.
fn certificates(der: &[u8]) -> Result<Vec<Certificate>, ContainerError> {
    Certificate::from_der(der).map(|one| vec![one]).or_else(|_| pkcs7::certificates(der))
}

fn contains(file: &[u8], text: &[u8]) -> bool {
    file.windows(text.len()).any(|window| window == text)
}

fn from_der(file: &[u8], passphrase: &[u8]) -> Result<Contents, ContainerError> {
    if let Ok(certificates) = certificates(file) {
        return Ok(Contents { certificates, key: None });
    }
    let key = match Elements(file).sequence()?.integer() {
        Ok(pkcs12::VERSION) => return pkcs12::open(file, passphrase),
        Ok(0 | 1) => key_pem(file).ok_or(ContainerError::Malformed)?,
        Ok(_) => return Err(ContainerError::Malformed),
        Err(_) => decrypt_key(file, &Passphrase::new(passphrase))?,
    };
    Ok(Contents { certificates: Vec::new(), key: Some(key) })
}

/// Reads all certificates and the first key.
fn from_pem(file: &[u8], passphrase: &[u8]) -> Result<Contents, ContainerError> {
    let text = text_of(file);
    let mut contents = Contents::default();
    for section in text.split("-----BEGIN ").skip(1) {
        let (label, rest) = section.split_once("-----").ok_or(ContainerError::Malformed)?;
        let (body, _) = rest.split_once("-----END ").ok_or(ContainerError::Malformed)?;
        let der = || {
            let lines = body.lines().filter(|line| !line.contains(':'));
            let digits = Zeroizing::new(lines.flat_map(str::split_whitespace).collect::<String>());
            STANDARD.decode(digits.as_bytes()).map(Secret::from).map_err(|_| ContainerError::Malformed)
        };
        // Some CAs label a PKCS #7 bundle as a certificate.
        if matches!(label, "CERTIFICATE" | "PKCS7") {
            contents.certificates.extend(certificates(der()?.as_bytes())?);
        } else if label.ends_with("PRIVATE KEY") && contents.key.is_none() {
            let der = der()?;
            contents.key = Some(match body.lines().find_map(|line| line.trim().strip_prefix("DEK-Info:")) {
                Some(header) => {
                    let plain = pbe::decrypt_traditional(header.trim(), der.as_bytes(), passphrase)?;
                    key_pem(plain.as_bytes()).ok_or(ContainerError::PassphraseWrong)?
                }
                None if label.starts_with("ENCRYPTED") => {
                    decrypt_key(der.as_bytes(), &Passphrase::new(passphrase))?
                }
                None => key_pem(der.as_bytes()).ok_or(ContainerError::Malformed)?,
            });
        }
    }
    Ok(contents)
}

/// Decrypts an `EncryptedPrivateKeyInfo` (RFC 5958, 3) to PEM.
fn decrypt_key(der: &[u8], passphrase: &Passphrase<'_>) -> Result<Secret, ContainerError> {
    let mut info = Elements(der).sequence()?;
    let (algorithm, ciphertext) = (info.sequence()?, info.octets()?);
    let plain = pbe::decrypt(algorithm, ciphertext.as_bytes(), passphrase)?;
    key_pem(plain.as_bytes()).ok_or(ContainerError::PassphraseWrong)
}

/// Encodes a key in PKCS #8, PKCS #1 or SEC 1 as PEM. Returns `None` if `der` is none of them.
fn key_pem(der: &[u8]) -> Option<Secret> {
    let label = match PrivateKeyDer::try_from(der).ok()? {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Some(pem(label, der))
}

/// Encodes one PEM section.
pub fn pem(label: &str, der: &[u8]) -> Secret {
    /// The bytes that make a line of 64 characters (RFC 7468, 2).
    const LINE_LEN: usize = 48;
    // Large enough not to be reallocated, which would leave a copy of a key behind.
    let mut text = String::with_capacity(2 * der.len() + 128);
    text.extend(["-----BEGIN ", label, "-----\n"]);
    for line in der.chunks(LINE_LEN) {
        STANDARD.encode_string(line, &mut text);
        text.push('\n');
    }
    text.extend(["-----END ", label, "-----\n"]);
    Secret::from(text.into_bytes())
}
