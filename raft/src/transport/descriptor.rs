//! Sockets by which others notice that this process has ended get the highest descriptors.
//!
//! When a process is killed Linux closes its descriptors from the highest to the lowest, one after the other, and some of
//! them take their time: a TUN device about 20 ms, each packet socket about 15 ms. Only a closed listener refuses
//! connections, and that tells the others at once what they would else take the suspect time to believe (`dial`).

use std::io;
use std::os::fd::{OwnedFd, RawFd};

use rustix::io::fcntl_dupfd_cloexec;
use tokio::net::{TcpListener, TcpStream};

/// Above all that a node opens else, and below the usual limit of 1,024.
const HIGH: RawFd = 512;

pub fn raise_listener(listener: TcpListener) -> io::Result<TcpListener> {
    TcpListener::from_std(raised(listener.into_std()?))
}

pub fn raise_stream(stream: TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(raised(stream.into_std()?))
}

/// Where no such descriptor is to be had the old one does.
fn raised<S: From<OwnedFd> + Into<OwnedFd>>(socket: S) -> S {
    let low: OwnedFd = socket.into();
    fcntl_dupfd_cloexec(&low, HIGH).unwrap_or(low).into()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_raised_socket_is_the_same_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listener = raise_listener(listener).unwrap();
        assert!(listener.as_raw_fd() >= HIGH && listener.local_addr().unwrap() == address);
        let mut dialled = TcpStream::connect(address).await.unwrap();
        let mut accepted = raise_stream(listener.accept().await.unwrap().0).unwrap();
        assert!(accepted.as_raw_fd() >= HIGH);
        dialled.write_all(b"x").await.unwrap();
        assert_eq!(accepted.read_u8().await.unwrap(), b'x');
    }
}
