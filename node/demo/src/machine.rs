//! The subprocess that models a gateway machine: holds a network namespace, and starts and kills the node in it.
//!
//! The namespace outlives the node, as a host outlives a killed process. The kernel then refuses connections to the
//! node, so the other nodes detect the failure immediately.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use node_api::error::UserError;
use tokio::process::Child;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::net::{INSIDE_DEVICE, LINK_DEVICE, Net, NodeAddresses, OUTSIDE_DEVICE, set_sysctl};
use super::part::{self, Role};
use super::protocol::{FromMachine, ToMachine};
use super::server;

/// Environment variable that passes the path of `node.toml` to the node process.
const CONFIG: &str = "PONTOON_DEMO_CONFIG";

/// Sysctls of the namespace. Forwarding is on. Reverse path filtering would drop packets from the TUN device, and ICMP
/// redirects would route the client around the gateway. A device answers ARP only for its own addresses.
const SETTINGS: [(&str, &str); 7] = [
    ("net.ipv4.ip_forward", "1"),
    ("net.ipv4.conf.all.rp_filter", "0"),
    ("net.ipv4.conf.default.rp_filter", "0"),
    ("net.ipv4.conf.all.send_redirects", "0"),
    ("net.ipv4.conf.default.send_redirects", "0"),
    ("net.ipv4.conf.all.arp_ignore", "1"),
    ("net.ipv4.conf.all.arp_announce", "2"),
];

/// Runs the machine until the demo ends.
pub fn run() -> Result<(), UserError> {
    server::unshare_network()?;
    // A killed node leaves its exit helper to be reaped. If this fails, init does that.
    let _ = nix::sys::prctl::set_child_subreaper(true);
    server::block_on(serve())?;
    while nix::sys::wait::wait().is_ok() {}
    Ok(())
}

async fn serve() -> Result<(), UserError> {
    part::send_report(&FromMachine::Ready);
    let mut commands = spawn_command_reader();
    let mut node: Option<Child> = None;
    loop {
        let command = tokio::select! {
            command = commands.recv() => command,
            () = wait_for_exit(&mut node) => {
                node = None;
                part::send_report(&FromMachine::Ended);
                continue;
            }
        };
        match command.transpose()? {
            Some(ToMachine::Begin { place: index }) => {
                configure_network(NodeAddresses::of(index)).await?;
                part::send_report(&FromMachine::Cabled);
            }
            Some(ToMachine::Start { node_toml }) => {
                let started = spawn(&node_toml)?;
                part::send_report(&FromMachine::Started { pid: started.id().unwrap_or(0) });
                node = Some(started);
            }
            Some(ToMachine::Kill) => {
                if let Some(node) = &mut node {
                    node.start_kill()
                        .map_err(|error| UserError::failed("cannot kill the node").why(error))?;
                }
            }
            // The demo has ended.
            None => {
                if let Some(mut node) = node {
                    // Fails only if the node has already exited.
                    let _ = node.kill().await;
                }
                return Ok(());
            }
        }
    }
}

/// Returns a channel of the commands on stdin, which closes when the demo ends.
fn spawn_command_reader() -> UnboundedReceiver<Result<ToMachine, UserError>> {
    let (sender, commands) = unbounded_channel();
    std::thread::spawn(move || {
        while let Some(command) = part::next_command().transpose() {
            if sender.send(command).is_err() {
                return;
            }
        }
    });
    commands
}

/// Waits for the node to exit. Never completes if there is no node.
async fn wait_for_exit(node: &mut Option<Child>) {
    match node {
        Some(node) => _ = node.wait().await,
        None => std::future::pending().await,
    }
}

async fn configure_network(addresses: NodeAddresses) -> Result<(), UserError> {
    for (key, value) in SETTINGS {
        set_sysctl(key, value)?;
    }
    let NodeAddresses { outside, inside, link } = addresses;
    Net::configure(&[(OUTSIDE_DEVICE, outside), (INSIDE_DEVICE, inside), (LINK_DEVICE, link)]).await.map(drop)
}

fn spawn(node_toml: &Path) -> Result<Child, UserError> {
    let failed = |why: String| UserError::failed("cannot start the node").why(why);
    let dir =
        node_toml.parent().ok_or_else(|| failed("its configuration path has no parent directory".into()))?;
    let mut command = Role::Node.command("node", dir)?;
    command.env("PONTOON_LOG_RESERVE_MIB", "0");
    command.env(CONFIG, node_toml).env("NO_COLOR", "1").stdin(Stdio::null()).stdout(Stdio::null());
    command.spawn().map_err(|error| failed(error.to_string()))
}

/// Replaces this process with the daemon, using the normal command line.
pub fn exec_node() -> Result<(), UserError> {
    use std::os::unix::process::CommandExt as _;
    let config = std::env::var_os(CONFIG).map(PathBuf::from);
    let config = config.ok_or_else(|| UserError::failed(format!("{CONFIG} is not set")))?;
    let mut command = std::process::Command::new("/proc/self/exe");
    command.arg0("pontoon").args(["run", "--config"]).arg(config);
    Err(UserError::failed("cannot start the node").why(command.exec()))
}
