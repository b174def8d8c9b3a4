//! Sends UDP echoes through the clients' tunnels: as a load, to find tunnels that no longer work, and to time outages.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use node_io::client_driver::{Inbound, udp_packet};
use testbed_support::outcome::Result;

use super::Clients;
use crate::client::TICK_MS;
use crate::world::{SERVER, echo};

/// Echoes per second of a census.
const CENSUS_RATE: u32 = 10_000;
/// The most echoes that are sent without reading the socket.
const BURST_MAX: usize = 64;
/// The wait for replies after the last echo of a series.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// A prime. Successive echoes of a load use clients this far apart, so that their state is not adjacent in memory.
const STRIDE: usize = 7_919;
const LOST_EXAMPLES: usize = 5;
/// A longer outage is reported as this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The number of watched tunnels, and the interval between the echoes of each.
pub const WATCHED: usize = 24;
pub const WATCH_INTERVAL: Duration = Duration::from_millis(4);

/// The result of sending an echo through every tunnel.
#[derive(Clone, Debug)]
pub struct Census {
    /// Tunnels that did not answer the first echo.
    pub retried: usize,
    /// Tunnels that answered no echo.
    pub lost: usize,
    /// The identity and state of the first few of them, to find them in the nodes' logs.
    pub lost_examples: Vec<(String, String)>,
    /// When each of the other tunnels answered.
    pub answered_at: Vec<Instant>,
}

/// Tunnels that send echoes continuously.
pub(super) struct Watch {
    members: Vec<usize>,
    next_probes: Instant,
    longest_silence: Duration,
}

impl Clients {
    /// Sends `rate` echoes per second for `seconds`, through all tunnels in turn. Returns the number of replies.
    pub fn load(&mut self, rate: u32, seconds: u32) -> Result<u64> {
        let (before, count) = (self.replies, self.last_reply.len());
        let order: Vec<usize> = (0..rate as usize * seconds as usize).map(|n| n * STRIDE % count).collect();
        self.echo_series(&order, rate)?;
        self.await_replies(|clients| clients.replies - before >= order.len() as u64)?;
        Ok(self.replies - before)
    }

    /// From now on, each tunnel sends its echoes to the server and to `other` in turn.
    pub fn alternate_with(&mut self, other: Ipv4Addr) {
        self.destinations = vec![[SERVER, other]; self.last_reply.len()];
    }

    /// Sends an echo through every tunnel, and repeats those without a reply until no further tunnel has answered for
    /// `patience`. Overload therefore shows as `retried`, and lost state as `lost`.
    pub fn census(&mut self, patience: Duration) -> Result<Census> {
        self.sample_census(1, patience)
    }

    /// Like `census`, for one tunnel in `one_in`. The others stay silent.
    pub fn sample_census(&mut self, one_in: usize, patience: Duration) -> Result<Census> {
        self.watch = None;
        self.last_reply.fill(None);
        let mut missing: Vec<usize> = (0..self.last_reply.len()).step_by(one_in).collect();
        let (mut retried, mut progress) = (None, Instant::now());
        while !missing.is_empty() && progress.elapsed() < patience {
            self.echo_series(&missing, CENSUS_RATE)?;
            let before = missing.len();
            // Counting the replies would end the wait early, because some are to earlier echoes, such as the watch's.
            self.await_replies(|clients| {
                while missing.pop_if(|at| clients.last_reply[*at].is_some()).is_some() {}
                missing.is_empty()
            })?;
            missing.retain(|&at| self.last_reply[at].is_none());
            retried.get_or_insert(missing.len());
            if missing.len() < before {
                progress = Instant::now();
            }
        }
        let answered_at = self.last_reply.iter().flatten().copied().collect();
        let lost_examples = missing.iter().take(LOST_EXAMPLES).map(|&at| self.describe(at)).collect();
        Ok(Census { retried: retried.unwrap_or(0), lost: missing.len(), lost_examples, answered_at })
    }

    fn describe(&self, at: usize) -> (String, String) {
        let client = &self.pool.driver.clients()[at];
        let spis: Vec<String> = client
            .children()
            .iter()
            .map(|child| format!("in {:?} out {:?}", child.spi_in, child.spi_out))
            .collect();
        let ike: Vec<String> =
            client.ike_keys().map(|(ours, theirs, ..)| format!("{ours} with {theirs}")).collect();
        let state = format!(
            "ended: {:?}; IKE SAs: [{}]; Child SAs: [{}]",
            client.ended(),
            ike.join(", "),
            spis.join(", ")
        );
        (format!("client{at}"), state)
    }

    /// Starts continuous echoes through `WATCHED` tunnels, spread evenly from the first segment to the last. They run
    /// until the next census.
    pub fn watch(&mut self) {
        let all = &mut self.pool.segments;
        all.sort_unstable();
        let pick = |n: usize| all.get(n * all.len().saturating_sub(1) / (WATCHED - 1)).map(|&(_, at)| at);
        let mut members: Vec<usize> = (0..WATCHED).filter_map(pick).collect();
        members.dedup();
        let now = Instant::now();
        members.iter().for_each(|&at| self.last_reply[at] = Some(now));
        self.watch = Some(Watch { members, next_probes: now, longest_silence: Duration::ZERO });
    }

    /// Waits for a reply on each watched tunnel. Returns the longest time between two replies on any of them since the
    /// previous call.
    pub fn longest_silence(&mut self) -> Result<Duration> {
        let called = Instant::now();
        loop {
            let watch = self.watch.as_mut().ok_or("no tunnel is watched")?;
            let oldest = watch.members.iter().filter_map(|&at| self.last_reply[at]).min();
            let Some(oldest) = oldest.filter(|&oldest| oldest < called) else {
                return Ok(std::mem::take(&mut watch.longest_silence));
            };
            if oldest.elapsed() >= SILENCE_MAX {
                return Ok(SILENCE_MAX);
            }
            self.poll(TICK_MS)?;
        }
    }

    /// Sends the echoes of the watched tunnels if they are due. Returns the milliseconds until the next ones.
    fn send_probes(&mut self) -> u32 {
        let Some(watch) = &mut self.watch else { return u32::MAX };
        let now = Instant::now();
        if now < watch.next_probes {
            return (watch.next_probes - now).as_micros().div_ceil(1_000) as u32;
        }
        watch.next_probes = (watch.next_probes + WATCH_INTERVAL).max(now);
        watch.members.clone().into_iter().for_each(|at| self.send_echo(at));
        0
    }

    /// Waits up to `timeout_ms` for packets, and handles them and the timers that are due.
    pub(super) fn poll(&mut self, timeout_ms: u32) -> Result {
        self.pool.send_checks();
        let until_probes = self.send_probes();
        self.pool.driver.poll(Some(timeout_ms.min(until_probes)), |inbound| {
            if let Inbound::Inner(at, packet) = inbound
                && packet.get(PROTOCOL_AT) == Some(&PROTOCOL_UDP)
            {
                let now = Instant::now();
                self.replies += 1;
                if let (Some(before), Some(watch)) = (self.last_reply[at].replace(now), &mut self.watch) {
                    watch.longest_silence = watch.longest_silence.max(now - before);
                }
            }
        })?;
        Ok(())
    }

    /// Sends one echo for each entry of `order` at `rate` per second.
    fn echo_series(&mut self, order: &[usize], rate: u32) -> Result {
        let (started, mut sent) = (Instant::now(), 0);
        while sent < order.len() {
            let due = (started.elapsed().as_secs_f64() * f64::from(rate)) as usize;
            let end = due.min(sent + BURST_MAX).min(order.len());
            order[sent..end].iter().for_each(|&at| self.send_echo(at));
            sent = end;
            if sent >= due {
                // One burst per millisecond, so that the batches at the gateway do not depend on its speed.
                std::thread::sleep(Duration::from_millis(1));
            }
            self.drain()?;
        }
        Ok(())
    }

    /// Reads replies until `is_complete` returns true, for at most `REPLY_TIMEOUT`.
    fn await_replies(&mut self, mut is_complete: impl FnMut(&Clients) -> bool) -> Result {
        let last_sent = Instant::now();
        while !is_complete(self) && last_sent.elapsed() < REPLY_TIMEOUT {
            self.poll(TICK_MS)?;
        }
        Ok(())
    }

    /// Reads the replies that have arrived, without waiting for more.
    fn drain(&mut self) -> Result {
        loop {
            let before = self.replies;
            self.poll(0)?;
            if self.replies == before {
                return Ok(());
            }
        }
    }

    fn send_echo(&mut self, at: usize) {
        if let Some(&IpAddr::V4(inner)) = self.pool.driver.clients()[at].addresses().first() {
            let destination = self.destinations.get_mut(at).map_or(SERVER, |both| {
                both.reverse();
                both[0]
            });
            let request = udp_packet(inner, SocketAddrV4::new(destination, echo::PORT), REQUEST_LEN);
            self.pool.driver.send_inner(at, &request);
        }
    }
}

const REQUEST_LEN: u16 = 64;
const PROTOCOL_AT: usize = 9;
const PROTOCOL_UDP: u8 = 17;
