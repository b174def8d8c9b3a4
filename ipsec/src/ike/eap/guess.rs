//! Applies the `throttle` to the EAP response that carries a password, or that starts a password method with RADIUS.
//!
//! A request beyond a limit is neither checked nor answered. The peer retransmits it, so the login goes on by itself if the
//! limit allows that before the half-open SA expires.

use crate::ike::diagnosis::{Cause, Failure};
use crate::ike::responder::half_open::HalfOpen;
use crate::ike::{Action, Context, DropReason};
use crate::policy::LoginName;
use crate::radius::methods;
use crate::rate::source_prefix;
use crate::throttle::Charge;
use crate::wire::EapType;

/// How the throttle has treated a half-open SA. It is not sent to other nodes, so a new owner charges again.
#[derive(Debug, Default)]
pub(in crate::ike) enum Guess {
    #[default]
    None,
    Delayed,
    Charged(EapType, Charge),
}

impl HalfOpen {
    /// Charges the attempt, once for each `method`. Returns the action for a request that has to wait.
    pub(super) fn delay_guess(
        &mut self,
        method: EapType,
        name: &LoginName,
        ctx: &Context<'_>,
    ) -> Option<Action> {
        if method == EapType::TLS || matches!(self.guess, Guess::Charged(charged, _) if charged == method) {
            return None;
        }
        let user = methods::looks_up_name(method).then(|| name.user());
        // Only IKE_SA_INIT has shown that the peer receives packets at its address. A later request could name any source.
        let peer = self.path.peer;
        match ctx.view.throttle()?.admit(user, source_prefix(peer.ip()), ctx.now) {
            Ok(charge) => {
                self.guess = Guess::Charged(method, charge);
                None
            }
            Err(_) if matches!(self.guess, Guess::Delayed) => Some(Action::Drop(DropReason::Throttled)),
            Err(why) => {
                self.guess = Guess::Delayed;
                let failure =
                    Failure::from(Cause::PasswordThrottled.because(why)).of(Some(name.id().clone()));
                Some(Action::Send {
                    datagrams: Vec::new(),
                    events: vec![self.describe(failure).abandoned(peer)],
                })
            }
        }
    }

    /// Refunds the attempt after `method` has succeeded. The failure of an earlier method still counts.
    pub(super) fn refund_guess(&mut self, method: EapType, ctx: &Context<'_>) {
        if let (Guess::Charged(charged, charge), Some(throttle)) =
            (std::mem::take(&mut self.guess), ctx.view.throttle())
            && charged == method
        {
            throttle.refund(charge, ctx.now);
        }
    }
}
