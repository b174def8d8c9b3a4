//! Protobuf conversion of a peer's certification path, which is stored so that later CRLs can be checked against it.

use crypto::certificate::{CertificationPath, IssuerId, PathLink};

use super::codec::{DecodeError, pb};

impl From<&CertificationPath> for pb::CertificationPath {
    fn from(path: &CertificationPath) -> Self {
        let link =
            |link: &PathLink| pb::PathLink { issuer: link.issuer.0.to_vec(), serial: link.serial.clone() };
        pb::CertificationPath { links: path.links.iter().map(link).collect(), until: path.until }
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
        Ok(CertificationPath { links, until: path.until })
    }
}

#[cfg(test)]
mod tests {
    use crate::golden;
    use crate::record::{Change, CloseReason, Guard, IkeRecord, Phase, Step, samples};
    use crate::types::{Epoch, Incarnation, Millis, Revision, Segment};

    #[test]
    fn golden_certified() {
        let record = IkeRecord { certified: Some(samples::certified()), ..samples::record(7) };
        let change = Change {
            guard: Guard { segment: Segment(7), epoch: Epoch(3), incarnation: Incarnation(9) },
            spi: record.spi,
            revision: Revision(7),
            at: Millis(77),
            steps: vec![
                Step::Establish(Box::new(record)),
                Step::Certified(Box::new(samples::certified())),
                Step::SetPhase(Phase::Closing { why: CloseReason::Revoked }),
                Step::Remove { why: CloseReason::Distrusted },
            ],
        };
        assert_eq!(Change::decode(&golden::same("certified.v1.bin", &change.encode())), Ok(change));
    }
}
