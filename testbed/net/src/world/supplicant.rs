//! A PEAP or TTLS user whose outer name differs from the inner one, which strongSwan cannot be configured to do.
//!
//! ```text
//!   eapol_test ── EAP in RADIUS, on loopback ──> EapolTest ── EAP in IKE_AUTH, by a TestClient ──> gateway
//! ```

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use crypto::hash::{hmac_md5, md5};
use ipsec::client::Supplicant;
use ipsec::wire::{Eap, EapType};
use parking_lot::Mutex;
use testbed_support::exec::{self, Daemon};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use super::test_client::TestClient;
use super::write_files;
use crate::ca::Ca;

const PROGRAM: &str = "eapol_test";
const SECRET: &str = "on loopback";
const TIMEOUT: Duration = Duration::from_secs(30);
const HEADER_LEN: usize = 20;
const ACCESS_ACCEPT: u8 = 2;
const ACCESS_CHALLENGE: u8 = 11;
const EAP_MESSAGE: u8 = 79;
const MESSAGE_AUTHENTICATOR: u8 = 80;

/// The settings of a user of a tunnelled method.
#[derive(Clone, Copy, Debug)]
pub struct TunnelledUser<'a> {
    /// `PEAP` or `TTLS`.
    pub method: &'a str,
    pub outer_name: &'a str,
    pub name: &'a str,
    pub password: &'a str,
}

impl TunnelledUser<'_> {
    /// Skips the test if `eapol_test` is not installed.
    pub fn require() -> Result {
        exec::require(PROGRAM)
    }

    /// Logs in from `namespace` to a gateway with a certificate of `ca`, and leaves the IKE SA on the gateway. `dir` must
    /// be new.
    pub fn log_in(&self, namespace: &Netns, dir: &Path, ca: &Ca) -> Result {
        let TunnelledUser { method, outer_name, name, password } = self;
        let network = format!(
            "network={{\nkey_mgmt=WPA-EAP\neap={method}\nanonymous_identity=\"{outer_name}\"\nidentity=\"{name}\"\n\
             password=\"{password}\"\nphase2=\"auth=MSCHAPV2\"\n}}\n"
        );
        write_files(dir, &[("network.conf", network.as_str())])?;
        let (dir, ca) = (dir.to_owned(), ca.certificate.clone());
        namespace.within(move || -> Result {
            let mut client = TestClient::connect_with_eap(&ca, Arc::new(EapolTest::start(&dir)?))?;
            let is_up = client.run_until(TIMEOUT, |it| it.client().is_up())?;
            is_up.then_some(()).context(format!("the login ended with {:?}", client.client().ended()))
        })?
    }
}

#[derive(Debug)]
struct EapolTest {
    program: Mutex<Daemon>,
    socket: UdpSocket,
    /// The program's unanswered Access-Request, and its source.
    request: Mutex<Option<(Vec<u8>, SocketAddr)>>,
}

impl EapolTest {
    /// Starts the program in the network namespace of the calling thread.
    fn start(dir: &Path) -> Result<EapolTest> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let port = socket.local_addr()?.port().to_string();
        let mut command = Command::new(PROGRAM);
        command
            .args(["-n", "-a", "127.0.0.1", "-p", &port, "-s", SECRET, "-c"])
            .arg(dir.join("network.conf"));
        let program = Mutex::new(Daemon::start(&mut command, &dir.join("output"))?);
        Ok(EapolTest { program, socket, request: Mutex::default() })
    }

    /// Returns the EAP message of the next Access-Request that is not a retransmission.
    fn receive(&self) -> Option<Eap> {
        let (mut buffer, mut last) = ([0_u8; 4_096], self.request.lock());
        let (request, from) = loop {
            let (len, from) = self.socket.recv_from(&mut buffer).ok()?;
            if last.as_ref().is_none_or(|(known, _)| known[..] != buffer[..len]) {
                break (buffer[..len].to_vec(), from);
            }
        };
        let (mut rest, mut message) = (request.get(HEADER_LEN..)?, Vec::new());
        while let [kind, len, ..] = *rest {
            let value = rest.get(2..usize::from(len))?;
            if kind == EAP_MESSAGE {
                message.extend_from_slice(value);
            }
            rest = &rest[usize::from(len)..];
        }
        *last = Some((request, from));
        Eap::parse(&message).ok()
    }

    /// Answers the last Access-Request with `message`.
    fn send(&self, code: u8, message: &Eap) -> Option<()> {
        let (request, to) = self.request.lock().clone()?;
        let mut packet = request[..HEADER_LEN].to_vec();
        packet.extend([MESSAGE_AUTHENTICATOR, 18]);
        packet.extend([0_u8; 16]);
        let mut bytes = Vec::new();
        message.emit(&mut bytes);
        for part in bytes.chunks(253) {
            packet.extend([EAP_MESSAGE, 2 + part.len() as u8]);
            packet.extend_from_slice(part);
        }
        let len = packet.len() as u16;
        packet[0] = code;
        packet[2..4].copy_from_slice(&len.to_be_bytes());
        let signature = hmac_md5(SECRET.as_bytes(), &[&packet]);
        packet[HEADER_LEN + 2..][..16].copy_from_slice(&signature);
        let authenticator = md5(&[&packet, SECRET.as_bytes()]);
        packet[4..HEADER_LEN].copy_from_slice(&authenticator);
        self.socket.send_to(&packet, to).ok().map(drop)
    }
}

impl Supplicant for EapolTest {
    fn respond(&self, request: &Eap) -> Option<Eap> {
        // The program sends its identity without a request.
        if request.method()?.0 != EapType::IDENTITY {
            self.send(ACCESS_CHALLENGE, request)?;
        }
        Some(Eap { identifier: request.identifier, ..self.receive()? })
    }

    fn key(&self, success: &Eap) -> Option<Secret> {
        self.send(ACCESS_ACCEPT, success)?;
        let mut program = self.program.lock();
        program.wait_exit(TIMEOUT).ok()?;
        let log = program.log();
        let (_, key) = log.lines().find_map(|line| line.split_once("Derived key - hexdump(len=64): "))?;
        hex::decode(key.replace(' ', "")).ok().map(Secret::from)
    }
}
