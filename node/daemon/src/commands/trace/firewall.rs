//! Asks the gateways' firewalls about the packets of a trace that no node has seen.

use std::net::IpAddr;

use ipsec::esp::Flow;
use node_control::ControlResult;
use node_control::config::blocking;
use node_datapath::trace::Probe;
use node_io::netlink::Netlink;
use node_io::netlink::next_hop::NextHop;
use node_io::nftables::ruleset::{device_index, device_name};
use node_steering::dropping_chain;

use crate::cluster::method::{self, WatchedProbe};
use crate::daemon::Daemon;

pub const FIX: &str = "accept the traffic from and to the TUN device there; rules for the kernel's IPsec policy never match \
     (docs/deploy/firewalls.md)";

pub const COUNTER_FIX: &str =
    "look for the rule whose counter rises in `nft list ruleset` or `iptables -vnL`";

impl Daemon {
    /// Registers the handler that names the chain which would drop a probe from a tunnel, or its reply.
    pub(super) fn serve_chains(&self) {
        let tun = self.tun();
        self.serve_documents(method::DROPPING_CHAIN, move |(watched, is_reply): (WatchedProbe, bool), _| {
            let ((source, destination, ports, token), tun) = (watched, tun.clone());
            let probe = Probe { source, destination, ports, token };
            async move {
                match device_towards(&tun, source, destination).await {
                    Some(device) if is_reply => find_chain(&device, Some(&tun), probe.answer(), true).await,
                    Some(device) => find_chain(&tun, Some(&device), probe.request(0), false).await,
                    None => Ok(None),
                }
            }
        });
    }

    /// Returns a gateway that would drop `probe` or its reply, with its chain. This node comes first, unless `only` names one.
    pub(super) async fn dropping_chain(
        &self,
        probe: Probe,
        is_reply: bool,
        only: Option<&String>,
    ) -> Option<(String, String)> {
        let wanted = ((probe.source, probe.destination, probe.ports, probe.token), is_reply);
        let answers =
            self.fan_out_documents(self.all_gateways(), method::DROPPING_CHAIN, move |_| wanted).await.0;
        let found = answers.into_iter().filter_map(|(node, chain)| Some((node, chain?)));
        found
            .filter(|(node, _)| only.is_none_or(|it| it == node))
            .min_by_key(|(node, _)| *node != self.config.name)
    }

    pub(super) fn tun(&self) -> String {
        self.config.interfaces.as_ref().map(|it| it.tun.clone()).unwrap_or_default()
    }
}

/// Returns the device through which a packet from a tunnel leaves, unless it is for this node or has no route.
pub async fn device_towards(tun: &str, source: IpAddr, destination: IpAddr) -> Option<String> {
    device_name(neighbour(tun, source, destination).await?.0)
}

/// Like `device_towards`, but returns the device's index and the next hop.
pub async fn neighbour(tun: &str, source: IpAddr, destination: IpAddr) -> Option<(u32, IpAddr)> {
    match Netlink::open().ok()?.next_hop(device_index(tun)?, source, destination).await.ok()? {
        NextHop::Neighbour { link, address } => Some((link, address)),
        NextHop::Local | NextHop::None => None,
    }
}

/// Names a chain of this node's firewall that is certain to drop `packet`.
pub async fn find_chain(
    from: &str,
    to: Option<&str>,
    packet: Vec<u8>,
    is_reply: bool,
) -> ControlResult<Option<String>> {
    let (from, to) = (from.to_owned(), to.map(str::to_owned));
    blocking(move || dropping_chain(&from, to.as_deref(), &Flow::of(&packet).ok()?, is_reply)).await
}
