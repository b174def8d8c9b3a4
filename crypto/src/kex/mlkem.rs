//! ML-KEM (FIPS 203) as a key exchange: the initiator sends an encapsulation key, and the responder returns a
//! ciphertext that encapsulates the shared secret.
//!
//! A private key is stored as its 64-byte seed, which keeps replicated records small and simulations deterministic.

use ml_kem::kem::{Decapsulate, KeyExport};
use ml_kem::{B32, DecapsulationKey, EncapsulationKey, MlKem512, MlKem768, MlKem1024, Seed};
use zeroize::Zeroizing;

use super::Group;
use crate::Secret;
use crate::rng::Rng;

/// The combined length of d and z (FIPS 203, 7.1).
pub(super) const SEED_LEN: usize = 64;

/// Runs `$body` with the parameter set of a group as `$set`.
macro_rules! with_set {
    ($group:expr, $set:ident => $body:expr) => {
        match $group {
            Group::MlKem512 => {
                type $set = MlKem512;
                $body
            }
            Group::MlKem768 => {
                type $set = MlKem768;
                $body
            }
            Group::MlKem1024 => {
                type $set = MlKem1024;
                $body
            }
            _ => unreachable!("not ML-KEM"),
        }
    };
}

/// Returns the encapsulation key derived from `seed`.
pub(super) fn public(group: Group, seed: &Secret) -> Option<Vec<u8>> {
    let seed = self::seed(seed)?;
    Some(
        with_set!(group, Set => DecapsulationKey::<Set>::from_seed(seed).encapsulation_key().to_bytes().to_vec()),
    )
}

/// Returns a ciphertext for `key` and the encapsulated secret, or `None` if the key has the wrong length or a
/// coefficient out of range (FIPS 203, 7.2).
//= IK-26
pub(super) fn encapsulate(group: Group, key: &[u8], rng: &mut dyn Rng) -> Option<(Vec<u8>, Secret)> {
    // FIPS 203 requires fresh randomness here. `rng` is the same source that generates private keys.
    let mut message = Zeroizing::new([0; 32]);
    rng.fill(&mut *message);
    encapsulate_with(group, key, &message)
}

fn encapsulate_with(group: Group, key: &[u8], message: &[u8; 32]) -> Option<(Vec<u8>, Secret)> {
    let message = B32::from(*message);
    with_set!(group, Set => {
        let key = EncapsulationKey::<Set>::new(key.try_into().ok()?).ok()?;
        let (ciphertext, shared) = key.encapsulate_deterministic(&message);
        Some((ciphertext.to_vec(), Secret::from_slice(&shared)))
    })
}

/// Returns the encapsulated secret, or `None` if the ciphertext has the wrong length. A ciphertext for another key
/// silently yields a different secret (implicit rejection: FIPS 203, 6.3).
pub(super) fn decapsulate(group: Group, seed: &Secret, ciphertext: &[u8]) -> Option<Secret> {
    let seed = self::seed(seed)?;
    with_set!(group, Set => {
        let shared = DecapsulationKey::<Set>::from_seed(seed).decapsulate(ciphertext.try_into().ok()?);
        Some(Secret::from_slice(&shared))
    })
}

fn seed(secret: &Secret) -> Option<Seed> {
    Seed::try_from(secret.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::kem as other;

    use super::*;
    use crate::rng::SeededRng;
    use crate::vectors::{octets, text, wycheproof};

    const SETS: [(Group, &other::Algorithm); 3] = [
        (Group::MlKem512, &other::ML_KEM_512),
        (Group::MlKem768, &other::ML_KEM_768),
        (Group::MlKem1024, &other::ML_KEM_1024),
    ];

    fn seed_of(case: &serde_json::Value) -> Secret {
        Secret::from(octets(case, "seed"))
    }

    #[test]
    fn wycheproof_keys() {
        for (_, case) in wycheproof("mlkem_768_keygen_seed_test.json") {
            assert_eq!(
                public(Group::MlKem768, &seed_of(&case)).unwrap(),
                octets(&case, "ek"),
                "{}",
                case["tcId"]
            );
        }
    }

    /// Includes ciphertexts for other keys, which yield the implicit rejection secret.
    #[test]
    fn wycheproof_decapsulation() {
        for (_, case) in wycheproof("mlkem_768_test.json") {
            let shared = decapsulate(Group::MlKem768, &seed_of(&case), &octets(&case, "c"));
            let expected = (text(&case, "result") == "valid").then(|| Secret::from(octets(&case, "K")));
            assert_eq!(shared, expected, "{}", case["tcId"]);
        }
    }

    //= test IK-26
    #[test]
    fn wycheproof_encapsulation() {
        for (_, case) in wycheproof("mlkem_768_encaps_test.json") {
            let message = octets(&case, "m").try_into().expect("32 octets");
            let made = encapsulate_with(Group::MlKem768, &octets(&case, "ek"), &message);
            let valid = text(&case, "result") == "valid";
            let expected = valid.then(|| (octets(&case, "c"), Secret::from(octets(&case, "K"))));
            assert_eq!(made, expected, "{}", case["tcId"]);
        }
    }

    /// Cross-checks against aws-lc in both roles.
    #[test]
    fn another_implementation_agrees() {
        let rng = &mut SeededRng::new(1);
        for (group, algorithm) in SETS {
            let theirs = other::DecapsulationKey::generate(algorithm).unwrap();
            let public_key = theirs.encapsulation_key().unwrap().key_bytes().unwrap();
            let (ciphertext, ours) = encapsulate(group, public_key.as_ref(), rng).unwrap();
            let shared = theirs.decapsulate(ciphertext.as_slice().into()).unwrap();
            assert_eq!(shared.as_ref(), ours.as_bytes(), "{group:?}");

            let seed = Secret::from([7; SEED_LEN]);
            let key = other::EncapsulationKey::new(algorithm, &public(group, &seed).unwrap()).unwrap();
            let (ciphertext, shared) = key.encapsulate().unwrap();
            let ours = decapsulate(group, &seed, ciphertext.as_ref()).unwrap();
            assert_eq!(shared.as_ref(), ours.as_bytes(), "{group:?}");
        }
    }
}
