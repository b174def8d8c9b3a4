//! Reduces strongSwan's proposals to the algorithms that pontoon has.
//!
//! An algorithm is left out only while another of its kind remains. Otherwise the whole proposal is left out, because
//! without its group or its additional key exchange it would accept peers that strongSwan rejects.

use ipsec::policy::Dialect;

use super::values::list;
use crate::diagnostic::InvalidValue;
use crate::suites;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Protocol {
    Ike,
    Esp,
}

/// The result for one list of proposals.
#[derive(Clone, Default)]
pub struct Reduced {
    /// Entries for `ike` or `esp`.
    pub kept: Vec<String>,
    /// The algorithms that pontoon lacks.
    pub lacking: Vec<String>,
    pub errors: Vec<InvalidValue>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Cipher,
    Integrity,
    Prf,
    Group,
    /// `ke1_…` to `ke7_…`
    Additional(u8),
    Esn,
}

const INTEGRITY: &str = "sha1 sha1_160 sha256 sha2_256 sha256_96 sha2_256_96 sha384 sha2_384 sha512 sha2_512 md5 md5_128 aesxcbc camelliaxcbc aescmac";
const GROUPS: &str = "none modpnull modp768 modp1024 modp1536 modp2048 modp3072 modp4096 modp6144 modp8192 modp1024s160 \
    modp2048s224 modp2048s256 ecp192 ecp224 ecp256 ecp384 ecp521 ecp224bp ecp256bp ecp384bp ecp512bp curve25519 x25519 \
    curve448 x448 gost256 gost512 mlkem512 mlkem768 mlkem1024 ntru112 ntru128 ntru192 ntru256 newhope128";
const CIPHERS: &str = "null des 3des cast128 chacha20poly1305 chacha20poly1305compat";
/// These are followed by an optional key length and an optional mode.
const BLOCK_CIPHERS: [&str; 5] = ["aes", "camellia", "blowfish", "serpent", "twofish"];
const MODES: &str =
    "ctr gmac ccm ccm8 ccm12 ccm16 ccm64 ccm96 ccm128 gcm gcm8 gcm12 gcm16 gcm64 gcm96 gcm128";

pub fn reduce(text: &str, protocol: Protocol, dialect: Dialect) -> Reduced {
    let mut reduced = Reduced::default();
    for proposal in list(&text.to_ascii_lowercase()) {
        match proposal {
            "default" | "modern" => reduced.kept.push("modern".to_owned()),
            "legacy" => reduced.kept.push("legacy".to_owned()),
            _ => reduced.add(proposal, protocol, dialect),
        }
    }
    reduced
}

impl Reduced {
    fn add(&mut self, proposal: &str, protocol: Protocol, dialect: Dialect) {
        let mut words = Vec::new();
        for word in proposal.split('-').map(str::trim).filter(|word| !word.is_empty()) {
            let word = match word {
                "aes" => "aes128",
                "sha" => "sha1",
                "modpnone" => "none",
                word => word,
            };
            match kind(word) {
                Some(kind) => words.push((kind, word)),
                None => return self.errors.extend(suites::check_word(word, dialect).err()),
            }
        }
        // strongSwan drops these silently.
        let is_aead = |word: &str| ["gcm", "ccm", "gmac", "chacha"].iter().any(|mode| word.contains(mode));
        let needs_integrity = words.iter().any(|(kind, word)| *kind == Kind::Cipher && !is_aead(word))
            || protocol == Protocol::Ike && words.iter().all(|(kind, _)| *kind != Kind::Prf);
        words.retain(|(kind, word)| match kind {
            Kind::Integrity => needs_integrity,
            Kind::Prf => protocol == Protocol::Ike,
            Kind::Esn => protocol == Protocol::Esp,
            _ => *word != "none" || protocol == Protocol::Esp,
        });
        let (kept, lacking): (Vec<_>, Vec<_>) = words
            .into_iter()
            .partition(|(_, word)| *word == "none" || suites::check_word(word, dialect).is_ok());
        for (_, word) in &lacking {
            if !self.lacking.iter().any(|known| known == word) {
                self.lacking.push((*word).to_owned());
            }
        }
        if lacking.iter().any(|(kind, _)| kept.iter().all(|(other, _)| other != kind)) {
            return;
        }
        // The group `none` makes perfect forward secrecy optional, which takes a second proposal here.
        let is_optional = kept.iter().any(|(_, word)| *word == "none");
        let has_group = kept.iter().any(|(kind, word)| *kind == Kind::Group && *word != "none");
        for with_groups in
            [(has_group || !is_optional).then_some(true), is_optional.then_some(false)].into_iter().flatten()
        {
            let wanted = |(kind, word): &&(Kind, &str)| {
                *word != "none" && (with_groups || !matches!(kind, Kind::Group | Kind::Additional(_)))
            };
            let text = kept.iter().filter(wanted).map(|(_, word)| *word).collect::<Vec<_>>().join("-");
            match parse(&text, protocol, dialect) {
                Ok(()) => self.kept.push(text),
                Err(why) => self.errors.push(why),
            }
        }
    }
}

/// Returns the kind of a word in strongSwan's vocabulary.
fn kind(word: &str) -> Option<Kind> {
    let among = |all: &str, word: &str| all.split_whitespace().any(|known| known == word);
    let is_block_cipher = BLOCK_CIPHERS.iter().filter_map(|name| word.strip_prefix(name)).any(|rest| {
        let mode = ["128", "192", "256"].iter().find_map(|bits| rest.strip_prefix(bits));
        rest.is_empty() || mode.is_some_and(|mode| mode.is_empty() || among(MODES, mode))
    });
    match word.as_bytes() {
        [b'k', b'e', number @ b'1'..=b'7', b'_', ..] if among(GROUPS, &word[4..]) => {
            Some(Kind::Additional(*number))
        }
        [b'p', b'r', b'f', ..] if among(INTEGRITY, &word[3..]) => Some(Kind::Prf),
        b"esn" | b"noesn" => Some(Kind::Esn),
        _ if among(INTEGRITY, word) => Some(Kind::Integrity),
        _ if among(GROUPS, word) => Some(Kind::Group),
        _ => (is_block_cipher || among(CIPHERS, word)).then_some(Kind::Cipher),
    }
}

fn parse(text: &str, protocol: Protocol, dialect: Dialect) -> Result<(), InvalidValue> {
    match protocol {
        Protocol::Ike => suites::ike(text, dialect).map(drop),
        Protocol::Esp => suites::esp(text, dialect).map(drop),
    }
}
