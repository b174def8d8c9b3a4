//! `pontoon doctor`: checks the host requirements. Each line is ok, a warning or a failure, with a suggested fix.
//!
//! It changes nothing and needs no daemon. It checks the devices and directories named in `node.toml`, or the defaults
//! if there is no such file. A witness needs only its data directory and its port. If the node is running, its health is included.

mod firewall;
mod health;

use std::fs;
use std::io::{self, Write as _};
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use ipsec::policy::snat::Snat;
use nix::sys::socket::{setsockopt, sockopt};
use node_api::error::{Exit, StartError, UserError};
use node_api::output::{Rows, counted};
use node_api::{Status, rows, variant_name};
use node_config::node_toml::DEFAULT_PATH;
use node_config::{GatewaySource, NodeConfig};
use node_control::{Client, call};
use node_daemon::daemon::steering_config;
use node_steering::requirements::{self, Requirement};
use node_steering::{nat, rulesets};
use serde::Serialize;
use socket2::{Domain, Protocol, Socket, Type};

use super::Context;
use crate::setup::host::Host;

const DEFAULT_DATA_DIR: &str = "/var/lib/pontoon";
/// Number and size of the fdatasync test writes. Each is about as long as a small log entry.
const SYNC_ROUNDS: usize = 200;
const SYNC_OCTETS: usize = 512;
/// Time limit for all rounds, which only a slow disk reaches.
const SYNC_BUDGET: Duration = Duration::from_secs(3);
/// Latency above which clients notice, since an IKE reply waits for one fdatasync.
const SYNC_P99_MS: f64 = 20.0;
/// The lease in the rules that are validated without a `node.toml`.
const EXAMPLE_LEASE_MS: u64 = 1_000;
/// The protocol number of ESP.
const ESP: i32 = 50;

#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// The node configuration [default: /etc/pontoon/node.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Exit with code 8 if there are warnings
    #[arg(long)]
    pub strict: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Ok,
    Warn,
    Fail,
}

#[derive(Clone, Debug, Serialize)]
pub struct Check {
    pub name: &'static str,
    pub state: State,
    pub text: String,
    pub fix: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct Findings {
    pub checks: Vec<Check>,
    pub warnings: u64,
    pub failures: u64,
}

pub fn execute(args: &DoctorArgs, context: &Context) -> Result<Exit, UserError> {
    let mut checks = Vec::new();
    let config = configuration(args.config.as_deref(), &mut checks)?;
    let configured = config.as_ref().filter(|_| !context.global.is_socket_typed);
    let socket = configured.map_or(&context.global.socket, |config| &config.control_socket);
    let status = Client::connect(socket).ok().map(|mut daemon| daemon.call(call::Status, context.timeout()));
    let running = status.is_some();
    let data_dir = config.as_ref().map_or(Path::new(DEFAULT_DATA_DIR), |config| &config.data_dir);
    if config.as_ref().is_some_and(NodeConfig::is_witness) {
        checks.push(ok("role", "a witness needs no TUN device, capabilities or kernel settings"));
        checks.push(fsync(data_dir));
        checks.extend(firewall_and_health(config.as_ref(), status));
        return report(checks, args, context);
    }
    checks.push(tun());
    checks.extend(requirements::capabilities().into_iter().map(|it| required("capabilities", it)));
    checks.push(raw_esp());
    checks.extend([500, 4500].map(|port| udp_port(port, running)));
    checks.extend(config.iter().flat_map(|config| advertise(config.advertise.all())));
    checks.extend(config.as_ref().and_then(|config| single_path(config, &Host::inspect().ok()?)));
    checks.push(fsync(data_dir));
    let interfaces = config.iter().flat_map(|config| &config.interfaces);
    checks.extend(interfaces.flat_map(|it| [link(&it.outside.device), link(&it.inside.device)]));
    let steering = config.as_ref().and_then(steering_config);
    checks.extend(steering.iter().flat_map(requirements::addresses).map(|it| required("addresses", it)));
    checks.extend(requirements::sysctls(steering.as_ref()).into_iter().map(|it| required("sysctl", it)));
    checks.push(required("nat", nat::check()));
    checks.push(udp_offloads());
    let lease = Duration::from_millis(config.as_ref().map_or(EXAMPLE_LEASE_MS, |it| it.timing.lease_ms));
    let snat = snat_beside(args.config.as_deref().unwrap_or(Path::new(DEFAULT_PATH)));
    checks.extend(
        rulesets::validate(steering.as_ref(), lease, &snat).into_iter().map(|it| required("nftables", it)),
    );
    checks.extend(firewall_and_health(config.as_ref(), status));
    report(checks, args, context)
}

/// `status` is `None` if no daemon is running.
fn firewall_and_health(config: Option<&NodeConfig>, status: Option<Result<Status, UserError>>) -> Vec<Check> {
    let (mut checks, has_checked_ports) = match config
        .map(|config| firewall::check(config, status.iter().flatten().next()))
    {
        Some(Ok(checks)) => (checks, true),
        // `nftables` reports the cause on a gateway, and a witness needs no privileges.
        Some(Err(error)) => (vec![ok("firewall", format!("the firewall was not checked: {error}"))], false),
        None => (Vec::new(), false),
    };
    match status {
        Some(Ok(status)) => checks.extend(health::check(&status.health, has_checked_ports)),
        Some(Err(error)) => checks.push(failed("health", error)),
        None => {
            checks.push(ok("health", "no daemon answers on the control socket, so only the host was checked"))
        }
    }
    checks
}

/// Returns the source NAT of a valid `gateway.toml` in the directory of `node_toml`. The health of a running node covers
/// the revision in force.
fn snat_beside(node_toml: &Path) -> Snat {
    let loaded = GatewaySource::load(&node_toml.with_file_name("gateway.toml")).ok();
    loaded.and_then(|it| it.gateway).map(|gateway| gateway.snat).unwrap_or_default()
}

fn report(checks: Vec<Check>, args: &DoctorArgs, context: &Context) -> Result<Exit, UserError> {
    let findings = findings(checks);
    context.out.document(&findings, text, rows)?;
    Ok(match (findings.failures, findings.warnings) {
        (0, 0) => Exit::Done,
        (0, _) if args.strict => Exit::Degraded,
        (0, _) => Exit::Done,
        _ => Exit::Failed,
    })
}

pub fn findings(checks: Vec<Check>) -> Findings {
    let count = |state| checks.iter().filter(|check| check.state == state).count() as u64;
    Findings { warnings: count(State::Warn), failures: count(State::Fail), checks }
}

pub fn text(findings: &Findings) -> String {
    let mut text = String::new();
    for check in &findings.checks {
        text.push_str(&format!("{:4}  {}\n", variant_name(&check.state), check.text));
        if let Some(fix) = &check.fix {
            text.push_str(&format!("      -> {fix}\n"));
        }
    }
    text.push_str(&match (findings.warnings, findings.failures) {
        (0, 0) => "all checks passed\n".to_owned(),
        (warnings, failures) => {
            format!("{}, {}\n", counted(warnings, "warning"), counted(failures, "failure"))
        }
    });
    text
}

fn ok(name: &'static str, text: impl Into<String>) -> Check {
    Check { name, state: State::Ok, text: text.into(), fix: None }
}

fn warn(name: &'static str, text: impl Into<String>, fix: impl Into<String>) -> Check {
    Check { name, state: State::Warn, text: text.into(), fix: Some(fix.into()) }
}

fn fail(name: &'static str, text: impl Into<String>, fix: impl Into<String>) -> Check {
    Check { name, state: State::Fail, text: text.into(), fix: Some(fix.into()) }
}

/// Converts an error to a failed check, with its first hint as the fix.
fn failed(name: &'static str, error: UserError) -> Check {
    let fix = error.tries.into_iter().next().or(error.why).unwrap_or_default();
    fail(name, error.what, fix)
}

fn required(name: &'static str, requirement: Requirement) -> Check {
    match requirement {
        Requirement::Met { text } => ok(name, text),
        Requirement::Unmet { text, fix, fatal: false } => warn(name, text, fix),
        Requirement::Unmet { text, fix, fatal: true } => fail(name, text, fix),
    }
}

fn configuration(given: Option<&Path>, checks: &mut Vec<Check>) -> Result<Option<NodeConfig>, UserError> {
    let path = match given {
        Some(path) => path,
        None if Path::new(DEFAULT_PATH).exists() => Path::new(DEFAULT_PATH),
        None => return Ok(None),
    };
    let (config, report) = super::run::read(path)?;
    let name = path.display();
    checks.push(match &config {
        Some(_) => ok("config", format!("{name}: {}", report.summary())),
        None => fail("config", format!("{name}: {}", report.summary()), format!("pontoon check {name}")),
    });
    let problem = config.as_ref().and_then(node_daemon::api_certificate_problem);
    checks.extend(problem.map(|text| warn("config", text, "correct the files in api_cert and api_key")));
    Ok(config)
}

fn tun() -> Check {
    match fs::OpenOptions::new().read(true).write(true).open("/dev/net/tun") {
        Ok(_) => ok("tun", "/dev/net/tun can be opened"),
        Err(error) => failed("tun", StartError::tun("pontoon0", error).user_error()),
    }
}

fn raw_esp() -> Check {
    match Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(ESP))) {
        Ok(_) => ok("esp", "raw sockets for ESP (IP protocol 50)"),
        Err(error) => fail("esp", format!("no raw socket for ESP: {error}"), "grant CAP_NET_RAW"),
    }
}

fn udp_offloads() -> Check {
    let enable = |socket: Socket| {
        setsockopt(&socket, sockopt::UdpGsoSegment, &0)?;
        Ok(setsockopt(&socket, sockopt::UdpGroSegment, &true)?)
    };
    match Socket::new(Domain::IPV4, Type::DGRAM, None).and_then(enable) {
        Ok(()) => ok("kernel", "the kernel supports UDP_SEGMENT and UDP_GRO"),
        Err(error) => fail(
            "kernel",
            format!("the kernel refuses UDP offloads: {error}"),
            "use a kernel with UDP_SEGMENT and UDP_GRO",
        ),
    }
}

fn udp_port(port: u16, running: bool) -> Check {
    let address = SocketAddr::from(([0, 0, 0, 0], port));
    match UdpSocket::bind(address) {
        Ok(_) => ok("ports", format!("UDP port {port} is free")),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && running => {
            ok("ports", format!("UDP port {port} is in use, and pontoon is running"))
        }
        Err(error) => failed("ports", StartError::bind(address, "udp", error).user_error()),
    }
}

/// Suggests the inside network as a second path, if the only one is a dedicated network.
pub(crate) fn single_path(config: &NodeConfig, host: &Host) -> Option<Check> {
    let (&[first], Some(sides)) = (config.advertise.all(), &config.interfaces) else { return None };
    let second = host.second_path(first, &sides.outside.device, &sides.inside.device)?;
    Some(warn(
        "advertise",
        format!("the nodes have one path: all traffic stops if the network of {} fails", first.ip()),
        format!(
            "if all nodes reach the inside network, set advertise = [\"{first}\", \"{second}\"] in node.toml"
        ),
    ))
}

/// Checks that each `advertise` address is assigned to a device. The node starts if any is.
fn advertise(addresses: &[SocketAddr]) -> Vec<Check> {
    let is_assigned = |address: &SocketAddr| {
        let mut any_port = *address;
        any_port.set_port(0);
        UdpSocket::bind(any_port).is_ok()
    };
    let starts = addresses.iter().any(is_assigned);
    let check = |address: &SocketAddr| {
        let ip = address.ip();
        let (text, fix) =
            (format!("no device has the advertise address {ip}"), "assign it, or correct node.toml");
        match (is_assigned(address), starts) {
            (true, _) => ok("advertise", format!("the advertise address {ip} is assigned")),
            (false, true) => warn("advertise", text, fix),
            (false, false) => fail("advertise", text, fix),
        }
    };
    addresses.iter().map(check).collect()
}

/// Measures the fdatasync latency of the file system that will hold the log.
fn fsync(data_dir: &Path) -> Check {
    let dir = data_dir.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("/"));
    let shown = dir.display();
    match fsync_times(dir) {
        Ok(mut times) if !times.is_empty() => {
            times.sort_by(f64::total_cmp);
            let at = |share: f64| times[((times.len() - 1) as f64 * share).round() as usize];
            let (p50, p99) = (at(0.5), at(0.99));
            let text = format!("fdatasync in {shown}: p50 {p50:.1} ms, p99 {p99:.1} ms");
            if p99 > SYNC_P99_MS {
                warn(
                    "fsync",
                    text,
                    "use a disk with power-loss protection; every IKE reply waits for an fdatasync",
                )
            } else {
                ok("fsync", text)
            }
        }
        Ok(_) => fail("fsync", format!("cannot measure fdatasync in {shown}"), "use another data_dir"),
        Err(error) => failed("fsync", StartError::file(dir, "write to", error).user_error()),
    }
}

/// Returns the duration of each write and fdatasync in milliseconds.
fn fsync_times(dir: &Path) -> io::Result<Vec<f64>> {
    struct RemoveOnDrop(PathBuf);
    impl Drop for RemoveOnDrop {
        fn drop(&mut self) {
            // A leftover file is harmless.
            let _ = fs::remove_file(&self.0);
        }
    }
    let path = dir.join(format!(".pontoon-doctor-{}", std::process::id()));
    let mut file = fs::OpenOptions::new().write(true).create_new(true).open(&path)?;
    let _gone = RemoveOnDrop(path);
    let started = Instant::now();
    let mut times = Vec::with_capacity(SYNC_ROUNDS);
    while times.len() < SYNC_ROUNDS && started.elapsed() < SYNC_BUDGET {
        let start = Instant::now();
        file.write_all(&[0x5a; SYNC_OCTETS])?;
        file.sync_data()?;
        times.push(start.elapsed().as_secs_f64() * 1e3);
    }
    Ok(times)
}

fn link(device: &str) -> Check {
    // Unlike /sys, this reflects the network namespace of the calling process.
    if !Path::new("/proc/sys/net/ipv4/conf").join(device).exists() {
        return fail(
            "devices",
            format!("device {device} does not exist"),
            "ip link   (lists the devices of this host)",
        );
    }
    match fs::read_to_string(format!("/sys/class/net/{device}/operstate")).as_deref().map(str::trim) {
        Ok("down" | "lowerlayerdown") => {
            fail("devices", format!("the device {device} is down"), format!("ip link set {device} up"))
        }
        _ => ok("devices", format!("the device {device} exists")),
    }
}

fn rows(findings: &Findings) -> Rows {
    rows!(for it in &findings.checks => state, name, text, fix = it.fix.as_deref().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_handle_used_port_and_missing_data_dir() {
        let held = UdpSocket::bind(("0.0.0.0", 0)).unwrap();
        let port = held.local_addr().unwrap().port();
        assert_eq!(udp_port(port, false).state, State::Fail);
        assert_eq!(udp_port(port, true).state, State::Ok);
        drop(held);
        assert_eq!(udp_port(port, false).state, State::Ok);
        let dir = tempfile::tempdir().unwrap();
        let check = fsync(&dir.path().join("not/there/yet"));
        assert_ne!(check.state, State::Fail, "{}", check.text);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "the test file is removed");
    }

    #[test]
    fn unassigned_advertise_address_fails_only_if_none_is_assigned() {
        let [assigned, unassigned] = ["127.0.0.1:7400", "203.0.113.77:7400"].map(|it| it.parse().unwrap());
        let states =
            |addresses: &[SocketAddr]| advertise(addresses).iter().map(|it| it.state).collect::<Vec<_>>();
        assert_eq!(states(&[unassigned, assigned]), [State::Warn, State::Ok]);
        assert_eq!(states(&[unassigned]), [State::Fail]);
    }

    #[test]
    fn summary_counts_warnings_and_failures() {
        let checks = vec![ok("a", "well"), warn("b", "so so", "mend it"), fail("c", "bad", "do it")];
        assert_eq!(
            text(&findings(checks)),
            "ok    well\nwarn  so so\n      -> mend it\nfail  bad\n      -> do it\n1 warning, 1 failure\n"
        );
        assert_eq!(text(&findings(vec![ok("a", "well")])), "ok    well\nall checks passed\n");
    }
}
