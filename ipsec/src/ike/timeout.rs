//! Timer-driven actions of an IKE SA: retransmission, timeout, rekeys and deletion. Liveness checks are in `dpd`.
//!
//! Each IKE SA does one thing at a time, closing first. Our request window is one, so an outstanding request blocks all
//! other requests (IK-16).

use std::cmp::Ordering;
use std::sync::Arc;

use crate::limits;
use crate::record::{ChildPhase, ChildRecord, CloseReason, IkeRecord, Phase, Step};
use crate::types::{ChildSpi, Spi};
use crate::wire::ExchangeType;

use super::exchange::{OutgoingRequest, down_event};
use super::informational::{delete_children, delete_ike, liveness_request};
use super::obsolete::short_check::ShortCheck;
use super::terminate::closing_steps;
use super::{
    Action, Cause, Context, Endpoint, Event, ExchangeResult, RekeyFailure, SaCommand, mobike, path_change,
};

impl Endpoint {
    pub(super) fn sa_timeout(&mut self, spi: Spi, ctx: &mut Context<'_>) -> Option<Action> {
        let Some(record) = ctx.view.record(spi) else {
            let waiting = self.sas.get_mut(&spi).and_then(|sa| sa.take_waiting());
            if waiting.is_none() {
                self.refresh(spi, ctx);
            }
            return waiting.map(|datagram| self.handle(&datagram, ctx));
        };
        self.continue_short_check(spi, ctx);
        let action = self
            .retire_loser(&record, ctx)
            .or_else(|| self.limit_tunnels(&record, ctx))
            .or_else(|| self.deferred_input(&record, ctx))
            .or_else(|| self.run_timers(&record, ctx));
        if action.is_none()
            && let Some(sa) = self.sas.get_mut(&spi)
        {
            sa.schedule(&record, ctx);
        }
        action
    }

    /// Handles a message or a move that had to wait. A peer can keep these coming, so they yield to a hard deadline.
    fn deferred_input(&mut self, record: &IkeRecord, ctx: &mut Context<'_>) -> Option<Action> {
        let sa = self.sas.get_mut(&record.spi)?;
        if sa.timers.hard_deadline(record.phase).is_some_and(|at| at <= ctx.now) {
            return None;
        }
        let Some(datagram) = sa.take_waiting() else {
            let ends = sa.moved.take()?;
            return self.peer_moved(record.spi, ends, ctx);
        };
        let action = self.handle(&datagram, ctx);
        // Another datagram may be queued.
        if let Some(sa) = self.sas.get_mut(&record.spi) {
            sa.wake();
        }
        Some(action)
    }

    fn run_timers(&mut self, record: &Arc<IkeRecord>, ctx: &mut Context<'_>) -> Option<Action> {
        if self.sas.get(&record.spi)?.timers.removal.is_some_and(|at| at <= ctx.now) {
            return self.remove_unanswered(record, ctx);
        }
        if record.outstanding.is_none() {
            return self.next_request(record, ctx);
        }
        self.close_while_outstanding(record, ctx)
            .or_else(|| self.set_session_end(record, ctx))
            .or_else(|| self.retransmit(record, ctx))
    }

    /// Executes a pending `SetSessionEnd`, which needs no request.
    fn set_session_end(&mut self, record: &Arc<IkeRecord>, ctx: &mut Context<'_>) -> Option<Action> {
        let timers =
            &mut self.sas.get_mut(&record.spi).filter(|_| record.phase == Phase::Established)?.timers;
        let position = timers.pending_session_end()?;
        let command = timers.commands.remove(position);
        self.execute(record, command, ctx)
    }

    /// Removes an IKE SA without the peer's response.
    fn remove_unanswered(&mut self, record: &IkeRecord, ctx: &mut Context<'_>) -> Option<Action> {
        self.sas.get_mut(&record.spi)?.busy = true;
        let why = match record.phase {
            Phase::Closing { why } => why,
            Phase::Replaced { .. } => CloseReason::Rekeyed,
            Phase::Connecting | Phase::Established => CloseReason::PeerSilent,
        };
        let (exchange, ended) = match record.phase {
            Phase::Connecting => {
                let failure = (Cause::PeerSilent.because("no response to IKE_AUTH"), None);
                (ExchangeType::IKE_AUTH, Some(self.start_failed(&record.connection, failure, ctx)))
            }
            // The tunnel continues on the new IKE SA. OpenIKED never answers the Delete of the old one.
            _ if why == CloseReason::Rekeyed => (ExchangeType::INFORMATIONAL, None),
            _ => (ExchangeType::INFORMATIONAL, Some(down_event(record, why))),
        };
        let mut events = vec![Event::Exchange { exchange, result: ExchangeResult::TimedOut }];
        events.extend(ended);
        Some(self.commit(record, vec![Step::Remove { why }], Vec::new(), events, ctx))
    }

    /// Retransmits the outstanding request with exponential backoff, and finally declares the peer dead (RFC 7296,
    /// 2.4).
    //= IK-14
    //= IK-18
    fn retransmit(&mut self, record: &Arc<IkeRecord>, ctx: &mut Context<'_>) -> Option<Action> {
        let sa = self.sas.get_mut(&record.spi)?;
        let timer = sa.timers.retransmit.as_mut()?;
        if timer.at > ctx.now {
            return None;
        }
        timer.tries += 1;
        //= IK-105
        let uses_mobike = record.mobility.is_some() && record.phase == Phase::Established;
        let is_short = sa.timers.short_check == Some(ShortCheck::Requested);
        let long_tries = if uses_mobike { limits::RETRANSMIT_TRIES_MOBIKE } else { limits::RETRANSMIT_TRIES };
        let tries = if is_short { limits::short_check::TRIES } else { long_tries + 1 };
        if timer.tries > tries {
            return self.remove_unanswered(record, ctx);
        }
        let wait_ms_max = if is_short { limits::short_check::WAIT_MS_MAX } else { u64::MAX };
        timer.wait_ms = wait_ms_max.min(timer.wait_ms * limits::RETRANSMIT_PERCENT / 100);
        // The longest wait ends with one more try, which reaches a peer that has returned during it.
        timer.at = ctx.now.after(match timer.tries.cmp(&long_tries) {
            Ordering::Less => timer.wait_ms,
            Ordering::Equal => timer.wait_ms.saturating_sub(limits::RETRANSMIT_LAST_MS),
            Ordering::Greater => limits::RETRANSMIT_LAST_MS,
        });
        let tries = timer.tries;
        sa.schedule(record, ctx);
        self.starts.retransmitted(record, tries, ctx);
        let mut datagrams = self.relocation.retransmissions(record, tries, ctx);
        datagrams.extend(
            sa.stray_request.iter().flat_map(|ends| path_change::retransmission_to(**ends, record, ctx)),
        );
        Some(Action::Send { datagrams, events: vec![Event::Retransmit { spi: record.spi, tries }] })
    }

    /// Starts the most urgent request that is due, if any.
    fn next_request(&mut self, record: &Arc<IkeRecord>, ctx: &mut Context<'_>) -> Option<Action> {
        let sa = self.sas.get_mut(&record.spi)?;
        let now = ctx.now;
        let passed = |deadline: Option<crate::types::Millis>| deadline.is_some_and(|at| at <= now);

        let close = match record.phase {
            Phase::Connecting => None,
            Phase::Closing { why } => (sa.timers.delete_at <= now).then_some(why),
            Phase::Replaced { .. } => passed(sa.timers.ike.leftover).then_some(CloseReason::Rekeyed),
            Phase::Established => {
                sa.timers.idle.sample(record, ctx);
                sa.timers.end_reason(now)
            }
        };
        if let Some(why) = close {
            return self.request_with(record, closing_steps(record, why), delete_ike(), ctx);
        }
        if record.phase != Phase::Established {
            sa.timers.commands.clear();
            return None;
        }
        //= KE-7
        if passed(sa.timers.follow_up) {
            sa.busy = true;
            return Some(self.commit(record, vec![Step::Await(None)], Vec::new(), Vec::new(), ctx));
        }
        if passed(sa.timers.routability) {
            return self.request_with(record, Vec::new(), mobike::routability_request(record, ctx), ctx);
        }
        if let Some(command) = (!sa.timers.commands.is_empty()).then(|| sa.timers.commands.remove(0)) {
            if let Some(action) = self.execute(record, command, ctx) {
                return Some(action);
            }
            self.sas.get_mut(&record.spi)?.wake();
            return None;
        }
        if passed(sa.timers.reauth) {
            return self.request_reauth(record, ctx);
        }
        let ending: Vec<(ChildSpi, CloseReason)> = record
            .children
            .iter()
            .filter_map(|child| {
                let lifetime = sa.timers.children.get(&child.spi_in)?;
                match child.phase {
                    ChildPhase::Closing { why } => Some((child.spi_in, why)),
                    ChildPhase::Replaced => {
                        let is_due = passed(lifetime.leftover) || passed(lifetime.expiry);
                        is_due.then_some((child.spi_in, CloseReason::Rekeyed))
                    }
                    ChildPhase::Live => {
                        passed(lifetime.expiry).then_some((child.spi_in, CloseReason::Expired))
                    }
                }
            })
            .collect();
        if !ending.is_empty() {
            return self
                .replace_expired(record, &ending, ctx)
                .or_else(|| self.close_children(record, &ending, ctx));
        }
        if passed(sa.timers.ike.rekey) {
            sa.timers.ike.rekey = None;
            return self.execute(record, SaCommand::RekeyIke(record.spi), ctx);
        }
        let stale = record.children.iter().find(|child| {
            child.phase == ChildPhase::Live
                && sa.timers.children.get(&child.spi_in).is_some_and(|lifetime| passed(lifetime.rekey))
        });
        if let Some(child) = stale {
            if let Some(lifetime) = sa.timers.children.get_mut(&child.spi_in) {
                lifetime.rekey = None;
            }
            return self.execute(record, SaCommand::RekeyChild(record.spi, child.spi_in), ctx);
        }
        self.check_liveness(record, ctx)
    }

    fn execute(
        &mut self,
        record: &Arc<IkeRecord>,
        command: SaCommand,
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let action = self.decide_command(record, command, ctx)?;
        if matches!(action, Action::Commit(_)) {
            self.sas.get_mut(&record.spi)?.in_flight = Some((command, record.revision));
        }
        Some(action)
    }

    fn decide_command(
        &mut self,
        record: &Arc<IkeRecord>,
        command: SaCommand,
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let creates_sa = matches!(
            command,
            SaCommand::RekeyIke(_) | SaCommand::RekeyChild(..) | SaCommand::CreateMissingChildren(_)
        );
        let is_provisional = self.is_provisional(record.spi);
        let sa = self.sas.get_mut(&record.spi)?;
        // With `follow_up`, the peer is in the additional key exchanges for an SA of its own.
        let must_wait = record.follow_up.is_some() || is_provisional || sa.login.is_exhausted(ctx.now);
        let is_full = !record.has_room_for_rekey(ctx.view.children_max());
        if creates_sa && must_wait || is_full && matches!(command, SaCommand::RekeyChild(..)) {
            sa.timers.postpone(command, ctx.now);
            return None;
        }
        match command {
            SaCommand::Terminate(_) => {
                self.request_with(record, closing_steps(record, CloseReason::Terminated), delete_ike(), ctx)
            }
            SaCommand::TerminateChild(_, spi_in) => {
                record.child(spi_in)?;
                self.close_children(record, &[(spi_in, CloseReason::Terminated)], ctx)
            }
            // The peer may already send on it, as on the redundant Child SA of a rekey collision.
            SaCommand::DeleteDuplicateChild(_, spi_in) => {
                record.child(spi_in)?;
                self.close_children(record, &[(spi_in, CloseReason::Rekeyed)], ctx)
            }
            SaCommand::RekeyIke(_) => {
                let Some(request) = self.ike_rekey_request(record, ctx) else {
                    return Some(cannot_rekey(record, None, ctx));
                };
                self.request_with(record, Vec::new(), request, ctx)
            }
            //= RA-13
            SaCommand::SetSessionEnd(_, until, coa) => {
                record.session.as_ref().filter(|session| coa.is_none_or(|coa| session.accepts(coa)))?;
                let mut steps = vec![Step::LimitSession(until)];
                steps.extend(coa.map(Step::RecordCoa));
                self.sas.get_mut(&record.spi)?.busy = true;
                Some(self.commit(record, steps, Vec::new(), Vec::new(), ctx))
            }
            SaCommand::CheckLiveness(_) => self.request_with(record, Vec::new(), liveness_request(), ctx),
            SaCommand::CreateMissingChildren(_) => {
                let request = self.missing_child_request(record, ctx)?;
                self.request_with(record, Vec::new(), request, ctx)
            }
            SaCommand::RekeyChild(_, spi_in) => {
                let old = record.child(spi_in).filter(|child| child.phase == ChildPhase::Live)?;
                let Some(request) = self.child_rekey_request(record, old, ctx) else {
                    return Some(cannot_rekey(record, Some(old), ctx));
                };
                self.request_with(record, Vec::new(), request, ctx)
            }
        }
    }

    fn close_children(
        &mut self,
        record: &Arc<IkeRecord>,
        ending: &[(ChildSpi, CloseReason)],
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let phase = |&(spi_in, why): &(ChildSpi, CloseReason)| Step::SetChildPhase {
            spi_in,
            phase: ChildPhase::Closing { why },
        };
        let steps = ending.iter().map(phase).collect();
        let request = delete_children(ending.iter().map(|(spi_in, _)| *spi_in).collect());
        self.request_with(record, steps, request, ctx)
    }

    /// Commits the request together with `steps`. The request is sent after the commit.
    pub(super) fn request_with(
        &mut self,
        record: &Arc<IkeRecord>,
        mut steps: Vec<Step>,
        request: OutgoingRequest,
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let (step, datagrams) = self.seal_request(record, request)?;
        steps.push(step);
        self.sas.get_mut(&record.spi)?.busy = true;
        Some(self.commit(record, steps, datagrams, Vec::new(), ctx))
    }
}

/// Reports a rekey that we cannot start.
fn cannot_rekey(record: &IkeRecord, child: Option<&ChildRecord>, ctx: &Context<'_>) -> Action {
    let events = vec![Event::rekey_failed(record, child, RekeyFailure::NoProposal, ctx.gateway)];
    Action::Send { datagrams: Vec::new(), events }
}
