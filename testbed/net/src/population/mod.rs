//! A load generator for hundreds of thousands of tunnels that stay up, answer the gateway and carry echoes.
//!
//! A thread runs a `ClientPool` between the caller's jobs. There is no TUN device: `echo` builds the inner packets.

mod echo;

use std::net::Ipv4Addr;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use testbed_support::netns::{Netns, Repeater};
use testbed_support::outcome::{Context, Result};

use crate::client::{ClientPool, TICK_MS};
use echo::Watch;
pub use echo::{WATCH_INTERVAL, WATCHED};

/// Set-ups in progress at a time.
pub const CONCURRENCY: usize = 64;

type Job = Box<dyn FnOnce(&mut Clients) + Send>;

/// A handle to the clients' thread, which serves them until it is dropped.
pub struct Population {
    jobs: mpsc::Sender<Job>,
    _thread: Repeater,
}

impl Population {
    /// Starts the thread in `namespace`, without clients.
    pub fn start(namespace: &Netns) -> Result<Population> {
        let pool = ClientPool::open(namespace)?;
        let mut clients =
            Clients { pool, last_reply: Vec::new(), destinations: Vec::new(), replies: 0, watch: None };
        let (jobs, queue) = mpsc::channel::<Job>();
        let _thread = Repeater::start(namespace, move || match queue.try_recv() {
            Ok(job) => job(&mut clients),
            // An error means that the socket is unusable, which the next job reports.
            Err(_) => drop(clients.poll(TICK_MS)),
        })?;
        Ok(Population { jobs, _thread })
    }

    /// Runs `job` on the clients' thread and returns its result.
    pub fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Clients) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, result) = mpsc::channel();
        let sent = self.jobs.send(Box::new(move |clients| drop(sender.send(job(clients)))));
        sent.ok().and_then(|()| result.recv().ok()).context("the load generator has ended")?
    }
}

/// The clients and the replies to their echoes.
pub struct Clients {
    pool: ClientPool,
    /// One entry for each client.
    last_reply: Vec<Option<Instant>>,
    /// Each client's last and next destination. Empty if all echoes go to the server.
    destinations: Vec<[Ipv4Addr; 2]>,
    /// The number of echo replies so far.
    replies: u64,
    watch: Option<Watch>,
}

impl Clients {
    /// Returns the number of IKE exchanges since the last call, and each client's longest time without one, in milliseconds.
    pub fn take_ike_activity(&mut self) -> (u64, Vec<u64>) {
        (std::mem::take(&mut self.pool.driver.ike_messages) / 2, self.pool.driver.take_ike_silences())
    }

    /// From now on, each client sends a liveness check in each `interval`. The checks are spread evenly.
    pub fn check_every(&mut self, interval: Duration) {
        self.pool.check_every(interval);
    }

    /// Numbers the identities of the clients from `first`.
    pub fn number_from(&mut self, first: usize) {
        self.pool.first_number = first;
    }

    /// Deletes the SAs of all clients but the first `kept`.
    pub fn disconnect(&mut self, kept: usize) -> Result {
        self.pool.disconnect(kept)
    }

    /// Connects clients until there are `total`. Fails if the gateway refuses one or does not answer it.
    pub fn connect(&mut self, total: usize) -> Result {
        let count = total.saturating_sub(self.last_reply.len());
        self.last_reply.extend(std::iter::repeat_n(None, count));
        self.pool.connect(count, CONCURRENCY).map(drop)
    }
}
