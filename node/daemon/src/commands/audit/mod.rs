//! Records administrative calls in the audit trail and in the log (docs/operate/api.md).
//!
//! ```text
//!   commit the record ──> check the token again ──> run the call ──> commit the outcome ──> reply
//!          └── not possible, and not required ──> `backlog` on disk <── not possible ──┘
//! ```
//!
//! The record precedes the call's entries in the Raft log, so a node that has the change has the record, whichever node
//! proposes the change and whatever fails. A forwarded call is recorded by the node that received it from the caller.

mod arguments;
mod details;
mod list;

use std::any::Any;
use std::time::Duration;

use crypto::rng::{OsRng, Rng as _};
use node_api::error::{Exit, UserError};
use node_api::output::cell;
use node_api::{ConfigApplied, variant_name};
use node_control::config::ConfigStore as _;
use node_control::https::invalid_token;
use node_control::{Audit, AuditArguments, BoxFuture, Caller, ControlResult, Privilege, Response, Row};
use raft::state::{AuditRecord, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::arguments::{argument, fit, printable};
use crate::audit::has_trail;
use crate::cluster::propose::propose_idempotent;
use crate::daemon::Daemon;
use crate::failover::judgement::Symptoms;

/// Time after which a record that may be committed later goes to the backlog.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a call waits for an overdue flush, which tells a slow disk from a stalled one.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a call waits for the backlog on a stalled disk. With the waits before and after, it is below the caller's 5 s.
const BACKLOG_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Bytes of an error that a record keeps.
const ERROR_LEN_MAX: usize = 256;

impl Daemon {
    /// Implements `Backend::audited`.
    pub(super) async fn run_audited(
        &self,
        caller: &Caller,
        row: &Row,
        arguments: Option<AuditArguments>,
        work: BoxFuture<'_, ControlResult<Response>>,
    ) -> ControlResult<Response> {
        let capture = (row.path() == "capture").then(|| format!("{caller} {arguments:?}"));
        let is_recorded = capture.as_ref().is_some_and(|capture| self.audit.is_recorded(capture));
        let has_token = caller.privilege() != Privilege::Local;
        let work = Box::pin(async {
            // Except for a viewer's calls, this follows a commit, so the state has every earlier revocation.
            if let Caller::Token { hash, .. } = caller {
                self.find_api_token(hash)?.ok_or_else(invalid_token)?;
            }
            work.await
        });
        let response = match arguments.filter(|_| !is_recorded) {
            Some(arguments) => {
                let must_commit = has_token || row.audit == Audit::Committed;
                self.run_recorded(self.new_record(caller, row, arguments), must_commit, work).await?
            }
            None if has_token && row.privilege > Privilege::Viewer => {
                self.catch_up().await?;
                work.await?
            }
            None => work.await?,
        };
        if let Some(capture) = capture {
            self.audit.on_poll(capture);
        }
        Ok(response)
    }

    async fn run_recorded(
        &self,
        mut record: AuditRecord,
        must_commit: bool,
        work: BoxFuture<'_, ControlResult<Response>>,
    ) -> ControlResult<Response> {
        if self.is_disk_stalled().await {
            let refusal = Err(self.with_stalled_disk(self.cannot_record(), &record));
            complete(&mut record, &refusal);
            log(&record);
            return refusal;
        }
        let committed = self.begin_record(&record, must_commit).await;
        let result = match &committed {
            Ok(_) => details::RUNNING.scope(record.clone(), work).await,
            Err(error) => Err(error.clone()),
        };
        // In an idle cluster, this call was the first write that met the stalled disk.
        let result = result.map_err(|error| match error.exit {
            Exit::NoQuorum | Exit::TimedOut if self.is_flush_overdue() => {
                self.with_stalled_disk(error, &record)
            }
            _ => error,
        });
        complete(&mut record, &result);
        log(&record);
        if committed != Ok(true) || !self.commit(&record).await {
            // The disk may have stalled during the call, and the caller must still get the result.
            let _ = timeout(COMMIT_TIMEOUT, self.add_to_backlog(record)).await;
        }
        result
    }

    /// Stores the record in a task that continues if the caller stops waiting.
    fn add_to_backlog(&self, record: AuditRecord) -> JoinHandle<()> {
        let backlog = self.audit.backlog.clone();
        tokio::spawn(async move { backlog.add(record).await })
    }

    /// Waits until the record is in the backlog, also on a slow disk, but not on one that has stalled.
    async fn store_in_backlog(&self, record: &AuditRecord) -> ControlResult<()> {
        let mut adding = self.add_to_backlog(record.clone());
        while timeout(BACKLOG_TIMEOUT, &mut adding).await.is_err() {
            if self.peer_monitor.judgement().own.any(Symptoms::DISK) {
                return Err(self.cannot_record().why(self.describe_stall()));
            }
        }
        Ok(())
    }

    fn cannot_record(&self) -> UserError {
        UserError::timed_out(format!("{} cannot record the command; nothing was changed", self.config.name))
    }

    fn describe_stall(&self) -> String {
        format!("{} cannot flush its log (a stalled disk or storage network)", self.config.name)
    }

    /// Returns whether this node is faulty, and a flush does not end in time. Both its proposals and the backlog would wait for that
    /// disk. A leader commits on the disks of the others, and a stall that all nodes share makes none faulty.
    async fn is_disk_stalled(&self) -> bool {
        let mut changes = self.peer_monitor.subscribe();
        let flushed = async { while self.is_flush_overdue() && changes.changed().await.is_ok() {} };
        timeout(FLUSH_TIMEOUT, flushed).await.is_err()
    }

    fn is_flush_overdue(&self) -> bool {
        let judgement = self.peer_monitor.judgement();
        judgement.own.any(Symptoms::STORAGE)
            && self.cluster().is_some_and(|it| judgement.faulty.contains_key(&it.node()))
    }

    fn with_stalled_disk(&self, error: UserError, record: &AuditRecord) -> UserError {
        let name = &self.config.name;
        let remedy = if record.call == "leave" {
            format!("pontoon members remove {name} --accept-risk node-is-up   (on another node)")
        } else {
            "run the command on another node".to_owned()
        };
        error.why(self.describe_stall()).hint(remedy)
    }

    /// Logs and stores a record before its change. Returns whether it is committed.
    async fn begin_record(&self, record: &AuditRecord, must_commit: bool) -> ControlResult<bool> {
        log(record);
        let Some(cluster) = self.cluster().filter(|cluster| must_commit && has_trail(cluster)) else {
            let is_committed = self.commit(record).await;
            if !is_committed {
                self.store_in_backlog(record).await?;
            }
            return Ok(is_committed);
        };
        match propose_idempotent(&cluster, Command::Audit(record.clone())).await {
            Err(error) if matches!(error.exit, Exit::TimedOut | Exit::NoQuorum) => {
                Err(UserError::no_quorum("no response from a majority; nothing was changed")
                    .why("the command did not run, because its audit record needs a majority")
                    .hint("pontoon status"))
            }
            result => result.map(|_| true),
        }
    }

    /// Returns whether the record was committed within `COMMIT_TIMEOUT`.
    async fn commit(&self, record: &AuditRecord) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        matches!(timeout(COMMIT_TIMEOUT, cluster.propose(Command::Audit(record.clone()))).await, Ok(Ok(_)))
    }

    fn new_record(&self, caller: &Caller, row: &Row, arguments: AuditArguments) -> AuditRecord {
        AuditRecord {
            at: self.clock.utc().0,
            id: OsRng.u64(),
            node: self.config.name.clone(),
            caller: caller.to_string(),
            by_operator: caller.privilege() < Privilege::Admin,
            address: if let Caller::Token { address, .. } = caller {
                Some(address.to_string())
            } else {
                None
            },
            call: row.path(),
            arguments: fit(&arguments),
            outcome: None,
            error: None,
        }
    }
}

fn complete(record: &mut AuditRecord, result: &ControlResult<Response>) {
    let error = result.as_ref().err();
    record.outcome = Some(variant_name(&error.map_or(Exit::Done, |error| error.exit)));
    record.error = error.map(|error| printable(&error.what, ERROR_LEN_MAX));
    if let Ok(response) = result
        && let Some(applied) = (&**response as &dyn Any).downcast_ref::<ConfigApplied>()
    {
        record.arguments.push(argument("new_revision", applied.revision.revision.to_string()));
    }
}

fn log(record: &AuditRecord) {
    let list::Document { id, node, caller, address, call, arguments, error, .. } =
        list::describe(record, false);
    let (arguments, outcome) = (cell(&arguments), record.outcome.as_deref().unwrap_or("started"));
    tracing::info!(target: "audit", id, node, caller, address, call, outcome, error, %arguments, "audit");
}
