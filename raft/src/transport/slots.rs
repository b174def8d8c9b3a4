//! Limits the inbound connections that are not a member's yet: handshakes, and joins from start to end (I13).
//!
//! A full table closes an old connection instead of refusing the new one, so idle connections keep no node out. The
//! connections from a member's address are closed only for later ones from that address.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipsec::rate::{Rate, RecentUse, source_prefix};
use ipsec::types::Millis;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The connections from one address, and from all that are no member's. A starting member dials four lanes at once.
const PER_HOST_MAX: usize = 32;
const OF_OTHERS_MAX: usize = 128;

/// The handshakes with addresses that are no member's, in thousandths. They run on the threads of Raft. A lone address
/// gets a third: 200 at once, and then 50 a second. Its IPv6 /64 gets half, so that a node can join beside one such address.
const HANDSHAKES: Rate = Rate { burst: 600_000, per_second: 150_000 };
const HANDSHAKE_COST: u64 = 1_000;

/// The slots of all listeners. Clones share their state.
#[derive(Clone)]
pub(super) struct Slots(Arc<Mutex<Table>>);

struct Table {
    /// By a number that rises with each connection.
    open: BTreeMap<u64, Connection>,
    next: u64,
    handshakes_by_source: RecentUse<IpAddr>,
    handshakes_by_host: RecentUse<IpAddr>,
    started: Instant,
}

struct Connection {
    host: IpAddr,
    is_member: bool,
    /// Dropping it evicts the connection.
    _keep: oneshot::Sender<()>,
}

/// The slot of one connection, released on drop.
pub(super) struct Slot {
    slots: Slots,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

impl Slots {
    pub fn new() -> Slots {
        Slots(Arc::new(Mutex::new(Table {
            open: BTreeMap::new(),
            next: 0,
            handshakes_by_source: RecentUse::new(HANDSHAKES),
            handshakes_by_host: RecentUse::new(HANDSHAKES),
            started: Instant::now(),
        })))
    }

    /// Returns a slot for a connection from `host`, or `None` if that host connects too often.
    pub fn acquire(&self, host: IpAddr, is_member: bool) -> Option<Slot> {
        let mut table = self.lock();
        let now = Millis(table.started.elapsed().as_millis() as u64);
        if !is_member && !table.take_handshake(host, now) {
            return None;
        }
        if let Some(evicted) = table.eviction_for(host, is_member) {
            table.open.remove(&evicted);
        }
        let (number, (_keep, evicted)) = (table.next, oneshot::channel());
        table.next += 1;
        table.open.insert(number, Connection { host, is_member, _keep });
        Some(Slot { slots: self.clone(), number, evicted })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }
}

impl Table {
    fn take_handshake(&mut self, host: IpAddr, now: Millis) -> bool {
        let (sources, hosts) = (self.handshakes_by_source.at(now), self.handshakes_by_host.at(now));
        let has_room =
            2 * hosts.held(host) < sources.free() && sources.take(source_prefix(host), HANDSHAKE_COST);
        if has_room {
            hosts.add(host, HANDSHAKE_COST);
        }
        has_room
    }

    /// Returns the connection that must make room: the host's own oldest, or the oldest of the heaviest host within the
    /// heaviest source. The nodes of a cluster often share one IPv6 /64.
    fn eviction_for(&self, host: IpAddr, is_member: bool) -> Option<u64> {
        let of_host =
            |host: IpAddr| self.open.iter().filter(move |(_, it)| it.host == host).map(|(number, _)| *number);
        if of_host(host).count() >= PER_HOST_MAX {
            return of_host(host).next();
        }
        let others = || self.open.iter().filter(|(_, it)| !it.is_member);
        if is_member || others().count() < OF_OTHERS_MAX {
            return None;
        }
        let (mut of_source, mut of_address) = (BTreeMap::<_, usize>::new(), BTreeMap::<_, usize>::new());
        for (_, connection) in others() {
            *of_source.entry(source_prefix(connection.host)).or_default() += 1;
            *of_address.entry(connection.host).or_default() += 1;
        }
        let weight = |host: IpAddr| (of_source[&source_prefix(host)], of_address[&host]);
        others().max_by_key(|(number, it)| (weight(it.host), Reverse(**number))).map(|(number, _)| *number)
    }
}

impl Slot {
    /// Runs `work`. Returns `None` if the connection is evicted first, after which this must not be called again.
    pub async fn hold<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = &mut self.evicted => None,
            result = work => Some(result),
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.lock().open.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    async fn is_open(slot: &mut Slot) -> bool {
        slot.hold(async {}).await.is_some()
    }

    #[tokio::test]
    async fn idle_connections_keep_out_neither_a_member_nor_a_joining_node() {
        let slots = Slots::new();
        let mut members: Vec<Slot> = (0..4).filter_map(|_| slots.acquire(host(1), true)).collect();
        let mut joiner = slots.acquire(host(2), false).unwrap();
        let idle: Vec<Slot> =
            (0..1_000).filter_map(|turn| slots.acquire(host(10 + (turn % 8) as u8), false)).collect();
        assert!(idle.len() > OF_OTHERS_MAX);
        assert_eq!(slots.lock().open.len(), members.len() + OF_OTHERS_MAX);
        members.extend(slots.acquire(host(1), true));
        let mut late = slots.acquire(host(3), false).unwrap();
        for slot in members.iter_mut().chain([&mut joiner, &mut late]) {
            assert!(is_open(slot).await);
        }
        drop((members, joiner, late, idle));
        assert!(slots.lock().open.is_empty());
    }

    #[test]
    fn neither_an_address_nor_a_network_uses_all_handshakes() {
        let slots = Slots::new();
        let connects = |network, host| {
            slots.lock().take_handshake([0x2001, 0xdb8, network, 0, 0, 0, 0, host].into(), Millis(0))
        };
        assert_eq!((0..1_000).filter(|_| connects(1, 1)).count(), 200);
        assert_eq!((2..1_000).filter(|host| connects(1, *host)).count(), 100);
        assert!(connects(2, 1));
    }

    #[tokio::test]
    async fn host_at_its_limit_loses_its_oldest_connection() {
        let slots = Slots::new();
        let mut all: Vec<Slot> = (0..=PER_HOST_MAX).filter_map(|_| slots.acquire(host(1), true)).collect();
        assert!(!is_open(&mut all[0]).await && is_open(&mut all[1]).await);
    }
}
