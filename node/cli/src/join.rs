//! `pontoon token create` and `pontoon join`: add a node to a cluster.

use std::io::IsTerminal;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use node_api::error::{Exit, UserError};
use node_api::output::Format;
use node_api::{JoinProgress, Joined, TokenCreated, Vote, rows};
use node_control::call;
use node_daemon::cluster::replication::Lag;

use super::{Context, duration};

/// The default port of `advertise`.
pub const CLUSTER_PORT: u16 = 7400;

/// Interval for polling the progress of a join.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval for printing progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time without progress, if `--deadline` is not given.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The same for a node that has the log, while a link is blocked. Links that work are proven within a few round trips.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);

/// The daemon answers a join only after the catch-up, so the call itself has no effective limit.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Debug, Subcommand)]
pub enum Token {
    /// Create and print a join token
    Create(TokenArgs),
}

#[derive(Debug, Args)]
pub struct TokenArgs {
    /// Lifetime of the token
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    pub ttl: Duration,
    /// Number of nodes that may use the token
    #[arg(long, default_value_t = 1)]
    pub uses: u32,
    /// Role of the nodes that join with the token
    #[arg(long, value_enum, default_value_t = Vote::Voter)]
    pub role: Vote,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// The address of any member, as HOST or HOST:PORT; the default port is 7400
    pub address: String,
    /// The token printed by `token create`
    #[arg(long)]
    pub token: String,
    /// Time to wait for the node to catch up; afterwards the join continues in the background [default: until it makes
    /// no progress for 120s, or for 10s if only a blocked link remains]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub deadline: Option<Duration>,
}

pub fn token(Token::Create(args): Token, context: &Context) -> Result<Exit, UserError> {
    let ttl_ms = node_api::millis(args.ttl);
    let created = context
        .slow_call(call::CreateToken { ttl_ms, uses: args.uses, role: args.role }, crate::SECRET_TIMEOUT)?;
    // The token alone on stdout, for scripts.
    context.out.document(
        &created,
        |created| format!("{}\n", created.token),
        |it| rows!(it => token, uses, role, expires_at, address),
    )?;
    if !context.global.quiet {
        let TokenCreated { expires_at, address, token, .. } = &created;
        context.out.warn(&format!(
            "valid until {expires_at}; on the new node:\n  pontoon join {address} --token {token}"
        ));
    }
    Ok(Exit::Done)
}

/// Adds the default port to a host name or an IP address.
fn with_port(address: String) -> String {
    match address.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, CLUSTER_PORT).to_string(),
        Err(_) if address.contains(':') => address,
        Err(_) => format!("{address}:{CLUSTER_PORT}"),
    }
}

pub fn join(args: JoinArgs, context: &Context) -> Result<Exit, UserError> {
    let is_interactive = context.global.output == Format::Table || std::io::stderr().is_terminal();
    let report = is_interactive && !context.global.quiet;
    let started = Instant::now();
    let mut reported = String::new();
    let (mut advanced_at, mut reported_at, mut best) = (started, started, BestProgress::default());
    let mut client = context.client()?;
    let call = call::Join { address: with_port(args.address), token: args.token };
    let (sender, answer) = mpsc::channel();
    std::thread::spawn(move || sender.send(client.call(call, UNLIMITED)));
    let (mut joined, mut polled_at, mut blocked_for) = (None, started, Duration::ZERO);
    loop {
        match joined {
            None => joined = answer.recv_timeout(POLL_INTERVAL).ok().transpose()?,
            Some(_) => std::thread::sleep(POLL_INTERVAL),
        }
        // A daemon that cannot start its actors exits; its answer to the join has the reason.
        let reason = |error| answer.recv_timeout(REPORT_INTERVAL).ok().and_then(Result::err).unwrap_or(error);
        let progress = context.call(call::JoinProgress).map_err(reason)?;
        if let Some(joined) = joined.as_ref().filter(|_| progress.caught_up) {
            for warning in &joined.warnings {
                context.out.warn(&format!("warning: {warning}"));
            }
            return context.finish(joined, joined_text, |it| rows!(it => cluster, node, id, joined));
        }
        if best.update(&progress) {
            advanced_at = Instant::now();
        }
        // A lossy link seems to work now and then, so the times add up.
        let interval = std::mem::replace(&mut polled_at, Instant::now()).elapsed();
        if progress.blocked.is_some() && progress.behind == Some(0) {
            blocked_for += interval;
        }
        if report && reported_at.elapsed() >= REPORT_INTERVAL {
            let text = progress_text(&progress);
            if text != reported {
                eprintln!("this node {text}");
            }
            reported = text;
            reported_at = Instant::now();
        }
        let expired = match args.deadline {
            Some(deadline) => started.elapsed() >= deadline,
            None => advanced_at.elapsed() >= STALL_TIMEOUT || blocked_for >= BLOCKED_TIMEOUT,
        };
        if let Some(blocked) = progress.blocked.as_ref().filter(|_| expired) {
            return Err(UserError::timed_out("this node cannot complete its join")
                .why(blocked.clone())
                .hint("repair that link: it must carry TCP and UDP on the port of `advertise`; the daemon then continues")
                .hint("run the same command again to keep waiting"));
        }
        if expired {
            return Err(UserError::timed_out("this node has not caught up with the cluster yet")
                .why(format!("it {}; the daemon continues the join", progress_text(&progress)))
                .hint("pontoon members")
                .hint("run the same command again to keep waiting"));
        }
    }
}

/// The best progress of a join so far. A transfer that keeps restarting, or a learner that follows the log without
/// being promoted, makes no progress by this measure.
#[derive(Default)]
struct BestProgress {
    received_bytes: u64,
    behind: Option<u64>,
}

impl BestProgress {
    /// Returns true if `progress` exceeds all earlier progress.
    fn update(&mut self, progress: &JoinProgress) -> bool {
        let before = (self.received_bytes, self.behind);
        self.received_bytes = self.received_bytes.max(progress.snapshot.map_or(0, |it| it.received_bytes));
        self.behind = self.behind.into_iter().chain(progress.behind).min();
        before != (self.received_bytes, self.behind)
    }
}

/// Completes a sentence whose subject is the node.
fn progress_text(progress: &JoinProgress) -> String {
    if let Some(blocked) = &progress.blocked {
        return format!("is waiting for its links: {blocked}");
    }
    match (progress.snapshot, progress.behind) {
        (Some(snapshot), _) => Lag::Snapshot(snapshot).to_string(),
        (None, Some(0)) => "has the log and is waiting for its start and promotion to commit".to_owned(),
        (None, Some(entries)) => Lag::Behind(entries).to_string(),
        (None, None) => "is waiting for the leader".to_owned(),
    }
}

pub fn joined_text(joined: &Joined) -> String {
    let Joined { cluster, node, id, joined, .. } = joined;
    match joined {
        true => format!(
            "{node} is a member of the cluster {cluster} (id {id}) and caught up\n\
             next:  pontoon members\nundo:  pontoon leave\n"
        ),
        false => format!("{node} is already a member of the cluster {cluster} (id {id})\n"),
    }
}

#[cfg(test)]
mod tests {
    use node_api::SnapshotProgress;

    use super::*;

    #[test]
    fn only_new_progress_extends_deadline() {
        let mut best = BestProgress::default();
        for (behind, received, advanced) in [
            (None, None, false),
            (Some(900), None, true),
            (Some(950), Some(100), true),
            // The transfer has restarted.
            (Some(960), Some(50), false),
            (Some(970), Some(200), true),
            (Some(0), None, true),
            (Some(3), None, false),
            (Some(0), None, false),
        ] {
            let snapshot =
                received.map(|received_bytes| SnapshotProgress { received_bytes, total_bytes: None });
            let progress = JoinProgress { behind, snapshot, ..JoinProgress::default() };
            assert_eq!(best.update(&progress), advanced, "{progress:?}");
        }
    }

    #[test]
    fn address_gets_the_default_port() {
        for (typed, dialled) in [
            ("10.0.0.1", "10.0.0.1:7400"),
            ("edge-1", "edge-1:7400"),
            ("edge-1:99", "edge-1:99"),
            ("fd00::1", "[fd00::1]:7400"),
            ("[fd00::1]", "[fd00::1]:7400"),
            ("[fd00::1]:99", "[fd00::1]:99"),
        ] {
            assert_eq!(with_port(typed.to_owned()), dialled);
        }
    }
}
