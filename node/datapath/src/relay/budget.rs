//! Limits the outer packets that are relayed for senders without credentials, so that they cannot fill the nodes' link (I13).
//!
//! | packet | is relayed |
//! |---|---|
//! | ESP with the SPI of a Child SA | without a limit, because only the owner can tell it from the tunnel's traffic |
//! | IKE with the SPI of an established SA | within the allowance of that SA: one for its peer's address, one for all others |
//! | IKE with a cookie, or with an SPI that we sent to its address | within the share of that address |
//! | other IKE | within one allowance. Beyond it, this node answers IKE_SA_INIT with a cookie |
//! | ESP from the address of a peer, as for an SA that this node's log does not show yet | within the share of that address |
//! | other ESP | within a second allowance |
//!
//! Screening an IKE message allocates, as handling it would. ESP reads the replicated state only when its SPI is not
//! cached or is verified again, and allocates only to add an address to the shares.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use ipsec::ike::CookieSecrets;
use ipsec::ike::screening::{InitScreening, receiver_spi, screen_init};
use ipsec::policy::Gateway;
use ipsec::rate::{Bucket, Rate, RecentUse, source_prefix};
use ipsec::record::Phase;
use ipsec::types::{ChildSpi, Millis, Spi};
use raft_state::State;

use super::frame::LINK_OVERHEAD;

/// The bytes that a node relays in each allowance for unproven senders. That is over 1,000 IKE_SA_INIT a second.
const UNPROVEN_BYTES: Rate = Rate { burst: 1 << 20, per_second: 512 << 10 };

/// The bytes of the unfinished logins of all proven addresses.
const PROVEN_BYTES: Rate = Rate { burst: 8 << 20, per_second: 2 << 20 };

/// The bytes of ESP with unknown SPIs from the addresses of all peers.
const PEER_ESP_BYTES: Rate = Rate { burst: 16 << 20, per_second: 4 << 20 };

/// The bytes of the IKE messages of one established IKE SA, at each worker.
const SA_BYTES: Rate = Rate { burst: 1 << 20, per_second: 64 << 10 };

/// The interval at which the drained allowances of IKE SAs are forgotten.
const PRUNE_INTERVAL_MS: u64 = 1_000;

const CACHED_SPIS: usize = 4_096;

/// What packets are screened against.
#[derive(Debug)]
pub struct Known {
    pub state: Arc<State>,
    pub gateway: Arc<Gateway>,
    pub secrets: CookieSecrets,
}

/// The latest `Known`, shared by all workers. Without one, everything is relayed.
pub type SharedKnown = Arc<ArcSwapOption<Known>>;

/// The decision about one packet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Screened {
    Relay,
    /// Relay it without its DSCP.
    BestEffort,
    /// Send this IKE message back instead.
    Answer(Vec<u8>),
    Drop,
}

/// One worker's part of the node's budget.
pub(crate) struct Budget {
    known: SharedKnown,
    /// A byte counts this many times, because each worker has buckets of the whole node's size.
    workers: u64,
    unproven_ike: Bucket,
    unproven_esp: Bucket,
    /// By the SPI, and by whether the message comes from the peer's address. Holds only the SAs that were just used.
    established: BTreeMap<(Spi, bool), Bucket>,
    pruned_at: Millis,
    proven: RecentUse<IpAddr>,
    peer_esp: RecentUse<IpAddr>,
    /// SPIs of Child SAs, by their low bits.
    cached: Box<[Option<ChildSpi>]>,
    /// Whenever this wraps, a cached SPI is verified again, so that a flood soon evicts that of a deleted SA.
    packets: u8,
}

impl Budget {
    pub fn new(known: SharedKnown, workers: usize) -> Budget {
        Budget {
            known,
            workers: workers as u64,
            unproven_ike: Bucket::default(),
            unproven_esp: Bucket::default(),
            established: BTreeMap::new(),
            pruned_at: Millis(0),
            proven: RecentUse::new(PROVEN_BYTES),
            peer_esp: RecentUse::new(PEER_ESP_BYTES),
            cached: vec![None; CACHED_SPIS].into(),
            packets: 0,
        }
    }

    /// Screens an ESP packet of `len` bytes. `now` is read only for an unknown SPI.
    pub fn esp(&mut self, spi: ChildSpi, peer: IpAddr, len: usize, now: impl FnOnce() -> Millis) -> Screened {
        let slot = spi.0 as usize % CACHED_SPIS;
        self.packets = self.packets.wrapping_add(1);
        if self.cached[slot] == Some(spi) && self.packets != 0 {
            return Screened::Relay;
        }
        let guard = self.known.load();
        let Some(sas) = guard.as_ref().map(|known| known.state.sas()) else { return Screened::Relay };
        if sas.ike_of(spi).is_some() {
            self.cached[slot] = Some(spi);
            return Screened::Relay;
        }
        self.cached[slot].take_if(|cached| *cached == spi);
        // A peer's rekeys should not cost it traffic while this node's log is behind, as with a stalled disk.
        let is_peer = sas.of_peer_address(peer).next().is_some();
        let (cost, now) = (self.cost(len), now());
        let is_in_share = is_peer && self.peer_esp.at(now).take(source_prefix(peer), cost);
        relay_if(is_in_share || self.unproven_esp.take(UNPROVEN_BYTES, cost, now))
    }

    /// Screens an IKE message.
    pub fn ike(&mut self, peer: SocketAddr, message: &[u8], now: Millis) -> Screened {
        let guard = self.known.load();
        let Some((known, ours)) = guard.as_ref().zip(receiver_spi(message)) else {
            return Screened::BestEffort;
        };
        if let Some(record) = known.state.record(ours).filter(|record| record.phase == Phase::Established) {
            let is_from_peer = record.ike_path().peer.ip() == peer.ip();
            if now.since(self.pruned_at) >= PRUNE_INTERVAL_MS {
                self.established.retain(|_, bucket| !bucket.is_empty(now));
                self.pruned_at = now;
            }
            let bucket = self.established.entry((ours, is_from_peer)).or_default();
            return relay_if(bucket.take(SA_BYTES, message.len() as u64 + LINK_OVERHEAD, now));
        }
        let cost = self.cost(message.len());
        let mut take_share = || relay_if(self.proven.at(now).take(source_prefix(peer.ip()), cost));
        if !ours.is_zero() && known.secrets.has_tagged(ours, peer.ip()) {
            return take_share();
        }
        if self.unproven_ike.take(UNPROVEN_BYTES, cost, now) {
            return Screened::BestEffort;
        }
        if !ours.is_zero() {
            return Screened::Drop;
        }
        match screen_init(peer, message, &known.secrets, &known.gateway) {
            InitScreening::Proven => take_share(),
            InitScreening::Challenge(response) => Screened::Answer(response),
            InitScreening::Refused => Screened::Drop,
        }
    }

    fn cost(&self, len: usize) -> u64 {
        (len as u64 + LINK_OVERHEAD) * self.workers
    }
}

fn relay_if(has_room: bool) -> Screened {
    if has_room { Screened::BestEffort } else { Screened::Drop }
}

#[cfg(test)]
mod tests {
    use crypto::Secret;
    use ipsec::types::MessageId;
    use ipsec::wire::{ExchangeType, Header, Message};

    use super::*;

    fn budget() -> (Budget, CookieSecrets) {
        let secrets = CookieSecrets { current: Some((1, Secret::from_slice(&[1; 32]))), previous: None };
        let known = Known { state: Arc::default(), gateway: Arc::default(), secrets: secrets.clone() };
        (Budget::new(Arc::new(ArcSwapOption::from_pointee(known)), 2), secrets)
    }

    fn auth(spi_r: Spi) -> Vec<u8> {
        let (exchange, message_id) = (ExchangeType::IKE_AUTH, MessageId(1));
        Message::new(Header { spi_i: Spi(1), spi_r, exchange, initiator: true, response: false, message_id })
            .emit()
    }

    #[test]
    fn floods_leave_room_for_a_login() {
        let (mut budget, secrets) = budget();
        let [flooder, client] = [9, 7].map(|host| SocketAddr::from(([203, 0, 113, host], 4500)));
        let mut relayed = |peer, spi, count| {
            (0..count).filter(|_| budget.ike(peer, &auth(spi), Millis(0)) == Screened::BestEffort).count()
        };
        let spi_of = |peer: SocketAddr| secrets.tagged(Spi(7 << 56), peer.ip());
        assert!((4_000..4_200).contains(&relayed(flooder, Spi(7), 10_000)), "half of the node's burst");
        assert_eq!(relayed(flooder, spi_of(flooder), 20_000), 16_384, "half of the proven share");
        assert_eq!(relayed(flooder, spi_of(client), 1), 0, "another address's SPI proves nothing");
        assert_eq!(relayed(client, spi_of(client), 10), 10);
    }

    #[test]
    fn spi_of_a_deleted_sa_leaves_the_cache() {
        let (mut budget, _) = budget();
        budget.cached[300] = Some(ChildSpi(300));
        let is_unlimited = |_: &u32| {
            budget.esp(ChildSpi(300), [203, 0, 113, 9].into(), 924, || Millis(0)) == Screened::Relay
        };
        assert_eq!((0..10_000).filter(is_unlimited).count(), 255);
    }

    #[test]
    fn esp_with_unknown_spis_has_its_own_allowance() {
        let (mut budget, _) = budget();
        let peer = SocketAddr::from(([203, 0, 113, 9], 4500));
        let is_relayed =
            |spi: &u32| budget.esp(ChildSpi(*spi), peer.ip(), 924, || Millis(0)) == Screened::BestEffort;
        assert!((510..515).contains(&(256..10_000).filter(is_relayed).count()));
        assert_eq!(budget.ike(peer, &auth(Spi(7)), Millis(0)), Screened::BestEffort);
    }
}
