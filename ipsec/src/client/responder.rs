//! Responds to the gateway's requests on an established IKE SA (RFC 7296, 1.3, 1.4, 2.8, 2.25).
//! A refusal changes nothing but the message ID window.
//!
//! | gateway request | outstanding local request | response |
//! |---|---|---|
//! | new Child SA | any | NO_ADDITIONAL_SAS: a client has only the Child SAs that it requested |
//! | Child SA rekey | its Delete, or an IKE rekey | TEMPORARY_FAILURE |
//! | Child SA rekey | its rekey | accept; the nonces resolve the collision |
//! | rekey of an unknown Child SA | any | CHILD_SA_NOT_FOUND |
//! | IKE rekey | a Child SA's rekey or Delete, the IKE SA's Delete | TEMPORARY_FAILURE |
//! | IKE rekey | IKE rekey | accept; the nonces resolve the collision |

use crypto::kex::Group;
use crypto::rng::Rng;

use crate::datagram::Datagram;
use crate::ike::keys::Nonces;
use crate::policy::Selector;
use crate::record::{SharedSecrets, Side};
use crate::types::{ChildSpi, Millis, Spi};
use crate::wire::{
    Delete, ExchangeType, GroupId, Header, Ke, Nonce, Notify, NotifyType, Payload, Payloads, Proposal,
    ProtocolId, Sa, TransformType, Ts,
};

use super::additional_ke::{NegotiatedSa, NewSa};
use super::sa::{IkePhase, Outstanding, Received, RequestState};
use super::{ChildPhase, Client, EndReason, Ignored, offer};

impl Client {
    /// Handles a message on an IKE SA: a response, a new request or a retransmitted request.
    pub(super) fn handle_protected(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), Ignored> {
        let at = self.sas.iter().position(|sa| {
            (sa.spi, sa.peer_spi, !sa.is_initiator)
                == (header.receiver_spi(), header.sender_spi(), header.initiator)
        });
        let at = at.ok_or(Ignored::UnknownSpi)?;
        let received =
            self.sas[at].receive(header, &datagram.octets, self.config.dialect.skips_message_ids)?;
        self.last_received = now;
        match received {
            Received::Fragment => {}
            Received::Repeated(reply) => self.out.datagrams.extend(datagram.replies(&reply)),
            Received::Response(outstanding, payloads) => {
                self.handle_response(at, outstanding, payloads, now, rng)
            }
            Received::Request(Ok(payloads)) => self.handle_request(at, header, datagram, &payloads, now, rng),
            Received::Request(Err(error)) => {
                let notify = error.notify().unwrap_or(Notify::bare(NotifyType::INVALID_SYNTAX));
                self.reply(at, header, datagram, Payloads::default().with(notify));
            }
        }
        Ok(())
    }

    fn handle_request(
        &mut self,
        at: usize,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        // The window size is one, so a new request confirms that the previous response arrived.
        self.confirm(self.sas[at].spi);
        let is_busy = self.config.dialect.refuses_while_busy && self.sas[at].outstanding.is_some();
        if is_busy && !payloads.deletes().any(|delete| *delete == Delete::Ike) {
            let header = Header { exchange: ExchangeType::INFORMATIONAL, ..*header };
            let refusal = Payloads::default().with(Notify::bare(NotifyType::TEMPORARY_FAILURE));
            return self.reply(at, &header, datagram, refusal);
        }
        if self.config.dialect.fails_on_rekey_ke
            && payloads.has_notify(NotifyType::REKEY_SA)
            && payloads.ke().is_some()
        {
            return self.finish(EndReason::BadResponse("a KE payload in a child rekey"));
        }
        match header.exchange {
            //= IK-83
            ExchangeType::INFORMATIONAL => {
                if self.sas[at].phase == IkePhase::Live {
                    self.follow_address_update(datagram.peer, payloads);
                }
                self.handle_informational(at, header, datagram, payloads);
                if let Some(to) = self.redirect_target(payloads, &[]).filter(|_| self.is_up()) {
                    self.follow_redirect(to, now, rng);
                }
            }
            ExchangeType::CREATE_CHILD_SA | ExchangeType::IKE_FOLLOWUP_KE => {
                let response = match header.exchange {
                    ExchangeType::CREATE_CHILD_SA => self.handle_create_child(at, payloads, now, rng),
                    _ => self.handle_follow_up_request(at, payloads, now, rng),
                };
                let response = response.unwrap_or_else(|notify| Payloads::default().with(notify));
                self.reply(at, header, datagram, response);
            }
            _ => {
                let notify = Notify::bare(NotifyType::INVALID_SYNTAX);
                self.reply(at, header, datagram, Payloads::default().with(notify));
            }
        }
    }

    //= IK-84
    //= IK-86
    fn handle_informational(&mut self, at: usize, header: &Header, datagram: &Datagram, payloads: &Payloads) {
        if payloads.deletes().any(|delete| *delete == Delete::Ike) {
            self.reply(at, header, datagram, Payloads::default());
            if self.end.is_some() {
                return;
            }
            let replaced = self.sas[at].phase == IkePhase::Replaced;
            let has_successor =
                self.sas.iter().enumerate().any(|(other, sa)| other != at && sa.phase == IkePhase::Live);
            if replaced || has_successor {
                self.retire(at);
            } else {
                self.finish(EndReason::GatewayDeleted);
            }
            return;
        }
        let mut ours = Vec::new();
        let spis: Vec<ChildSpi> = payloads
            .deletes()
            .filter_map(|delete| if let Delete::Esp(spis) = delete { Some(spis) } else { None })
            .flatten()
            .copied()
            .collect();
        for spi_out in spis {
            let Some(child) = self.children.iter().find(|child| child.spi_out == spi_out) else { continue };
            let spi_in = child.spi_in;
            //= IK-76
            if !self.is_deleting(spi_in) {
                ours.push(spi_in);
            }
            self.remove_child(spi_in);
        }
        let mut response =
            if ours.is_empty() { Payloads::default() } else { Payloads::default().with(Delete::Esp(ours)) };
        //= IK-103
        payloads.notify(NotifyType::COOKIE2).into_iter().for_each(|cookie| response.push(cookie.clone()));
        self.reply(at, header, datagram, response);
    }

    //= IK-69
    //= IK-76
    fn handle_create_child(
        &mut self,
        at: usize,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<Payloads, Notify> {
        let sa = payloads.sa().ok_or(Notify::bare(NotifyType::INVALID_SYNTAX))?;
        let is_ike_rekey = sa.proposals.iter().any(|proposal| proposal.protocol == ProtocolId::IKE);
        let state = self.sas[at].outstanding.as_ref().map(|outstanding| &outstanding.state);
        let clash = match state {
            Some(RequestState::DeleteIke) => true,
            Some(RequestState::RekeyIke(_)) => !is_ike_rekey,
            Some(RequestState::FollowUp(ours)) => is_ike_rekey || ours.pending.is_ike(),
            Some(RequestState::RekeyChild(_) | RequestState::DeleteChild(_)) => is_ike_rekey,
            _ => false,
        };
        if clash || self.sas[at].phase != IkePhase::Live {
            return Err(Notify::bare(NotifyType::TEMPORARY_FAILURE));
        }
        if is_ike_rekey {
            self.accept_ike_rekey(at, payloads, now, rng)
        } else if let Some(rekeyed) = payloads.notify(NotifyType::REKEY_SA) {
            self.accept_child_rekey(at, rekeyed, payloads, now, rng)
        } else {
            Err(Notify::bare(NotifyType::NO_ADDITIONAL_SAS))
        }
    }

    fn accept_child_rekey(
        &mut self,
        at: usize,
        rekeyed: &Notify,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<Payloads, Notify> {
        if let Some(refusal) = &self.config.dialect.refusal {
            return Err(refusal.clone());
        }
        let invalid = || Notify::bare(NotifyType::INVALID_SYNTAX);
        let spi_out = rekeyed.child_spi().ok_or_else(invalid)?;
        let not_found = Notify::about_child(NotifyType::CHILD_SA_NOT_FOUND, spi_out);
        let old = self.children.iter().find(|child| child.spi_out == spi_out).ok_or(not_found)?;
        let following = |state: &Outstanding| matches!(&state.state, RequestState::FollowUp(ours) if ours.replaces(old.spi_in));
        if old.phase == ChildPhase::Closing || self.sas[at].outstanding.as_ref().is_some_and(following) {
            return Err(Notify::bare(NotifyType::TEMPORARY_FAILURE));
        }
        let (offer, nonce_i) = payloads.sa().zip(payloads.nonce()).ok_or_else(invalid)?;
        let (ts_i, ts_r) = payloads.ts_i().zip(payloads.ts_r()).ok_or_else(invalid)?;
        let has_required_ke =
            |selected: &Proposal| selected.has(TransformType::KE) || !self.config.dialect.requires_pfs;
        let selected = offer::select_esp(&self.config.esp, offer).filter(has_required_ke);
        let selected = selected.ok_or(Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN))?;
        let known = offer::esp_suite(&Sa::response(selected.clone()));
        let (suite, new_spi_out) = known.ok_or(Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN))?;
        //= IK-68
        let local_ts: Vec<_> = intersect(&ts_r.selectors, &old.local_ts);
        let remote_ts: Vec<_> = intersect(&ts_i.selectors, &old.remote_ts);
        if local_ts.is_empty() || remote_ts.is_empty() {
            return Err(Notify::bare(NotifyType::TS_UNACCEPTABLE));
        }
        let old_spi_in = old.spi_in;
        let exchange = suite.group.map(|group| agree(group, payloads.ke(), rng)).transpose()?;
        let nonce_r = Nonce::random(rng);
        let spi_in = self.fresh_child_spi(rng);
        let nonces = Nonces { initiator: &nonce_i.0, responder: &nonce_r.0 };
        if let Some(Outstanding { state: RequestState::RekeyChild(ours), .. }) = &mut self.sas[at].outstanding
            && ours.old == old_spi_in
        {
            ours.collision = Some((nonces.lower().to_vec(), spi_in));
        }
        let (ke, shared) = exchange.unzip();
        let mut response = Payloads::default()
            .with(Sa::response(selected.with_spi(spi_in.0.to_be_bytes())))
            .with(nonce_r.clone());
        ke.into_iter().for_each(|ke| response.push(ke));
        response.push(Payload::TsI(Ts::new(remote_ts.clone())));
        response.push(Payload::TsR(Ts::new(local_ts.clone())));
        let (old, spi_out) = (old_spi_in, new_spi_out);
        let pending = NegotiatedSa {
            sa: NewSa::Child { old, spi_in, spi_out, suite, local_ts, remote_ts },
            nonce_i: nonce_i.0.clone(),
            nonce_r: nonce_r.0,
            secrets: SharedSecrets::of(shared.unwrap_or_default()),
            done: 0,
            side: Side::Peer,
            lost_collision: false,
        };
        self.continue_as_responder(at, pending, response, now, rng)
    }

    fn accept_ike_rekey(
        &mut self,
        at: usize,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<Payloads, Notify> {
        let invalid = || Notify::bare(NotifyType::INVALID_SYNTAX);
        let (offer, nonce_i) = payloads.sa().zip(payloads.nonce()).ok_or_else(invalid)?;
        let selected =
            offer::select_ike(&self.config.ike, offer).ok_or(Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN))?;
        let suite = offer::ike_suite(&Sa::response(selected.clone())).ok_or_else(invalid)?;
        let peer_spi = selected.ike_spi().ok_or_else(invalid)?;
        if !nonce_i.fits(suite.prf) {
            return Err(invalid());
        }
        let (ke, shared) = agree(suite.group, payloads.ke(), rng)?;
        let nonce_r = Nonce::random(rng);
        let spi = Spi(rng.u64().max(1));
        let nonces = Nonces { initiator: &nonce_i.0, responder: &nonce_r.0 };
        if let Some(Outstanding { state: RequestState::RekeyIke(ours), .. }) = &mut self.sas[at].outstanding {
            ours.collision = Some((nonces.lower().to_vec(), spi));
        }
        let pending = NegotiatedSa {
            sa: NewSa::Ike { spi, peer_spi, suite, collision: None },
            nonce_i: nonce_i.0.clone(),
            nonce_r: nonce_r.0.clone(),
            secrets: SharedSecrets::of(shared),
            done: 0,
            side: Side::Peer,
            lost_collision: false,
        };
        let selected = Sa::response(selected.with_spi(spi.0.to_be_bytes()));
        self.continue_as_responder(
            at,
            pending,
            Payloads::default().with(selected).with(nonce_r).with(ke),
            now,
            rng,
        )
    }

    fn reply(&mut self, at: usize, header: &Header, datagram: &Datagram, payloads: Payloads) {
        match self.sas[at].reply(header, payloads) {
            //= IK-12
            Some(octets) => self.out.datagrams.extend(datagram.replies(&octets)),
            None => self.finish(EndReason::BadResponse("IKE SA exhausted")),
        }
    }

    /// Returns whether a local Delete for this Child SA is outstanding.
    fn is_deleting(&self, spi_in: ChildSpi) -> bool {
        self.sas.iter().any(|sa| {
            matches!(&sa.outstanding, Some(Outstanding { state: RequestState::DeleteChild(spi), .. }) if *spi == spi_in)
        })
    }
}

fn intersect(offered: &[Selector], ours: &[Selector]) -> Vec<Selector> {
    offered.iter().flat_map(|offered| ours.iter().filter_map(|ours| offered.intersect(ours))).collect()
}

/// Responds to a key exchange, and returns the KE payload and the shared secret.
//= IK-70
fn agree(group: Group, ke: Option<&Ke>, rng: &mut dyn Rng) -> Result<(Ke, crypto::Secret), Notify> {
    let ke = ke.filter(|ke| ke.group.group() == Some(group));
    let ke = ke.ok_or(Notify::invalid_ke(GroupId::of(group)))?;
    let (public, shared) =
        group.respond(&ke.data, rng).map_err(|_| Notify::bare(NotifyType::INVALID_SYNTAX))?;
    Ok((Ke::new(group, public), shared))
}
