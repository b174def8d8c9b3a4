//! Holds back an IKE_AUTH message while the caller fetches the CRLs that its certificates name, so that a revoked
//! certificate is rejected at its first use.
//!
//! ```text
//!   IKE_AUTH ─ valid path, no current CRL ─> Action::AwaitCrls ~~~> caller ~~~> Endpoint::crls_settled ─> decision
//! ```
//!
//! Nothing changes while a message is held. If the segment moves, the new owner starts over at the next retransmission.

use std::collections::HashSet;

use crypto::certificate::{Certificate, MissingCrl};

use super::{Action, Context, DropReason, Endpoint, authentication};
use crate::datagram::Datagram;
use crate::limits::CRL_WAITS_MAX;
use crate::types::Spi;
use crate::wire::{AuthMethod, Header, Id, Payloads};

/// A held message, and the CRLs that it waits for.
pub struct CrlWait {
    pub missing: Vec<MissingCrl>,
    header: Header,
    datagram: Datagram,
    payloads: Payloads,
}

#[derive(Default)]
pub(super) struct CrlWaits {
    /// The SAs with a held message.
    held: HashSet<Spi>,
    /// Set while a held message is decided, so that it is not held again.
    resuming: bool,
}

/// A decrypted message.
pub(super) type Received<'a> = (&'a Header, &'a Datagram, &'a Payloads);

impl Endpoint {
    /// Like `await_crls`, for a message with a signature in AUTH. `id` is the sender's identity.
    pub(super) fn await_signer_crls(
        &mut self,
        id: Option<&Id>,
        message: Received<'_>,
        ctx: &Context<'_>,
    ) -> Option<Action> {
        let (discovery, (.., payloads)) = (ctx.gateway.crl_discovery.as_ref()?, message);
        payloads.auth().filter(|auth| auth.method != AuthMethod::SHARED_KEY)?;
        let sent = authentication::chain(payloads).ok()?;
        if !sent.is_empty() {
            return self.await_crls(std::iter::once(&sent[..]), message, ctx);
        }
        let id = id?.identity()?;
        let pinned = discovery.pinned.iter().filter(|it| id.is_named_by(it));
        self.await_crls(pinned.map(std::slice::from_ref), message, ctx)
    }

    /// Returns the action that holds the message back, or `None` if it can be decided now.
    pub(super) fn await_crls<'c>(
        &mut self,
        chains: impl Iterator<Item = &'c [Certificate]>,
        (header, datagram, payloads): Received<'_>,
        ctx: &Context<'_>,
    ) -> Option<Action> {
        let discovery = ctx.gateway.crl_discovery.as_ref().filter(|_| !self.crl_waits.resuming)?;
        let (spi, held) = (header.receiver_spi(), &mut self.crl_waits.held);
        if held.contains(&spi) {
            return Some(Action::Drop(DropReason::Busy));
        }
        let now_s = ctx.certificate_time().0 / 1_000;
        let missing =
            chains.flat_map(|it| discovery.authorities.missing_crls(it, authentication::PURPOSES, now_s));
        let missing: Vec<MissingCrl> = missing.collect();
        if missing.is_empty() {
            return None;
        }
        if held.len() >= CRL_WAITS_MAX {
            return Some(Action::Drop(DropReason::Overload));
        }
        held.insert(spi);
        let (header, datagram, payloads) = (*header, datagram.clone(), payloads.clone());
        Some(Action::AwaitCrls(Box::new(CrlWait { missing, header, datagram, payloads })))
    }

    /// Decides a held message with the CRLs that are in force now.
    pub fn crls_settled(&mut self, wait: CrlWait, ctx: &mut Context<'_>) -> Action {
        self.crl_waits.held.remove(&wait.header.receiver_spi());
        self.crl_waits.resuming = true;
        let action = self.decide_held(wait, ctx);
        self.crl_waits.resuming = false;
        action.unwrap_or_else(Action::Drop)
    }

    /// The SA may have ended or advanced while the message was held.
    fn decide_held(&mut self, wait: CrlWait, ctx: &mut Context<'_>) -> Result<Action, DropReason> {
        let CrlWait { header, datagram, payloads, .. } = wait;
        let spi = header.receiver_spi();
        if header.response {
            let record = ctx.view.record(spi).ok_or(DropReason::UnknownSpi)?;
            self.sas.get_mut(&spi).filter(|sa| !sa.busy).ok_or(DropReason::Busy)?;
            return self.decide_response(&record, &header, Some(&payloads), ctx);
        }
        let half_open = self.half_open.get(spi).ok_or(DropReason::UnknownSpi)?;
        if half_open.busy || half_open.progress.failed || half_open.progress.expected != header.message_id {
            return Err(DropReason::Window);
        }
        self.decide_auth(&header, &datagram, &payloads, ctx)
    }
}

impl std::fmt::Debug for CrlWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "CrlWait({}, {:?})", self.header.receiver_spi(), self.missing)
    }
}
