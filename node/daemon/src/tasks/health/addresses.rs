//! Raises `address-lost` when a single gateway in mode `external` no longer has a service address that was the host's own.
//!
//! In that mode, an address may also be routed to a node that never has it. Only the past tells the two apart, and a PPPoE link
//! gets another address at a reboot, so a file keeps what was seen. Among several gateways, another program may move an address.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use node_io::nftables::ruleset::host_addresses;
use node_observe::{HealthCode, Observe};

use crate::cluster::member_watch::MemberWatch;

/// In `data_dir`, with one address on each line.
const FILE: &str = "host-addresses";
const INTERVAL: Duration = Duration::from_secs(2);

/// Watches the outside service addresses `service`, which are also on the device `tun`. Never returns.
pub async fn watch(
    service: Vec<IpAddr>,
    tun: String,
    data_dir: PathBuf,
    member: MemberWatch,
    observe: Observe,
) {
    let (cluster, path) = (member.wait().await, data_dir.join(FILE));
    loop {
        let (service, tun, file) = (service.clone(), tun.clone(), path.clone());
        let lost =
            raft::blocking::run_blocking(move || lost(&service, &tun, &file)).await.unwrap_or_default();
        let is_alone = cluster.state().members().gateways().count() < 2;
        observe.check(HealthCode::AddressLost, is_alone && !lost.is_empty(), || {
            let lost = Vec::from_iter(lost.iter().map(IpAddr::to_string)).join(", ");
            format!("the host no longer has the service address {lost}")
        });
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Adds the host's service addresses to `file`, and returns those in it that the host lacks.
fn lost(service: &[IpAddr], tun: &str, file: &Path) -> Vec<IpAddr> {
    let Ok(mut present) = host_addresses(|device| device != tun) else { return Vec::new() };
    present.retain(|ip| service.contains(ip));
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let mut seen: BTreeSet<IpAddr> =
        text.lines().filter_map(|line| line.parse().ok()).filter(|ip| service.contains(ip)).collect();
    seen.extend(&present);
    let wanted = String::from_iter(seen.iter().map(|ip| format!("{ip}\n")));
    if wanted != text
        && let Err(error) = std::fs::write(file, wanted)
    {
        tracing::debug!(%error, "cannot save the host's service addresses");
    }
    seen.into_iter().filter(|ip| !present.contains(ip)).collect()
}
