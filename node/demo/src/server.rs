//! The server subprocess on the protected network. Serves one file over HTTP, and a UDP echo with which the client
//! measures the tunnel independently of TCP's timers.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;

use nix::sched::{CloneFlags, unshare};
use node_api::error::UserError;

use super::net::{INSIDE, INSIDE_DEVICE, Net, SERVER, Via};
use super::part;
use super::protocol::{FromServer, ToServer};
use super::transfer::{self, Content, Gate};

pub const HTTP: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(SERVER), 80);
/// The well-known echo port (RFC 862).
pub const ECHO: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(SERVER), 7);

/// Runs the server until the demo ends.
pub fn run() -> Result<(), UserError> {
    unshare_network()?;
    part::send_report(&FromServer::Ready);
    let gate = Arc::new(Gate::default());
    while let Some(command) = part::next_command()? {
        match command {
            ToServer::Begin { bytes, seed, hold } => {
                configure_network()?;
                let bound = TcpListener::bind(HTTP).map_err(|error| cannot_listen(HTTP, error))?;
                let echo = UdpSocket::bind(ECHO).map_err(|error| cannot_listen(ECHO, error))?;
                std::thread::spawn(move || serve_echo(&echo));
                let (content, gate) = (Content { bytes, seed, hold }, gate.clone());
                std::thread::spawn(move || serve_file(&bound, content, &gate));
                part::send_report(&FromServer::Listening);
            }
            ToServer::Release => gate.open(),
        }
    }
    Ok(())
}

/// Moves this process into a new network namespace. Must be called while it is single-threaded.
pub fn unshare_network() -> Result<(), UserError> {
    unshare(CloneFlags::CLONE_NEWNET)
        .map_err(|error| UserError::failed("cannot create a network namespace for a demo process").why(error))
}

fn configure_network() -> Result<(), UserError> {
    block_on(async {
        let net = Net::configure(&[(INSIDE_DEVICE, SERVER)]).await?;
        net.add_route((std::net::Ipv4Addr::UNSPECIFIED, 0), Via::Router(INSIDE)).await
    })
}

/// Runs a future to completion on a temporary runtime.
pub fn block_on<T>(work: impl Future<Output = Result<T, UserError>>) -> Result<T, UserError> {
    runtime()?.block_on(work)
}

pub fn runtime() -> Result<tokio::runtime::Runtime, UserError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| UserError::failed("cannot start a runtime").why(error))
}

fn serve_file(listener: &TcpListener, content: Content, gate: &Gate) {
    loop {
        match transfer::serve(listener, content, gate) {
            Ok(Some(sha256)) => return part::send_report(&FromServer::Sent { sha256 }),
            // The request was for another path; keep waiting.
            Ok(None) => {}
            Err(error) => {
                let fault = UserError::failed("the server cannot send the file").why(error);
                return part::send_failure(&fault);
            }
        }
    }
}

fn serve_echo(echo: &UdpSocket) {
    let mut datagram = [0; 1_500];
    // Errors are ICMP responses to earlier echoes and can be ignored.
    loop {
        if let Ok((len, peer)) = echo.recv_from(&mut datagram) {
            let _ = echo.send_to(&datagram[..len], peer);
        }
    }
}

fn cannot_listen(address: SocketAddr, error: std::io::Error) -> UserError {
    UserError::failed(format!("the server cannot listen on {address}")).why(error)
}
