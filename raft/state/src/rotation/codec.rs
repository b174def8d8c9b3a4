//! Encodes the commands and the snapshot record of a rotation.

use ipsec::types::Millis;

use super::{Rotate, Rotation, RotationPhase};
use crate::NodeId;
use crate::codec::{DecodeError, Result, key_hash, required, segment};
use crate::proto::command::rotate::{Compromised, Confirm, Issue, Step};
use crate::proto::{command, snapshot};

impl From<&Rotate> for command::Rotate {
    fn from(it: &Rotate) -> Self {
        let step = match it {
            Rotate::Begin => Step::Begin(true),
            Rotate::Compromised(node) => Step::Compromised(Compromised { node: node.map(|node| node.0) }),
            Rotate::Confirm { round, node, next_key } => Step::Confirm(Confirm {
                round: *round,
                node: node.0,
                next_key: next_key.map(|key| key.0.to_vec()),
            }),
            Rotate::Issue { round, ca, cookie_secret } => Step::Issue(Issue {
                round: *round,
                ca: Some(ca.into()),
                cookie_secret: cookie_secret.as_bytes().to_vec(),
            }),
            Rotate::Reauthenticate(at) => Step::Reauthenticate(at.0),
        };
        command::Rotate { step: Some(step) }
    }
}

impl TryFrom<command::Rotate> for Rotate {
    type Error = DecodeError;
    fn try_from(it: command::Rotate) -> Result<Self> {
        Ok(match it.step.ok_or(DecodeError::Unknown)? {
            Step::Begin(_) => Rotate::Begin,
            Step::Compromised(it) => Rotate::Compromised(it.node.map(NodeId)),
            Step::Confirm(Confirm { round, node, next_key }) => Rotate::Confirm {
                round,
                node: NodeId(node),
                next_key: next_key.as_deref().map(key_hash).transpose()?,
            },
            Step::Issue(Issue { round, ca, cookie_secret }) => {
                Rotate::Issue { round, ca: required(ca, "a CA")?.into(), cookie_secret: cookie_secret.into() }
            }
            Step::Reauthenticate(at) => Rotate::Reauthenticate(Millis(at)),
        })
    }
}

impl Rotation {
    /// Returns `None` before the first rotation, so that the digest equals that of earlier releases.
    pub(crate) fn record(&self) -> Option<snapshot::Rotation> {
        let keys = self.other_keys.iter();
        (self.round > 0).then(|| snapshot::Rotation {
            generation: self.generation,
            phase: self.phase as u32,
            round: self.round,
            confirmed: self.confirmed.iter().map(|node| node.0).collect(),
            other_ca: self.other_ca.as_ref().map(Into::into),
            other_keys: keys
                .map(|(node, key)| snapshot::NodeKey { node: node.0, key: key.0.to_vec() })
                .collect(),
            compromised: self.compromised,
            repeats: self.repeats,
            next_segment: self.next_segment.into(),
            last_due: self.last_due.0,
        })
    }
}

impl TryFrom<snapshot::Rotation> for Rotation {
    type Error = DecodeError;
    fn try_from(it: snapshot::Rotation) -> Result<Self> {
        use RotationPhase::{Idle, Pin, Reauthenticate, Retire, Switch, Trust};
        let phase = [Idle, Pin, Trust, Switch, Retire, Reauthenticate]
            .into_iter()
            .find(|&phase| phase as u32 == it.phase);
        let other_keys = it.other_keys.iter().map(|it| Ok((NodeId(it.node), key_hash(&it.key)?)));
        Ok(Rotation {
            generation: it.generation,
            phase: required(phase, "an unknown phase of a rotation")?,
            round: it.round,
            confirmed: it.confirmed.into_iter().map(NodeId).collect(),
            other_ca: it.other_ca.map(Into::into),
            other_keys: other_keys.collect::<Result<_>>()?,
            compromised: it.compromised,
            repeats: it.repeats,
            next_segment: segment(it.next_segment)?.0,
            last_due: Millis(it.last_due),
        })
    }
}
