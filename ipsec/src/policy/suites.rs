//! The named proposal sets: `modern`, the default, for current clients, and `legacy`, for clients whose default
//! settings offer only weak algorithms.

use crypto::cipher::{Cipher, Integ, Protection};
use crypto::kex::Group;
use crypto::prf::Prf;

use super::{AdditionalKe, Dialect, EspProposal, IkeProposal};

/// In order of preference (IN-1).
const MODERN: &[(Cipher, Option<Integ>)] = &[
    (Cipher::AesGcm256, None),
    (Cipher::AesGcm128, None),
    (Cipher::ChaCha20Poly1305, None),
    (Cipher::AesCbc256, Some(Integ::HmacSha256_128)),
    (Cipher::AesCbc256, Some(Integ::HmacSha384_192)),
    (Cipher::AesCbc256, Some(Integ::HmacSha512_256)),
    (Cipher::AesCbc128, Some(Integ::HmacSha256_128)),
    (Cipher::AesCbc128, Some(Integ::HmacSha384_192)),
    (Cipher::AesCbc128, Some(Integ::HmacSha512_256)),
];

/// Returns the `modern` IKE proposals. ML-KEM-768 is preferred, to protect recorded traffic against later decryption.
//= IN-1
pub fn modern_ike() -> Vec<IkeProposal> {
    const ADDITIONAL: [AdditionalKe; 2] = [AdditionalKe::first(Group::MlKem768), AdditionalKe::NONE];
    const PRFS: [Prf; 3] = [Prf::HmacSha256, Prf::HmacSha384, Prf::HmacSha512];
    const GROUPS: [Group; 6] =
        [Group::Curve25519, Group::Ecp256, Group::Ecp384, Group::Modp2048, Group::Modp3072, Group::Modp4096];
    let suites = |additional| {
        protections(MODERN).flat_map(|protection| PRFS.map(|prf| (protection, prf))).flat_map(
            move |(protection, prf)| GROUPS.map(|group| IkeProposal { protection, prf, group, additional }),
        )
    };
    ADDITIONAL.into_iter().flat_map(suites).collect()
}

/// Returns the `modern` ESP proposals. The peer chooses perfect forward secrecy and ESN.
pub fn modern_esp() -> Vec<EspProposal> {
    esp_proposals(MODERN)
}

/// Returns the `legacy` IKE proposals. By default, Windows offers only MODP-1024; some other clients offer better
/// groups but only SHA-1.
//= IN-2
pub fn legacy_ike() -> Vec<IkeProposal> {
    const HASHES: [(Integ, Prf); 3] = [
        (Integ::HmacSha256_128, Prf::HmacSha256),
        (Integ::HmacSha384_192, Prf::HmacSha384),
        (Integ::HmacSha1_96, Prf::HmacSha1),
    ];
    let suites = [Group::Modp2048, Group::Modp1024].into_iter().flat_map(|group| {
        HASHES.into_iter().flat_map(move |(integ, prf)| {
            protections(&[(Cipher::AesCbc256, Some(integ)), (Cipher::AesCbc128, Some(integ))])
                .map(|protection| IkeProposal::new(protection, prf, group))
                .collect::<Vec<_>>()
        })
    });
    suites.filter(IkeProposal::is_legacy).collect()
}

/// Returns the IKE proposals that `legacy` also has in `dialect`. Android 11 has no PRF with SHA-2, and no integrity algorithm
/// with SHA-1. With a certificate it needs AES-CBC.
pub fn android_11_ike(dialect: Dialect) -> Vec<IkeProposal> {
    let all = [
        (Dialect::V5, Cipher::AesGcm256, None),
        (Dialect::V6, Cipher::AesCbc256, Some(Integ::HmacSha256_128)),
    ];
    let known = all.into_iter().filter(|(from, ..)| dialect >= *from);
    let suites = |protection| {
        [Group::Modp4096, Group::Modp2048].map(|group| IkeProposal::new(protection, Prf::HmacSha1, group))
    };
    known.filter_map(|(_, cipher, integ)| Protection::new(cipher, integ)).flat_map(suites).collect()
}

/// Returns the `legacy` ESP proposals. With any group, Windows offers only HMAC-SHA-1 for ESP integrity.
//= IN-2
pub fn legacy_esp() -> Vec<EspProposal> {
    let sha1 = Some(Integ::HmacSha1_96);
    esp_proposals(&[(Cipher::AesCbc256, sha1), (Cipher::AesCbc128, sha1)])
}

fn esp_proposals(pairs: &[(Cipher, Option<Integ>)]) -> Vec<EspProposal> {
    protections(pairs).map(|protection| EspProposal::new(protection, None, None)).collect()
}

fn protections(pairs: &[(Cipher, Option<Integ>)]) -> impl Iterator<Item = Protection> {
    pairs.iter().filter_map(|(cipher, integ)| Protection::new(*cipher, *integ))
}

impl IkeProposal {
    /// Creates a proposal without additional key exchanges.
    pub fn new(protection: Protection, prf: Prf, group: Group) -> IkeProposal {
        IkeProposal { protection, prf, group, additional: AdditionalKe::NONE }
    }

    /// Returns true if it uses HMAC-SHA-1 or MODP-1024 (RFC 8247, 2.2 to 2.4). Such a proposal is chosen only if it is
    /// configured and the two sides share no better one.
    //= IK-30
    pub fn is_legacy(&self) -> bool {
        let mut groups = self.additional.groups().chain([self.group]);
        is_legacy(self.protection) || self.prf == Prf::HmacSha1 || groups.any(is_legacy_group)
    }
}

impl EspProposal {
    /// Creates a proposal without additional key exchanges.
    pub fn new(protection: Protection, group: Option<Group>, esn: Option<bool>) -> EspProposal {
        EspProposal { protection, group, additional: AdditionalKe::NONE, esn }
    }

    /// Returns true if it uses HMAC-SHA-1 or MODP-1024 (RFC 8221, 6).
    pub fn is_legacy(&self) -> bool {
        let mut groups = self.additional.groups().chain(self.group);
        is_legacy(self.protection) || groups.any(is_legacy_group)
    }
}

fn is_legacy(protection: Protection) -> bool {
    protection.integ() == Some(Integ::HmacSha1_96)
}

fn is_legacy_group(group: Group) -> bool {
    group == Group::Modp1024
}

#[cfg(test)]
mod tests {
    use super::*;

    //= test IN-1
    #[test]
    fn modern_lists_expected_suites_without_duplicates() {
        let ike = modern_ike();
        assert_eq!(ike.len(), 2 * 9 * 3 * 6);
        let gcm = Protection::new(Cipher::AesGcm256, None).unwrap();
        let (prf, group, additional) =
            (Prf::HmacSha256, Group::Curve25519, AdditionalKe::first(Group::MlKem768));
        assert_eq!(ike[0], IkeProposal { protection: gcm, prf, group, additional });
        let cbc = Protection::new(Cipher::AesCbc256, Some(Integ::HmacSha256_128)).unwrap();
        let apple = IkeProposal::new(cbc, prf, Group::Modp2048);
        assert!(ike.contains(&apple));
        assert_eq!(modern_esp().len(), 9);
        assert!((1..ike.len()).all(|at| !ike[..at].contains(&ike[at])), "no duplicates");
    }

    //= test IN-2
    //= test IK-30
    #[test]
    fn weak_algorithms_appear_only_in_legacy() {
        assert!(!modern_ike().iter().any(IkeProposal::is_legacy));
        assert!(!modern_esp().iter().any(EspProposal::is_legacy));
        assert!(legacy_ike().iter().all(IkeProposal::is_legacy) && legacy_ike().len() == 8);
        assert!(legacy_esp().iter().all(EspProposal::is_legacy) && legacy_esp().len() == 2);
    }
}
