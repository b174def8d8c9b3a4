//! Runs the real FreeRADIUS in a test namespace. It accepts one password user and all certificate holders, and writes
//! accounting records to a file.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use testbed_support::exec::{self, Daemon};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use super::pontoon::PSK;
use super::{wait_output, write_files};
use crate::ca::{Ca, Key};

/// The name in the server's certificate.
pub const NAME: &str = "radius";
const START_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub struct FreeRadius {
    _daemon: Daemon,
    dir: PathBuf,
}

/// One accounting record: attribute names and values as FreeRADIUS writes them.
pub type AccountingRecord = BTreeMap<String, String>;

impl FreeRadius {
    /// Skips the test if FreeRADIUS is not installed.
    pub fn require() -> Result {
        exec::require("freeradius")
    }

    /// Starts a server that accepts `user` with this password, and any certificate issued by `ca`. `grants` are the
    /// Access-Accept attributes, in FreeRADIUS syntax.
    pub fn start(
        namespace: &Netns,
        dir: &Path,
        ca: &Ca,
        login: (&str, &str),
        grants: &[&str],
    ) -> Result<FreeRadius> {
        FreeRadius::start_slow(namespace, dir, ca, login, grants, Duration::ZERO)
    }

    /// Like `start`, but each Access-Accept is held back for `delay`, as for a second factor.
    pub fn start_slow(
        namespace: &Netns,
        dir: &Path,
        ca: &Ca,
        (user, password): (&str, &str),
        grants: &[&str],
        delay: Duration,
    ) -> Result<FreeRadius> {
        let own = ca.issue(NAME, &[NAME], Key::P256);
        let users = format!(
            "{user} Cleartext-Password := \"{password}\"\n    Fall-Through = yes\nDEFAULT\n    {}\n",
            grants.join(",\n    ")
        );
        let conf = configuration(dir, delay);
        let files = [
            ("radiusd.conf", conf.as_str()),
            ("dictionary", "$INCLUDE /usr/share/freeradius/dictionary\n"),
            ("users", &users),
            ("own.pem", &own.certificate),
            ("own.key", &own.key),
            ("authority.pem", &ca.certificate),
        ];
        write_files(dir, &files)?;
        let program = exec::find("freeradius").context("freeradius")?;
        let mut command = namespace.command(&program);
        command.args(["-fxx", "-l", "stdout", "-d"]).arg(dir);
        let mut daemon = Daemon::start(&mut command, &dir.join("output"))?;
        wait_output(&mut daemon, 0, "Ready to process requests", START_TIMEOUT)?;
        Ok(FreeRadius { _daemon: daemon, dir: dir.to_owned() })
    }

    /// Skips the test if `radclient`, which sends Disconnect and CoA requests, is not installed.
    pub fn require_radclient() -> Result {
        exec::require("radclient")
    }

    /// Sends a `disconnect` or `coa` request from `namespace`, and returns the output of `radclient`. `attributes` are
    /// in FreeRADIUS syntax.
    pub fn send_request(
        &self,
        namespace: &Netns,
        to: IpAddr,
        what: &str,
        attributes: &[String],
    ) -> Result<String> {
        let request = self.dir.join("request");
        std::fs::write(&request, attributes.join("\n") + "\n").context("the request")?;
        let to = format!("{to}:3799");
        let mut command = namespace.command("radclient");
        command.args(["-x", "-r", "2", "-t", "5", "-d"]).arg(&self.dir).arg("-f").arg(&request);
        // Ignore the exit status: a NAK is also a result.
        let output = command.args([&to, what, PSK]).output().context("radclient")?;
        Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    /// Returns all accounting records so far.
    pub fn accounting_records(&self) -> Vec<AccountingRecord> {
        let text = std::fs::read_to_string(self.dir.join("detail")).unwrap_or_default();
        let attribute = |line: &str| {
            let (name, value) = line.strip_prefix('\t')?.split_once(" = ")?;
            Some((name.to_owned(), value.trim_matches('"').to_owned()))
        };
        text.split("\n\n")
            .map(|record| record.lines().filter_map(attribute).collect())
            .filter(|entry: &AccountingRecord| !entry.is_empty())
            .collect()
    }
}

/// Returns a configuration that accepts requests from the protected network.
fn configuration(dir: &Path, delay: Duration) -> String {
    let second_factor = if delay.is_zero() { "" } else { "exec" };
    let delay_s = delay.as_secs();
    let dir = dir.display();
    format!(
        r#"name = freeradius
prefix = /usr
libdir = /usr/lib/freeradius
confdir = {dir}
logdir = {dir}
run_dir = {dir}
max_request_time = 120
security {{
    reject_delay = 0
    allow_vulnerable_openssl = yes
}}
client gateways {{
    ipaddr = 10.10.0.0/24
    secret = "{PSK}"
    require_message_authenticator = yes
}}
modules {{
    eap {{
        default_eap_type = mschapv2
        tls-config common {{
            private_key_file = {dir}/own.key
            certificate_file = {dir}/own.pem
            ca_file = {dir}/authority.pem
            check_cert_cn = %{{User-Name}}
            tls_min_version = "1.2"
            tls_max_version = "1.2"
        }}
        tls {{
            tls = common
        }}
        mschapv2 {{
        }}
        md5 {{
        }}
    }}
    mschap {{
    }}
    exec {{
        program = "/bin/sleep {delay_s}"
        wait = yes
        timeout = 110
    }}
    files {{
        usersfile = {dir}/users
    }}
    detail {{
        filename = {dir}/detail
    }}
}}
server default {{
    listen {{
        type = auth
        ipaddr = *
        port = 1812
    }}
    listen {{
        type = acct
        ipaddr = *
        port = 1813
    }}
    authorize {{
        eap {{
            ok = return
        }}
        files
    }}
    authenticate {{
        Auth-Type MS-CHAP {{
            mschap
        }}
        eap
    }}
    accounting {{
        detail
    }}
    post-auth {{
        {second_factor}
        Post-Auth-Type REJECT {{
            eap
        }}
    }}
}}
"#
    )
}
