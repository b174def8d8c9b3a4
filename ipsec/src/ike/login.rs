//! Limits what one login can cause (I14). A login is an IKE SA and those that rekeys derive from it.
//!
//! | the login exceeds | effect |
//! |---|---|
//! | half its burst of commits or of work | a new NAT port is committed later, so that moves leave room for requests |
//! | its burst | the peer's requests are dropped |
//! | twice its burst | its responses are dropped and our rekeys wait, because the peer's packets can trigger them |
//! | `IKE_SAS_MAX` | the peer's rekeys of the IKE SA are refused |
//!
//! A refused change counts as a commit. Traffic stops at its deadlines regardless. The counts are not replicated, so they start again at a new owner.
//! If an identity may have only a few logins, a new one continues with the work of its earlier ones on this node.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::admission::selector_budget;
use crate::limits::login::{CLOSING_COMMIT_WEIGHT, COMMITS, REPORT_INTERVAL_MS, WORK_US};
use crate::rate::{Bucket, Rate};
use crate::record::{CloseReason, IkeRecord, Phase, Step};
use crate::types::{Millis, Spi};

use super::diagnosis::{Cause, Failure};
use super::idle::IdleTimer;
use super::obsolete::limit::logins_max;
use super::quotas::Debt;
use super::{Action, Context, DropReason, Endpoint};

/// An identity with more logins than this is shared by many devices, whose work must not add up. That many logins may
/// fill a core in any case.
const INHERITING_LOGINS_MAX: usize = 20;

/// The use of one login. Each of its IKE SAs holds one clone.
#[derive(Clone, Default)]
pub(super) struct Login(Arc<Mutex<Use>>);

#[derive(Default)]
struct Use {
    commits: Bucket,
    work: Bucket,
    next_report: Millis,
    debt: Option<Debt>,
}

/// The IKE SA that a pending change creates by a rekey, and the idle time that it continues.
pub(super) struct Successor {
    spi: Spi,
    idle: IdleTimer,
}

impl Login {
    /// Returns the use of a login that has just been committed.
    pub fn new(record: &IkeRecord, ctx: &Context<'_>) -> Login {
        let has_few_logins = logins_max(record, ctx).is_some_and(|max| max <= INHERITING_LOGINS_MAX);
        let quotas = ctx.view.quotas().filter(|_| has_few_logins);
        let debt = quotas.map(|quotas| Debt::of(&record.connection, &record.peer_id, quotas));
        let work = debt.as_ref().map(|debt| debt.outstanding(ctx.now)).unwrap_or_default();
        Login(Arc::new(Mutex::new(Use { commits: Bucket::default(), work, next_report: Millis(0), debt })))
    }

    pub fn ike_sas(&self) -> usize {
        Arc::strong_count(&self.0)
    }

    /// Returns the time from which the peer may cause another commit.
    pub fn room_at(&self) -> Millis {
        self.room_within(100)
    }

    /// Like `room_at`, for a new NAT port.
    pub fn room_to_move_at(&self) -> Millis {
        self.room_within(50)
    }

    /// Returns true if even our own rekeys must wait.
    pub fn is_exhausted(&self, now: Millis) -> bool {
        self.room_within(200) > now
    }

    /// Counts a commit, whose result is `record`.
    pub fn charge_commit(&self, record: &IkeRecord, now: Millis) {
        let is_closing = matches!(record.phase, Phase::Closing { why } if why != CloseReason::Rekeyed);
        self.lock().commits.charge(COMMITS, if is_closing { CLOSING_COMMIT_WEIGHT } else { 1 }, now);
    }

    pub fn charge_work(&self, work_us: u64, now: Millis) {
        let mut used = self.lock();
        used.work.charge(WORK_US, work_us, now);
        if let Some(debt) = &used.debt {
            debt.update(used.work, now);
        }
    }

    /// Drops a message for which there is no room. Now and then it reports the peer instead of counting the drop.
    pub fn refuse(&self, record: &IkeRecord, now: Millis) -> Action {
        let mut used = self.lock();
        if now < used.next_report {
            return Action::Drop(DropReason::RateLimit);
        }
        used.next_report = now.after(REPORT_INTERVAL_MS);
        let failure = Failure::from(Cause::RequestRate.because("the peer sends too many requests"));
        Action::Send {
            datagrams: Vec::new(),
            events: vec![failure.of_sa(record).abandoned(record.path.peer)],
        }
    }

    fn room_within(&self, percent_of_burst: u64) -> Millis {
        let scaled = |rate: Rate| Rate { burst: rate.burst * percent_of_burst / 100, ..rate };
        let used = self.lock();
        used.commits.room_at(scaled(COMMITS)).max(used.work.room_at(scaled(WORK_US)))
    }

    fn lock(&self) -> MutexGuard<'_, Use> {
        self.0.lock()
    }
}

impl Successor {
    /// Returns the IKE SA that `steps` create, if any.
    pub fn of(steps: &[Step], idle: IdleTimer) -> Option<Box<Successor>> {
        steps.iter().find_map(|step| match step {
            Step::AddIke(new) => Some(Box::new(Successor { spi: new.spi, idle })),
            _ => None,
        })
    }
}

impl Endpoint {
    /// Charges the work that a committed change causes in the routing tables of each node.
    pub(super) fn charge_routes(&self, spi: Spi, ctx: &Context<'_>) {
        if let Some((sa, record)) = self.sas.get(&spi).zip(ctx.view.record(spi))
            && let Some(connection) = ctx.gateway.connection(&record.connection)
        {
            sa.login.charge_work(selector_budget::routing_work_us(connection, &record), ctx.now);
        }
    }

    /// Adds the IKE SA that the committed change of `old` has created, if any, to the login of `old`.
    pub(super) fn continue_login(&mut self, old: Spi, ctx: &mut Context<'_>) {
        let Some(sa) = self.sas.get_mut(&old) else { return };
        let Some(successor) = sa.successor.take().filter(|it| ctx.view.record(it.spi).is_some()) else {
            return;
        };
        let login = sa.login.clone();
        self.refresh(successor.spi, ctx);
        if let Some((sa, record)) = self.sas.get_mut(&successor.spi).zip(ctx.view.record(successor.spi)) {
            sa.login = login;
            if let Some(connection) = ctx.gateway.connection(&record.connection) {
                sa.login.charge_work(selector_budget::inheriting_work_us(connection, &record), ctx.now);
            }
            sa.timers.idle.continue_from(successor.idle);
            sa.refresh(&record, ctx);
        }
    }
}
