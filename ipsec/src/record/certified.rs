//! Protobuf conversion of a peer's certification path, which is stored so that later CRLs can be checked against it.

use crypto::certificate::{CertificationPath, Family, IssuerId, PathLink, PathProfile, Strength};

use super::codec::{DecodeError, pb};

/// In the order of their stored numbers.
const FAMILIES: [Family; 5] = [Family::Other, Family::Rsa, Family::RsaPss, Family::Ecdsa, Family::EdDsa];

impl From<&CertificationPath> for pb::CertificationPath {
    fn from(path: &CertificationPath) -> Self {
        let link =
            |link: &PathLink| pb::PathLink { issuer: link.issuer.0.to_vec(), serial: link.serial.clone() };
        pb::CertificationPath {
            links: path.links.iter().map(link).collect(),
            until: path.until,
            profile: path.profile.as_deref().map(encode_profile),
        }
    }
}

impl TryFrom<pb::CertificationPath> for CertificationPath {
    type Error = DecodeError;
    fn try_from(path: pb::CertificationPath) -> Result<Self, DecodeError> {
        let link = |link: pb::PathLink| {
            let issuer = link.issuer.try_into().map_err(|_| DecodeError("certificate issuer"))?;
            Ok(PathLink { issuer: IssuerId(issuer), serial: link.serial })
        };
        let links = path.links.into_iter().map(link).collect::<Result<_, DecodeError>>()?;
        let profile = path.profile.map(decode_profile).transpose()?.map(Box::new);
        Ok(CertificationPath { links, until: path.until, profile })
    }
}

fn encode_profile(profile: &PathProfile) -> pb::PathProfile {
    let strength = |it: &Strength| pb::Strength {
        family: FAMILIES.iter().take_while(|family| **family != it.family).count() as u32,
        bits: it.bits.into(),
    };
    pb::PathProfile {
        fingerprint: profile.fingerprint.to_vec(),
        keys: profile.keys.iter().map(strength).collect(),
        signatures: profile.signatures.iter().map(strength).collect(),
        authentication: profile.authentication.as_ref().map(strength),
        policies: profile.policies.clone(),
        ca_name: profile.ca_name.clone(),
    }
}

fn decode_profile(profile: pb::PathProfile) -> Result<PathProfile, DecodeError> {
    let strength = |it: pb::Strength| {
        let known = FAMILIES.get(it.family as usize).zip(u16::try_from(it.bits).ok());
        known
            .map(|(&family, bits)| Strength { family, bits })
            .ok_or(DecodeError("a key or signature strength"))
    };
    Ok(PathProfile {
        fingerprint: profile.fingerprint.try_into().map_err(|_| DecodeError("certificate fingerprint"))?,
        keys: profile.keys.into_iter().map(strength).collect::<Result<_, _>>()?,
        signatures: profile.signatures.into_iter().map(strength).collect::<Result<_, _>>()?,
        authentication: profile.authentication.map(strength).transpose()?,
        policies: profile.policies,
        ca_name: profile.ca_name,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{CloseReason, IkeRecord, Phase, Step, samples};

    #[test]
    fn profile_round_trips() {
        let keys: Vec<Strength> = FAMILIES.map(|family| Strength { family, bits: 3_072 }).into();
        let (signatures, authentication) = (keys[1..].to_vec(), Some(Strength::ED25519));
        let (policies, ca_name) = (vec!["1.2.3".to_owned()], Some(vec![0x30, 0]));
        let profile =
            PathProfile { fingerprint: [7; 32], keys, signatures, authentication, policies, ca_name };
        let path = CertificationPath { profile: Some(Box::new(profile)), ..samples::certified() };
        assert_eq!(CertificationPath::try_from(pb::CertificationPath::from(&path)), Ok(path));
    }

    #[test]
    fn golden_certified() {
        let record = IkeRecord { certified: Some(samples::certified()), ..samples::record(7) };
        let steps = vec![
            Step::Establish(Box::new(record)),
            Step::Certified(Box::new(samples::certified())),
            Step::SetPhase(Phase::Closing { why: CloseReason::Revoked }),
            Step::Remove { why: CloseReason::Distrusted },
        ];
        samples::assert_golden_change("certified.v1.bin", 7, steps);
    }
}
