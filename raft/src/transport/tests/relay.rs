//! A TCP relay in front of a node's listener, which a test can cut, stall or throttle.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::loopback;

const PIECE_LEN: usize = 16 * 1024;

#[derive(Clone, Copy, PartialEq)]
pub enum RelayMode {
    Forwarding,
    /// Connections stay open but carry no data, as with a broken link or a stopped process.
    Stalled,
}

pub struct Relay {
    pub address: SocketAddr,
    mode: watch::Sender<RelayMode>,
    /// Each change closes all connections.
    cuts: watch::Sender<u32>,
    /// Bytes per second in each direction; 0 means unlimited.
    rate: Arc<AtomicU32>,
}

impl Relay {
    pub async fn start(target: SocketAddr) -> Relay {
        let listener = TcpListener::bind(loopback()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let relay = Relay {
            address,
            mode: watch::Sender::new(RelayMode::Forwarding),
            cuts: watch::Sender::new(0),
            rate: Arc::default(),
        };
        let (mode, cuts, rate) = (relay.mode.subscribe(), relay.cuts.subscribe(), relay.rate.clone());
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(target).await else { continue };
                // As on the links themselves: Nagle's algorithm would delay the pings that pace a snapshot.
                near.set_nodelay(true).and(far.set_nodelay(true)).unwrap();
                let mut cut = cuts.clone();
                cut.mark_unchanged();
                let (near_in, near_out) = near.into_split();
                let (far_in, far_out) = far.into_split();
                let there = pass(near_in, far_out, mode.clone(), rate.clone());
                let back = pass(far_in, near_out, mode.clone(), rate.clone());
                tokio::spawn(async move {
                    tokio::select! {
                        () = there => {}
                        () = back => {}
                        _ = cut.changed() => {}
                    }
                });
            }
        });
        relay
    }

    pub fn set(&self, mode: RelayMode) {
        self.mode.send_replace(mode);
    }

    pub fn cut(&self) {
        self.cuts.send_modify(|cuts| *cuts += 1);
    }

    pub fn slow_down(&self, bytes_per_s: u32) {
        self.rate.store(bytes_per_s, Ordering::Relaxed);
    }
}

async fn pass(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut mode: watch::Receiver<RelayMode>,
    rate: Arc<AtomicU32>,
) {
    let mut buffer = vec![0; PIECE_LEN];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        if mode.wait_for(|mode| *mode == RelayMode::Forwarding).await.is_err() {
            return;
        }
        let rate = rate.load(Ordering::Relaxed);
        if rate > 0 {
            tokio::time::sleep(Duration::from_secs_f64(length as f64 / f64::from(rate))).await;
        }
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}
