//! Injects and repairs faults in a test cluster's nodes and networks.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use rustix::process::Signal;
use testbed_support::ensure;
use testbed_support::exec;
use testbed_support::outcome::{Context, Result};

use super::{Cluster, Edge, LINK_DEVICE, SETTLE_TIMEOUT};
use crate::world::disk::{DiskFault, DiskFaultGuard};
use crate::world::fabric::{IMPAIRED_NETS, Net, Port, limit_rate};
use crate::world::pontoon::Build;
use crate::world::switch::Impairment;

impl Cluster {
    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, edge: Edge) -> Result {
        self.absent.insert(edge);
        self.nodes[edge.0].kill()
    }

    /// Kills a node and waits until the others serve its segments.
    pub fn fail_over(&mut self, edge: Edge) -> Result {
        self.kill(edge).and_then(|()| self.wait_served())
    }

    /// Like `fail_over`, and waits until the other nodes have the same state.
    pub fn kill_and_settle(&mut self, edge: Edge) -> Result {
        self.kill(edge).and_then(|()| self.wait_settled())
    }

    /// Kills all present nodes.
    pub fn kill_all(&mut self) -> Result {
        self.present().into_iter().try_for_each(|edge| self.kill(edge))
    }

    /// Stops a node with SIGTERM, as a service manager does, and waits for it to exit.
    pub fn stop(&mut self, edge: Edge) -> Result {
        self.nodes[edge.0].stop()?;
        self.absent.insert(edge);
        Ok(())
    }

    /// Stops a node with SIGHUP. Fails unless that signal ends it.
    pub fn hang_up(&mut self, edge: Edge) -> Result {
        self.signal(edge, Signal::HUP)?;
        let status = self.nodes[edge.0].wait_exit(Duration::from_secs(20))?;
        self.absent.insert(edge);
        ensure!(status.signal() == Some(Signal::HUP.as_raw()), "{edge} exited with {status}");
        Ok(())
    }

    /// Restarts a killed node on its existing data, without waiting for it.
    pub fn restart(&mut self, edge: Edge) -> Result {
        self.nodes[edge.0].restart()?;
        self.absent.remove(&edge);
        Ok(())
    }

    /// Restarts a killed node and waits until all present nodes are ready.
    pub fn restart_and_wait(&mut self, edge: Edge) -> Result {
        self.restart(edge).and_then(|()| self.wait_ready())
    }

    /// Restarts all nodes, without waiting for them.
    pub fn restart_all(&mut self) -> Result {
        self.edges().try_for_each(|edge| self.restart(edge))
    }

    /// Restarts a killed node and waits until it owns segments again.
    pub fn restart_and_rebalance(&mut self, edge: Edge) -> Result {
        self.restart_and_wait(edge)?;
        self.wait_balanced()
    }

    /// Kills a node, rewrites its `node.toml`, and waits until it answers again.
    pub fn restart_with_node_toml(&mut self, edge: Edge, edit: impl FnOnce(&str) -> String) -> Result {
        self.kill(edge)?;
        let path = self.path(&format!("{edge}/node.toml"));
        std::fs::write(&path, edit(&std::fs::read_to_string(&path)?))?;
        self.restart(edge)?;
        self.nodes[edge.0].wait_reachable()
    }

    /// Starts a node's daemon and waits until it answers. Unlike after `restart`, the node stays absent.
    pub fn start_daemon(&mut self, edge: Edge) -> Result {
        self.nodes[edge.0].restart()?;
        self.nodes[edge.0].wait_reachable()
    }

    /// Counts a node as present, after a scenario has made it a member by a command of its own.
    pub fn mark_present(&mut self, edge: Edge) {
        self.absent.remove(&edge);
    }

    /// Selects the build for the node's next start.
    pub fn install(&mut self, edge: Edge, build: Build) {
        self.nodes[edge.0].install(build);
    }

    /// Sets the environment that a service manager would, from the node's next start on.
    pub fn supervise(&mut self, edge: Edge, environment: Vec<(&'static str, String)>) {
        self.nodes[edge.0].supervise(environment);
    }

    /// Limits the traffic from the other nodes to this one; see `Fabric::throttle`.
    pub fn throttle(&self, edge: Edge, rate: &str, queue: Duration) -> Result {
        self.fabric.throttle(&edge.port(Net::Link), rate, queue)
    }

    /// Limits the traffic from this node to all others, which then shares one queue.
    pub fn throttle_uplink(&self, edge: Edge, rate: &str, queue: Duration) -> Result {
        limit_rate(self.machine(edge), LINK_DEVICE, rate, queue)
    }

    /// Suspends a node with SIGSTOP. Its kernel networking keeps running.
    pub fn pause(&mut self, edge: Edge) -> Result {
        self.absent.insert(edge);
        self.signal(edge, Signal::STOP)
    }

    pub fn resume(&mut self, edge: Edge) -> Result {
        self.signal(edge, Signal::CONT)?;
        self.absent.remove(&edge);
        Ok(())
    }

    pub fn signal(&self, edge: Edge, signal: Signal) -> Result {
        exec::signal(self.node(edge).pid().context(format!("{edge} is not running"))?, signal)
    }

    /// Injects a fault into the disk under a node's log, until the returned handle ends it.
    pub fn inject_disk_fault(&self, edge: Edge, fault: DiskFault) -> Result<DiskFaultGuard> {
        let pid = self.node(edge).pid().context(format!("{edge} is not running"))?;
        DiskFaultGuard::start(pid, fault, &self.path(&format!("{edge}-disk")))
    }

    /// Waits for a node to exit with an error, as it must after a disk failure. `restart` brings it back.
    pub fn wait_failure_exit(&mut self, edge: Edge) -> Result {
        self.absent.insert(edge);
        let status = self.nodes[edge.0].wait_exit(SETTLE_TIMEOUT)?;
        ensure!(!status.success(), "{edge} exited with {status}, expected a failure");
        Ok(())
    }

    /// Offsets a node's wall clock from real time by whole hours.
    pub fn set_clock_offset(&self, edge: Edge, hours: i32) -> Result {
        self.node(edge).set_clock_offset(hours)
    }

    /// Takes all links of a machine down at once, simulating a lost or isolated host.
    pub fn unplug(&mut self, edge: Edge) -> Result {
        self.absent.insert(edge);
        let ports: Vec<Port> = Net::ALL.into_iter().flat_map(|net| self.ports_on(net, edge)).collect();
        self.fabric.unplug(&ports)
    }

    pub fn plug(&mut self, edge: Edge) -> Result {
        self.set_links(edge, &Net::ALL, true)?;
        self.absent.remove(&edge);
        Ok(())
    }

    /// Takes a machine's links to some networks up or down. The node still counts as present.
    pub fn set_links(&self, edge: Edge, nets: &[Net], plugged: bool) -> Result {
        let mut ports = nets.iter().flat_map(|&net| self.ports_on(net, edge));
        ports.try_for_each(|port| self.fabric.set_link(&port, plugged))
    }

    fn ports_on(&self, net: Net, edge: Edge) -> Vec<Port> {
        if net == Net::Link { self.link_ports(edge) } else { vec![edge.port(net)] }
    }

    /// Partitions `island` from the other nodes on the link network, in both directions, until `heal`. The smaller side
    /// counts as absent.
    pub fn partition(&mut self, island: &[Edge]) -> Result {
        let others: Vec<Edge> = self.edges().filter(|edge| !island.contains(edge)).collect();
        let pairs = island.iter().flat_map(|&one| others.iter().map(move |&other| (one, other)));
        let paths: Vec<_> = pairs.flat_map(|(one, other)| [(one, other), (other, one)]).collect();
        self.sever(&paths, if island.len() < others.len() { island } else { &others })
    }

    /// Drops all link traffic from the first node of each pair to the second, until `heal`. Nodes in `lost` count as
    /// absent.
    pub fn sever(&mut self, paths: &[(Edge, Edge)], lost: &[Edge]) -> Result {
        let paths: Vec<_> = paths.iter().flat_map(|&(from, to)| self.link_pairs(from, to)).collect();
        self.fabric.cut_paths(&paths)?;
        self.absent.extend(lost);
        Ok(())
    }

    /// Drops all datagrams from other nodes to this one until `heal`; connections still work. Needs an impaired fabric.
    pub fn drop_datagrams_to(&mut self, edge: Edge) -> Result {
        let impairment = Impairment { cut_datagrams: true, ..Impairment::default() };
        let others = self.edges().filter(|other| *other != edge);
        let pairs = others.flat_map(|other| self.link_pairs(other, edge));
        self.fabric.impair_paths(&pairs.map(|(from, to)| (from, to, impairment)).collect::<Vec<_>>())?;
        self.absent.insert(edge);
        Ok(())
    }

    /// Applies an impairment to all paths among the nodes and the client, until `heal`. Needs an impaired fabric.
    pub fn impair(&self, impairment: Impairment) -> Result {
        let mut paths = Vec::new();
        for net in IMPAIRED_NETS {
            let nodes = self.edges().flat_map(|edge| self.ports_on(net, edge));
            let client = (net == Net::Outside).then(|| Port::new(net, "client"));
            let ports: Vec<Port> = nodes.chain(client).collect();
            for (from, to) in ports.iter().flat_map(|from| ports.iter().map(move |to| (from, to))) {
                if from != to {
                    paths.push((from.clone(), to.clone(), impairment));
                }
            }
        }
        self.fabric.impair_paths(&paths)
    }

    /// Sets the round trip on the link network between each pair for which `applies` holds, until `heal`. Needs an impaired
    /// fabric.
    pub fn set_round_trips(&self, round_trip: Duration, applies: impl Fn(Edge, Edge) -> bool) -> Result {
        let impairment = Impairment { delay: round_trip / 2, ..Impairment::default() };
        let pairs = self.edges().flat_map(|from| self.edges().map(move |to| (from, to)));
        let pairs = pairs.filter(|&(from, to)| from != to && applies(from, to));
        let ports = pairs.flat_map(|(from, to)| self.link_pairs(from, to));
        self.fabric.impair_paths(&ports.map(|(from, to)| (from, to, impairment)).collect::<Vec<_>>())
    }

    /// Ends all partitions and packet loss.
    pub fn heal(&mut self) -> Result {
        self.fabric.heal()?;
        self.absent = self.edges().filter(|edge| self.node(*edge).pid().is_none()).collect();
        Ok(())
    }

    /// Waits until no node declines segments because it was taken over repeatedly. That can last five minutes.
    pub fn wait_no_flapping(&self) -> Result {
        let timeout = Duration::from_secs(5 * 60) + SETTLE_TIMEOUT;
        // The code is raised up to a second after a node's return, so its absence alone does not show the end of the wait.
        self.wait_balanced_within(timeout)?;
        self.present().into_iter().try_for_each(|edge| self.node(edge).wait_health("flapping", None, timeout))
    }

    /// Drains a node and waits for completion.
    pub fn drain(&self, edge: Edge) -> Result {
        self.any()?.cli_ok(&["drain", &edge.to_string()]).map(drop)
    }

    pub fn undrain(&self, edge: Edge) -> Result {
        self.any()?.cli_ok(&["undrain", &edge.to_string()]).map(drop)
    }

    /// Moves one segment by a planned move and waits for completion.
    pub fn move_segment(&self, segment: u64, to: Edge) -> Result {
        self.any()?.cli_ok(&["segments", "move", &segment.to_string(), &to.to_string()]).map(drop)
    }

    /// Simulates a lost disk: kills the node and deletes its data.
    pub fn wipe(&mut self, edge: Edge) -> Result {
        self.kill(edge)?;
        self.nodes[edge.0].delete_data()
    }

    /// Starts a wiped node and joins it as a new member, replacing the member with its name.
    pub fn replace(&mut self, edge: Edge) -> Result {
        self.start_daemon(edge)?;
        self.join(edge)
    }
}
