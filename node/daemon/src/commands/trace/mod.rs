//! `pontoon trace`: the owner of a tunnel sends one probe, and explains how far it gets.
//!
//! ```text
//!   plan ─> watch: all gateways await the reply ─> inject ─> poll ─> explain ─> after an answer, try a large packet
//! ```

mod explain;
mod firewall;
mod plan;
mod transit;
mod unplanned;
mod watch;

use std::time::{Duration, Instant};

use ipsec::esp::DropReason;
use node_api::error::UserError;
use node_api::trace::{Cause, IS_SITE, Step, Trace, TraceRequest};
use node_control::config::blocking;
use node_control::{ControlResult, Handle, call};
use node_datapath::trace::{Probe, Reply};
use node_io::nftables::ruleset::host_addresses;
use plan::{Found, Plan};

use super::remote_owner;
use crate::cluster::method;
use crate::daemon::Daemon;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The wait for the probes that follow the first one.
const FURTHER_TIMEOUT: Duration = Duration::from_secs(1);

/// The most large probes, of which each can lower the MTU.
const SIZE_ATTEMPTS_MAX: usize = 5;

/// The most traces that the tunnels of one node have in `RATE_PERIOD`.
const TRACES_MAX: usize = 30;
const RATE_PERIOD: Duration = Duration::from_secs(60);

/// The step at which a trace ends.
#[derive(Debug)]
struct Failure {
    step: &'static str,
    cause: Cause,
    text: String,
    fix: String,
}

/// The steps that have succeeded.
#[derive(Default)]
struct Report(Trace);

impl Handle<call::Trace> for Daemon {
    async fn handle(&self, call::Trace(request): call::Trace) -> ControlResult<Trace> {
        self.trace(request, false, true).await
    }
}

impl Handle<call::TraceSite> for Daemon {
    async fn handle(&self, call::TraceSite(request): call::TraceSite) -> ControlResult<Trace> {
        self.trace(request, true, true).await
    }
}

impl Daemon {
    pub(super) async fn trace(
        &self,
        request: TraceRequest,
        admits_site: bool,
        may_forward: bool,
    ) -> ControlResult<Trace> {
        plan::check(&request)?;
        let (cluster, gateway, own) = (self.member()?, self.gateway.load().clone(), self.our_side());
        let (state, wanted) = (cluster.state(), request.clone());
        let found = blocking(move || plan::find(&wanted, &state, &gateway, &own)).await??;
        let Some(Found { record, plan, missing_child }) = found else {
            return Ok(Report::default().ending_in(plan::no_tunnel(&request, &self.gateway.load())));
        };
        if plan::is_site(&record) && !admits_site {
            return Err(UserError::usage(IS_SITE).hint("the call trace_site"));
        }
        if self.mailboxes.get(record.segment()).is_none() {
            let owner = remote_owner(&cluster.state(), record.segment(), cluster.node())?;
            let older =
                cluster.state().members().get(owner).filter(|it| !method::TRACE.is_known_to(it)).cloned();
            return match older {
                Some(member) => Err(UserError::failed(format!(
                    "{} serves this tunnel, and its release cannot trace",
                    member.name
                ))),
                None if !may_forward => {
                    Err(UserError::failed("the owner of the tunnel has just changed").hint("try again"))
                }
                None if admits_site => self.forward(owner, call::TraceSite(request)).await,
                None => self.forward(owner, call::Trace(request)).await,
            };
        }
        self.count_trace()?;
        let mut report = Report::default();
        report.pass("tunnel", self.describe_tunnel(&record, plan.as_ref().ok()));
        let failure = match plan {
            Ok(plan) => self.follow(&plan, &mut report).await?,
            Err(mut failure) => {
                if let Some(child) = missing_child {
                    self.add_refusal(&mut failure, &record, &child).await;
                }
                Some(failure)
            }
        };
        Ok(match failure {
            Some(failure) => report.ending_in(failure),
            None => report.0,
        })
    }

    fn count_trace(&self) -> ControlResult<()> {
        let mut recent = self.recent_traces.lock();
        recent.retain(|began| began.elapsed() < RATE_PERIOD);
        if recent.len() >= TRACES_MAX {
            let what =
                format!("{} has run {TRACES_MAX} traces within a minute; nothing was sent", self.config.name);
            return Err(UserError::failed(what).hint("try again later"));
        }
        recent.push(Instant::now());
        Ok(())
    }

    async fn follow(&self, plan: &Plan, report: &mut Report) -> ControlResult<Option<Failure>> {
        let seen = match self.send_probe(plan, plan.probe, 0, REPLY_TIMEOUT).await? {
            Ok(seen) => seen,
            Err(reason) => return Ok(Some(explain::dropped(plan, reason))),
        };
        report.pass("access", self.describe_access(plan).await);
        let failure = if plan.is_behind_peer {
            self.explain_outward(plan, &seen, report).await?
        } else {
            self.explain_inward(plan, &seen, report).await?
        };
        if let Some(mut failure) = failure {
            let is_inferred = seen.reply.is_none() || !plan.is_behind_peer && seen.departure.is_none();
            if is_inferred && !seen.blind.is_empty() {
                failure.text += &format!(" ({} did not take part)", seen.blind.join(", "));
            }
            if plan.is_behind_peer
                && let Some(peer) = self.other_peer(plan, &plan.probe.request(0)).await?
            {
                failure.fix = format!(
                    "real packets take the tunnel of {peer}, so trace that peer; for this one, {}",
                    failure.fix
                );
            }
            if seen.reply.is_none() && plan::INTERNET_HOSTS.contains(&plan.probe.source) {
                failure.fix = format!(
                    "{} is a placeholder, so repeat with a real host as --from; or {}",
                    plan.probe.source, failure.fix
                );
            }
            if !plan.is_behind_peer
                && plan.may_be_behind_peer
                && seen.reply.is_none()
                && failure.cause != Cause::NoRouteBack
            {
                failure.fix += &format!("; if the host is behind the peer, {}", plan::ROUTES_FIX);
            }
            return Ok(Some(failure));
        }
        report.0.replied = true;
        if let Some(failure) = self.check_way_back(plan, &seen).await? {
            return Ok(Some(failure));
        }
        self.try_large_packet(plan, seen.mtu, report).await
    }

    /// Needs a host that answers echo requests, and selectors and rules that admit them.
    async fn try_large_packet(
        &self,
        plan: &Plan,
        mut mtu: usize,
        report: &mut Report,
    ) -> ControlResult<Option<Failure>> {
        let echo = async |len| {
            let probe = Probe { ports: None, token: plan::new_token(), ..plan.probe };
            let seen: Result<_, DropReason> = self.send_probe(plan, probe, len, FURTHER_TIMEOUT).await?;
            ControlResult::Ok(seen.ok().and_then(|it| Some((it.reply?, it.mtu))))
        };
        // A second attempt with the same size tells it from chance.
        let mut failed = Vec::new();
        while failed.len() < SIZE_ATTEMPTS_MAX && failed.iter().filter(|it| **it == mtu).count() < 2 {
            let text = match echo(mtu).await?.map(|(reply, _)| reply) {
                Some(Reply::Answer) if plan.is_behind_peer => format!("{mtu} bytes pass too"),
                // A packet to the peer would count as its activity.
                Some(Reply::Answer) => format!(
                    "{mtu} bytes pass too between {} and the host; to test the way to the peer, trace {}",
                    self.config.name,
                    if plan::is_site(&plan.record) {
                        "a host behind it".to_owned()
                    } else {
                        plan.probe.source.to_string()
                    }
                ),
                Some(Reply::Error { from, kind, code }) if explain::is_too_big(from, kind, code) => {
                    format!("{from} reports that {mtu} bytes are too many, and senders adapt")
                }
                _ => {
                    // An ICMP error about the ESP packet may have lowered the tunnel's MTU.
                    let Some((Reply::Answer, learned)) = echo(0).await? else {
                        let why = "not tested, because echo requests are not admitted or not answered";
                        report.pass("size", why.to_owned());
                        return Ok(None);
                    };
                    failed.push(std::mem::replace(&mut mtu, learned));
                    continue;
                }
            };
            report.pass("size", text);
            return Ok(None);
        }
        Ok(Some(explain::small_packets_only(plan, mtu)))
    }

    fn our_side(&self) -> plan::Ours {
        let device = self.config.interfaces.as_ref().map(|it| it.inside.device.as_str());
        let mut sources = self.inside_addresses();
        sources.extend(
            host_addresses(|name| Some(name) == device)
                .into_iter()
                .flatten()
                .filter(|it| !plan::is_special(it)),
        );
        let tunnel_routes = self.tunnel_routes.get().map(|it| it.borrow().clone()).unwrap_or_default();
        plan::Ours { sources, tunnel_routes, directory: self.worker.directory().clone() }
    }

    fn inside_addresses(&self) -> Vec<std::net::IpAddr> {
        self.config.interfaces.iter().flat_map(|it| &it.inside.addresses).map(|it| it.ip).collect()
    }
}

impl Report {
    fn pass(&mut self, step: &str, text: String) {
        self.0.steps.push(Step { step: step.to_owned(), ok: true, text });
    }

    fn ending_in(mut self, Failure { step, cause, text, fix }: Failure) -> Trace {
        self.0.steps.push(Step { step: step.to_owned(), ok: false, text });
        Trace { cause: Some(cause), fix: Some(fix), ..self.0 }
    }
}
