//! The output of `pontoon setup`: what it chose, what it wrote, what needs attention, and the next commands.

use std::fmt::Write as _;
use std::path::Path;

use node_api::output::{Rows, or_dash};
use node_api::{rows, variant_name};
use node_config::NodeConfig;
use node_daemon::daemon::steering_config;
use node_steering::requirements::{self, Requirement};
use raft_state::Leases;
use serde::Serialize;

use super::firewall::Firewall;
use super::host::Host;
use super::plan::{Plan, Side};
use super::{DEFAULT_DIR, Mode};

/// The places of the file that makes the kernel settings permanent (docs/start/install.md).
const SYSCTL_FILES: [&str; 2] = ["/usr/lib/sysctl.d/60-pontoon.conf", "/etc/sysctl.d/60-pontoon.conf"];

#[derive(Debug, Default, Serialize)]
pub struct Report {
    node: String,
    role: &'static str,
    advertise: String,
    outside: Option<Link>,
    inside: Option<Link>,
    public_name: Option<String>,
    pool: Option<String>,
    /// The number of addresses that the pool can lease. An IPv6 pool can have more than this type holds.
    clients_max: Option<u64>,
    networks: Vec<String>,
    dns: Vec<String>,
    files: Vec<File>,
    /// The settings that were changed, as `key=value`.
    kernel_settings: Vec<String>,
    firewall: Firewall,
    started: bool,
    notes: Vec<String>,
    next: Vec<String>,
    /// The command that prepares a further gateway.
    other_nodes: Option<String>,
}

#[derive(Debug, Serialize)]
struct Link {
    device: String,
    address: Option<String>,
    steering: Mode,
}

#[derive(Debug, Serialize)]
pub struct File {
    pub path: String,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Created,
    Replaced,
    Kept,
}

impl Report {
    /// `started` has the changed kernel settings if the service was started.
    pub fn new(
        plan: &Plan,
        host: &Host,
        (config, dir): (&NodeConfig, &Path),
        files: Vec<File>,
        started: Option<Vec<String>>,
        firewall: Firewall,
    ) -> Report {
        let mut report = Report {
            node: plan.name.clone(),
            role: if plan.sides.is_some() { "gateway" } else { "witness" },
            advertise: plan.advertise.to_string(),
            files,
            next: firewall.pending().to_vec(),
            firewall,
            started: started.is_some(),
            kernel_settings: started.unwrap_or_default(),
            ..Report::default()
        };
        report.prepare_host(config, dir);
        if let Some(sides) = &plan.sides {
            report.describe_sides(plan, sides, host);
        }
        match &plan.access {
            Some(access) => {
                report.public_name = Some(access.public_name.clone());
                report.pool = Some(access.pool.to_string());
                report.clients_max = Some(u64::try_from(Leases::capacity(access.pool)).unwrap_or(u64::MAX));
                report.networks = access.networks.iter().map(ToString::to_string).collect();
                report.dns = access.dns.iter().map(ToString::to_string).collect();
                report.next.extend([
                    "pontoon init".to_owned(),
                    format!("pontoon config apply {}", dir.join("gateway.toml").display()),
                    "pontoon user add NAME".to_owned(),
                    "pontoon profile NAME --for apple|windows|android|swanctl".to_owned(),
                ]);
            }
            None => {
                report.next.push("the join command that `pontoon token create` prints on a member".to_owned())
            }
        }
        report
    }

    /// Adds the steps that the daemon needs before it runs.
    fn prepare_host(&mut self, config: &NodeConfig, dir: &Path) {
        if let Some(steering) = steering_config(config) {
            for requirement in requirements::sysctls(Some(&steering)) {
                if let Requirement::Unmet { fix, .. } = requirement
                    && !self.next.contains(&fix)
                {
                    self.next.push(fix);
                }
            }
            if !SYSCTL_FILES.iter().any(|path| Path::new(path).exists()) {
                self.notes
                    .push(format!("install {} to keep the kernel settings after a reboot", SYSCTL_FILES[1]));
            }
        }
        if dir != Path::new(DEFAULT_DIR) {
            self.next.push(format!("pontoon run --config {}", dir.join("node.toml").display()));
        } else if !self.started {
            self.next.push("systemctl enable --now pontoon".to_owned());
        }
        if self.files.iter().any(|file| file.action == Action::Replaced && file.path.ends_with("node.toml")) {
            self.notes.push(
                "a daemon that was already running reads the new node.toml at its next start".to_owned(),
            );
        }
    }

    fn describe_sides(&mut self, plan: &Plan, [outside, inside]: &[Side; 2], host: &Host) {
        let link = |side: &Side| Link {
            device: side.device.clone(),
            address: side.address.map(|(ip, prefix)| format!("{ip}/{prefix}")),
            steering: side.mode,
        };
        (self.outside, self.inside) = (Some(link(outside)), Some(link(inside)));
        let Some((address, _)) = outside.address else { return };
        let is_own = outside.mode == Mode::Own;
        let is_single = !is_own && host.has_address(address);
        if is_own {
            self.notes
                .push(format!("add {} to the DNS name that clients use", plan.public.unwrap_or(address)));
            self.notes.push(
                "with --steering own, the clients of a failed node have no traffic until they notice it: Apple's after \
                 a minute, Android's after two, the strongSwan app after up to two hours (docs/deploy/own-addresses.md)"
                    .to_owned(),
            );
        } else if is_single {
            self.notes
                .push(format!("{address} is this host's own address, so no other node can take it over"));
        } else if outside.mode == Mode::External {
            self.notes.push(format!(
                "a router must send {address} to the nodes; behind a NAT, give the private address as --address \
                 and the public one as --public-name"
            ));
        }
        let Some(access) = &plan.access else { return };
        let inside_address = inside.address.map(|(ip, _)| ip);
        let shared =
            (inside.device == outside.device && outside.mode != Mode::External && !is_own).then_some(address);
        let next_hop = inside_address
            .or(shared)
            .map_or(format!("each node's address on {}", inside.device), |ip| ip.to_string());
        if access
            .snat
            .as_ref()
            .is_none_or(|snat| *snat == address.to_string() && inside.device != outside.device)
        {
            self.notes.push(format!(
                "the protected hosts, or their router, need a route to {} via {next_hop}",
                access.pool
            ));
        }
        if access.snat.is_some() && access.dns.is_empty() {
            self.notes.push("clients of a full tunnel need a name server: add --dns".to_owned());
        }
        if let Some(route) =
            host.routes.iter().find(|it| it.contains(access.pool.address) || access.pool.contains(it.address))
        {
            self.notes.push(format!("the pool overlaps this host's route to {route}"));
        }
        let inside_address = inside_address.map_or("none".to_owned(), |ip| ip.to_string());
        // The flag applies to both sides, so modes that differ were detected.
        let mut flags = String::new();
        if outside.mode != Mode::Announce
            && (is_own || inside.address.is_none() || inside.mode == outside.mode)
        {
            flags += &format!(" --steering {}", variant_name(&outside.mode));
        }
        flags.extend((!plan.is_default_advertise).then_some(" --advertise ITS_CLUSTER_ADDRESS"));
        flags.extend(plan.timing.iter().map(|profile| format!(" --timing {profile}")));
        flags.extend(plan.public.map(|_| " --public ITS_PUBLIC_ADDRESS"));
        flags.extend(self.firewall.configured.then_some(" --firewall"));
        let address = if is_own { "ITS_ADDRESS".to_owned() } else { address.to_string() };
        self.other_nodes = (!is_single).then(|| {
            format!(
                "pontoon setup --join --address {address} --inside-address {inside_address}{flags} --start"
            )
        });
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        let mut line = |label: &str, value: &str| _ = writeln!(text, "{label:<10}{value}");
        line(self.role, &format!("{}, which other nodes reach at {}", self.node, self.advertise));
        for (label, link) in [("outside", &self.outside), ("inside", &self.inside)] {
            if let Some(Link { device, address, steering }) = link {
                let address = address.as_deref().unwrap_or("none");
                line(
                    label,
                    &format!("{device}, service address {address}, steering {}", variant_name(steering)),
                );
            }
        }
        if let Some((name, pool)) = self.public_name.as_ref().zip(self.pool.as_ref()) {
            line(
                "clients",
                &format!(
                    "connect to {name}, get addresses from {pool}, and reach {}",
                    self.networks.join(", ")
                ),
            );
        }
        match self.clients_max {
            Some(count) if count <= u32::MAX.into() => {
                line("pool", &format!("has room for {count} clients at a time; --pool sets another size"));
            }
            Some(_) => line("pool", "has room for billions of clients"),
            None => {}
        }
        if !self.dns.is_empty() {
            line("dns", &self.dns.join(", "));
        }
        self.files.iter().for_each(|file| line(&variant_name(&file.action), &file.path));
        self.firewall.lines().iter().for_each(|(label, value)| line(label, value));
        if !self.kernel_settings.is_empty() {
            line("set", &self.kernel_settings.join(" "));
        }
        if self.started {
            line("started", "pontoon.service, which also starts at boot");
        }
        self.notes.iter().for_each(|note| line("note:", note));
        for (at, command) in self.next.iter().enumerate() {
            line(if at == 0 { "next:" } else { "" }, command);
        }
        if let Some(command) = &self.other_nodes {
            line("others:", command);
        }
        let stop = if self.started { "systemctl disable --now pontoon, then " } else { "" };
        line("undo:", &format!("{stop}remove the created files; a replaced one is kept as FILE.old"));
        text
    }

    pub fn rows(&self) -> Rows {
        let address = |link: &Option<Link>| or_dash(&link.as_ref().and_then(|link| link.address.clone()));
        rows!(for it in [self] =>
            node, role, advertise, address = address(&it.outside), inside_address = address(&it.inside),
            public_name, pool, started
        )
    }
}
