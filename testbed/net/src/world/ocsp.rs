//! Runs `openssl ocsp` as a real OCSP responder in a test namespace.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, SerialNumber};
use testbed_support::ensure;
use testbed_support::exec::{self, Daemon};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use super::{SERVER, eventually};
use crate::ca::{Ca, Issued, Key};

const START_TIMEOUT: Duration = Duration::from_secs(15);

/// A responder for one CA. Its responses are valid for a minute.
#[derive(Debug)]
pub struct Responder {
    _daemon: Daemon,
    index: PathBuf,
}

impl Responder {
    /// Starts a responder that knows the serial numbers `good` and `revoked` of `ca`, and signs as `signer`.
    pub fn start(
        (namespace, port): (&Netns, u16),
        dir: &Path,
        (ca, signer): (&Ca, &Issued),
        (good, revoked): (&[u8], &[u8]),
    ) -> Result<Responder> {
        exec::require("openssl")?;
        std::fs::create_dir_all(dir).context(dir.display())?;
        let index = dir.join("index");
        write_index(&index, good, revoked)?;
        let mut command = namespace.command("openssl");
        command.args(["ocsp", "-nmin", "1", "-ignore_err", "-port", &port.to_string(), "-index"]).arg(&index);
        for (option, name, text) in [
            ("-CA", "ca.pem", &ca.certificate),
            ("-rsigner", "signer.pem", &signer.certificate),
            ("-rkey", "signer.key", &signer.key),
        ] {
            std::fs::write(dir.join(name), text).context(name)?;
            command.arg(option).arg(dir.join(name));
        }
        let mut daemon = Daemon::start(&mut command, &dir.join("output"))?;
        eventually(START_TIMEOUT, || {
            daemon.still_running()?;
            let listening = exec::run(namespace.command("ss").arg("-Hltn"))?;
            ensure!(listening.contains(&format!(":{port} ")), "the OCSP responder does not listen");
            Ok(())
        })?;
        Ok(Responder { _daemon: daemon, index })
    }

    /// Replaces what the responder knows.
    pub fn set(&self, good: &[u8], revoked: &[u8]) -> Result {
        write_index(&self.index, good, revoked)
    }
}

/// Replaces the file as a whole. OpenSSL reads it again when it has changed.
fn write_index(index: &Path, good: &[u8], revoked: &[u8]) -> Result {
    let line = |state: &str, since: &str, serial: &u8| {
        format!("{state}\t491231000000Z\t{since}\t{serial:02X}\tunknown\t/CN={serial}\n")
    };
    let good = good.iter().map(|serial| line("V", "", serial));
    let text: String = good.chain(revoked.iter().map(|serial| line("R", "250101000000Z", serial))).collect();
    let fresh = index.with_extension("new");
    std::fs::write(&fresh, text).and_then(|()| std::fs::rename(&fresh, index)).context("the OCSP index")
}

/// Returns the URL of a responder on the server.
pub fn url(port: u16) -> String {
    format!("http://{SERVER}:{port}")
}

/// Issues a certificate with which a responder may sign for `ca`.
pub fn signer(ca: &Ca, name: &str) -> Issued {
    ca.issue_with(name, &[], Key::P256, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::OcspSigning]
    })
}

/// Gives a certificate its serial number, and names the responder at `port` in it (RFC 5280, 4.2.2.1).
pub fn name_responder(params: &mut CertificateParams, serial: u8, port: u16) {
    let short = |tag: u8, content: &[u8]| [&[tag, content.len() as u8][..], content].concat();
    let access = [short(6, &[0x2b, 6, 1, 5, 5, 7, 0x30, 1]), short(0x86, url(port).as_bytes())].concat();
    let content = short(0x30, &short(0x30, &access));
    params.custom_extensions.push(CustomExtension::from_oid_content(&[1, 3, 6, 1, 5, 5, 7, 1, 1], content));
    params.serial_number = Some(SerialNumber::from(u64::from(serial)));
}
