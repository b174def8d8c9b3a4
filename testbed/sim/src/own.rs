//! Runs with `steering = "own"`: each machine receives at and sends from its own address only.
//!
//! Clients dial any gateway. Those that every node can reach have MOBIKE: they must keep their IKE SAs (I4), and end up
//! at their owner's address. The others are behind a filtering NAT. They follow redirects, and reconnect after silence.

use std::net::IpAddr;

use raft::state::State;

use super::network::Host;
use super::process::LEAVE_TIMEOUT_MS;
use super::profile::scaled;
use super::world::World;

pub fn address(host: Host) -> IpAddr {
    IpAddr::from([192, 0, 2, 11 + host as u8])
}

/// Returns whether a client's NAT passes only the packets of the address that it uses. Client 4 also has MOBIKE.
pub fn is_filtered(client: u64) -> bool {
    client % 4 != 2
}

impl World {
    /// Selects this mode. Call it before any machine starts.
    pub fn use_own_addresses(&mut self) {
        let gateways = self.hosts.iter_mut().filter(|host| !host.witness);
        let addresses: Vec<IpAddr> =
            gateways.map(|host| *host.own_address.insert(address(host.index))).collect();
        self.clients.iter_mut().for_each(|client| client.node_addresses.clone_from(&addresses));
        self.checker.lock().own_addresses = true;
    }

    /// Marks the clients whose SAs a `leave` may delete. It gives its drain half of its time.
    pub fn mark_stranded(&mut self) {
        for client in &mut self.clients {
            let dialled = self
                .hosts
                .iter()
                .find(|host| host.own_address.is_some() && host.own_address == client.gateway());
            client.is_stranded = dialled.is_some_and(|host| {
                host.retired_node.is_some() && self.now >= host.retired_at + scaled(LEAVE_TIMEOUT_MS) / 2
            });
        }
    }

    /// Describes a reachable client that does not use its owner's address, if there is one.
    pub fn find_relayed_client(&self, state: &State) -> Option<String> {
        self.clients
            .iter()
            .filter(|client| !client.node_addresses.is_empty() && !client.is_filtered())
            .find_map(|client| {
                let record = state.record(*client.required_spis().last()?)?;
                let owner = state.members().get(state.segment(record.segment()).owner?.node)?;
                let used = [client.gateway()?, record.path.local.ip()];
                let is_relayed = used.iter().any(|ip| !owner.public.contains(ip));
                is_relayed.then(|| {
                    format!(
                        "client {} and its record use {used:?}, but {} is the owner",
                        client.index, owner.name
                    )
                })
            })
    }
}
