//! Selection of connections, proposals and traffic selectors, as pure functions of policy and offer.
//!
//! Our order of preference applies. The response reuses the peer's transforms, so that their attributes are returned
//! unchanged (RFC 7296, 2.7 and 3.3.6).

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;

use crypto::hash::sha1;
use crypto::kex::Group;
use crypto::prf::Prf;

use crate::limits;
use crate::policy::{
    AdditionalKe, Auth, Child, Connection, EspProposal, Gateway, IkeProposal, Matching, Selector,
};
use crate::record::EspSuite;
use crate::types::{ChildSpi, Spi};
use crate::wire::{Proposal, ProtocolId, Sa, Transform, TransformType, Ts};

/// Returns true if any connection accepts peers from this address.
pub(super) fn accepts_address(gateway: &Gateway, peer: IpAddr) -> bool {
    !gateway.offers_for(peer).is_empty()
}

/// Selects the IKE suite for an offer, across all connections that accept the address. `intermediate` means that the
/// peer supports IKE_INTERMEDIATE, which additional key exchanges require.
//= IK-41
//= KE-1
pub(super) fn ike(
    gateway: &Gateway,
    (local, peer): (IpAddr, IpAddr),
    offer: &Sa,
    (offered, intermediate): (Option<Group>, bool),
) -> Option<(IkeProposal, Proposal)> {
    let usable = |proposal: &&Proposal| intermediate || !proposal.has_additional();
    let offer: Vec<&Proposal> = offer.proposals.iter().filter(usable).collect();
    let mut connections = gateway.offers_for(peer);
    // A peer that has called the wrong service address is refused in IKE_AUTH, where its connection is known.
    if connections.iter().any(|it| it.is_served_at(local)) {
        connections.retain(|it| it.is_served_at(local));
    }
    let usual = match gateway.matching {
        // The connection that fits the address best must not be excluded by the suite of another.
        Matching::Best => connections.iter().find_map(|it| best(|| it.ike.iter(), &offer, offered)),
        _ => best(|| connections.iter().flat_map(|connection| &connection.ike), &offer, offered),
    }?;
    Some(for_android(&usual.0, &connections, &offer).unwrap_or(usual))
}

/// Like `ike`, for one connection: used for rekeys and to check the response to our offer.
pub(super) fn ike_for_connection(
    connection: &Connection,
    offer: &Sa,
    offered: Option<Group>,
) -> Option<(IkeProposal, Proposal)> {
    let offer: Vec<&Proposal> = offer.proposals.iter().collect();
    let usual = best(|| connection.ike.iter(), &offer, offered)?;
    Some(for_android(&usual.0, &[connection], &offer).unwrap_or(usual))
}

/// Returns a suite without an AEAD instead of `usual`, if the peer is Android and may present a certificate. Before release 13
/// it cannot fragment a message under an AEAD. The suite must exclude none of the `connections` that `usual` admits.
///
/// Android's first proposal has a separate integrity algorithm and the PRF AES-XCBC, and begins its groups with MODP-4096.
fn for_android(
    usual: &IkeProposal,
    connections: &[&Connection],
    offer: &[&Proposal],
) -> Option<(IkeProposal, Proposal)> {
    let first = offer.first().filter(|_| usual.protection.integ().is_none())?;
    let is_android = first.has(TransformType::INTEG)
        && first.of(TransformType::PRF).any(|it| it.as_prf() == Some(Prf::AesXcbc))
        && first.of(TransformType::KE).next()?.as_group() == Some(Group::Modp4096);
    if !is_android {
        return None;
    }
    let admitting: Vec<_> = connections.iter().filter(|it| it.ike.contains(usual)).collect();
    let with_certificates = admitting.iter().find(|it| matches!(it.remote_auth, Auth::Certificate(_)))?;
    let is_as_strong = |it: &&IkeProposal| {
        (it.group, it.additional, it.is_legacy()) == (usual.group, usual.additional, usual.is_legacy())
    };
    let others =
        with_certificates.ike.iter().filter(is_as_strong).filter(|it| it.protection.integ().is_some());
    let mut offered = others.filter_map(|suite| Some((*suite, match_ike(first, suite)?)));
    offered.find(|(suite, _)| admitting.iter().all(|it| it.ike.contains(suite)))
}

/// Selects our first acceptable suite with the group of the KE payload, or else our first acceptable suite (the peer
/// must then retry with its group). Legacy suites come last, regardless of their configured position.
//= IK-24
//= IK-30
//= IK-32
//= IN-2
fn best<'a, Ours: Iterator<Item = &'a IkeProposal>>(
    ours: impl Fn() -> Ours,
    offer: &[&Proposal],
    offered: Option<Group>,
) -> Option<(IkeProposal, Proposal)> {
    let fit = |suite: &IkeProposal| {
        let answer = offer.iter().find_map(|proposal| match_ike(proposal, suite))?;
        Some((*suite, answer))
    };
    // Most peers offer no additional key exchange, which rules out half of the suites.
    let additional = offer.iter().any(|proposal| proposal.has_additional());
    [false, true].into_iter().find_map(|legacy| {
        let possible = move |suite: &&IkeProposal| additional || suite.additional.is_none();
        let ours = || ours().filter(move |suite| possible(suite) && suite.is_legacy() == legacy);
        ours().filter(|suite| Some(suite.group) == offered).find_map(fit).or_else(|| ours().find_map(fit))
    })
}

/// Builds our IKE_SA_INIT offer, which has to fit into one packet. Legacy suites come last.
//= IK-35
pub(super) fn ike_offer(ours: &[IkeProposal]) -> Sa {
    let of_kind = |legacy| {
        let suites = ours.iter().filter(move |suite| suite.is_legacy() == legacy);
        merged(suites.map(|suite| Proposal::ike(0, None, suite)).collect())
    };
    let proposals = (1..).zip([of_kind(false), of_kind(true)].concat()).take(limits::PROPOSALS_MAX);
    Sa::new(proposals.map(|(number, proposal)| Proposal { number, ..proposal }).collect())
}

/// Returns true if one SA payload has room for all these suites, besides the proposal that a rekey puts first.
pub fn fits_one_offer(suites: &[IkeProposal]) -> bool {
    ike_offer(suites).proposals.len() < limits::PROPOSALS_MAX
}

/// Builds our offer for a rekey: the current suite as its own proposal, followed by `ours` in order.
pub(super) fn rekey_offer(current: &IkeProposal, ours: &[&IkeProposal], spi: Spi) -> Sa {
    let all = merged(ours.iter().map(|suite| Proposal::ike(0, Some(spi), suite)).collect());
    let current = ours.contains(&current).then(|| Proposal::ike(0, Some(spi), current));
    let proposals = (1..).zip(current.into_iter().chain(all)).take(limits::PROPOSALS_MAX);
    Sa::new(proposals.map(|(number, proposal)| Proposal { number, ..proposal }).collect())
}

/// Builds our Child SA offer for a CREATE_CHILD_SA request whose KE payload has `group`. Suites with that group come
/// first. If the policy specifies no group, all other acceptable groups follow; the peer selects one with
/// INVALID_KE_PAYLOAD.
//= IK-70
pub(super) fn child_offer(
    ours: &[&EspProposal],
    group: Option<Group>,
    additional: AdditionalKe,
    spi: ChildSpi,
) -> Sa {
    let proposal = |suite: &EspProposal| Proposal::esp(0, spi, suite, group.is_some());
    let first = concrete(ours, group, additional);
    let open: Vec<&EspProposal> = ours.iter().copied().filter(|suite| suite.group.is_none()).collect();
    let others = PFS_GROUPS.into_iter().filter(|other| group.is_some_and(|group| group != *other));
    let others = others.flat_map(|other| {
        let accepting: Vec<&EspProposal> =
            open.iter().copied().filter(|suite| accepts_group(suite, other)).collect();
        let repeats = additional.groups().any(|further| further == other);
        concrete(&accepting, Some(other), if repeats { AdditionalKe::NONE } else { additional })
    });
    let others = merged(others.map(|suite| proposal(&suite)).collect());
    let proposals = (1..).zip(first.iter().map(proposal).chain(others)).take(limits::PROPOSALS_MAX);
    Sa::new(proposals.map(|(number, proposal)| Proposal { number, ..proposal }).collect())
}

/// Builds a Child SA offer that leaves PFS to the peer: `ours` with `group`, then the suites that specify no group
/// without one. A responder that selects one of the latter ignores our KE payload (RFC 7296, 1.3).
pub(super) fn optional_pfs_offer(
    ours: &[&EspProposal],
    group: Group,
    additional: AdditionalKe,
    spi: ChildSpi,
) -> Sa {
    let with = concrete(ours, Some(group), additional);
    let with = merged(with.iter().map(|suite| Proposal::esp(0, spi, suite, true)).collect());
    let without = ours.iter().filter(|suite| suite.group.is_none());
    let without = merged(without.map(|suite| Proposal::esp(0, spi, suite, false)).collect());
    let proposals = (1..).zip(with.into_iter().chain(without)).take(limits::PROPOSALS_MAX);
    Sa::new(proposals.map(|(number, proposal)| Proposal { number, ..proposal }).collect())
}

/// All groups, in the order in which we offer them for a Child SA.
const PFS_GROUPS: [Group; Group::ALL.len()] = [
    Group::Curve25519,
    Group::Ecp256,
    Group::Ecp384,
    Group::Ecp521,
    Group::Modp2048,
    Group::Modp3072,
    Group::Modp4096,
    Group::MlKem768,
    Group::MlKem1024,
    Group::MlKem512,
    Group::Modp1024,
];

/// Returns true if `group` is the suite's group or, if the suite has none, does not turn it into a legacy suite.
/// ECP-521 must be named in the suite: a node of cluster version 1 cannot read a record that has it.
pub(super) fn accepts_group(suite: &EspProposal, group: Group) -> bool {
    match suite.group {
        Some(own) => own == group,
        None if group == Group::Ecp521 => false,
        None => suite.is_legacy() || !EspProposal { group: Some(group), ..*suite }.is_legacy(),
    }
}

/// Fills in `group` for the suites that specify none: first with the `additional` key exchanges, then without them.
pub(super) fn concrete(
    ours: &[&EspProposal],
    group: Option<Group>,
    additional: AdditionalKe,
) -> Vec<EspProposal> {
    let mut concrete: Vec<EspProposal> = Vec::new();
    for additional in [additional, AdditionalKe::NONE] {
        let of = |suite: &EspProposal| match suite.group {
            None if group.is_some() => EspProposal { group, additional, ..*suite },
            _ => *suite,
        };
        for suite in ours.iter().map(|suite| of(suite)) {
            if !concrete.contains(&suite) {
                concrete.push(suite);
            }
        }
    }
    concrete
}

/// Merges proposals that differ only in the transforms of one type. A proposal without that type is kept separate,
/// because a peer that does not know the type would have to reject the merged one.
pub(super) fn merged(mut proposals: Vec<Proposal>) -> Vec<Proposal> {
    let additional = (1..=AdditionalKe::MAX).map(TransformType::of_additional);
    let kinds = [TransformType::KE, TransformType::PRF, TransformType::INTEG, TransformType::ENCR];
    for kind in kinds.into_iter().chain(additional) {
        let is_of_other_kind = |transform: &&Transform| transform.kind != kind;
        let mut fewer: Vec<Proposal> = Vec::new();
        for proposal in proposals {
            let others = || proposal.transforms.iter().filter(is_of_other_kind);
            let same = |known: &Proposal| {
                known.transforms.iter().filter(is_of_other_kind).eq(others())
                    && known.has(kind) == proposal.has(kind)
            };
            // At most one matches, and in an expanded list it is usually the last.
            match fewer.iter_mut().rfind(|known| same(known)) {
                Some(known) => known.transforms.extend(proposal.of(kind).cloned()),
                None => fewer.push(proposal),
            }
        }
        proposals = fewer;
    }
    for proposal in &mut proposals {
        proposal.transforms.sort_by_key(|transform| transform.kind);
        proposal.transforms.dedup();
    }
    proposals
}

/// Returns the CERTREQ data for a peer at this address: the SHA-1 hashes of the public keys of all CAs that may issue
/// its certificate (RFC 7296, 3.7).
//= IK-45
pub(super) fn trusted_ca_hashes(gateway: &Gateway, peer: IpAddr) -> Vec<u8> {
    let trusted = gateway.offers_for(peer).into_iter().flat_map(Connection::requested_cas);
    let hashes: BTreeSet<[u8; 20]> = trusted.map(|authority| sha1(&[&authority.spki])).collect();
    hashes.into_iter().take(limits::CERTREQ_CAS_MAX).flatten().collect()
}

/// The negotiated parameters of a Child SA.
pub(super) struct ChildChoice<'a> {
    pub policy: &'a Child,
    pub suite: EspSuite,
    /// The proposal for the response, still with the peer's SPI.
    pub answer: Proposal,
    pub local_ts: Vec<Selector>,
    pub remote_ts: Vec<Selector>,
}

/// The reason why no Child SA could be negotiated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChildMismatch {
    TrafficSelectors,
    Proposal,
}

/// Selects the first configured child whose selectors and proposals match the offer; with `Matching::Best`, the closest.
/// A child that carries the packet behind the request goes first.
/// `with_group` means that the exchange may carry a key exchange (CREATE_CHILD_SA). Dynamic selectors stand for
/// `service` and `peer`.
pub(super) fn child<'a>(
    connection: &'a Connection,
    offer: &Sa,
    ts_peer: &Ts,
    ts_ours: &Ts,
    (service, peer): (IpAddr, &[IpAddr]),
    with_group: bool,
) -> Result<ChildChoice<'a>, ChildMismatch> {
    let mut selectors_matched = false;
    let mut policies: Vec<&Child> = connection.children.iter().collect();
    if connection.criteria.matching == Matching::Best {
        policies.sort_by_cached_key(|policy| {
            let (local, remote) = (policy.local_selectors(&[service]), policy.remote_selectors(peer));
            Reverse(closeness(ts_ours, &local) + closeness(ts_peer, &remote))
        });
    } else if let Some((to, from)) = trigger(ts_ours).zip(trigger(ts_peer)) {
        policies.sort_by_cached_key(|policy| {
            let has = |allowed: &[Selector], host| allowed.iter().any(|it| it.intersect(host).is_some());
            !(has(&policy.local_selectors(&[service]), to) && has(&policy.remote_selectors(peer), from))
        });
    }
    for policy in policies {
        let (local, remote) = (policy.local_selectors(&[service]), policy.remote_selectors(peer));
        if !overlaps(ts_ours, &local) || !overlaps(ts_peer, &remote) {
            continue;
        }
        selectors_matched = true;
        if let Some((suite, answer)) = esp(&policy.esp, offer, with_group) {
            let (local_ts, remote_ts) = (narrow(ts_ours, &local), narrow(ts_peer, &remote));
            return Ok(ChildChoice { policy, suite, answer, local_ts, remote_ts });
        }
    }
    Err(if selectors_matched { ChildMismatch::Proposal } else { ChildMismatch::TrafficSelectors })
}

/// Returns the first selector if it is that of the packet which has caused the request (RFC 7296, 2.9).
fn trigger(requested: &Ts) -> Option<&Selector> {
    let (first, others) = requested.selectors.split_first()?;
    (first.start == first.end && others.iter().any(|it| it.covers(first))).then_some(first)
}

/// Rates how closely configured selectors fit the requested ones, with strongSwan's weights: an equal selector counts five
/// times as much as an overlap, and an earlier request counts more than a later one.
fn closeness(requested: &Ts, allowed: &[Selector]) -> usize {
    let points = |requested: &Selector| -> usize {
        let overlapping = allowed.iter().filter(|allowed| allowed.intersect(requested).is_some());
        overlapping.map(|allowed| if allowed == requested { 5 } else { 1 }).sum()
    };
    requested.selectors.iter().rev().zip(1usize..).map(|(selector, weight)| weight * points(selector)).sum()
}

/// Selects the suite for an ESP offer in our order of preference. Legacy suites come last.
//= IK-32
//= IK-38
//= IN-2
pub(super) fn esp(ours: &[EspProposal], offer: &Sa, with_group: bool) -> Option<(EspSuite, Proposal)> {
    let of_kind = |legacy| ours.iter().filter(move |suite| suite.is_legacy() == legacy);
    of_kind(false)
        .chain(of_kind(true))
        .find_map(|suite| offer.proposals.iter().find_map(|proposal| match_esp(proposal, suite, with_group)))
}

/// Returns true if `narrow` leaves a selector.
pub(super) fn overlaps(requested: &Ts, allowed: &[Selector]) -> bool {
    requested
        .selectors
        .iter()
        .any(|requested| allowed.iter().any(|allowed| requested.intersect(allowed).is_some()))
}

/// Narrows the requested selectors to the allowed ones, keeping the peer's order (RFC 7296, 2.9). It narrows them to
/// the first `SELECTOR_OVERLAPS_MAX` overlaps, because each is compared with the whole result.
//= IK-64
//= IK-66
pub(super) fn narrow(requested: &Ts, allowed: &[Selector]) -> Vec<Selector> {
    let (mut result, mut overlaps) = (Vec::<Selector>::new(), 0);
    for requested in &requested.selectors {
        // An allowed selector covers its own overlaps with the others.
        let allowed = if allowed.contains(requested) { std::slice::from_ref(requested) } else { allowed };
        for common in allowed.iter().filter_map(|allowed| requested.intersect(allowed)) {
            overlaps += 1;
            if overlaps > limits::SELECTOR_OVERLAPS_MAX {
                return result;
            }
            if result.len() < limits::SELECTORS_PER_SIDE && !result.iter().any(|known| known.covers(&common))
            {
                result.retain(|known| !common.covers(known));
                result.push(common);
            }
        }
    }
    result
}

//= IK-33
//= IK-37
fn match_ike(proposal: &Proposal, suite: &IkeProposal) -> Option<Proposal> {
    let mut answer = Selection::new(proposal, ProtocolId::IKE)?;
    answer.protection(suite.protection)?;
    answer.select(TransformType::PRF, |transform| transform.as_prf() == Some(suite.prf))?;
    answer.select(TransformType::KE, |transform| transform.as_group() == Some(suite.group))?;
    answer.additional(suite.additional)?;
    answer.finish(true)
}

fn match_esp(proposal: &Proposal, suite: &EspProposal, with_group: bool) -> Option<(EspSuite, Proposal)> {
    let mut answer = Selection::new(proposal, ProtocolId::ESP)?;
    answer.protection(suite.protection)?;
    //= ES-13
    let esn = match suite.esn {
        Some(esn) => esn,
        None => proposal.of(TransformType::SN).any(|transform| transform.as_esn() == Some(true)),
    };
    answer.select(TransformType::SN, |transform| transform.as_esn() == Some(esn))?;
    let group = if with_group { answer.group(suite)? } else { None };
    let additional = match (group, suite.group) {
        (None, _) => AdditionalKe::NONE,
        (Some(_), Some(_)) => answer.additional(suite.additional)?,
        (Some(_), None) => answer.any_additional(suite)?,
    };
    let answer = answer.finish(with_group)?;
    Some((EspSuite { protection: suite.protection, esn, group, additional }, answer))
}

/// A response proposal under construction: one transform of each type in the peer's proposal.
struct Selection<'a> {
    offer: &'a Proposal,
    taken: Vec<Transform>,
}

impl<'a> Selection<'a> {
    fn new(offer: &'a Proposal, protocol: ProtocolId) -> Option<Selection<'a>> {
        (offer.protocol == protocol).then_some(Selection { offer, taken: Vec::new() })
    }

    fn select(&mut self, kind: TransformType, fits: impl Fn(&Transform) -> bool) -> Option<()> {
        self.taken.push(self.offer.of(kind).find(|transform| fits(transform))?.clone());
        Some(())
    }

    //= IK-34
    //= IK-36
    fn protection(&mut self, protection: crypto::cipher::Protection) -> Option<()> {
        self.select(TransformType::ENCR, |transform| transform.as_cipher() == Some(protection.cipher()))?;
        match protection.integ() {
            Some(integ) => self.select(TransformType::INTEG, |transform| transform.as_integ() == Some(integ)),
            None if self.offer.has(TransformType::INTEG) => {
                self.select(TransformType::INTEG, Transform::is_none)
            }
            None => Some(()),
        }
    }

    /// Selects the PFS group: ours if offered, else NONE if offered, else (if the policy specifies no group) any
    /// supported group that does not make the suite a legacy one. The outer `None` means that the proposal is
    /// unacceptable.
    //= IK-70
    fn group(&mut self, suite: &EspProposal) -> Option<Option<Group>> {
        let wanted = suite.group;
        let acceptable = |group| accepts_group(suite, group);
        let offered = || self.offer.of(TransformType::KE);
        let ours = offered().find(|transform| wanted.is_some() && transform.as_group() == wanted);
        let chosen = ours.or_else(|| offered().find(|transform| transform.is_none())).or_else(|| {
            offered().find(|transform| wanted.is_none() && transform.as_group().is_some_and(acceptable))
        });
        match chosen {
            Some(transform) => {
                self.taken.push(transform.clone());
                Some(transform.as_group())
            }
            None => (!self.offer.has(TransformType::KE)).then_some(None),
        }
    }

    /// Selects exactly these additional key exchanges.
    //= KE-2
    fn additional(&mut self, wanted: AdditionalKe) -> Option<AdditionalKe> {
        for (number, group) in wanted.iter() {
            let kind = TransformType::of_additional(number);
            self.select(kind, |transform| transform.as_additional() == Some(group))?;
        }
        Some(wanted)
    }

    /// Selects, for each type, the peer's first choice that is NONE or a supported method that does not make the suite
    /// a legacy one.
    //= KE-2
    //= KE-3
    fn any_additional(&mut self, suite: &EspProposal) -> Option<AdditionalKe> {
        let mut chosen = AdditionalKe::NONE;
        for kind in (1..=AdditionalKe::MAX).map(TransformType::of_additional) {
            let with = |transform: &Transform| match transform.is_none() {
                true => Some(chosen),
                false => chosen.with(
                    kind.additional()?,
                    transform.as_additional().filter(|it| accepts_group(suite, *it))?,
                ),
            };
            let acceptable =
                |additional| suite.is_legacy() || !EspProposal { additional, ..*suite }.is_legacy();
            let fits = |transform: &&Transform| with(transform).is_some_and(acceptable);
            if let Some(transform) = self.offer.of(kind).find(fits) {
                chosen = with(transform)?;
                self.taken.push(transform.clone());
            }
        }
        Some(chosen)
    }

    /// Completes the proposal. Every remaining transform type must offer NONE. In IKE_AUTH, which has no key exchange,
    /// key exchange transforms are ignored.
    fn finish(mut self, with_group: bool) -> Option<Proposal> {
        for transform in &self.offer.transforms {
            let settled = self.taken.iter().any(|taken| taken.kind == transform.kind);
            let exchange = transform.kind == TransformType::KE || transform.kind.is_additional();
            if !settled && (with_group || !exchange) {
                self.select(transform.kind, Transform::is_none)?;
            }
        }
        Some(Proposal { transforms: self.taken, ..self.offer.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::samples::net;

    /// The merged offer allows exactly the configured suites.
    //= test IK-35
    #[test]
    fn merged_offer_is_short_and_equivalent() {
        use crate::policy::suites::{legacy_ike, modern_ike};
        for (suites, proposals) in [
            (modern_ike(), 4),
            ([legacy_ike(), modern_ike()].concat(), 7),
            (vec![modern_ike()[0], modern_ike()[7]], 2),
        ] {
            let offer = ike_offer(&suites);
            assert_eq!(offer.proposals.len(), proposals, "{offer:?}");
            let mut octets = Vec::new();
            offer.emit(&mut octets);
            assert!(octets.len() < 900, "{} octets", octets.len());
            let is_offered =
                |suite: &IkeProposal| offer.proposals.iter().any(|it| match_ike(it, suite).is_some());
            assert!(suites.iter().all(is_offered));
            let choices = |proposal: &Proposal| {
                let kinds = (TransformType::ENCR.0..=TransformType::ADDKE7.0).map(TransformType);
                kinds.map(|kind| proposal.of(kind).count().max(1)).product::<usize>()
            };
            assert_eq!(offer.proposals.iter().map(choices).sum::<usize>(), suites.len());
        }
    }

    //= test KE-2
    //= test KE-3
    #[test]
    fn additional_key_exchanges_follow_peer_preference() {
        use crypto::cipher::{Cipher, Protection};
        let suite = EspProposal::new(Protection::new(Cipher::AesGcm256, None).unwrap(), None, Some(false));
        let with = |number, group| Transform::additional(number, group);
        let odd = |number, id| Transform::new(TransformType::of_additional(number), id);
        let mlkem = AdditionalKe::first(Group::MlKem768);
        for (offered, taken) in [
            (vec![], Some(AdditionalKe::NONE)),
            (vec![with(1, Group::MlKem768)], Some(mlkem)),
            (vec![odd(1, 99), with(1, Group::MlKem768), with(1, Group::Ecp256), odd(1, 0)], Some(mlkem)),
            (vec![odd(1, 99), odd(1, 0)], Some(AdditionalKe::NONE)),
            (vec![odd(1, 99)], None),
            (vec![with(1, Group::MlKem768), with(2, Group::MlKem768)], None),
            (vec![with(1, Group::MlKem768), with(2, Group::MlKem768), odd(2, 0)], Some(mlkem)),
            (vec![with(1, Group::Modp1024)], None),
        ] {
            let group = Some(Group::Curve25519);
            let mut proposal = Proposal::esp(1, ChildSpi(256), &EspProposal { group, ..suite }, true);
            proposal.transforms.extend(offered);
            let offer = Sa::response(proposal);
            let agreed = esp(&[suite], &offer, true);
            assert_eq!(agreed.as_ref().map(|(suite, _)| suite.additional), taken, "{offer:?}");
            let answer = agreed.map(|(_, answer)| Sa::response(answer));
            assert!(answer.is_none_or(|answer| answer.matches_offer(&offer)), "{offer:?}");
            let (suite, answer) =
                esp(&[suite], &offer, false).expect("IKE_AUTH ignores key exchange transforms");
            assert!(suite.group.is_none() && suite.additional.is_none() && !answer.has_additional());
        }
    }

    /// Clients that were set up by hand, such as macOS, rekey without a key exchange.
    #[test]
    fn named_group_excludes_other_groups_but_not_an_offer_without_one() {
        use crypto::cipher::{Cipher, Protection};
        let suite =
            |group| EspProposal::new(Protection::new(Cipher::AesGcm256, None).unwrap(), group, Some(false));
        let ours = Some(Group::Ecp256);
        for (offered, expected) in [(ours, Some(ours)), (Some(Group::Ecp384), None), (None, Some(None))] {
            let offer = Sa::response(Proposal::esp(1, ChildSpi(256), &suite(offered), offered.is_some()));
            assert_eq!(esp(&[suite(ours)], &offer, true).map(|(agreed, _)| agreed.group), expected);
        }
    }

    //= test IK-64
    //= test IK-66
    #[test]
    fn selectors_are_narrowed_to_policy() {
        let allowed = [net("10.10.0.0/24"), net("10.20.0.0/16")];
        for (requested, result) in [
            (vec![net("0.0.0.0/0")], vec![net("10.10.0.0/24"), net("10.20.0.0/16")]),
            (vec![net("10.10.0.5/32"), net("0.0.0.0/0")], vec![net("10.10.0.0/24"), net("10.20.0.0/16")]),
            (vec![net("10.20.1.0/24")], vec![net("10.20.1.0/24")]),
            (vec![net("192.168.0.0/16")], vec![]),
            (vec![net("::/0")], vec![]),
        ] {
            assert_eq!(narrow(&Ts::new(requested.clone()), &allowed), result, "{requested:?}");
        }
    }
}
