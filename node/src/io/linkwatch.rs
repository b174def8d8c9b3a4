//! Reports changes to the devices, addresses and routes of this network namespace.

use std::io;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use rtnetlink::{MulticastGroup, new_multicast_connection};
use tokio::task::JoinHandle;

/// A subscription to rtnetlink notifications.
pub struct LinkWatch {
    notifications: BoxStream<'static, ()>,
    connection: JoinHandle<()>,
}

impl LinkWatch {
    /// Watches the network namespace of the calling thread. Requires a tokio runtime.
    pub fn open() -> io::Result<LinkWatch> {
        use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv6Ifaddr, Ipv6Route, Link};
        let (connection, _, messages) =
            new_multicast_connection(&[Link, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Route, Ipv6Route])?;
        Ok(LinkWatch {
            notifications: messages.map(drop).fuse().boxed(),
            connection: tokio::spawn(connection),
        })
    }

    /// Waits for a notification and discards those queued behind it. Never returns once the subscription has ended, so
    /// the caller must also poll.
    pub async fn changed(&mut self) {
        if self.notifications.next().await.is_none() {
            std::future::pending::<()>().await;
        }
        while self.notifications.next().now_or_never().flatten().is_some() {}
    }
}

impl Drop for LinkWatch {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

impl std::fmt::Debug for LinkWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LinkWatch")
    }
}
