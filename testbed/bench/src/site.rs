//! A gateway to measure, in its own test network, and the measurement of tunnel set-ups against several of them.

use testbed_net::charon::{Charon, Connection, Settings};
use testbed_net::client::{ClientCredentials, ClientPool, ESP, IKE};
use testbed_net::fixtures::single_node::{Gateway, UNSET};
use testbed_net::world::cluster::Cluster;
use testbed_net::world::pontoon::Pontoon;
use testbed_net::world::{TestEnv, World};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use crate::measure::measure_all;
use crate::nodes;
use crate::table::{Cell, quantile, sorted};

/// Returns the gateway configuration of all benchmarks, which has the product's defaults.
pub fn gateway() -> Gateway {
    Gateway { dpd: UNSET, ..Gateway::with_suites("modern", "modern") }
}

/// A lone pontoon or strongSwan. Fields drop in order: the daemon before its namespaces.
pub struct Site {
    pub name: &'static str,
    pub pid: u32,
    _node: Option<Pontoon>,
    pub charon: Option<Charon>,
    pub world: World,
}

impl Site {
    pub fn pontoon(env: &TestEnv) -> Result<Site> {
        let world = World::new(env)?;
        let node = Pontoon::start(&world, &gateway().toml())?;
        let pid = node.pid().context("the node is not running")?;
        Ok(Site { name: "pontoon", pid, _node: Some(node), charon: None, world })
    }

    pub fn strongswan(env: &TestEnv, esp: &str) -> Result<Site> {
        let (world, passwords) = (World::new(env)?, Charon::require_passwords().is_ok());
        // DoS protection would reject most clients, which share one address. pontoon requests cookies and serves them.
        let settings = Settings { dos_protection: false, passwords, ..Settings::default() };
        let charon = world.start_strongswan(&settings)?;
        charon.load(&Connection::gateway().suites(IKE, esp))?;
        Ok(Site { name: "strongSwan", pid: charon.pid(), _node: None, charon: Some(charon), world })
    }

    /// Starts strongSwan, or prints why it is skipped.
    pub fn strongswan_if_installed(env: &TestEnv) -> Result<Option<Site>> {
        let installed = Charon::require().inspect_err(|stop| println!("   strongSwan is skipped: {stop}"));
        installed.ok().map(|()| Site::strongswan(env, ESP)).transpose()
    }
}

/// The gateway of a set-up measurement: its processes and the namespace of its clients.
pub struct Target<'a> {
    name: &'static str,
    pids: Vec<u32>,
    client: &'a Netns,
}

impl Target<'_> {
    pub fn of_site(site: &Site) -> Target<'_> {
        Target { name: site.name, pids: vec![site.pid], client: &site.world.client }
    }

    pub fn of_clusters<'a>(clusters: &'a [(&'static str, Cluster)]) -> Result<Vec<Target<'a>>> {
        clusters
            .iter()
            .map(|(name, it)| Ok(Target { name, pids: nodes::pids(it)?, client: &it.client }))
            .collect()
    }
}

/// The rounds of one gateway at one concurrency.
pub struct Setups {
    pub gateway: &'static str,
    pub concurrency: usize,
    pub count: usize,
    pub retransmissions: u64,
    rounds: Vec<[f64; 4]>,
}

impl Setups {
    /// Measures each load, a concurrency and a number of tunnels, on each target in turn. Deletes the SAs after each.
    pub fn measure(
        targets: &[Target<'_>],
        credentials: &ClientCredentials,
        loads: &[(usize, usize)],
        rounds: u32,
    ) -> Result<Vec<Setups>> {
        let mut rows = Vec::new();
        for &(concurrency, count) in loads {
            let row =
                |gateway| Setups { gateway, concurrency, count, retransmissions: 0, rounds: Vec::new() };
            rows.extend(targets.iter().map(|target| row(target.name)));
        }
        for _ in 0..rounds {
            for (row, target) in rows.iter_mut().zip(targets.iter().cycle()) {
                row.add_round(target, credentials).context(target.name)?;
            }
        }
        Ok(rows)
    }

    /// Returns the set-ups per second, then in milliseconds their p50, their p99 and the gateway's CPU time for each.
    pub fn cells(&self) -> [Cell; 4] {
        [0, 1, 2, 3].map(|at| Cell::spread(&self.rounds.iter().map(|round| round[at]).collect::<Vec<_>>()))
    }

    fn add_round(&mut self, target: &Target<'_>, credentials: &ClientCredentials) -> Result {
        let (mut pool, mut stats) =
            (ClientPool::with_credentials(target.client, credentials.clone(), self.count)?, None);
        let usage = measure_all(&target.pids, || {
            stats = Some(pool.connect(self.count, self.concurrency)?);
            Ok(0)
        })?;
        let (stats, count) = (stats.context("nothing was measured")?, self.count as f64);
        let [p50, p99] = [0.5, 0.99].map(|q| quantile(&sorted(&stats.took_ms), q).unwrap_or(f64::NAN));
        // Thread times have nanosecond resolution; the process time only has 10 ms.
        self.rounds.push([count / stats.elapsed.as_secs_f64(), p50, p99, usage.threads_cpu_s * 1e3 / count]);
        self.retransmissions += stats.retransmissions;
        pool.disconnect(0)
    }
}
