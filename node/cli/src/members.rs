//! `pontoon members`: votes, Raft progress, state digests and leases, from this node's own state.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, Subcommand};
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, or_dash};
use node_api::{
    Member, MemberPath, MemberTiming, Members, Promoted, Removed, Vote, rows, table, variant_name,
};
use node_control::call;
use node_daemon::cluster::replication::Lag;

use super::{Context, duration, rotate};

/// Minimum timeout for a removal or a promotion.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Number of digest digits shown in the table.
const DIGEST_SHOWN: usize = 6;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct MembersArgs {
    #[command(subcommand)]
    command: Option<MembersCommand>,
}

#[derive(Debug, Subcommand)]
enum MembersCommand {
    /// Make a learner a voter
    Promote {
        /// Node name or id
        node: String,
    },
    /// Remove a node that is permanently gone
    Remove {
        /// Node name or id
        node: String,
        /// Proceed despite the named risk
        #[arg(long, value_name = "NAME")]
        accept_risk: Vec<String>,
        /// The node was stolen or broken into: also replace the cluster's keys, and make every peer authenticate again
        #[arg(long)]
        compromised: bool,
        /// Time to wait for the key rotation; afterwards it continues in the background
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration, requires = "compromised")]
        deadline: Duration,
    },
}

pub fn execute(args: MembersArgs, context: &Context) -> Result<Exit, UserError> {
    // The Raft membership change follows, which may require an election.
    let limit = context.timeout().max(CHANGE_TIMEOUT);
    match args.command {
        Some(MembersCommand::Promote { node }) => {
            let promoted = context.client()?.call(call::PromoteMember { node }, limit)?;
            context.finish(&promoted, promoted_text, |it| rows!(it => node, id, promoted, voters, spare))
        }
        Some(MembersCommand::Remove { node, accept_risk, compromised: true, deadline }) => rotate::execute(
            &rotate::RotateArgs { compromised: true, deadline },
            Some(node),
            accept_risk,
            context,
        ),
        Some(MembersCommand::Remove { node, accept_risk, .. }) => {
            let removed = context.client()?.call(call::RemoveMember { node, accept_risk }, limit)?;
            context.finish(&removed, removed_text, |it| rows!(it => node, id))
        }
        None => context.finish(&context.call(call::Members)?, text, rows),
    }
}

fn promoted_text(result: &Promoted) -> String {
    let Promoted { node, id, promoted, voters, spare } = result;
    let tolerated = match spare {
        0 => "no failure".to_owned(),
        1 => "one failure".to_owned(),
        spare => format!("{spare} failures"),
    };
    match promoted {
        true => {
            format!("{node} (id {id}) is now one of {voters} voters: the cluster tolerates {tolerated}\n")
        }
        false => format!("{node} is already a voter; nothing was done\n"),
    }
}

pub fn removed_text(removed: &Removed) -> String {
    let Removed { node, id } = removed;
    format!(
        "{node} (id {id}) is no longer a member; its certificate is no longer accepted\nundo:  join it \
         again, under a new id\n"
    )
}

pub fn text(members: &Members) -> String {
    let newest = members.members.iter().filter_map(|member| member.applied).max();
    let behind = |member: &Member| match (newest, member.applied) {
        (Some(newest), Some(applied)) if newest > applied => (newest - applied).to_string(),
        _ => "-".to_owned(),
    };
    let digest = |member: &Member| match (&member.digest, member.applied) {
        (Some(digest), Some(applied)) => {
            format!("{} @{applied}", digest.chars().take(DIGEST_SHOWN).collect::<String>())
        }
        _ => "-".to_owned(),
    };
    let table = table!(for it in &members.members =>
        "node" = it.name,
        "id>" = it.id,
        "address" = it.address,
        "state" = variant_name(&it.state),
        "vote" = variant_name(&it.vote),
        "raft" = variant_name(&it.role),
        "term>" = or_dash(&it.term),
        "committed>" = or_dash(&it.committed),
        "applied>" = or_dash(&it.applied),
        "behind>" = behind(it),
        "digest" = digest(it),
        "version" = or_dash(&it.version),
    );
    let notes: String = members.members.iter().filter_map(replication_note).collect();
    let witnesses = members.members.iter().filter(|member| member.witness);
    let witnesses: String = witnesses.map(|member| format!("{} is a witness\n", member.name)).collect();
    let paths: String = members.members.iter().filter_map(paths_note).collect();
    table.table() + &timing_table(members) + &witnesses + &paths + &notes + &summary(members)
}

/// Lists each member's lease, between empty lines.
fn timing_table(members: &Members) -> String {
    let timings: Vec<(&str, &MemberTiming)> =
        members.members.iter().filter_map(|it| Some((it.name.as_str(), it.timing.as_ref()?))).collect();
    if timings.is_empty() {
        return String::new();
    }
    let time = |ms: u64| if ms == 0 { "<1 ms".to_owned() } else { format!("{ms} ms") };
    let round_trips = |timing: &MemberTiming| {
        let each = timing.round_trips_ms.iter().map(|(name, ms)| format!("{name} {}", time(*ms)));
        each.collect::<Vec<_>>().join(", ")
    };
    let table = table!(for it in &timings =>
        "node" = it.0,
        "lease>" = time(it.1.lease_ms),
        "grown by" = or_dash(&it.1.grown_by),
        "takeover>" = time(it.1.takeover_ms),
        "longest pause>" = time(it.1.pause_ms),
        "round trips" = round_trips(it.1),
    );
    format!("\n{}\n", table.table())
}

/// Lists the addresses of a member that has several, with the state of each.
fn paths_note(member: &Member) -> Option<String> {
    let describe = |path: &MemberPath| match &path.down_for[..] {
        [] => path.address.clone(),
        members => format!("{} (DOWN for {})", path.address, members.join(", ")),
    };
    let paths: Vec<String> = member.paths.iter().map(describe).collect();
    (paths.len() > 1).then(|| format!("paths to {}: {}\n", member.name, paths.join(", ")))
}

fn replication_note(member: &Member) -> Option<String> {
    match member.snapshot {
        Some(snapshot) => Some(format!("{} {}\n", member.name, Lag::Snapshot(snapshot))),
        None => (member.replicating == Some(false)).then(|| format!("{} is not replicating\n", member.name)),
    }
}

/// Summarizes the quorum and digests. Digests are comparable only at the same applied index.
fn summary(members: &Members) -> String {
    let voters = members.members.iter().filter(|member| member.vote == Vote::Voter).count();
    if voters == 0 {
        return "the other members are not known until the cluster state has arrived\n".to_owned();
    }
    let states: BTreeSet<(u64, &str)> = members
        .members
        .iter()
        .filter_map(|member| Some((member.applied?, member.digest.as_deref()?)))
        .collect();
    let indexes: BTreeSet<u64> = states.iter().map(|(index, _)| *index).collect();
    let agreement = match (states.len() == indexes.len(), indexes.len()) {
        (false, _) => "DIGESTS DIFFER at the same index",
        (true, 0) => "no digest known",
        (true, _) => "digests agree",
    };
    let warning = if voters == 2 { "with 2 voters the cluster tolerates no failure\n" } else { "" };
    format!("{warning}quorum {} of {voters}; {agreement}\n", voters / 2 + 1)
}

fn rows(members: &Members) -> Rows {
    rows!(for it in &members.members =>
        name, id, address, state, vote, role, term, committed, applied, digest, version
    )
}
