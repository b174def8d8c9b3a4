//! How the peer treats the gateway's requests.

use ipsec::record::{IkeRecord, Purpose};
use ipsec::wire::{Header, Notify, NotifyType, Payloads};

use super::script::{Role, SaMove};
use super::selectors::Shape;
use super::{Peer, messages, psk};
use crate::gateway::Gateway;
use crate::random::Random;
use crate::report;

/// A manner that names one kind of request accepts the others, so that the gateway gets as far as that one.
#[derive(Clone, Copy, Debug)]
pub enum Manner {
    Accept(Shape),
    Silent,
    WithholdIkeDelete,
    RefuseRekeys(NotifyType),
    /// Starts a rekey of its own for each rekey request and retransmission.
    Collide {
        answers: bool,
    },
}

impl Manner {
    pub fn random(shape: Shape, random: &mut Random) -> Manner {
        let errors =
            [NotifyType::TEMPORARY_FAILURE, NotifyType::NO_PROPOSAL_CHOSEN, NotifyType::CHILD_SA_NOT_FOUND];
        match random.below(7) {
            0 | 1 => Manner::Accept(shape),
            2 => Manner::Silent,
            3 => Manner::WithholdIkeDelete,
            4 => Manner::RefuseRekeys(random.pick(&errors)),
            other => Manner::Collide { answers: other == 5 },
        }
    }
}

impl Peer {
    pub(super) fn change_manner(&mut self, role: Role, shape: Shape) {
        let manner = Manner::random(shape, &mut self.random);
        report::event(format_args!("{role:?}: {manner:?}"));
        self.actor(role).manner = manner;
    }

    /// Handles a transmission of the outstanding request. Returns `None` if it stays unanswered.
    pub(super) fn on_request(&mut self, role: Role, record: &IkeRecord, gateway: &mut Gateway) -> Option<()> {
        let purpose = &record.outstanding.as_ref()?.purpose;
        match (self.actors[&role].manner, purpose) {
            (Manner::Silent, _) | (Manner::WithholdIkeDelete, Purpose::DeleteIke) => None,
            (Manner::RefuseRekeys(error), Purpose::RekeyIke(_) | Purpose::RekeyChild(_)) => {
                self.respond(role, record, Payloads::default().with(Notify::bare(error)), gateway)
            }
            (Manner::Collide { answers }, Purpose::RekeyIke(_) | Purpose::RekeyChild(_)) => {
                let own = if matches!(purpose, Purpose::RekeyIke(_)) {
                    SaMove::RekeyIke
                } else {
                    SaMove::RekeyChild
                };
                self.move_on_sa(own, role, Shape::Whole, record, gateway);
                if answers { self.accept(role, Shape::Whole, record, gateway) } else { None }
            }
            (Manner::Accept(shape), _) => self.accept(role, shape, record, gateway),
            _ => self.accept(role, Shape::Whole, record, gateway),
        }
    }

    /// Accepts the outstanding request. Returns `None` if there is none.
    pub(super) fn accept(
        &mut self,
        role: Role,
        shape: Shape,
        record: &IkeRecord,
        gateway: &mut Gateway,
    ) -> Option<()> {
        let purpose = &record.outstanding.as_ref()?.purpose;
        let [own, gateways] = shape.selectors(role, &mut self.random);
        let payloads = messages::accept(record, purpose, ([gateways, own], psk(role)), &mut self.random);
        self.respond(role, record, payloads, gateway)
    }

    fn respond(
        &mut self,
        role: Role,
        record: &IkeRecord,
        payloads: Payloads,
        gateway: &mut Gateway,
    ) -> Option<()> {
        let header = Header::peek(&record.outstanding.as_ref()?.octets)?.reply();
        self.send_on(role, record, header, payloads, gateway);
        Some(())
    }
}
