//! `pontoon status`: a one-screen overview whose first line states how many more nodes may fail.

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, counted};
use node_api::{Handover, NodeState, NodeStatus, Severity, Status, headline, rows, table, variant_name};
use node_config::units::grouped;
use node_control::call;

use super::Context;

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Exit with code 8 if the node or cluster is degraded
    #[arg(long)]
    pub check: bool,
}

pub fn execute(args: &StatusArgs, context: &Context) -> Result<Exit, UserError> {
    let status = context.call(call::Status)?;
    context.out.document(&status, text, rows)?;
    Ok(if args.check && is_degraded(&status) { Exit::Degraded } else { Exit::Done })
}

/// Returns true if the node is not a member, has no quorum, or reports a warning or critical health code.
pub fn is_degraded(status: &Status) -> bool {
    status.cluster.is_none()
        || !status.quorum.has_quorum
        || status.health.iter().any(|health| health.severity != Severity::Info)
}

pub fn text(status: &Status) -> String {
    let mut text = headline(status);
    let Some(cluster) = &status.cluster else {
        text.push_str(match status.witness {
            true => "\n  try   ",
            false => "\n  try   pontoon init                      create a cluster with this node\n  or    ",
        });
        text.push_str("pontoon join ADDR --token TOKEN   join an existing cluster\n");
        return text + &health(status);
    };
    if status.quorum.voters == 0 {
        return text + "\n" + &health(status);
    }
    if status.lacks_quorum() {
        text.push_str(&no_quorum_advice(status));
    }
    let addresses: Vec<String> = status.service_addresses.iter().map(ToString::to_string).collect();
    let serves = if status.witness {
        "witness".to_owned()
    } else {
        format!("service address {}", addresses.join(", "))
    };
    text.push_str(&format!("      {serves}      cluster {cluster}\n\n"));
    text.push_str(&nodes(status).table());
    if !status.quorum.has_quorum || status.is_taken_out() {
        text.push_str(
            "  These counts are from the last entry that this node has applied, and may be outdated.\n",
        );
    }
    text.push_str(&format!("\n  leader     {}\n", status.leader.as_deref().unwrap_or("none")));
    if let Some(handover) = &status.last_handover {
        text.push_str(&format!("  handover   {}\n", handover_line(handover)));
    }
    text.extend(status.redirects.iter().map(|rule| format!("  redirect   {rule}\n")));
    text.push_str(&match status.config_revision {
        0 => "  config     none yet:  pontoon config apply gateway.toml\n".to_owned(),
        revision => format!("  config     revision {revision}\n"),
    });
    text + &health(status)
}

/// Lists the unreachable nodes and gives advice for a node without a quorum.
fn no_quorum_advice(status: &Status) -> String {
    let down = status.nodes.iter().filter(|node| node.state == NodeState::Down);
    let mut text: String = down.map(|node| format!("\n  {} is not responding", node.name)).collect();
    let others = status.quorum.voters - status.quorum.up;
    text.push_str(if others > status.quorum.voters / 2 {
        "\nThe other nodes serve the tunnels if they can reach each other. Repair the network, or start \
         them.\n"
    } else {
        "\nStart the nodes that are down; tunnels resume when a majority is back.\n"
    });
    text + "If the majority is lost for good, `pontoon recover` says what a recovery on this node would lose.\n"
}

fn nodes(status: &Status) -> Rows {
    let newest = status.nodes.iter().filter_map(|node| node.applied).max();
    let behind = |node: &NodeStatus| match (newest, node.applied) {
        (Some(newest), Some(applied)) if newest > applied => grouped(newest - applied),
        (Some(_), Some(_)) => "-".to_owned(),
        _ => "?".to_owned(),
    };
    table!(for node in &status.nodes =>
        "  node" = format!("{} {}", if node.name == status.node { '*' } else { ' ' }, node.name),
        "role" = variant_name(&node.role),
        "state" = variant_name(&node.state),
        "segments>" = if node.witness { "witness".to_owned() } else { node.segments.to_string() },
        "ike sas>" = grouped(node.ike_sas),
        "child sas>" = grouped(node.child_sas),
        "behind>" = behind(node),
    )
}

fn handover_line(handover: &Handover) -> String {
    let Handover { at, to, segments, cause, detect_ms, commit_ms, resume_ms, .. } = handover;
    let total = detect_ms + commit_ms + resume_ms;
    let receivers: Vec<&str> = handover.shares.iter().map(|share| share.node.as_str()).collect();
    let to = if receivers.is_empty() { to.clone() } else { receivers.join(", ") };
    let segments = counted((*segments).into(), "segment");
    format!(
        "{at}: {segments} to {to} ({cause}), {total:.0} ms = detect {detect_ms:.0} + commit {commit_ms:.0} + resume {resume_ms:.0}"
    )
}

fn health(status: &Status) -> String {
    if status.health.is_empty() {
        return "\nHealth: ok\n".to_owned();
    }
    let mut parts = Vec::new();
    for (severity, one, many) in [
        (Severity::Critical, "critical", "critical"),
        (Severity::Warning, "warning", "warnings"),
        (Severity::Info, "note", "notes"),
    ] {
        match status.health.iter().filter(|health| health.severity == severity).count() {
            0 => {}
            1 => parts.push(format!("1 {one}")),
            n => parts.push(format!("{n} {many}")),
        }
    }
    let width = status.health.iter().map(|health| health.code.len()).max().unwrap_or(0);
    let mut text = format!("\nHealth: {}\n", parts.join(", "));
    for health in &status.health {
        let mark = match health.severity {
            Severity::Critical => "!!",
            Severity::Warning => " !",
            Severity::Info => "  ",
        };
        text.push_str(&format!(" {mark} {:width$}  {}\n", health.code, health.text));
        text.push_str(&format!("    {:width$}  try: {}\n", "", health.fix));
    }
    text
}

fn rows(status: &Status) -> Rows {
    rows!(for it in &status.nodes => name, id, role, state, segments, ike_sas, child_sas, applied, digest)
}
