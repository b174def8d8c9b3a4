//! Parses proposals in swanctl syntax, such as `aes256gcm16-prfsha384-ecp384` or `aes128-aes256-sha256-modp2048`, and
//! the profiles `modern` and `legacy`.
//!
//! Several algorithms of one kind are alternatives; the result is every combination, in the order written.
//! `ke1_mlkem768` to `ke7_…` are additional key exchanges. Secure but unimplemented algorithms get a different error
//! from weak ones.

use crypto::cipher::{Cipher, Integ, Protection};
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::policy::{AdditionalKe, Dialect, EspProposal, IkeProposal, suites as profiles};

use crate::diagnostic::{InvalidValue, invalid};
use crate::reader::nearest;

type Table<T> = &'static [(&'static str, T)];

const CIPHERS: &[(&str, Cipher)] = &[
    ("aes256gcm16", Cipher::AesGcm256),
    ("aes128gcm16", Cipher::AesGcm128),
    ("aes256gcm128", Cipher::AesGcm256),
    ("aes128gcm128", Cipher::AesGcm128),
    ("aes256gcm", Cipher::AesGcm256),
    ("aes128gcm", Cipher::AesGcm128),
    ("chacha20poly1305", Cipher::ChaCha20Poly1305),
    ("aes256", Cipher::AesCbc256),
    ("aes128", Cipher::AesCbc128),
];
const INTEGS: &[(&str, Integ)] = &[
    ("sha256", Integ::HmacSha256_128),
    ("sha2_256", Integ::HmacSha256_128),
    ("sha384", Integ::HmacSha384_192),
    ("sha2_384", Integ::HmacSha384_192),
    ("sha512", Integ::HmacSha512_256),
    ("sha2_512", Integ::HmacSha512_256),
];
const PRFS: &[(&str, Prf)] =
    &[("prfsha256", Prf::HmacSha256), ("prfsha384", Prf::HmacSha384), ("prfsha512", Prf::HmacSha512)];
const GROUPS: &[(&str, Group)] = &[
    ("x25519", Group::Curve25519),
    ("curve25519", Group::Curve25519),
    ("ecp256", Group::Ecp256),
    ("ecp384", Group::Ecp384),
    ("modp2048", Group::Modp2048),
    ("modp3072", Group::Modp3072),
    ("modp4096", Group::Modp4096),
];
/// Methods that are valid only as additional key exchanges, in `ke1_…` to `ke7_…`.
const ADDITIONAL_ONLY: &[(&str, Group)] =
    &[("mlkem512", Group::MlKem512), ("mlkem768", Group::MlKem768), ("mlkem1024", Group::MlKem1024)];
/// The words that [`Dialect::V2`] adds.
const CIPHERS_V2: &[(&str, Cipher)] = &[
    ("aes192gcm16", Cipher::AesGcm192),
    ("aes192gcm128", Cipher::AesGcm192),
    ("aes192gcm", Cipher::AesGcm192),
    ("aes192", Cipher::AesCbc192),
    ("aes", Cipher::AesCbc128),
    ("aes128ctr", Cipher::AesCtr128),
    ("aes192ctr", Cipher::AesCtr192),
    ("aes256ctr", Cipher::AesCtr256),
    ("aes128ccm8", Cipher::AesCcm128Icv8),
    ("aes128ccm64", Cipher::AesCcm128Icv8),
    ("aes128ccm12", Cipher::AesCcm128Icv12),
    ("aes128ccm96", Cipher::AesCcm128Icv12),
    ("aes128ccm16", Cipher::AesCcm128Icv16),
    ("aes128ccm128", Cipher::AesCcm128Icv16),
    ("aes128ccm", Cipher::AesCcm128Icv16),
    ("aes192ccm8", Cipher::AesCcm192Icv8),
    ("aes192ccm64", Cipher::AesCcm192Icv8),
    ("aes192ccm12", Cipher::AesCcm192Icv12),
    ("aes192ccm96", Cipher::AesCcm192Icv12),
    ("aes192ccm16", Cipher::AesCcm192Icv16),
    ("aes192ccm128", Cipher::AesCcm192Icv16),
    ("aes192ccm", Cipher::AesCcm192Icv16),
    ("aes256ccm8", Cipher::AesCcm256Icv8),
    ("aes256ccm64", Cipher::AesCcm256Icv8),
    ("aes256ccm12", Cipher::AesCcm256Icv12),
    ("aes256ccm96", Cipher::AesCcm256Icv12),
    ("aes256ccm16", Cipher::AesCcm256Icv16),
    ("aes256ccm128", Cipher::AesCcm256Icv16),
    ("aes256ccm", Cipher::AesCcm256Icv16),
];
const INTEGS_V2: &[(&str, Integ)] = &[
    ("sha1", Integ::HmacSha1_96),
    ("sha", Integ::HmacSha1_96),
    ("aesxcbc", Integ::AesXcbc96),
    ("aescmac", Integ::AesCmac96),
];
const PRFS_V2: &[(&str, Prf)] =
    &[("prfsha1", Prf::HmacSha1), ("prfaesxcbc", Prf::AesXcbc), ("prfaescmac", Prf::AesCmac)];
const GROUPS_V2: &[(&str, Group)] = &[("ecp521", Group::Ecp521), ("modp1024", Group::Modp1024)];
/// The beginnings of the words of secure algorithms that swanctl supports but pontoon does not implement.
const UNSUPPORTED: &[&str] = &[
    "aes128gcm",
    "aes192gcm",
    "aes256gcm",
    "camellia",
    "serpent",
    "twofish",
    "modp6144",
    "modp8192",
    "curve448",
    "x448",
    "ecp256bp",
    "ecp384bp",
    "ecp512bp",
    "sha256_96",
    "sha2_256_96",
];
/// Weak algorithms that Windows needs with its default settings, in `Dialect::V1` only through `legacy` (IN-2).
const IN_LEGACY: &[&str] = &["sha1", "sha", "prfsha1", "modp1024"];
/// Algorithms that are too weak to use (RFC 8247, RFC 8221).
const WEAK: &[&str] = &[
    "3des",
    "des",
    "blowfish128",
    "blowfish",
    "cast128",
    "null",
    "md5",
    "prfmd5",
    "modp768",
    "modp1536",
    "modp1024s160",
    "modp2048s224",
    "modp2048s256",
    "ecp192",
    "ecp224",
    "ecp224bp",
    "blowfish192",
    "blowfish256",
    "sha1_160",
    "md5_128",
];

/// Checks one lower-case word of a proposal, such as `aes192` or `ke1_mlkem768`. The error says whether the algorithm
/// is weak, not implemented or unknown.
pub fn check_word(word: &str, dialect: Dialect) -> Result<(), InvalidValue> {
    Algorithms::read(word, dialect).map(drop)
}

/// Parses one entry of `ike = [...]`.
pub fn ike(text: &str, dialect: Dialect) -> Result<Vec<IkeProposal>, InvalidValue> {
    match text {
        "modern" => return Ok(profiles::modern_ike()),
        "legacy" => return Ok([profiles::legacy_ike(), profiles::android_11_ike(dialect)].concat()),
        _ => {}
    }
    let words = Algorithms::read(text, dialect)?;
    if words.esn.is_some() {
        return invalid("esn is not valid in an IKE proposal", "move it to esp = [...]");
    }
    // As in swanctl, the PRF defaults to the hash of the integrity algorithm.
    let prfs = if words.prfs.is_empty() {
        words.integs.iter().map(|integ| prf_of(*integ)).collect()
    } else {
        words.prfs.clone()
    };
    if prfs.is_empty() {
        let help = format!("add one: {text}-prfsha256");
        return invalid(format!("{text:?} has no pseudo-random function"), help);
    }
    if words.groups.is_empty() {
        return invalid(format!("{text:?} has no key exchange"), format!("add one: {text}-x25519"));
    }
    let additional_kes = words.additional_combinations()?;
    let mut proposals = Vec::new();
    for protection in words.protections(true)? {
        for &prf in &prfs {
            for &group in &words.groups {
                proposals.extend(additional_kes.iter().map(|additional| IkeProposal {
                    additional: *additional,
                    ..IkeProposal::new(protection, prf, group)
                }));
            }
        }
    }
    Ok(proposals)
}

/// Parses one entry of `esp = [...]`.
pub fn esp(text: &str, dialect: Dialect) -> Result<Vec<EspProposal>, InvalidValue> {
    match text {
        "modern" => return Ok(profiles::modern_esp()),
        "legacy" => return Ok(profiles::legacy_esp()),
        _ => {}
    }
    let words = Algorithms::read(text, dialect)?;
    if !words.prfs.is_empty() {
        let help = "move it to the connection's ike = [...]";
        return invalid("a pseudo-random function is not valid in an ESP proposal", help);
    }
    if words.groups.is_empty() && !words.additional.is_empty() {
        let help = format!("add a primary key exchange: x25519-{}", text.rsplit('-').next().unwrap_or(text));
        return invalid(format!("{text:?} has additional key exchanges but no primary one"), help);
    }
    let additional_kes = words.additional_combinations()?;
    let groups: Vec<Option<Group>> =
        if words.groups.is_empty() { vec![None] } else { words.groups.iter().copied().map(Some).collect() };
    let mut proposals = Vec::new();
    for protection in words.protections(false)? {
        for &group in &groups {
            proposals.extend(additional_kes.iter().map(|additional| EspProposal {
                additional: *additional,
                ..EspProposal::new(protection, group, words.esn.flatten())
            }));
        }
    }
    Ok(proposals)
}

/// The algorithms of one proposal, by kind.
#[derive(Default)]
struct Algorithms {
    text: String,
    ciphers: Vec<Cipher>,
    integs: Vec<Integ>,
    prfs: Vec<Prf>,
    groups: Vec<Group>,
    /// The number (1 to 7) and method of each additional key exchange. `None` makes that exchange optional.
    additional: Vec<(usize, Option<Group>)>,
    /// `Some(None)` if both `esn` and `noesn` are given.
    esn: Option<Option<bool>>,
}

impl Algorithms {
    fn read(text: &str, dialect: Dialect) -> Result<Algorithms, InvalidValue> {
        let mut words = Algorithms { text: text.to_owned(), ..Algorithms::default() };
        for word in text.split('-') {
            if let Some(cipher) = find_in(dialect, (CIPHERS, CIPHERS_V2), word) {
                words.ciphers.push(cipher);
            } else if let Some(integ) = find_in(dialect, (INTEGS, INTEGS_V2), word) {
                words.integs.push(integ);
            } else if let Some(prf) = find_in(dialect, (PRFS, PRFS_V2), word) {
                words.prfs.push(prf);
            } else if let Some(group) = find_in(dialect, (GROUPS, GROUPS_V2), word) {
                words.groups.push(group);
            } else if let Some(exchange) = parse_additional_ke(word, dialect) {
                words.additional.push(exchange);
            } else if let Some(esn) = find(&[("esn", true), ("noesn", false)], word) {
                words.esn = match words.esn {
                    None => Some(Some(esn)),
                    Some(Some(before)) if before == esn => Some(Some(esn)),
                    Some(_) => Some(None),
                };
            } else {
                return Err(unknown(word));
            }
        }
        Ok(words)
    }

    /// Returns every combination of additional key exchanges that does not repeat a method.
    fn additional_combinations(&self) -> Result<Vec<AdditionalKe>, InvalidValue> {
        let mut all = vec![AdditionalKe::NONE];
        for number in 1..=AdditionalKe::MAX {
            let methods =
                || self.additional.iter().filter(|(of, _)| *of == number).map(|(_, method)| *method);
            if methods().next().is_some() {
                let with = |before: AdditionalKe, method: Option<Group>| match method {
                    Some(method) => before.with(number, method),
                    None => Some(before),
                };
                all = all.iter().flat_map(|before| methods().filter_map(|it| with(*before, it))).collect();
            }
        }
        if all.is_empty() {
            let text = format!("{:?} has the same key exchange twice", self.text);
            return invalid(text, "use a different method for each additional key exchange");
        }
        Ok(all)
    }

    /// `prf_from_integ` is true for IKE, where an integrity algorithm next to an AEAD cipher selects the PRF.
    fn protections(&self, prf_from_integ: bool) -> Result<Vec<Protection>, InvalidValue> {
        let text = &self.text;
        let (aead, cbc): (Vec<Cipher>, Vec<Cipher>) =
            self.ciphers.iter().partition(|cipher| cipher.is_aead());
        match (aead.is_empty(), cbc.is_empty(), self.integs.is_empty()) {
            (true, true, _) => {
                invalid(format!("{text:?} has no encryption"), format!("add a cipher: aes256gcm16-{text}"))
            }
            (false, false, _) => invalid(
                format!("{text:?} mixes AEAD and non-AEAD ciphers"),
                "write two proposals, as RFC 7296, 3.3 requires",
            ),
            (true, false, true) => invalid(
                format!("{text:?} has no integrity algorithm"),
                "aes128 and aes256 mean CBC, which needs one: add sha256, or write aes256gcm16",
            ),
            (false, true, false) if !prf_from_integ => invalid(
                format!("{text:?} has a redundant integrity algorithm"),
                "AES-GCM, AES-CCM and ChaCha20-Poly1305 already provide integrity: remove it",
            ),
            (false, true, _) => Ok(aead.iter().filter_map(|cipher| Protection::new(*cipher, None)).collect()),
            (true, false, false) => Ok(cbc
                .iter()
                .flat_map(|cipher| {
                    self.integs.iter().filter_map(|integ| Protection::new(*cipher, Some(*integ)))
                })
                .collect()),
        }
    }
}

/// Parses an additional key exchange: `ke1_mlkem768`, `ke2_ecp384`, `ke1_none`.
fn parse_additional_ke(word: &str, dialect: Dialect) -> Option<(usize, Option<Group>)> {
    let (number, method) = word.strip_prefix("ke")?.split_once('_')?;
    let number = number.parse().ok().filter(|number| (1..=AdditionalKe::MAX).contains(number))?;
    match method {
        "none" => Some((number, None)),
        method => Some((
            number,
            Some(find(ADDITIONAL_ONLY, method).or(find_in(dialect, (GROUPS, GROUPS_V2), method))?),
        )),
    }
}

fn unknown(word: &str) -> InvalidValue {
    if find(ADDITIONAL_ONLY, word).is_some() {
        let text = format!("{word} cannot be the primary key exchange: its messages would be too long");
        return (text, format!("write  x25519-ke1_{word}"));
    }
    let strong = "strong algorithms include aes256gcm16, aes128gcm16, chacha20poly1305, aes256-sha256, prfsha256, x25519, ecp256, ecp384, modp2048";
    if !IN_LEGACY.contains(&word) && is_of_version_2(word) {
        return (format!("{word} requires cluster version 2"), "run  pontoon upgrade".to_owned());
    }
    if UNSUPPORTED.iter().any(|start| word.starts_with(start)) {
        return (format!("{word} is not supported yet"), strong.to_owned());
    }
    if IN_LEGACY.contains(&word) {
        let help = "for old clients that offer nothing stronger, add the profile \"legacy\": [\"modern\", \
             \"legacy\"]";
        return (format!("{word} is too weak to be selected individually"), help.to_owned());
    }
    if WEAK.contains(&word) {
        return (format!("{word} is too weak and is not supported"), strong.to_owned());
    }
    let known = CIPHERS.iter().map(|(word, _)| *word).chain(INTEGS.iter().map(|(word, _)| *word));
    let known = known.chain(PRFS.iter().map(|(word, _)| *word)).chain(GROUPS.iter().map(|(word, _)| *word));
    let others = ["modern", "legacy", "esn", "noesn", "ke1_mlkem768", "ke1_mlkem1024"];
    let help = match nearest(word, known.chain(others)) {
        Some(near) => format!("did you mean {near}?"),
        None => strong.to_owned(),
    };
    (format!("{word:?} is not a known algorithm"), help)
}

fn is_of_version_2(word: &str) -> bool {
    find(CIPHERS_V2, word).is_some()
        || find(INTEGS_V2, word).is_some()
        || find(PRFS_V2, word).is_some()
        || find(GROUPS_V2, word).is_some()
}

/// Returns the PRF that has the hash or cipher of this integrity algorithm.
pub fn prf_of(integ: Integ) -> Prf {
    match integ {
        Integ::HmacSha256_128 => Prf::HmacSha256,
        Integ::HmacSha384_192 => Prf::HmacSha384,
        Integ::HmacSha512_256 => Prf::HmacSha512,
        Integ::HmacSha1_96 => Prf::HmacSha1,
        Integ::AesXcbc96 => Prf::AesXcbc,
        Integ::AesCmac96 => Prf::AesCmac,
    }
}

/// Looks a word up in the first table and, from `Dialect::V2` on, in the second.
fn find_in<T: Copy>(dialect: Dialect, (v1, v2): (Table<T>, Table<T>), word: &str) -> Option<T> {
    find(v1, word).or_else(|| find(v2, word).filter(|_| dialect >= Dialect::V2))
}

fn find<T: Copy>(table: &[(&str, T)], word: &str) -> Option<T> {
    table.iter().find(|(name, _)| *name == word).map(|(_, value)| *value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite_names;

    #[test]
    fn ike_proposals_are_parsed() {
        for (text, expected) in [
            ("aes256gcm16-prfsha384-ecp384", vec!["aes256gcm16-prfsha384-ecp384"]),
            ("aes128gcm16-prfsha256-x25519", vec!["aes128gcm16-prfsha256-x25519"]),
            ("aes256gcm128-sha384-ecp384", vec!["aes256gcm16-prfsha384-ecp384"]),
            ("aes256-sha256-modp2048", vec!["aes256-sha256-prfsha256-modp2048"]),
            ("aes128-sha256-prfsha512-curve25519", vec!["aes128-sha256-prfsha512-x25519"]),
            (
                "aes256-aes128-sha256-ecp256-modp3072",
                vec![
                    "aes256-sha256-prfsha256-ecp256",
                    "aes256-sha256-prfsha256-modp3072",
                    "aes128-sha256-prfsha256-ecp256",
                    "aes128-sha256-prfsha256-modp3072",
                ],
            ),
            ("aes256gcm16-prfsha384-x25519-ke1_mlkem768", vec!["aes256gcm16-prfsha384-x25519-ke1_mlkem768"]),
            (
                "aes256gcm16-prfsha384-x25519-ke1_mlkem768-ke1_none-ke3_ecp384-ke3_mlkem768",
                vec![
                    "aes256gcm16-prfsha384-x25519-ke1_mlkem768-ke3_ecp384",
                    "aes256gcm16-prfsha384-x25519-ke3_ecp384",
                    "aes256gcm16-prfsha384-x25519-ke3_mlkem768",
                ],
            ),
        ] {
            let words: Vec<String> = ike(text, Dialect::V1)
                .unwrap()
                .into_iter()
                .map(|proposal| suite_names::ike(&proposal.into()))
                .collect();
            assert_eq!(words, expected, "{text}");
        }
    }

    #[test]
    fn dialect_2_adds_words() {
        for (text, expected, is_legacy) in [
            ("aes192gcm16-prfsha384-ecp521", "aes192gcm16-prfsha384-ecp521", false),
            ("aes192-sha384-x25519-ke1_ecp521", "aes192-sha384-prfsha384-x25519-ke1_ecp521", false),
            ("aes128ccm96-aesxcbc-x25519", "aes128ccm12-prfaesxcbc-x25519", false),
            ("aes256ctr-aescmac-x25519", "aes256ctr-aescmac-prfaescmac-x25519", false),
            ("aes-sha-modp2048", "aes128-sha1-prfsha1-modp2048", true),
            ("aes256-sha256-modp1024", "aes256-sha256-prfsha256-modp1024", true),
        ] {
            let [proposal] = ike(text, Dialect::V2).unwrap()[..] else { panic!("{text}") };
            assert_eq!(
                (suite_names::ike(&proposal.into()).as_str(), proposal.is_legacy()),
                (expected, is_legacy)
            );
            assert!(ike(text, Dialect::V1).is_err(), "{text}");
        }
        assert!(esp("aes256-sha1", Dialect::V2).unwrap()[0].is_legacy());
        assert_eq!(check_word("ecp521", Dialect::V2), Ok(()));
        assert_eq!(check_word("3des", Dialect::V2).unwrap_err().0, "3des is too weak and is not supported");
    }

    #[test]
    fn esp_proposals_are_parsed() {
        for (text, count, group, esn) in [
            ("aes128gcm16", 1, None, None),
            ("chacha20poly1305-esn", 1, None, Some(true)),
            ("aes256-sha256-modp2048-noesn", 1, Some(Group::Modp2048), Some(false)),
            ("aes128-sha256-sha512-esn-noesn", 2, None, None),
        ] {
            let suites = esp(text, Dialect::V1).unwrap();
            assert_eq!(suites.len(), count, "{text}");
            assert_eq!((suites[0].group, suites[0].esn), (group, esn), "{text}");
        }
    }

    #[test]
    fn invalid_proposals_are_rejected() {
        for (text, in_ike, expected_error) in [
            ("aes256gcm16-ecp384", true, "no pseudo-random function"),
            ("aes256gcm16-prfsha384", true, "no key exchange"),
            ("prfsha384-ecp384", true, "no encryption"),
            ("aes256-prfsha256-ecp384", true, "no integrity"),
            ("aes256gcm16-aes128-sha256-ecp256", true, "mixes"),
            ("aes256gcm16-sha256", false, "redundant integrity"),
            ("aes256gcm16-prfsha256", false, "pseudo-random function is not valid"),
            ("aes256gcm16-prfsha256-x25519-esn", true, "esn is not valid"),
            ("3des-sha256-modp2048", true, "too weak"),
            ("aes256-sha256-modp1024", true, "too weak to be selected individually"),
            ("aes256-sha1", false, "too weak to be selected individually"),
            ("legacy-aes256gcm16", false, "is not a known algorithm"),
            ("aes192-sha256-modp2048", true, "requires cluster version 2"),
            ("aes128gcm12", false, "not supported yet"),
            ("aes128ccm12", false, "requires cluster version 2"),
            ("aes128-aesxcbc", false, "requires cluster version 2"),
            ("aes256gmc16-prfsha256-x25519", true, "is not a known algorithm"),
            ("", true, "is not a known algorithm"),
            ("--", false, "is not a known algorithm"),
            ("aes256gcm16-prfsha384-mlkem768", true, "mlkem768 cannot be the primary key exchange"),
            ("aes256gcm16-prfsha384-ke1_mlkem768", true, "no key exchange"),
            ("aes256gcm16-ke1_mlkem768", false, "additional key exchanges but no primary one"),
            ("aes256gcm16-prfsha384-x25519-ke1_ecp384-ke2_ecp384", true, "the same key exchange twice"),
            ("aes256gcm16-prfsha384-x25519-ke8_mlkem768", true, "is not a known algorithm"),
            ("aes256gcm16-prfsha384-x25519-ke1_mlkem", true, "is not a known algorithm"),
        ] {
            let (what, _) = if in_ike {
                ike(text, Dialect::V1).unwrap_err()
            } else {
                esp(text, Dialect::V1).unwrap_err()
            };
            assert!(what.contains(expected_error), "{text}: {what}");
        }
        assert_eq!(esp("aes256gmc16", Dialect::V1).unwrap_err().1, "did you mean aes256gcm16?");
    }
}
