//! Opens the TCP listeners, one for each of this node's addresses.

use std::io;
use std::net::SocketAddr;

use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

use super::descriptor::raise_listener;

const BACKLOG: i32 = 1024;

/// Listens on all `addresses`, or returns the one that failed.
///
/// At least one must be assigned to a device. The others may appear later, because a network manager removes the address
/// of a device without a carrier, and a node must be able to start while a path is down.
pub fn open_all(addresses: &[SocketAddr]) -> Result<Vec<TcpListener>, (SocketAddr, io::Error)> {
    let is_unassigned = |opened: &io::Result<TcpListener>| {
        opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    };
    let opened: Vec<_> = addresses.iter().map(|address| open(*address, false)).collect();
    let (any_assigned, mut unassigned) = (!opened.iter().all(is_unassigned), Vec::new());
    let finish = |(&address, mut opened): (&SocketAddr, io::Result<TcpListener>)| {
        if any_assigned && is_unassigned(&opened) {
            unassigned.push(address);
            opened = open(address, true);
        }
        opened.map_err(|error| (address, error))
    };
    let listeners = addresses.iter().zip(opened).map(finish).collect::<Result<_, _>>()?;
    for address in unassigned {
        tracing::warn!(%address, "no device has this advertise address; its path is down until one has");
    }
    Ok(listeners)
}

fn open(address: SocketAddr, unassigned: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    match address {
        SocketAddr::V4(_) => socket.set_freebind_v4(unassigned)?,
        SocketAddr::V6(_) => socket.set_freebind_v6(unassigned)?,
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    raise_listener(TcpListener::from_std(socket.into())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_assigned_address_is_enough() {
        let [unassigned, loopback]: [SocketAddr; 2] =
            [([203, 0, 113, 77], 0).into(), ([127, 0, 0, 1], 0).into()];
        let listeners = open_all(&[unassigned, loopback]).unwrap();
        let bound: Vec<_> = listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
        assert_eq!((bound[0].ip(), bound[1].ip()), (unassigned.ip(), loopback.ip()));

        let (address, error) = open_all(&[unassigned]).unwrap_err();
        assert_eq!((address, error.kind()), (unassigned, io::ErrorKind::AddrNotAvailable));
        for other in [loopback, unassigned] {
            let (address, error) = open_all(&[other, bound[1]]).unwrap_err();
            assert_eq!((address, error.kind()), (bound[1], io::ErrorKind::AddrInUse));
        }
    }
}
