//! Records for `pontoon diagnose` the peers that dial an address of the outside device, or an inside service address.
//! They get no IKE response.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

use node_io::init_watch::InitWatch;
use node_io::netlink::{Netlink, NetlinkError};
use node_observe::Observe;
use node_observe::attempts::report_misdialled;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polls between two readings of the device's addresses.
const POLLS_PER_READING: usize = 30;
/// Requests that one poll reads for each address. The kernel drops the rest of a flood.
const REQUESTS_PER_POLL: usize = 256;
const ADDRESSES_MAX: usize = 16;

/// Watches the addresses of `device` other than `service`, and those of `inside`. `dialled` are those that peers should use.
/// Never returns.
pub async fn watch(
    device: String,
    [service, inside]: [Vec<IpAddr>; 2],
    dialled: Vec<IpAddr>,
    observe: Observe,
) {
    let mut watches: BTreeMap<IpAddr, Option<InitWatch>> = BTreeMap::new();
    loop {
        match addresses(&device, &service).await {
            Ok(mut own) => {
                own.extend(inside.iter().filter(|it| !service.contains(it)));
                watches.retain(|address, _| own.contains(address));
                own.retain(|address| !watches.contains_key(address));
                for address in own {
                    match InitWatch::open(address) {
                        // The address has been removed since the reading.
                        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {}
                        opened => {
                            if let Err(error) = &opened {
                                tracing::warn!(%address, %error, "diagnose will not show peers that dial this address");
                            }
                            watches.insert(address, opened.ok());
                        }
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "cannot read the addresses of the outside device"),
        }
        for _ in 0..POLLS_PER_READING {
            tokio::time::sleep(POLL_INTERVAL).await;
            for (&address, watch) in &watches {
                for peer in std::iter::from_fn(|| watch.as_ref()?.receive()).take(REQUESTS_PER_POLL) {
                    report_misdialled(&observe, peer, address, &dialled);
                }
            }
        }
    }
}

async fn addresses(device: &str, service: &[IpAddr]) -> Result<Vec<IpAddr>, NetlinkError> {
    let netlink = Netlink::open()?;
    let index = netlink.link(device).await?.map(|link| link.index);
    let usable = netlink.addresses().await?.into_iter().filter(|it| Some(it.link) == index && !it.tentative);
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let own = usable.map(|it| it.ip).filter(|ip| !service.contains(ip) && !is_link_local(ip));
    Ok(own.take(ADDRESSES_MAX).collect())
}
