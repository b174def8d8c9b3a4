//! Moves the sockets whose closure signals a process exit to the highest file descriptors.
//!
//! Linux closes those first, so peers detect the exit immediately instead of after the suspect timeout (`dial`).
//! `node_daemon::daemon::crash_detection` describes the whole mechanism.

use std::io;
use std::os::fd::{OwnedFd, RawFd};

use rustix::io::fcntl_dupfd_cloexec;
use tokio::net::{TcpListener, TcpStream};

/// Above all other descriptors of a node, and below the usual limit of 1,024.
const HIGH: RawFd = 512;

/// Above the connections, so that a peer that redials a closed connection is refused at its first attempt.
const HIGHEST: RawFd = 1_000;

pub fn raise_listener(listener: TcpListener) -> io::Result<TcpListener> {
    TcpListener::from_std(raised(listener.into_std()?, HIGHEST))
}

pub fn raise_stream(stream: TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(raised(stream.into_std()?, HIGH))
}

/// Moves `socket` to a high descriptor, or leaves it unchanged if none is available.
fn raised<S: From<OwnedFd> + Into<OwnedFd>>(socket: S, lowest: RawFd) -> S {
    let low: OwnedFd = socket.into();
    fcntl_dupfd_cloexec(&low, lowest).unwrap_or(low).into()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn socket_works_after_move_to_high_descriptor() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listener = raise_listener(listener).unwrap();
        assert!(listener.as_raw_fd() >= HIGH && listener.local_addr().unwrap() == address);
        let mut dialled = TcpStream::connect(address).await.unwrap();
        let mut accepted = raise_stream(listener.accept().await.unwrap().0).unwrap();
        assert!((HIGH..listener.as_raw_fd()).contains(&accepted.as_raw_fd()));
        dialled.write_all(b"x").await.unwrap();
        assert_eq!(accepted.read_u8().await.unwrap(), b'x');
    }
}
