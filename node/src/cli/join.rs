//! `pontoon token create` and `pontoon join`: a node gets into a cluster.

use std::io::IsTerminal;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand, ValueEnum};

use super::{Context, duration};
use crate::api::{JoinProgress, Joined, TokenCreated, Vote, word};
use crate::cluster::replication::Lag;
use crate::control::Call;
use crate::error::{Exit, Fault};
use crate::output::{Format, Rows};

/// How often the progress of a join is looked at.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// How often progress is printed.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Without `--deadline`, how long a join may make no progress.
const STALLED_AFTER: Duration = Duration::from_secs(120);

/// The daemon answers a join only after the catch-up, so the call itself has no effective limit.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Debug, Subcommand)]
pub enum Token {
    /// Print one join token
    Create(TokenArgs),
}

#[derive(Debug, Args)]
pub struct TokenArgs {
    /// How long it is valid
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    pub ttl: Duration,
    /// How many nodes may use it
    #[arg(long, default_value_t = 1)]
    pub uses: u32,
    /// What a node becomes
    #[arg(long, value_enum, default_value_t = Role::Voter)]
    pub role: Role,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Role {
    Voter,
    Learner,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Any member, as HOST:PORT
    pub address: String,
    /// As `token create` printed it
    #[arg(long)]
    pub token: String,
    /// How long it may take until the node is a caught-up voter; afterwards it goes on by itself [default: until
    /// it makes no progress for 120s]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub deadline: Option<Duration>,
}

pub fn token(Token::Create(args): Token, context: &Context) -> Result<Exit, Fault> {
    let role = match args.role {
        Role::Voter => Vote::Voter,
        Role::Learner => Vote::Learner,
    };
    let ttl_ms = u64::try_from(args.ttl.as_millis()).unwrap_or(u64::MAX);
    let created: TokenCreated = context.call(Call::CreateToken { ttl_ms, uses: args.uses, role })?;
    // The token alone on stdout, for scripts.
    context.out.document(&created, |created| format!("{}\n", created.token), token_rows)?;
    if std::io::stderr().is_terminal() && !context.global.quiet && context.global.output == Format::Table {
        eprintln!("valid until {}; on the new node:", created.expires_at);
        eprintln!("  pontoon join {} --token {}", created.address, created.token);
    }
    Ok(Exit::Done)
}

pub fn join(args: JoinArgs, context: &Context) -> Result<Exit, Fault> {
    let for_people = context.global.output == Format::Table || std::io::stderr().is_terminal();
    let report = for_people && !context.global.quiet;
    let begun = Instant::now();
    let (mut advanced_at, mut reported_at, mut best) = (begun, begun, BestProgress::default());
    let mut client = context.client()?;
    let call = Call::Join { address: args.address, token: args.token };
    let (sender, answer) = mpsc::channel();
    std::thread::spawn(move || sender.send(client.call::<Joined>(call, UNLIMITED)));
    let mut joined = None;
    loop {
        match joined {
            None => joined = answer.recv_timeout(LOOK_AGAIN).ok().transpose()?,
            Some(_) => std::thread::sleep(LOOK_AGAIN),
        }
        // A daemon that cannot start its actors exits; its answer to the join has the reason.
        let reason = |fault| answer.recv_timeout(REPORT_EVERY).ok().and_then(Result::err).unwrap_or(fault);
        let progress: JoinProgress = context.call(Call::JoinProgress).map_err(reason)?;
        if let Some(joined) = joined.as_ref().filter(|_| progress.caught_up) {
            context.out.document(joined, joined_text, joined_rows)?;
            return Ok(Exit::Done);
        }
        if best.update(&progress) {
            advanced_at = Instant::now();
        }
        if report && reported_at.elapsed() >= REPORT_EVERY {
            eprintln!("this node {}", progress_text(&progress));
            reported_at = Instant::now();
        }
        let expired = match args.deadline {
            Some(deadline) => begun.elapsed() >= deadline,
            None => advanced_at.elapsed() >= STALLED_AFTER,
        };
        if expired {
            return Err(Fault::timed_out("this node has not caught up with the cluster yet")
                .why(format!("it {}; the daemon continues the join", progress_text(&progress)))
                .attempt("pontoon members")
                .attempt("the same command again, which waits on"));
        }
    }
}

/// The furthest that a join has come. A transfer that keeps restarting, or a learner that follows the log without being
/// promoted, makes no progress by this measure.
#[derive(Default)]
struct BestProgress {
    received_bytes: u64,
    behind: Option<u64>,
}

impl BestProgress {
    /// Returns whether `progress` is further than any before.
    fn update(&mut self, progress: &JoinProgress) -> bool {
        let before = (self.received_bytes, self.behind);
        self.received_bytes = self.received_bytes.max(progress.snapshot.map_or(0, |it| it.received_bytes));
        self.behind = self.behind.into_iter().chain(progress.behind).min();
        before != (self.received_bytes, self.behind)
    }
}

/// Completes a sentence whose subject is the node.
fn progress_text(progress: &JoinProgress) -> String {
    match (progress.snapshot, progress.behind) {
        (Some(snapshot), _) => Lag::Snapshot(snapshot).to_string(),
        (None, Some(0)) => "has the log and is waiting for its start and promotion to commit".to_owned(),
        (None, Some(entries)) => Lag::Behind(entries).to_string(),
        (None, None) => "is waiting for the leader".to_owned(),
    }
}

pub fn joined_text(joined: &Joined) -> String {
    let Joined { cluster, node, id, joined } = joined;
    match joined {
        true => format!(
            "{node} is a member of the cluster {cluster} (id {id}) and caught up\n\
             next:  pontoon members\nundo:  pontoon leave\n"
        ),
        false => format!("{node} is a member of the cluster {cluster} already (id {id})\n"),
    }
}

fn joined_rows(joined: &Joined) -> Rows {
    Rows::pairs(vec![
        ("cluster", joined.cluster.clone()),
        ("node", joined.node.clone()),
        ("id", joined.id.to_string()),
        ("joined", joined.joined.to_string()),
    ])
}

fn token_rows(created: &TokenCreated) -> Rows {
    Rows::pairs(vec![
        ("token", created.token.clone()),
        ("uses", created.uses.to_string()),
        ("role", word(&created.role)),
        ("expires_at", created.expires_at.clone()),
        ("address", created.address.clone()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::SnapshotProgress;

    #[test]
    fn only_a_new_best_extends_the_wait() {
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
}
