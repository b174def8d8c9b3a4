//! Combined confidentiality and integrity protection for ESP packets and IKE Encrypted payloads.
//!
//! ```text
//!   message =  header | IV | plaintext, padded | ICV          in place, one buffer
//!   AEAD    AAD   header, and with ESN: SPI | high | low       (RFC 4106, 7634, 5282)
//!           nonce salt (4) | IV (8),  IV = epoch (24 bit) | counter (40 bit)
//!   CBC     HMAC  header | IV | ciphertext, and with ESN: | high     (RFC 3602, 4868; encrypt, then MAC)
//!   CTR     the IV of an AEAD, and the MAC of CBC                    (RFC 3686, 5930)
//! ```
//!
//! `Protection` is a valid combination of cipher and integrity algorithm; `SealKey` and `OpenKey` add the keys of one
//! direction. RFC 4303 (ESP), RFC 7296 3.14 (SK), RFC 4106 and 5282 (AES-GCM), RFC 7634 (ChaCha20-Poly1305).

mod fast;
mod iv;
mod keys;
mod modes;
mod reference;
mod shared;
mod stack;
#[cfg(test)]
mod tests;

pub use keys::{KeyError, OpenError, OpenKey, SealError, SealKey};
pub(crate) use modes::BlockMac;
pub use shared::{Batch, SHARED_OVERHEAD, SharedSealKey};

use std::fmt;

/// Declares `Cipher` from rows of its mode, key length in bytes and name.
macro_rules! ciphers {
    ($($variant:ident = $properties:expr,)*) => {
        /// An encryption algorithm with its key length. Except for CCM, the AEADs have an ICV of 16 octets.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Cipher { $($variant,)* }

        impl Cipher {
            pub const ALL: [Cipher; [$(Cipher::$variant),*].len()] = [$(Cipher::$variant),*];

            #[inline]
            fn properties(self) -> (Mode, usize, &'static str) {
                match self { $(Cipher::$variant => $properties,)* }
            }
        }
    };
}

ciphers! {
    AesGcm128 = (Mode::Gcm, 16, "aes128gcm16"),
    AesGcm256 = (Mode::Gcm, 32, "aes256gcm16"),
    ChaCha20Poly1305 = (Mode::ChaCha, 32, "chacha20poly1305"),
    AesCbc128 = (Mode::Cbc, 16, "aes128"),
    AesCbc256 = (Mode::Cbc, 32, "aes256"),
    AesGcm192 = (Mode::Gcm, 24, "aes192gcm16"),
    AesCbc192 = (Mode::Cbc, 24, "aes192"),
    AesCtr128 = (Mode::Ctr, 16, "aes128ctr"),
    AesCtr192 = (Mode::Ctr, 24, "aes192ctr"),
    AesCtr256 = (Mode::Ctr, 32, "aes256ctr"),
    AesCcm128Icv8 = (Mode::Ccm(8), 16, "aes128ccm8"),
    AesCcm128Icv12 = (Mode::Ccm(12), 16, "aes128ccm12"),
    AesCcm128Icv16 = (Mode::Ccm(16), 16, "aes128ccm16"),
    AesCcm192Icv8 = (Mode::Ccm(8), 24, "aes192ccm8"),
    AesCcm192Icv12 = (Mode::Ccm(12), 24, "aes192ccm12"),
    AesCcm192Icv16 = (Mode::Ccm(16), 24, "aes192ccm16"),
    AesCcm256Icv8 = (Mode::Ccm(8), 32, "aes256ccm8"),
    AesCcm256Icv12 = (Mode::Ccm(12), 32, "aes256ccm12"),
    AesCcm256Icv16 = (Mode::Ccm(16), 32, "aes256ccm16"),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Gcm,
    ChaCha,
    Cbc,
    Ctr,
    /// With the length of its ICV in octets.
    Ccm(u8),
}

/// An integrity algorithm, named with the number of bits that go into the ICV (RFC 4868, RFC 2404).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Integ {
    HmacSha256_128,
    HmacSha384_192,
    HmacSha512_256,
    /// For legacy clients.
    HmacSha1_96,
    /// RFC 3566.
    AesXcbc96,
    /// RFC 4494.
    AesCmac96,
}

/// A cipher with its integrity algorithm: none for an AEAD, one for CBC and CTR. Other combinations cannot be constructed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Protection {
    cipher: Cipher,
    integ: Option<Integ>,
}

impl Cipher {
    pub fn is_aead(self) -> bool {
        !matches!(self.mode(), Mode::Cbc | Mode::Ctr)
    }

    /// Returns the name in swanctl.conf syntax.
    pub fn name(self) -> &'static str {
        self.properties().2
    }

    #[inline]
    fn mode(self) -> Mode {
        self.properties().0
    }

    /// Returns the key length in bytes, without salt.
    fn key_len(self) -> usize {
        self.properties().1
    }
}

impl Integ {
    pub const ALL: [Integ; 6] = [
        Integ::HmacSha256_128,
        Integ::HmacSha384_192,
        Integ::HmacSha512_256,
        Integ::HmacSha1_96,
        Integ::AesXcbc96,
        Integ::AesCmac96,
    ];

    /// Returns the key length in bytes, which for an HMAC is the hash output length (RFC 4868, 2.1.1; RFC 2404, 3).
    pub fn key_len(self) -> usize {
        match self {
            Integ::HmacSha256_128 => 32,
            Integ::HmacSha384_192 => 48,
            Integ::HmacSha512_256 => 64,
            Integ::HmacSha1_96 => 20,
            Integ::AesXcbc96 | Integ::AesCmac96 => 16,
        }
    }

    /// Returns the ICV length in octets.
    pub fn icv_len(self) -> usize {
        match self {
            Integ::HmacSha256_128 => 16,
            Integ::HmacSha384_192 => 24,
            Integ::HmacSha512_256 => 32,
            Integ::HmacSha1_96 | Integ::AesXcbc96 | Integ::AesCmac96 => 12,
        }
    }
}

/// AES-GCM, AES-CTR and ChaCha20-Poly1305 take four bytes of key material as salt, and AES-CCM three.
const SALT_LEN: usize = 4;
const CCM_SALT_LEN: usize = 3;
const AEAD_IV_LEN: usize = 8;
const AEAD_ICV_LEN: usize = 16;
const AES_BLOCK_LEN: usize = 16;

impl Protection {
    /// `None` for an AEAD with a separate integrity algorithm, and for another cipher without one.
    pub fn new(cipher: Cipher, integ: Option<Integ>) -> Option<Protection> {
        (cipher.is_aead() == integ.is_none()).then_some(Protection { cipher, integ })
    }

    /// Returns every valid combination.
    pub fn all() -> impl Iterator<Item = Protection> {
        Cipher::ALL.into_iter().flat_map(|cipher| {
            std::iter::once(None)
                .chain(Integ::ALL.map(Some))
                .filter_map(move |integ| Protection::new(cipher, integ))
        })
    }

    pub fn cipher(self) -> Cipher {
        self.cipher
    }

    pub fn integ(self) -> Option<Integ> {
        self.integ
    }

    pub fn is_aead(self) -> bool {
        self.cipher.is_aead()
    }

    /// Returns true for CBC, the only mode that needs whole blocks and unpredictable IVs.
    #[inline]
    pub fn is_cbc(self) -> bool {
        self.cipher.mode() == Mode::Cbc
    }

    /// Returns the bytes of encryption key material: the key, followed by the salt if there is one (RFC 4106, 8.1).
    //= IK-31
    pub fn encr_key_len(self) -> usize {
        let salt_len = match self.cipher.mode() {
            Mode::Gcm | Mode::ChaCha | Mode::Ctr => SALT_LEN,
            Mode::Ccm(_) => CCM_SALT_LEN,
            Mode::Cbc => 0,
        };
        self.cipher.key_len() + salt_len
    }

    /// Returns the bytes of integrity key material; 0 for an AEAD.
    pub fn integ_key_len(self) -> usize {
        self.integ.map_or(0, Integ::key_len)
    }

    /// Returns the IV length on the wire, in octets.
    #[inline]
    pub fn iv_len(self) -> usize {
        if self.is_cbc() { AES_BLOCK_LEN } else { AEAD_IV_LEN }
    }

    /// Returns the ICV length on the wire, in octets.
    //= ES-3
    #[inline]
    pub fn icv_len(self) -> usize {
        match self.cipher.mode() {
            Mode::Gcm | Mode::ChaCha => AEAD_ICV_LEN,
            Mode::Ccm(len) => len.into(),
            Mode::Cbc | Mode::Ctr => self.integ.map_or(0, Integ::icv_len),
        }
    }

    /// Returns the alignment required of an ESP plaintext including its trailer (RFC 4303, 2.4).
    //= ES-2
    #[inline]
    pub fn align(self) -> usize {
        if self.is_cbc() { AES_BLOCK_LEN } else { 4 }
    }
}

impl fmt::Display for Protection {
    /// Uses swanctl.conf syntax: `aes256gcm16`, `aes128-sha256`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.cipher.name())?;
        f.write_str(match self.integ {
            None => "",
            Some(Integ::HmacSha256_128) => "-sha256",
            Some(Integ::HmacSha384_192) => "-sha384",
            Some(Integ::HmacSha512_256) => "-sha512",
            Some(Integ::HmacSha1_96) => "-sha1",
            Some(Integ::AesXcbc96) => "-aesxcbc",
            Some(Integ::AesCmac96) => "-aescmac",
        })
    }
}

impl fmt::Debug for Protection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Protection({self})")
    }
}
