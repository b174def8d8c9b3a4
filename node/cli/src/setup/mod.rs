//! `pontoon setup`: writes `node.toml` for this host, and on the first node a CA, the gateway's certificate and a first
//! `gateway.toml`. It can also configure the host's firewall and start the service.
//!
//! ```text
//!   flags ─┬─> plan ──> templates ──> checked ──> written ──> firewall, kernel settings, systemctl
//!   host ──┤
//!   questions
//! ```

mod firewall;
pub mod host;
mod plan;
pub mod questions;
mod report;
mod templates;
#[cfg(test)]
mod tests;

use std::io::BufRead;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{Args, ValueEnum};
use firewall::Firewall;
use host::Host;
use ipsec::policy::{Dialect, Network};
use node_api::CertificateKind;
use node_api::error::{Exit, UserError, describe_io_error};
use node_config::{GatewaySource, NodeConfig, rejection_error};
use node_daemon::daemon::steering_config;
use node_pki::directory::Directory;
use node_pki::{CA_DAYS, files};
use node_steering::requirements;
use plan::{Access, Plan, Typed};
use questions::Questions;
use report::{Action, File, Report};
use serde::Serialize;

use super::Context;
use super::pki::outputs::Outputs;
use super::pki::{default_ca_name, now_s};

/// The directory from which the systemd unit reads `node.toml`.
pub const DEFAULT_DIR: &str = "/etc/pontoon";
const GATEWAY_FLAGS: [&str; 6] = ["address", "public", "inside_address", "outside", "inside", "steering"];
const FIRST_NODE_FLAGS: [&str; 5] = ["full_tunnel", "public_name", "pool", "network", "dns"];

#[derive(Debug, Default, PartialEq, Args)]
pub struct SetupArgs {
    /// The address to which clients connect: an unused one for a cluster, or this host's own for a single node
    #[arg(long, value_name = "IP", value_parser = plan::service_address)]
    pub address: Option<Typed>,
    /// An unused address in the protected network, as its next hop to the clients; or none
    #[arg(long, value_name = "IP", value_parser = plan::optional_address)]
    pub inside_address: Option<Typed>,
    /// Prepare a further gateway of a cluster: write only node.toml
    #[arg(long, conflicts_with_all = FIRST_NODE_FLAGS)]
    pub join: bool,
    /// Prepare a witness: write only node.toml
    #[arg(long, conflicts_with_all = FIRST_NODE_FLAGS, conflicts_with_all = GATEWAY_FLAGS)]
    pub witness: bool,
    /// The name of this node [default: the host name]
    #[arg(long, value_parser = plan::node_name)]
    pub name: Option<String>,
    /// The device towards the clients [default: the one in the subnet of --address, or with the default route]
    #[arg(long, value_name = "DEVICE")]
    pub outside: Option<String>,
    /// The device towards the protected network [default: the one in the subnet of --inside-address, or the other one]
    #[arg(long, value_name = "DEVICE")]
    pub inside: Option<String>,
    /// Where other nodes reach this one [default: its address on the inside device, port 7400]
    #[arg(long, value_name = "IP[:PORT]", value_parser = plan::advertise)]
    pub advertise: Option<SocketAddr>,
    /// How packets reach the nodes [default: announce for an unused address on the link, or else external]
    #[arg(long, value_enum, value_name = "MODE")]
    pub steering: Option<Mode>,
    /// With --steering own behind a 1:1 NAT: the address at which clients reach this node
    #[arg(long, value_name = "IP")]
    pub public: Option<IpAddr>,
    /// The timing profile, the same on all nodes: wan for distant sites, ci for overloaded machines [default: lan]
    #[arg(long, value_name = "PROFILE", value_parser = ["lan", "wan", "ci"], hide_possible_values = true)]
    pub timing: Option<String>,
    /// The DNS name or public address that clients use, for the gateway's certificate [default: --address]
    #[arg(long, value_name = "NAME", value_parser = plan::public_name)]
    pub public_name: Option<String>,
    /// The network of the clients' addresses [default: a private /16 that overlaps no route; a /24 for --full-tunnel with a shared address]
    #[arg(long, value_name = "NETWORK", value_parser = plan::network)]
    pub pool: Option<Network>,
    /// A network that clients may reach; repeat for more [default: the subnets of the inside device]
    #[arg(long, value_parser = plan::network)]
    pub network: Vec<Network>,
    /// Send all traffic of the clients through the gateway, with source NAT
    #[arg(long, conflicts_with = "network")]
    pub full_tunnel: bool,
    /// A name server for the clients; repeat for more [default: those of this host that are in a --network]
    #[arg(long, value_name = "IP")]
    pub dns: Vec<IpAddr>,
    /// The directory for the files
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    pub dir: PathBuf,
    /// Replace files with other content, and keep them as FILE.old; a CA is never replaced
    #[arg(long)]
    pub force: bool,
    /// Set the required kernel settings, and enable and start the systemd unit
    #[arg(long)]
    pub start: bool,
    /// Do not ask whether to start the unit
    #[arg(long, conflicts_with = "start")]
    pub no_start: bool,
    /// Also configure the active firewalld or ufw; without other settings, do only that for the existing node.toml
    #[arg(long)]
    pub firewall: bool,
    /// Do not ask whether to configure the firewall
    #[arg(long, conflicts_with = "firewall")]
    pub no_firewall: bool,
    /// For the firewall: nodes outside the subnet of --advertise, as an address or a network; repeat for more
    #[arg(long, value_name = "NETWORK", value_parser = plan::network)]
    pub cluster_network: Vec<Network>,
}

impl SetupArgs {
    fn is_firewall_only(&self) -> bool {
        let (dir, cluster_network, no_start) =
            (self.dir.clone(), self.cluster_network.clone(), self.no_start);
        *self == SetupArgs { firewall: true, dir, cluster_network, no_start, ..SetupArgs::default() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    Announce,
    SharedMac,
    External,
    Own,
}

pub fn execute(args: &SetupArgs, context: &Context) -> Result<Exit, UserError> {
    let is_default_dir = args.dir == Path::new(DEFAULT_DIR);
    if args.start && !is_default_dir {
        return Err(UserError::usage(format!(
            "--start needs the files in {DEFAULT_DIR}, where the unit reads them"
        )));
    }
    let host = Host::inspect()?;
    let node_toml = args.dir.join("node.toml");
    if args.is_firewall_only() && files::exists(&node_toml) {
        let (config, report) = super::run::read(&node_toml)?;
        let config = config.ok_or_else(|| {
            UserError::usage(format!("{}: {}", report.name, report.summary()))
                .hint(format!("pontoon check {}", report.name))
        })?;
        let mut firewall = Firewall::plan(&config, &host, &args.cluster_network)?;
        firewall.configure()?;
        return context.finish(&firewall, Firewall::text, Firewall::rows);
    }
    let has_terminal = context.has_terminal();
    let mut stdin = std::io::stdin().lock();
    let mut ask = Questions::new(has_terminal.then_some(&mut stdin as &mut dyn BufRead));
    let plan = plan::plan(args, &host, &mut ask)?;
    let may_ask = is_default_dir && !args.no_start && Path::new("/run/systemd/system").exists();
    let question = "Set the required kernel settings, and enable and start the pontoon service? (--start)";
    let start = args.start || may_ask && ask.confirm(question)?.unwrap_or(false);

    let mut firewall = Firewall::plan(&node_config(&plan, &args.dir)?, &host, &args.cluster_network)?;
    let configure = match firewall.question() {
        Some(question) if !args.firewall && !args.no_firewall => ask.confirm(&question)?.unwrap_or(false),
        _ => args.firewall,
    };

    let (config, files) = write(&plan, &args.dir, args.force)?;
    if configure {
        firewall.configure()?;
    }
    let mut kernel_settings = Vec::new();
    if start {
        let failed =
            |why: String| UserError::failed("the files are written, but the service is not running").why(why);
        if let Some(steering) = steering_config(&config) {
            kernel_settings = requirements::correct_sysctls(&steering).map_err(failed)?;
        }
        start_unit().map_err(|why| failed(why).hint("pontoon doctor").hint("journalctl -u pontoon -n 20"))?;
    }
    let report = Report::new(
        &plan,
        &host,
        (&config, args.dir.as_path()),
        files,
        start.then_some(kernel_settings),
        firewall,
    );
    context.finish(&report, Report::text, Report::rows)
}

fn node_config(plan: &Plan, dir: &Path) -> Result<NodeConfig, UserError> {
    let (config, report) = NodeConfig::parse("node.toml", &templates::node_toml(plan), dir);
    config.ok_or_else(|| UserError::usage("the settings are invalid").why(report.render(false)))
}

/// Checks and writes the files of `plan`.
fn write(plan: &Plan, dir: &Path, force: bool) -> Result<(NodeConfig, Vec<File>), UserError> {
    let (node, config) = (templates::node_toml(plan), node_config(plan, dir)?);
    let gateway = plan.access.as_ref().map(templates::gateway_toml);
    let mut texts = vec![(dir.join("node.toml"), node)];
    texts.extend(gateway.clone().map(|text| (dir.join("gateway.toml"), text)));
    let action = |(path, text): &(PathBuf, String)| match std::fs::read(path) {
        Ok(found) if found == text.as_bytes() => Action::Kept,
        _ if files::exists(path) => Action::Replaced,
        _ => Action::Created,
    };
    let differing: Vec<String> = texts
        .iter()
        .filter(|it| action(it) == Action::Replaced)
        .map(|(path, _)| path.display().to_string())
        .collect();
    if !differing.is_empty() && !force {
        return Err(UserError::failed(format!(
            "other content is in {}; nothing was written",
            differing.join(" and ")
        ))
        .hint("add --force, which keeps each as FILE.old")
        .hint("name another directory with --dir"));
    }
    std::fs::create_dir_all(dir)
        .map_err(|error| files::write_error(dir, &error).hint("sudo pontoon setup"))?;
    let mut written = Vec::new();
    if let Some((access, toml)) = plan.access.as_ref().zip(gateway) {
        written.extend(certificates(plan, access, &dir.join("pki"))?);
        let mut source = GatewaySource { toml, ..GatewaySource::default() }.with_dialect(Dialect::LATEST);
        if let (None, diagnostics) = source.complete(dir) {
            let why = rejection_error(&diagnostics).why.unwrap_or_default();
            return Err(
                UserError::usage("gateway.toml would have errors, so no configuration was written").why(why)
            );
        }
    }
    for entry @ (path, text) in &texts {
        let action = action(entry);
        if action == Action::Replaced {
            keep_as_old(path)?;
        }
        if action != Action::Kept {
            files::write(path, text.as_bytes(), files::PUBLIC)?;
        }
        written.push(File { path: path.display().to_string(), action });
    }
    Ok((config, written))
}

/// Renames a file to the first free name of FILE.old, FILE.old.old and so on.
fn keep_as_old(path: &Path) -> Result<(), UserError> {
    let mut old = path.with_added_extension("old");
    while files::exists(&old) {
        old.add_extension("old");
    }
    std::fs::rename(path, &old).map_err(|error| files::write_error(&old, &error))
}

/// Creates the CA and the gateway's certificate in `dir`, unless they exist.
fn certificates(plan: &Plan, access: &Access, dir: &Path) -> Result<[File; 2], UserError> {
    use node_pki::directory::{CERTIFICATE, KEY, RECORDS};
    // An interrupted run can leave a file without those that are written after it.
    let [own_pem, own_key] = ["pem", "key"].map(|extension| format!("{}.{extension}", access.public_name));
    for (first, later) in [(KEY, &[CERTIFICATE, RECORDS][..]), (&own_pem, &[own_key.as_str()])] {
        if files::exists(&dir.join(first)) && !later.iter().any(|name| files::exists(&dir.join(name))) {
            keep_as_old(&dir.join(first))?;
        }
    }
    let file = |name: &str| {
        let path = dir.join(name);
        let action = if files::exists(&path) { Action::Kept } else { Action::Created };
        File { path: path.display().to_string(), action }
    };
    let (ca, own) = (file(CERTIFICATE), file(&own_pem));
    let mut directory = match Directory::has_ca(dir) {
        true => Directory::open(dir)?,
        false => Directory::create(dir, &default_ca_name(), CA_DAYS, now_s())?,
    };
    if own.action == Action::Created {
        let mut request = node_pki::request(&access.public_name, CertificateKind::Gateway);
        let address =
            plan.sides.as_ref().and_then(|[outside, _]| outside.address).map(|(ip, _)| ip.to_string());
        request.alternative_names.extend(address.filter(|address| *address != access.public_name));
        let outputs = Outputs::prepare(dir, &request, None, false)?;
        outputs.write(&directory.issue(&request, now_s())?.contents)?;
    }
    Ok([ca, own])
}

fn start_unit() -> Result<(), String> {
    match Command::new("systemctl").args(["enable", "--now", "pontoon"]).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Err(format!("cannot run systemctl: {}", describe_io_error(&error))),
    }
}
