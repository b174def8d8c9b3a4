//! Detects an active firewalld or ufw, and runs the commands that admit a node's traffic (docs/deploy/firewalls.md).

mod commands;

use std::path::Path;
use std::process::{Command, Stdio};

use commands::{Openings, Words};
use ipsec::policy::Network;
use node_api::error::{UserError, describe_io_error};
use node_api::output::Rows;
use node_api::rows;
use node_config::NodeConfig;
use serde::Serialize;

use super::host::Host;

/// The changes that the active firewalls need.
#[derive(Debug, Default, Serialize)]
pub struct Firewall {
    active: Vec<&'static str>,
    /// `steps`, quoted for a shell.
    commands: Vec<String>,
    pub configured: bool,
    notes: Vec<String>,
    #[serde(skip)]
    steps: Vec<Words>,
    /// The instruction to install definitions that `steps` refer to.
    #[serde(skip)]
    missing: Option<String>,
}

impl Firewall {
    /// Changes nothing. `further` are networks with nodes, besides the subnets of the `advertise` addresses.
    pub fn plan(config: &NodeConfig, host: &Host, further: &[Network]) -> Result<Firewall, UserError> {
        let (mut firewall, openings) = (Firewall::default(), Openings::new(config, host, further)?);
        if run(&["firewall-cmd", "--state"]).is_ok()
            && let Ok(default) = run(&["firewall-cmd", "--get-default-zone"])
        {
            let zone_of = |binding: &str| run(&["firewall-cmd", &format!("--get-zone-of-{binding}")]).ok();
            firewall.add("firewalld", "zones/pontoon.xml", openings.firewalld(&default, &zone_of), config);
        }
        if run(&["ufw", "status"]).is_ok_and(|status| status.starts_with("Status: active")) {
            firewall.add("ufw", "applications.d/pontoon", openings.ufw(), config);
        }
        if !firewall.active.is_empty() {
            firewall.notes.extend(firewall.missing.clone());
            firewall.notes.push(format!(
                "the rules admit nodes in {}; for others, run `pontoon setup --firewall --cluster-network NETWORK`",
                openings.cluster_networks().join(", ")
            ));
        }
        Ok(firewall)
    }

    fn add(&mut self, name: &'static str, definition: &str, steps: Vec<Words>, config: &NodeConfig) {
        let is_installed =
            ["/usr/lib", "/etc"].iter().any(|root| Path::new(root).join(name).join(definition).exists());
        if !is_installed && !config.is_witness() {
            self.missing = Some(format!(
                "first install the definitions for {name} from a checkout: cp -r node/dist/{name} /etc/"
            ));
        }
        self.active.push(name);
        self.commands.extend(steps.iter().map(|words| commands::quoted(words)));
        self.steps.extend(steps);
    }

    /// Returns `None` if there is nothing to run.
    pub fn question(&self) -> Option<String> {
        (!self.active.is_empty() && self.missing.is_none()).then(|| {
            let caveat = if self.active.contains(&"firewalld") {
                " The reload discards changes that are not permanent."
            } else {
                ""
            };
            format!(
                "  {}\nRun these commands to configure {}?{caveat} (--firewall)",
                self.commands.join("\n  "),
                self.active.join(" and ")
            )
        })
    }

    /// Runs the commands, up to the first that fails. Each can be repeated.
    pub fn configure(&mut self) -> Result<(), UserError> {
        if let Some(missing) = &self.missing {
            return Err(UserError::failed("cannot configure the firewall").hint(missing));
        }
        if self.active.is_empty() {
            if !rustix::process::geteuid().is_root() {
                return Err(UserError::failed("only root can configure the firewall")
                    .hint("sudo pontoon setup --firewall"));
            }
            self.notes.push("neither firewalld nor ufw is active, so no firewall was changed".to_owned());
        }
        for (words, command) in self.steps.iter().zip(&self.commands) {
            run(words).map_err(|why| {
                UserError::failed(format!("the firewall is not fully configured: `{command}` failed"))
                    .why(why)
                    .hint("correct the cause, and repeat the command")
            })?;
        }
        self.configured = !self.active.is_empty();
        if self.configured {
            // `pontoon prepare` repeats this at each start.
            self.notes.extend(node_steering::tcp_tracking::relax());
        }
        Ok(())
    }

    /// Returns the commands that are left to the administrator.
    pub fn pending(&self) -> &[String] {
        if self.configured { &[] } else { &self.commands }
    }

    /// Returns the lines of the report, each with its label.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let state = match self.configured {
            true => "configured; docs/deploy/firewalls.md shows how to undo this",
            false => "active: run its commands below, or `pontoon setup --firewall`",
        };
        let ran = self.commands.iter().filter(|_| self.configured).map(|command| ("ran", command.clone()));
        let states = self.active.iter().map(|name| ("firewall", format!("{name} is {state}")));
        ran.chain(states).chain(self.notes.iter().map(|note| ("note:", note.clone()))).collect()
    }

    pub fn text(&self) -> String {
        self.lines().iter().map(|(label, value)| format!("{label:<10}{value}\n")).collect()
    }

    pub fn rows(&self) -> Rows {
        rows!(for it in [self] => active = it.active.join(","), configured)
    }
}

/// Runs a program with untranslated messages, and returns its output or the reason for its failure.
fn run(words: &[impl AsRef<str>]) -> Result<String, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let mut command = Command::new(words[0].as_ref());
    command.args(words[1..].iter().map(AsRef::as_ref)).env("LC_ALL", "C").env_remove("LANGUAGE");
    // After `su` without a login, PATH lacks the directory of ufw.
    command.env("PATH", std::env::var("PATH").unwrap_or_else(|_| "/usr/bin".into()) + ":/usr/sbin");
    match command.stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => Ok(text(&output.stdout)),
        Ok(output) => Err(text(&[output.stdout, output.stderr].concat())),
        Err(error) => Err(describe_io_error(&error).to_string()),
    }
}
