//! `pontoon demo --keep`: leaves the cluster running with its web console, and restarts the nodes that the user kills.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use node_api::error::UserError;
use node_config::units::grouped;
use tokio::time::{Instant, sleep_until};

use super::console_proxy::ConsoleProxy;
use super::gateway::{self, Gateway};
use super::protocol::{FromClient, ToClient};
use super::sandbox::{RUN_DIR, Sandbox};
use super::show::ProgressPrinter;
use super::{Processes, shell_word};

/// A killed node stays down for this long, so that the console and `pontoon status` show the cluster without it.
const RESTART_DELAY: Duration = Duration::from_secs(8);

/// Runs until interrupted. `killed` is the node that the demo itself has killed, if any.
pub(super) async fn run(
    show: &ProgressPrinter,
    processes: &mut Processes<'_>,
    sandbox: Sandbox,
    console: ConsoleProxy,
    killed: Option<&str>,
) -> Result<(), UserError> {
    if let Some(node) = killed {
        // The printed commands need every node's socket, and the next kill must leave a quorum.
        processes.gateway.restart(node).await?;
        processes.gateway.wait_ready().await?;
    }
    processes.client.send(&ToClient::AddVisitors { psk: processes.gateway.psk().to_owned() }).await?;
    // The restarted node has lost its charts, so it is the last choice.
    let mut machines: Vec<_> = processes.gateway.machines().collect();
    machines.sort_by_key(|machine| Some(machine.name()) == killed);
    let url = console.start(&machines.iter().filter_map(|machine| machine.pid()).collect::<Vec<_>>())?;
    show.print_notice(&instructions(&url, sandbox, processes.gateway))?;

    let delay = if machines.len() > 1 { RESTART_DELAY } else { Duration::ZERO };
    let mut restarts: VecDeque<(Instant, String)> = VecDeque::new();
    loop {
        let due = restarts.front().map(|(due, _)| *due);
        tokio::select! {
            name = processes.gateway.next_exit() => {
                let name = name?;
                show.print_line(&format!("{name} exited; it restarts in {} s", delay.as_secs()))?;
                restarts.push_back((Instant::now() + delay, name));
            }
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                if let Some((_, name)) = restarts.pop_front() {
                    processes.gateway.restart(&name).await?;
                    show.print_line(&format!("{name} is restarting: {}", pid_list(processes.gateway)))?;
                }
            }
            report = processes.client.recv_without_timeout() => if let FromClient::Resumed(part) = report?? {
                show.print_line(&format!(
                    "another process resumed the tunnel: {:.0} ms without a packet, epoch {}, sequence \
                     numbers from {}",
                    part.silence_ms, part.epoch, grouped(part.first.into())
                ))?;
            },
        }
    }
}

fn instructions(url: &str, sandbox: Sandbox, gateway: &Gateway) -> String {
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("pontoon"));
    format!(
        "\nRunning until Ctrl-C, now with more clients. Open the console in a browser:\n  {url}\n\
         In another terminal:\n  {nsenter} {program} --socket {RUN_DIR}/{first}.sock status\n  \
         also try `sas --long`, `segments`, `events -f` and `members`, with any node's socket\n  \
         kill -9 PID   kills a node, which is then restarted: {pids}",
        nsenter = sandbox.nsenter_prefix(std::process::id()),
        program = shell_word(program.as_os_str()),
        first = gateway::name(0),
        pids = pid_list(gateway),
    )
}

fn pid_list(gateway: &Gateway) -> String {
    let pids: Vec<String> = gateway.pids().iter().map(|(name, pid)| format!("{name} {pid}")).collect();
    pids.join(", ")
}
