//! Protobuf conversions for changes and their steps.

use super::*;

impl From<&Change> for pb::Change {
    fn from(change: &Change) -> Self {
        pb::Change {
            segment: change.guard.segment.0.into(),
            epoch: change.guard.epoch.0,
            incarnation: change.guard.incarnation.0,
            spi: change.spi.0,
            revision: change.revision.0,
            at: change.at.0,
            steps: change.steps.iter().map(|step| pb::Step { kind: Some(step.into()) }).collect(),
        }
    }
}

impl TryFrom<pb::Change> for Change {
    type Error = DecodeError;
    fn try_from(change: pb::Change) -> Result<Self> {
        Ok(Change {
            guard: Guard {
                segment: Segment(narrow(change.segment)?),
                epoch: Epoch(change.epoch),
                incarnation: Incarnation(change.incarnation),
            },
            spi: Spi(change.spi),
            revision: Revision(change.revision),
            at: Millis(change.at),
            steps: change
                .steps
                .into_iter()
                .map(|step| need(step.kind, "an unknown step")?.try_into())
                .collect::<Result<_>>()?,
        })
    }
}

impl From<&Step> for pb::Kind {
    fn from(step: &Step) -> Self {
        match step {
            Step::Establish(record) => pb::Kind::Establish((&**record).into()),
            Step::Supersede { spi, silently } => {
                pb::Kind::Supersede(pb::Supersede { spi: spi.0, silently: *silently })
            }
            Step::Responded { message_id, octets } => {
                pb::Kind::Responded(pb::Reply { message_id: message_id.0, octets: octets.clone() })
            }
            Step::Requested(outstanding) => pb::Kind::Requested((&**outstanding).into()),
            Step::Synchronised { expected, next_request, skip } => {
                let (expected, next_request) = (expected.0, next_request.0);
                pb::Kind::Synchronised(pb::Synchronised { expected, next_request, skip: *skip })
            }
            Step::Concluded { message_id } => pb::Kind::Concluded(message_id.0),
            Step::RekeyCollision { nonce, spi } => {
                pb::Kind::RekeyCollision(pb::RekeyCollision { nonce: nonce.clone(), spi: *spi })
            }
            Step::AddChild(child) => pb::Kind::AddChild((&**child).into()),
            Step::SetChildPhase { spi_in, phase } => {
                pb::Kind::SetChildPhase(pb::SetChildPhase { spi_in: spi_in.0, phase: Some((*phase).into()) })
            }
            Step::RemoveChild { spi_in, why } => {
                pb::Kind::RemoveChild(pb::RemoveChild { spi_in: spi_in.0, why: why_number(*why) })
            }
            Step::AddIke(record) => pb::Kind::AddIke((&**record).into()),
            Step::Inherit { by } => pb::Kind::Inherit(by.0),
            Step::SetPhase(phase) => pb::Kind::SetPhase((*phase).into()),
            Step::Moved(path) => pb::Kind::Moved(path.into()),
            Step::SetMobility(mobility) => pb::Kind::SetMobility(mobility.into()),
            Step::LimitSession(until) => pb::Kind::LimitSession(until.0),
            Step::RequireLogins(count) => pb::Kind::RequireLogins(*count),
            Step::RecordCoa(coa) => pb::Kind::RecordCoa((*coa).into()),
            Step::LimitAuth(lifetime) => pb::Kind::LimitAuth((*lifetime).into()),
            Step::Identified(peer) => pb::Kind::Identified(peer.into()),
            Step::Authenticated(supports) => pb::Kind::Authenticated((*supports).into()),
            Step::Await(awaited) => {
                pb::Kind::Await(pb::Await { awaited: awaited.as_deref().map(Into::into) })
            }
            Step::SetKeys(keys, secrets) => pb::Kind::SetKeys(pb::Keys { keys: write_keys(keys, secrets) }),
            Step::Certified(path) => pb::Kind::Certified((&**path).into()),
            Step::Remove { why } => pb::Kind::Remove(why_number(*why)),
        }
    }
}

impl TryFrom<pb::Kind> for Step {
    type Error = DecodeError;
    fn try_from(kind: pb::Kind) -> Result<Self> {
        Ok(match kind {
            pb::Kind::Establish(record) => Step::Establish(Box::new(record.try_into()?)),
            pb::Kind::Supersede(it) => Step::Supersede { spi: Spi(it.spi), silently: it.silently },
            pb::Kind::Responded(reply) => {
                Step::Responded { message_id: MessageId(reply.message_id), octets: reply.octets }
            }
            pb::Kind::Requested(outstanding) => Step::Requested(Box::new(outstanding.try_into()?)),
            pb::Kind::Synchronised(pb::Synchronised { expected, next_request, skip }) => {
                let (expected, next_request) = (MessageId(expected), MessageId(next_request));
                Step::Synchronised { expected, next_request, skip }
            }
            pb::Kind::Concluded(message_id) => Step::Concluded { message_id: MessageId(message_id) },
            pb::Kind::RekeyCollision(collision) => {
                Step::RekeyCollision { nonce: collision.nonce, spi: collision.spi }
            }
            pb::Kind::AddChild(child) => Step::AddChild(Box::new(child.try_into()?)),
            pb::Kind::SetChildPhase(it) => Step::SetChildPhase {
                spi_in: ChildSpi(it.spi_in),
                phase: need(it.phase, "a phase")?.try_into()?,
            },
            pb::Kind::RemoveChild(it) => {
                Step::RemoveChild { spi_in: ChildSpi(it.spi_in), why: why_of(it.why)? }
            }
            pb::Kind::AddIke(record) => Step::AddIke(Box::new(record.try_into()?)),
            pb::Kind::Inherit(by) => Step::Inherit { by: Spi(by) },
            pb::Kind::SetPhase(phase) => Step::SetPhase(phase.try_into()?),
            pb::Kind::Moved(path) => Step::Moved(path.try_into()?),
            pb::Kind::SetMobility(mobility) => Step::SetMobility(mobility.try_into()?),
            pb::Kind::LimitSession(until) => Step::LimitSession(Millis(until)),
            pb::Kind::RequireLogins(count) => Step::RequireLogins(count),
            pb::Kind::RecordCoa(coa) => Step::RecordCoa(coa.into()),
            pb::Kind::LimitAuth(lifetime) => Step::LimitAuth(lifetime.into()),
            pb::Kind::Identified(peer) => Step::Identified(peer.try_into()?),
            pb::Kind::Authenticated(supports) => Step::Authenticated(supports.into()),
            pb::Kind::Await(it) => {
                Step::Await(it.awaited.map(|awaited| awaited.try_into().map(Box::new)).transpose()?)
            }
            pb::Kind::SetKeys(it) => {
                let (keys, secrets) = read_keys(it.keys)?;
                Step::SetKeys(Box::new(keys), secrets)
            }
            pb::Kind::Certified(path) => Step::Certified(Box::new(path.try_into()?)),
            pb::Kind::Remove(why) => Step::Remove { why: why_of(why)? },
        })
    }
}

impl From<PeerSupports> for pb::PeerSupports {
    fn from(it: PeerSupports) -> Self {
        let PeerSupports {
            tfc_padding,
            non_first_fragments,
            fragmentation,
            message_id_sync,
            redirect,
            redirect_target,
        } = it;
        pb::PeerSupports {
            tfc_padding,
            non_first_fragments,
            fragmentation,
            message_id_sync,
            redirect,
            redirect_target,
        }
    }
}

impl From<pb::PeerSupports> for PeerSupports {
    fn from(it: pb::PeerSupports) -> Self {
        let pb::PeerSupports {
            tfc_padding,
            non_first_fragments,
            fragmentation,
            message_id_sync,
            redirect,
            redirect_target,
        } = it;
        PeerSupports {
            tfc_padding,
            non_first_fragments,
            fragmentation,
            message_id_sync,
            redirect,
            redirect_target,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::samples;

    #[test]
    fn golden_mobility() {
        let record = IkeRecord { mobility: Some(samples::mobility()), ..samples::record(1) };
        let steps = vec![
            Step::Requested(Box::new(samples::routability())),
            Step::SetMobility(samples::mobility()),
            Step::AddIke(Box::new(record)),
        ];
        samples::assert_golden_change("mobility.v1.bin", 1, steps);
    }

    #[test]
    fn golden_follow_up() {
        let follow_up = Some(Box::new(samples::awaited()));
        let supports = PeerSupports { fragmentation: true, ..PeerSupports::default() };
        let record = IkeRecord { follow_up, peer_supports: supports, ..samples::record(1) };
        let steps = vec![
            Step::Requested(Box::new(samples::follow_up())),
            Step::Await(Some(Box::new(samples::awaited()))),
            Step::Await(None),
            Step::SetKeys(Box::new(record.keys.clone()), Vec::new()),
            Step::Authenticated(supports),
            Step::AddIke(Box::new(record)),
        ];
        samples::assert_golden_change("follow-up.v1.bin", 1, steps);
    }

    #[test]
    fn golden_session_limit() {
        let steps = vec![Step::LimitSession(Millis(1_700_000_900_000))];
        samples::assert_golden_change("session-limit.v1.bin", 1, steps);
    }

    #[test]
    fn golden_identified() {
        let steps = vec![Step::Identified(Identity::parse("paris.example.org"))];
        samples::assert_golden_change("identified.v1.bin", 1, steps);
    }

    #[test]
    fn golden_synchronised() {
        let supports = PeerSupports { message_id_sync: true, ..PeerSupports::default() };
        let synchronised = Some(MessageId(77));
        let record = IkeRecord { peer_supports: supports, synchronised, ..samples::record(1) };
        let steps = vec![
            Step::Synchronised { expected: MessageId(9), next_request: MessageId(8), skip: 1 << 33 },
            Step::Authenticated(supports),
            Step::AddIke(Box::new(record)),
        ];
        samples::assert_golden_change("synchronised.v1.bin", 1, steps);
    }

    #[test]
    fn golden_start() {
        let connecting = IkeRecord {
            initiator: Side::Us,
            phase: Phase::Connecting,
            outstanding: Some(Box::new(samples::authentication())),
            ..samples::record(1)
        };
        let steps = vec![
            Step::Establish(Box::new(connecting)),
            Step::Authenticated(PeerSupports {
                tfc_padding: true,
                non_first_fragments: true,
                ..PeerSupports::default()
            }),
            Step::Requested(Box::new(samples::new_child())),
            Step::SetPhase(Phase::Closing { why: CloseReason::NotAuthentic }),
            Step::Remove { why: CloseReason::Refused },
        ];
        samples::assert_golden_change("start.v1.bin", 1, steps);
    }
}
