//! Parses the entries of `remote.signatures`, which use strongSwan's words: `rsa-3072-sha384`, `ecdsa-256`,
//! `pubkey-sha512`, `ike:rsa/pss-sha256`.
//!
//! A key type is followed by an optional minimum size and by hashes, and one entry may hold several such groups.

use crypto::certificate::{Constraints, Family, Strength};

use crate::diagnostic::{InvalidValue, invalid};

/// Each key type, with the families of the signatures that it stands for.
const KEY_TYPES: [(&str, &[Family]); 6] = [
    ("rsa", &[Family::Rsa]),
    ("rsa/pss", &[Family::RsaPss]),
    ("ecdsa", &[Family::Ecdsa]),
    ("ed25519", &[Family::EdDsa]),
    ("ed448", &[Family::Other]),
    ("pubkey", &[Family::Rsa, Family::Ecdsa, Family::EdDsa]),
];
const HASHES: [(&str, u16); 6] =
    [("md5", 128), ("sha1", 160), ("sha224", 224), ("sha256", 256), ("sha384", 384), ("sha512", 512)];

/// Parses one entry. The constraints of several entries are joined.
pub fn parse(text: &str) -> Result<Constraints, InvalidValue> {
    let mut constraints = Constraints::default();
    let (mut families, mut in_auth, mut sized): (&[Family], bool, Option<Family>) = (&[], false, None);
    for word in text.split('-') {
        let name = word.strip_prefix("ike:").unwrap_or(word);
        if let Some((_, found)) = KEY_TYPES.iter().find(|(known, _)| *known == name) {
            (families, in_auth) = (*found, name != word);
            sized = match families {
                [Family::Rsa | Family::RsaPss] => Some(Family::Rsa),
                [Family::Ecdsa] => Some(Family::Ecdsa),
                _ => None,
            };
        } else if let Some((family, bits @ 1..)) = sized.take().zip(word.parse::<u16>().ok()) {
            constraints.keys.push(Strength { family, bits });
        } else {
            let schemes: Vec<Strength> = families.iter().filter_map(|family| scheme(*family, word)).collect();
            if schemes.is_empty() {
                let help =
                    "write a key type, a minimum size and hashes: rsa-3072-sha384, ecdsa-256, pubkey-sha512";
                return invalid(format!("{word:?} is not valid at its place in {text:?}"), help);
            }
            if in_auth { &mut constraints.authentication } else { &mut constraints.signatures }
                .extend(schemes);
        }
    }
    Ok(constraints)
}

fn scheme(family: Family, hash: &str) -> Option<Strength> {
    match family {
        Family::EdDsa => (hash == "identity").then_some(Strength::ED25519),
        // Ed448, which no accepted signature uses.
        Family::Other => (hash == "identity").then_some(Strength { family, bits: 448 }),
        _ => HASHES.iter().find(|(known, _)| *known == hash).map(|&(_, bits)| Strength { family, bits }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_parsed() {
        let show = |list: &[Strength]| {
            list.iter().map(|it| format!("{:?}{}", it.family, it.bits)).collect::<Vec<_>>().join(" ")
        };
        for (text, expected) in [
            ("pubkey", ["", "", ""]),
            ("rsa-3072-sha384", ["Rsa3072", "Rsa384", ""]),
            ("rsa-2048-ecdsa-256-sha256-sha384", ["Rsa2048 Ecdsa256", "Ecdsa256 Ecdsa384", ""]),
            ("pubkey-sha512-identity", ["", "Rsa512 Ecdsa512 EdDsa256", ""]),
            ("ike:rsa/pss-4096-sha256-rsa-sha256", ["Rsa4096", "Rsa256", "RsaPss256"]),
        ] {
            let Constraints { keys, signatures, authentication } = parse(text).unwrap();
            assert_eq!([show(&keys), show(&signatures), show(&authentication)], expected, "{text}");
        }
        for text in
            ["", "sha256", "dsa", "rsa-0", "pubkey-2048", "rsa-sha256-2048", "rsa-identity", "rsa-sha3"]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
