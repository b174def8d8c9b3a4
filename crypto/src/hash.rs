//! Hashes over concatenated slices, and constant-time comparison.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use hmac::{Hmac, KeyInit, Mac};
use md5::{Digest, Md5};
use subtle::ConstantTimeEq;

/// Returns the MD5 hash of the concatenated pieces. Only for RADIUS, which requires it.
pub fn md5(pieces: &[&[u8]]) -> [u8; 16] {
    let mut context = Md5::new();
    pieces.iter().for_each(|piece| context.update(piece));
    context.finalize().into()
}

/// Returns HMAC-MD5 (RFC 2104), which authenticates RADIUS responses. The attacks on MD5 do not break it.
pub fn hmac_md5(key: &[u8], pieces: &[&[u8]]) -> [u8; 16] {
    let mut context = Hmac::<Md5>::new_from_slice(key).expect("HMAC takes keys of any length");
    pieces.iter().for_each(|piece| context.update(piece));
    context.finalize().into_bytes().into()
}

/// Returns the SHA-1 hash of the concatenated pieces. Used for NAT detection and key identifiers (RFC 7296, 2.23 and
/// 3.7), where it has no security role, and for legacy clients: one signature scheme, and MS-CHAPv2.
pub fn sha1(pieces: &[&[u8]]) -> [u8; 20] {
    let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    pieces.iter().for_each(|piece| context.update(piece));
    let mut digest = [0; 20];
    digest.copy_from_slice(context.finish().as_ref());
    digest
}

/// Returns the SHA-256 hash of the concatenated pieces.
pub fn sha256(pieces: &[&[u8]]) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    pieces.iter().for_each(|piece| context.update(piece));
    let mut digest = [0; 32];
    digest.copy_from_slice(context.finish().as_ref());
    digest
}

/// Compares in time that depends only on the lengths. Use it for any value that an attacker could guess at: AUTH
/// values, MACs, cookies, tokens.
pub fn ct_eq(a: &[u8], b: &[u8]) -> bool {
    a.ct_eq(b).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sha_known_answers_with_split_input() {
        // FIPS 180-4, the examples for "abc".
        for pieces in [&[&b"abc"[..]][..], &[&b"a"[..], &b""[..], &b"bc"[..]][..]] {
            assert_eq!(hex::encode(sha1(pieces)), "a9993e364706816aba3e25717850c26c9cd0d89d");
            assert_eq!(
                hex::encode(sha256(pieces)),
                "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
            );
        }
    }

    #[test]
    fn md5_known_answers() {
        // RFC 1321, A.5, and RFC 2202, 2, the second and the sixth case.
        assert_eq!(hex::encode(md5(&[b"message ", b"digest"])), "f96b697d7cb7938d525a2f31aaf161d0");
        let short = hmac_md5(b"Jefe", &[b"what do ya want ", b"for nothing?"]);
        assert_eq!(hex::encode(short), "750c783e6ab0b503eaa86e310a5db738");
        let long = hmac_md5(&[0xaa; 80], &[b"Test Using Larger Than Block-Size Key - Hash Key First"]);
        assert_eq!(hex::encode(long), "6b1ab7fe4bd7bf8f0b62e6ce61b9d0cd");
    }

    #[test]
    fn ct_eq_compares_content_and_length() {
        assert!(ct_eq(b"", b""));
        assert!(ct_eq(b"abc", b"abc"));
        assert!(!ct_eq(b"abc", b"abd"));
        assert!(!ct_eq(b"abc", b"abcd"));
    }
}
