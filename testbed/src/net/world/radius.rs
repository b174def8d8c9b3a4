//! The real FreeRADIUS on a machine of the world: one user with a password, whoever has a certificate, and a file with all that
//! it is told of sessions.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::eventually;
use super::netns::Netns;
use super::pontoon::PSK;
use crate::ensure;
use crate::support::ca::{Authority, Key};
use crate::support::exec;
use crate::support::exec::Daemon;
use crate::support::outcome::{Context, Result};

/// The name in its certificate.
pub const NAME: &str = "radius";
const PATIENCE: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub struct FreeRadius {
    daemon: Daemon,
    dir: PathBuf,
}

/// What it was told at one time: attributes and their values, as it writes them.
pub type Told = BTreeMap<String, String>;

impl FreeRadius {
    /// Skips the test by name where it is not installed.
    pub fn require() -> Result {
        exec::require("freeradius")
    }

    /// Starts one that knows `user` with this password, and everybody to whom `authority` has given a certificate. `grants`
    /// are attributes for who comes in, in its own words.
    pub fn start(
        namespace: &Netns,
        dir: &Path,
        authority: &Authority,
        (user, password): (&str, &str),
        grants: &[&str],
    ) -> Result<FreeRadius> {
        std::fs::create_dir_all(dir).context(dir.display())?;
        let own = authority.issue(NAME, &[NAME], Key::P256);
        let users = format!(
            "{user} Cleartext-Password := \"{password}\"\n    Fall-Through = yes\nDEFAULT\n    {}\n",
            grants.join(",\n    ")
        );
        for (name, text) in [
            ("radiusd.conf", configuration(dir).as_str()),
            ("dictionary", "$INCLUDE /usr/share/freeradius/dictionary\n"),
            ("users", &users),
            ("own.pem", &own.certificate),
            ("own.key", &own.key),
            ("authority.pem", &authority.certificate),
        ] {
            std::fs::write(dir.join(name), text).context(name)?;
        }
        let program = exec::find("freeradius").context("freeradius")?;
        let mut command = namespace.command(&program.to_string_lossy());
        command.args(["-fxx", "-l", "stdout", "-d"]).arg(dir);
        let mut server =
            FreeRadius { daemon: Daemon::start(&mut command, &dir.join("output"))?, dir: dir.to_owned() };
        eventually(PATIENCE, || {
            server.daemon.still_running()?;
            ensure!(server.daemon.log().contains("Ready to process requests"), "FreeRADIUS is not ready");
            Ok(())
        })?;
        Ok(server)
    }

    /// Skips the test by name where the program is missing that stands for a server with a wish of its own.
    pub fn require_demands() -> Result {
        exec::require("radclient")
    }

    /// Sends a request of a server's own (`disconnect` or `coa`) from `namespace`, and gives all that is said of the answer.
    /// `attributes` as FreeRADIUS writes them.
    pub fn demand(&self, namespace: &Netns, to: IpAddr, what: &str, attributes: &[String]) -> Result<String> {
        let request = self.dir.join("request");
        std::fs::write(&request, attributes.join("\n") + "\n").context("the request")?;
        let to = format!("{to}:3799");
        let mut command = namespace.command("radclient");
        command.args(["-x", "-r", "2", "-t", "5", "-d"]).arg(&self.dir).arg("-f").arg(&request);
        // A refusal is an answer, too.
        let output = command.args([&to, what, PSK]).output().context("radclient")?;
        Ok([output.stdout, output.stderr].map(|said| String::from_utf8_lossy(&said).into_owned()).concat())
    }

    /// All that it was told of sessions so far.
    pub fn told(&self) -> Vec<Told> {
        let text = std::fs::read_to_string(self.dir.join("detail")).unwrap_or_default();
        let attribute = |line: &str| {
            let (name, value) = line.strip_prefix('\t')?.split_once(" = ")?;
            Some((name.to_owned(), value.trim_matches('"').to_owned()))
        };
        text.split("\n\n")
            .map(|record| record.lines().filter_map(attribute).collect())
            .filter(|told: &Told| !told.is_empty())
            .collect()
    }
}

/// Who is in the protected network may ask.
fn configuration(dir: &Path) -> String {
    let dir = dir.display();
    format!(
        r#"name = freeradius
prefix = /usr
libdir = /usr/lib/freeradius
confdir = {dir}
logdir = {dir}
run_dir = {dir}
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
    }}
    mschap {{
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
        Post-Auth-Type REJECT {{
            eap
        }}
    }}
}}
"#
    )
}
