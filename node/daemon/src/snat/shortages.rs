//! Reports the clients whose new connections are refused, and the use of the connection tracking table.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ipsec::esp::flow::protocol::{TCP, UDP};
use ipsec::ike::Cause;
use ipsec::policy::snat::Snat;
use node_io::nftables::conntrack::Entry;
use node_observe::attempts::record_refused_traffic;
use node_observe::{HealthCode, Observe};
use raft::state::State;

use super::budget::Shares;

/// Time for which the health code outlasts a client's last refused connection.
const ALARM_DURATION: Duration = Duration::from_secs(60);

/// The reason why a client's connections are refused.
#[derive(Clone, Copy, Debug)]
pub enum Shortage {
    /// Its block of this many ports has no free one for a destination and protocol.
    Ports(u16, SocketAddr, u8),
    /// It has reached this `snat_connections`.
    Limit(u32),
    /// The rest of the table is reserved for clients with few connections.
    Table,
}

/// The time and description of each client's last shortage.
#[derive(Debug, Default)]
pub struct Alarm(BTreeMap<IpAddr, (Instant, String)>);

impl Alarm {
    /// Records new shortages, and raises or clears the health code.
    pub fn update(&mut self, observe: &Observe, state: &State, shortages: BTreeMap<IpAddr, Shortage>) {
        for (client, shortage) in shortages {
            let Some(record) = state.leases().holder(client).and_then(|spi| state.record(spi)) else {
                continue;
            };
            let (cause, why) = shortage.describe(client);
            let peer = record_refused_traffic(observe, record, cause, &why);
            self.0.insert(client, (Instant::now(), format!("{peer}: {why}")));
        }
        self.0.retain(|client, (at, _)| {
            at.elapsed() < ALARM_DURATION && state.leases().holder(*client).is_some()
        });
        observe.check(HealthCode::SnatExhausted, !self.0.is_empty(), || {
            node_api::text::findings(&Vec::from_iter(self.0.values().map(|(_, text)| text.clone())))
        });
    }
}

impl Shortage {
    fn describe(self, client: IpAddr) -> (Cause, String) {
        match self {
            Shortage::Ports(ports, to, protocol) => {
                let to = match protocol {
                    TCP => format!("TCP to {to}"),
                    UDP => format!("UDP to {to}"),
                    _ => format!("pings to {}", to.ip()),
                };
                (Cause::SnatPorts, format!("{client} has run out of its {ports} ports for {to}"))
            }
            Shortage::Limit(limit) => {
                (Cause::SnatLimit, format!("{client} has reached snat_connections = {limit}"))
            }
            Shortage::Table => {
                (Cause::SnatLimit, format!("{client} has used up its share of connection tracking"))
            }
        }
    }
}

/// Exports the entries and the capacity of the table, and raises or clears `conntrack-full`.
pub fn report_table_use(observe: &Observe, (entries, capacity): (u32, Option<u32>)) {
    let (shares, most) = (Shares::of(capacity), capacity.unwrap_or(0));
    observe.metrics().conntrack_entries.set(entries.into());
    observe.metrics().conntrack_entries_max.set(most.into());
    observe.check(HealthCode::ConntrackFull, shares.is_nearly_used(entries), || {
        format!("connection tracking has {entries} of {most} entries; source NAT may use {}", shares.total)
    });
}

/// Returns the clients that use most of their block for one destination. The kernel counts the connections that find no port,
/// but not by client, and it gives up before it has tried every port.
pub fn exhausted_blocks(snat: &Snat, entries: &[Entry]) -> Vec<(IpAddr, Shortage)> {
    let mut used: BTreeMap<_, usize> = BTreeMap::new();
    for entry in entries {
        *used.entry((entry.client(), entry.original.destination, entry.original.protocol)).or_default() += 1;
    }
    let exhausted = used.into_iter().filter_map(|((client, to, protocol), used)| {
        let ports = snat.block(client)?.len;
        (4 * used > 3 * usize::from(ports)).then_some((client, Shortage::Ports(ports, to, protocol)))
    });
    exhausted.collect()
}
