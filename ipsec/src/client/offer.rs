//! Proposal handling in the client: interprets the gateway's responses and selects from its offers.

use crypto::cipher::Protection;

use crate::policy::{AdditionalKe, EspProposal, IkeProposal};
use crate::record::{EspSuite, IkeSuite};
use crate::types::ChildSpi;
use crate::wire::{Proposal, ProtocolId, Sa, Transform, TransformType};

/// Returns the IKE suite of a response with one proposal.
pub(super) fn ike_suite(response: &Sa) -> Option<IkeSuite> {
    let accepted = response.accepted().filter(|accepted| accepted.protocol == ProtocolId::IKE)?;
    Some(IkeSuite {
        protection: protection(accepted)?,
        prf: accepted.single(TransformType::PRF)?.as_prf()?,
        group: accepted.single(TransformType::KE)?.as_group()?,
        additional: accepted.additional()?,
    })
}

/// Returns the ESP suite and the gateway's SPI from a response with one proposal.
pub(super) fn esp_suite(response: &Sa) -> Option<(EspSuite, ChildSpi)> {
    let accepted = response.accepted().filter(|accepted| accepted.protocol == ProtocolId::ESP)?;
    let group = match accepted.single(TransformType::KE) {
        Some(transform) if transform.is_none() => None,
        Some(transform) => Some(transform.as_group()?),
        None if accepted.has(TransformType::KE) => return None,
        None => None,
    };
    let esn = accepted.single(TransformType::SN)?.as_esn()?;
    let additional = accepted.additional()?;
    Some((EspSuite { protection: protection(accepted)?, esn, group, additional }, accepted.child_spi()?))
}

fn protection(accepted: &Proposal) -> Option<Protection> {
    let cipher = accepted.single(TransformType::ENCR)?.as_cipher()?;
    let integ = match accepted.single(TransformType::INTEG) {
        Some(transform) if transform.is_none() => None,
        Some(transform) => Some(transform.as_integ()?),
        None => None,
    };
    Protection::new(cipher, integ)
}

/// Returns whether `suite` can be selected from `proposal`.
pub(super) fn offers(proposal: &Proposal, suite: &IkeSuite) -> bool {
    select(proposal, &Proposal::ike(0, None, &IkeProposal::from(*suite)).transforms).is_some()
}

/// Selects a proposal from the gateway's offer for an IKE rekey.
pub(super) fn select_ike(ours: &[IkeProposal], offer: &Sa) -> Option<Proposal> {
    ours.iter().find_map(|suite| {
        let wanted = Proposal::ike(0, None, suite).transforms;
        offer
            .proposals
            .iter()
            .filter(|proposal| proposal.protocol == ProtocolId::IKE)
            .find_map(|proposal| select(proposal, &wanted))
    })
}

/// Selects a proposal from the gateway's CREATE_CHILD_SA offer: with the configured group if offered, otherwise
/// without.
pub(super) fn select_esp(ours: &[EspProposal], offer: &Sa) -> Option<Proposal> {
    let variants = ours.iter().flat_map(|suite| {
        let groups = [(suite.group, suite.additional), (None, AdditionalKe::NONE)];
        let numbers = suite.esn.map_or(vec![true, false], |esn| vec![esn]);
        groups.into_iter().flat_map(move |(group, additional)| {
            let with = move |esn| EspProposal { group, additional, esn: Some(esn), ..*suite };
            numbers.clone().into_iter().map(with)
        })
    });
    let mut variants = variants;
    variants.find_map(|suite| {
        let wanted = Proposal::esp(0, ChildSpi(ChildSpi::FIRST), &suite, true).transforms;
        offer
            .proposals
            .iter()
            .filter(|proposal| proposal.protocol == ProtocolId::ESP)
            .find_map(|proposal| select(proposal, &wanted))
    })
}

/// Reduces the proposal to `wanted`, if it offers all of those transforms and requires no other transform type.
//= IK-32
//= IK-33
fn select(proposal: &Proposal, wanted: &[Transform]) -> Option<Proposal> {
    let offered = wanted.iter().all(|transform| proposal.transforms.contains(transform));
    let demanded = proposal.transforms.iter().all(|transform| {
        wanted.iter().any(|ours| ours.kind == transform.kind)
            || proposal.of(transform.kind).any(Transform::is_none)
    });
    (offered && demanded).then(|| Proposal { transforms: wanted.to_vec(), ..proposal.clone() })
}
