//! `pontoon demo`: runs a gateway cluster, a client and a server on this machine, downloads a file through the tunnel,
//! and injects a failure during the download. Installs nothing, and needs no root where user namespaces are allowed.
//!
//! ```text
//!   demo ── user, mount and network namespace: the bridges
//!     ├──── edge-1, edge-2, ...: network namespace each ── node (`pontoon run`), can be killed separately
//!     ├──── client: network namespace, ipsec::client, TUN, HTTP client, packet recorder
//!     └──── server: network namespace, HTTP server
//! ```
//!
//! `sandbox` creates the namespaces, `net` the bridges and veth pairs, and `part` the subprocesses, which exchange
//! `protocol` messages. `gateway` administers the cluster. `machine`, `client` and `server` are the subprocesses' main
//! loops, supported by `ledger` and `transfer`. `show` prints progress and `results` checks the outcome. The
//! demo is also the smoke test of a release. With `--keep`, `keep` continues with `visitors` and `console_proxy`.

mod args;
pub mod bench;
mod client;
mod console_proxy;
mod gateway;
mod keep;
mod ledger;
mod machine;
mod net;
mod part;
mod protocol;
mod results;
mod sandbox;
mod server;
mod show;
mod transfer;
mod visitors;

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

pub use client::{CLIENT_ID, GATEWAY_ID, config as client_config};
use console_proxy::ConsoleProxy;
use crypto::rng::{OsRng, Rng};
use gateway::Gateway;
use net::Net;
use node_api::error::{Exit, UserError};
use node_api::output::Output;
use node_config::Timing;
use node_config::units::grouped;
use part::{Role, Subprocess};
use protocol::{FromClient, FromMachine, FromServer, ToClient, ToServer, Up};
use results::{Failure, Observations};
pub use results::{Gap, Summary};
use sandbox::Sandbox;
use show::ProgressPrinter;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub use self::args::{DemoArgs, Kill};

/// Default number of nodes: the smallest cluster that survives the loss of one.
const NODES: u8 = 3;

/// Download progress, in percent, at which the failure is injected. The server pauses at `HOLD_AT` percent until then,
/// so that the failure interrupts the download however small the file is.
const KILL_AT: u64 = 35;
const HOLD_AT: u64 = 75;

/// Runs the demo or, in one of its subprocesses, that process's role.
pub fn run(args: &DemoArgs, out: &Output) -> Result<(), UserError> {
    if let Some(role) = Role::of_this_process() {
        part::exit_with_parent()?;
        return match role {
            Role::Machine => machine::run().inspect_err(part::send_failure),
            Role::Node => machine::exec_node(),
            Role::Client => client::run().inspect_err(part::send_failure),
            Role::Server => server::run().inspect_err(part::send_failure),
        };
    }
    validate_args(args)?;
    let console = args.keep.then(ConsoleProxy::bind).transpose()?;
    let sandbox = sandbox::enter()?;
    let runtime = server::runtime()?;
    let result = runtime.block_on(run_and_clean_up(args, out, sandbox, console));
    // A call to a dead node may still be waiting for its timeout.
    runtime.shutdown_background();
    match result {
        // The reader closed stdout, which is not an error.
        Err(fault) if fault.exit == Exit::Done => Ok(()),
        result => result,
    }
}

/// Rejects node counts that cannot demonstrate the requested failure.
fn validate_args(args: &DemoArgs) -> Result<(), UserError> {
    match (args.nodes, args.drain) {
        (Some(2), _) => Err(UserError::usage("two nodes cannot survive a failure")
            .why("the remaining node would not have a quorum")
            .hint("pontoon demo --nodes 3")),
        (Some(1), true) => Err(UserError::usage("one node has no peer to drain to")
            .hint("pontoon demo --drain")
            .hint("pontoon demo --nodes 1   (the node is killed and restarted)")),
        _ => Ok(()),
    }
}

/// Runs the scenario, then tears down the environment whatever the outcome.
async fn run_and_clean_up(
    args: &DemoArgs,
    out: &Output,
    sandbox: Sandbox,
    console: Option<ConsoleProxy>,
) -> Result<(), UserError> {
    let mut interrupts = Interrupts::new()?;
    let mut env = DemoEnv::new()?;
    let result = tokio::select! {
        result = run_scenario(args, out, sandbox, console, &mut env) => result,
        () = interrupts.next() => Err(UserError::new(Exit::Interrupted, "interrupted; the demo has been cleaned up")),
    };
    env.tear_down().await;
    result
}

async fn run_scenario(
    args: &DemoArgs,
    out: &Output,
    sandbox: Sandbox,
    console: Option<ConsoleProxy>,
    env: &mut DemoEnv,
) -> Result<(), UserError> {
    let mut show = ProgressPrinter::new(out);
    let nodes = args.nodes.unwrap_or(NODES);
    show.print_line(&format!(
        "{} and one client in network namespaces on this machine; {}.",
        show::gateways(nodes),
        sandbox.description()
    ))?;
    // All processes share this machine. Under the `lan` profile, a node that waits 60 ms for a CPU loses its lease,
    // which would turn the drain into a failover. The duration of a planned move does not depend on the profile.
    let timing = if args.drain { Timing::CI } else { Timing::LAN };
    let (mut processes, up) = env.build(nodes, args.size, timing).await?;
    for node_info in processes.gateway.node_infos().await? {
        show.print_line(&show::node_line(&node_info))?;
    }
    let owner = processes.gateway.owner().await?;
    show.print_line(&format!(
        "  client up at {}: IKE_SA_INIT and IKE_AUTH in {:.0} ms, inner address {}, tunnel owned by {owner}",
        net::SERVICE,
        up.took_ms,
        up.inner,
    ))?;
    let evidence = download(args, nodes, &mut show, &mut processes, up).await?;
    let summary = results::evaluate(&evidence);
    let text = out.render(&summary, |summary| format!("\n{}", summary.text()), results::Summary::rows)?;
    show::print(out, &text)?;
    summary.outcome()?;
    if let Some(console) = console {
        let killed = match &evidence.failure {
            Failure::Killed { node, .. } => Some(node.as_str()),
            _ => None,
        };
        return keep::run(&show, &mut processes, sandbox, console, killed).await;
    }
    // The name that started this process also works if `pontoon` is not on PATH, as under `cargo demo`.
    let program = shell_word(&std::env::args_os().next().unwrap_or("pontoon".into()));
    show.print_line(&format!(
        "\nNext:  {program} demo --kill leader     {program} demo --drain     {program} demo --keep"
    ))?;
    show.print_line("Real:  pontoon setup  on the first machine, pontoon setup --join  on the others")
}

/// Runs the download and injects the failure partway through.
async fn download(
    args: &DemoArgs,
    nodes: u8,
    show: &mut ProgressPrinter,
    processes: &mut Processes<'_>,
    up: Up,
) -> Result<Observations, UserError> {
    let size = args.size;
    let mut planned = args.drain || args.kill != Kill::None;
    let mut failure = Failure::None;
    if !planned {
        processes.server.send(&ToServer::Release).await?;
    }
    show.start_download(size)?;
    processes.client.send(&ToClient::Download { bytes: size }).await?;
    let mut resumed = Vec::new();
    let done = loop {
        match processes.client.recv().await? {
            FromClient::Progress(arrived) => {
                show.progress(arrived);
                if planned && arrived >= percent_of(size, KILL_AT) {
                    planned = false;
                    failure = inject_failure(args, nodes, show, processes.gateway).await?;
                    processes.server.send(&ToServer::Release).await?;
                }
            }
            FromClient::Resumed(part) => {
                show.print_event(&format!(
                    "{} continues with the same keys: epoch {}, sequence numbers from {}",
                    processes.gateway.owner().await?,
                    part.epoch,
                    grouped(part.first.into())
                ))?;
                resumed.push(part);
            }
            FromClient::Done(done) => break done,
            FromClient::Ready | FromClient::Up(_) => {}
        }
    };
    show.progress(done.bytes);
    show.print_event(&format!("done, {:.0} Mbit/s", done.bytes as f64 * 8.0 / 1e6 / done.seconds))?;
    show.finish_download();
    let FromServer::Sent { sha256: sent_sha256 } = processes.server.recv().await? else {
        return Err(processes.server.unexpected_report());
    };
    processes.gateway.wait_ready().await?;
    let handover = match failure.causes() {
        [] => None,
        causes => processes.gateway.handover(&processes.gateway.owner().await?, causes).await?,
    };
    let (sas, digests) = (processes.gateway.sas().await?, processes.gateway.digests().await?);
    Ok(Observations { nodes, size, sent_sha256, failure, up, done, resumed, handover, sas, digests })
}

/// Kills or drains the node that the arguments select, and prints the action.
async fn inject_failure(
    args: &DemoArgs,
    nodes: u8,
    show: &mut ProgressPrinter,
    gateway: &mut Gateway,
) -> Result<Failure, UserError> {
    let (owner, leader) = (gateway.owner().await?, gateway.leader().await?);
    if args.drain {
        show.print_event(&format!("drain of {owner}, the owner of this tunnel"))?;
        gateway.drain(&owner).await?;
        return Ok(Failure::Drained { node: owner });
    }
    let (node, role) = match args.kill {
        Kill::Leader if leader == owner => (leader, "the leader, which also owns this tunnel"),
        Kill::Leader => (leader, "the leader; another node owns this tunnel"),
        Kill::Owner | Kill::None => (owner.clone(), "the owner of this tunnel"),
    };
    show.print_event(&format!("kill -9 of {node}, {role}"))?;
    gateway.kill(&node).await?;
    let owned = node == owner;
    if nodes > 1 {
        return Ok(Failure::Killed { node, owned });
    }
    show.print_event(&format!("{node} restarts from its data directory"))?;
    gateway.restart(&node).await?;
    Ok(Failure::Restarted { node })
}

/// Quotes `word` if a shell would split or expand it.
fn shell_word(word: &OsStr) -> String {
    let word = word.to_string_lossy();
    match word.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
        true => word.into_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

fn percent_of(size: u64, percent: u64) -> u64 {
    (u128::from(size) * u128::from(percent) / 100) as u64
}

/// The processes and files that must be cleaned up.
#[derive(Debug)]
struct DemoEnv {
    gateway: Option<Gateway>,
    client: Option<Subprocess>,
    server: Option<Subprocess>,
    /// Declared last, so that the files are removed after the processes are dropped.
    dir: DemoDir,
}

/// The demo's temporary directory, removed on drop.
#[derive(Debug)]
struct DemoDir(PathBuf);

impl Drop for DemoDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}

/// The subprocesses, once all have started.
struct Processes<'a> {
    gateway: &'a mut Gateway,
    client: &'a mut Subprocess,
    server: &'a mut Subprocess,
}

impl DemoEnv {
    fn new() -> Result<DemoEnv, UserError> {
        // The sandbox hides /run.
        let parent = std::env::temp_dir();
        let is_hidden = parent.canonicalize().is_ok_and(|it| it.starts_with("/run"));
        let dir = if is_hidden { Path::new("/tmp") } else { &parent }
            .join(format!("pontoon-demo-{}", std::process::id()));
        gateway::create_dir(&dir)?;
        Ok(DemoEnv { gateway: None, client: None, server: None, dir: DemoDir(dir) })
    }

    /// Starts the subprocesses, connects their networks, forms the cluster and waits for the client to connect.
    async fn build(
        &mut self,
        nodes: u8,
        size: u64,
        timing: Timing,
    ) -> Result<(Processes<'_>, Up), UserError> {
        let dir: &Path = &self.dir.0;
        let server = self.server.insert(Subprocess::start(Role::Server, "server", dir)?);
        let client = self.client.insert(Subprocess::start(Role::Client, "client", dir)?);
        let machines: Result<Vec<Subprocess>, UserError> =
            (0..nodes).map(|index| Subprocess::start(Role::Machine, &gateway::name(index), dir)).collect();
        let mut machines = machines?;
        server.expect(FromServer::Ready).await?;
        client.expect(FromClient::Ready).await?;
        for machine in &mut machines {
            machine.expect(FromMachine::Ready).await?;
        }
        let gateway = self.gateway.insert(Gateway::new(dir, machines, timing)?);
        create_links(client, server, gateway).await?;
        let (seed, hold) = (OsRng.u64(), percent_of(size, HOLD_AT));
        server.send(&ToServer::Begin { bytes: size, seed, hold }).await?;
        server.expect(FromServer::Listening).await?;
        gateway.form().await?;
        client.send(&ToClient::Begin { psk: gateway.psk().to_owned() }).await?;
        match client.recv().await? {
            FromClient::Up(up) => Ok((Processes { gateway, client, server }, up)),
            _ => Err(client.unexpected_report()),
        }
    }

    /// Stops all processes, in any state, and removes the files. The namespaces disappear with the processes.
    async fn tear_down(self) {
        for part in [self.client, self.server].into_iter().flatten() {
            part.stop().await;
        }
        if let Some(gateway) = self.gateway {
            gateway.stop().await;
        }
    }
}

/// Creates the bridges in this process's namespace, and veth pairs to all machines.
async fn create_links(client: &Subprocess, server: &Subprocess, gateway: &Gateway) -> Result<(), UserError> {
    let net = Net::open()?;
    for bridge in net::BRIDGES {
        net.add_bridge(bridge).await?;
    }
    let mut links = vec![(client, net::OUTSIDE_DEVICE), (server, net::INSIDE_DEVICE)];
    links.extend(gateway.machines().flat_map(|machine| net::BRIDGES.map(|bridge| (machine, bridge))));
    for (part, bridge) in links {
        let pid = part
            .pid()
            .ok_or_else(|| UserError::failed("a demo process exited immediately after starting"))?;
        net.add_veth(bridge, part.name(), pid).await?;
    }
    Ok(())
}

/// The signals that stop the demo.
struct Interrupts([Signal; 3]);

impl Interrupts {
    fn new() -> Result<Interrupts, UserError> {
        let listen =
            |kind| signal(kind).map_err(|error| UserError::failed("cannot listen for signals").why(error));
        Ok(Interrupts([
            listen(SignalKind::interrupt())?,
            listen(SignalKind::terminate())?,
            listen(SignalKind::hangup())?,
        ]))
    }

    async fn next(&mut self) {
        futures_util::future::select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsuitable_node_counts_are_rejected() {
        for (nodes, drain, refused) in [
            (None, false, None),
            (Some(1), false, None),
            (Some(3), true, None),
            (Some(2), false, Some("two nodes")),
            (Some(1), true, Some("one node")),
        ] {
            let args = DemoArgs { nodes, kill: Kill::Owner, drain, size: 1 << 20, keep: false };
            match (validate_args(&args), refused) {
                (Ok(()), None) => {}
                (Err(error), Some(name)) => {
                    assert!(error.what.contains(name), "{error}");
                    assert_eq!(error.exit, Exit::Usage);
                }
                (result, _) => panic!("{nodes:?} {drain}: {result:?}"),
            }
        }
    }

    #[test]
    fn printed_paths_are_quoted_for_the_shell() {
        assert_eq!(shell_word("target/debug/pontoon".as_ref()), "target/debug/pontoon");
        assert_eq!(shell_word("/anna's files/pontoon".as_ref()), r"'/anna'\''s files/pontoon'");
    }

    #[test]
    fn failure_interrupts_download_of_any_size() {
        for size in [1, 2, 100, 8 << 20, u64::MAX] {
            let (kill, hold) = (percent_of(size, KILL_AT), percent_of(size, HOLD_AT));
            assert!(kill <= hold && hold < size, "{size}");
        }
    }
}
