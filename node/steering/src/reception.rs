//! Mode `shared-mac`: verifies that frames to the shared MAC address arrive. Every second each node sends a probe like
//! a client's packet (IP to the service address, in a multicast frame), and listens for the other nodes' probes.
//!
//! Once there is a querier, a bridge or switch with IGMP or MLD snooping drops such frames, and there is no other
//! symptom: ARP passes, so clients resolve the address and then lose every packet.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use node_io::offload::Sum;
use node_io::packet::{FRAME_LEN_MAX, Frames, PacketSocket, TEST_PROTOCOL};
use tokio::task::JoinHandle;

use super::neighbour::{self, Mac};
use super::{Device, SteeringError};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Time without a probe from any other node after which reception counts as failed.
const RECEPTION_TIMEOUT: Duration = Duration::from_secs(5);

const ETHERNET_LEN: usize = 14;
const PAYLOAD: &[u8] = b"pontoon";

/// Sends and receives probes for one device and address family until dropped.
#[derive(Debug)]
pub(super) struct ReceptionMonitor {
    device: String,
    mac: Mac,
    ipv6: bool,
    started: Instant,
    /// Arrival time of the last probe from another node, in milliseconds since `started`.
    last_received_ms: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl ReceptionMonitor {
    /// Starts a monitor for the device's first service address of each family.
    pub(super) fn start(device: &Device) -> Result<Vec<ReceptionMonitor>, SteeringError> {
        let mut started = Vec::new();
        for (frames, ipv6) in [(Frames::Test4, false), (Frames::Test6, true)] {
            let service = device.ips.iter().copied().find(|ip| ip.is_ipv6() == ipv6);
            let from = device.own.iter().copied().find(|ip| ip.is_ipv6() == ipv6);
            if let (Some(service), Some(from), Some(own)) = (service, from, device.link.mac) {
                started.push(ReceptionMonitor::open(device, frames, (from, service), own)?);
            }
        }
        Ok(started)
    }

    fn open(
        device: &Device,
        frames: Frames,
        (from, service): (IpAddr, IpAddr),
        own: Mac,
    ) -> Result<ReceptionMonitor, SteeringError> {
        let mac = neighbour::shared_mac(service);
        let failed = |source| {
            SteeringError::packet(format!("test multicast reception on {}", device.link.name), source)
        };
        let socket = PacketSocket::open(device.link.index, frames).map_err(failed)?;
        socket.join(mac).map_err(failed)?;
        let (started, last_received_ms) = (Instant::now(), Arc::<AtomicU64>::default());
        let (frame, last_received) = (frame(mac, own, from, service), last_received_ms.clone());
        let task = tokio::spawn(async move {
            let mut ticker = tokio::time::interval(PROBE_INTERVAL);
            let mut buffer = [0; FRAME_LEN_MAX];
            loop {
                tokio::select! {
                    _ = ticker.tick() => {
                        // The reconciler reports a device that is down.
                        let _ = socket.send(&frame).await;
                    }
                    received = socket.receive(&mut buffer) => match received {
                        Ok(len) if buffer[..len].starts_with(&mac) && buffer[6..12] != own => {
                            last_received.store(started.elapsed().as_millis() as u64, Ordering::Relaxed);
                        }
                        Ok(_) => {}
                        Err(_) => tokio::time::sleep(PROBE_INTERVAL).await,
                    },
                }
            }
        });
        Ok(ReceptionMonitor {
            device: device.link.name.clone(),
            mac,
            ipv6: service.is_ipv6(),
            started,
            last_received_ms,
            task,
        })
    }

    /// Returns a failure if no probe arrived within `RECEPTION_TIMEOUT`. Meaningful only while another node sends
    /// probes.
    pub(super) fn failure(&self) -> Option<String> {
        let last_received = Duration::from_millis(self.last_received_ms.load(Ordering::Relaxed));
        if self.started.elapsed().saturating_sub(last_received) < RECEPTION_TIMEOUT {
            return None;
        }
        let (snooping, family) = if self.ipv6 { ("MLD", "IPv6") } else { ("IGMP", "IPv4") };
        let mac = neighbour::mac_text(self.mac);
        let text = format!(
            "no {family} packets from other nodes to {mac} arrive on {}: a bridge or switch with \
             {snooping} snooping and a querier drops them (ip link set BRIDGE type bridge mcast_snooping \
             0, or add a static entry for {mac} on all nodes' ports)",
            self.device
        );
        Some(text)
    }
}

impl Drop for ReceptionMonitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Builds a probe that a switch treats like a client's packet.
fn frame(mac: Mac, own: Mac, from: IpAddr, to: IpAddr) -> Vec<u8> {
    let mut frame = Vec::with_capacity(ETHERNET_LEN + 40 + PAYLOAD.len());
    frame.extend(mac);
    frame.extend(own);
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            frame.extend((libc::ETH_P_IP as u16).to_be_bytes());
            let mut header =
                [0x45, 0, 0, 20 + PAYLOAD.len() as u8, 0, 0, 0x40, 0, 1, TEST_PROTOCOL, 0, 0].to_vec();
            header.extend(from.octets());
            header.extend(to.octets());
            let sum = Sum::default().octets(&header).checksum();
            header[10..12].copy_from_slice(&sum);
            frame.extend(header);
        }
        (from, to) => {
            frame.extend((libc::ETH_P_IPV6 as u16).to_be_bytes());
            frame.extend([0x60, 0, 0, 0, 0, PAYLOAD.len() as u8, TEST_PROTOCOL, 1]);
            for ip in [from, to] {
                match ip {
                    IpAddr::V4(ip) => frame.extend(ip.to_ipv6_mapped().octets()),
                    IpAddr::V6(ip) => frame.extend(ip.octets()),
                }
            }
        }
    }
    frame.extend(PAYLOAD);
    frame
}
