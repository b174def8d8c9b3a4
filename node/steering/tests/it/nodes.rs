//! Test fixture: several nodes and a client on one bridge. Each node runs its steering in its own namespace and thread.
//!
//! ```text
//!   client 192.0.2.50, 2001:db8:1::50 ──┐
//!                                       bridge ── out0 of node 0, 1, 2   own addresses .11, .12, .13 and ::11, ::12, ::13
//!   (the bridge's traffic is captured at the client)                     service addresses .1 and ::1 on each TUN
//! ```
//!
//! Without permission to create namespaces, `TestEnv::build` prints a skip message and returns `None`.

use std::io::Read;
use std::net::{IpAddr, UdpSocket};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use node_io::{TunDevice, TunOptions};
use node_steering::{Config, Entitled, Filter, Mode, Probe, RouteManager, ServiceAddress, Side, Steering};
use testbed_support::netns::{Netns, add_veth};

pub const TUN: &str = "pontoon0";
pub const SERVICE: [&str; 2] = ["192.0.2.1", "2001:db8:1::1"];
pub const CLIENT: [&str; 2] = ["192.0.2.50", "2001:db8:1::50"];
pub const NODES: usize = 3;

/// The state of a node that test jobs can access.
pub struct NodeState {
    pub steering: Steering,
    pub routes: RouteManager,
    pub filter: Option<Filter>,
    pub tun: TunDevice,
    pub runtime: tokio::runtime::Runtime,
}

type Job = Box<dyn FnOnce(&mut NodeState) + Send>;

/// A gateway's steering, in its own namespace and thread.
pub struct Node {
    jobs: mpsc::Sender<Job>,
    pub entitled: Arc<AtomicBool>,
    pub mac: String,
    namespace: String,
}

impl Node {
    pub fn try_start(env: &TestEnv, at: usize, mode: Mode) -> Result<Node, String> {
        let namespace = env.nodes[at].name().to_owned();
        let (jobs, queue) = mpsc::channel::<Job>();
        let (ready, is_ready) = mpsc::channel();
        let serve = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let tun = TunDevice::open(&TunOptions { offload: false, ..TunOptions::new(TUN, 1_400) }).unwrap();
            let (mut steering, routes) = match runtime.block_on(Steering::up(config(mode))) {
                Ok(up) => up,
                Err(error) => return ready.send(Err(error.to_string())).unwrap(),
            };
            let filter = steering.take_filter();
            let mut inner = NodeState { steering, routes, filter, tun, runtime };
            ready.send(Ok(())).unwrap();
            loop {
                // The responder tasks run between jobs.
                inner.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
                match queue.try_recv() {
                    Ok(job) => job(&mut inner),
                    Err(mpsc::TryRecvError::Empty) => {}
                    Err(mpsc::TryRecvError::Disconnected) => {
                        let NodeState { steering, routes, runtime, tun: _tun, filter: _filter } = inner;
                        return runtime.block_on(async {
                            routes.close().await;
                            steering.down().await;
                        });
                    }
                }
            }
        };
        env.nodes[at].spawn(serve).unwrap();
        is_ready.recv().unwrap()?;
        let shown = run(&format!("ip -n {namespace} link show out0"));
        let mac = word_after(&shown, "link/ether").unwrap();
        Ok(Node { jobs, entitled: Arc::new(AtomicBool::new(true)), mac, namespace })
    }

    /// Runs a job in the node's thread and namespace, and returns its result.
    pub fn call<T: Send + 'static>(&self, job: impl FnOnce(&mut NodeState) -> T + Send + 'static) -> T {
        let (done, is_done) = mpsc::channel();
        let job: Job = Box::new(move |inner| done.send(job(inner)).unwrap());
        self.jobs.send(job).unwrap();
        is_done.recv().unwrap()
    }

    fn entitlement(&self) -> Entitled {
        let entitled = self.entitled.clone();
        Arc::new(move || entitled.load(Ordering::Relaxed))
    }

    pub fn hold(&self) {
        let entitled = self.entitlement();
        self.call(move |inner| inner.runtime.block_on(inner.steering.hold(Probe::Skip, entitled)).unwrap());
    }

    pub fn share(&self) {
        let entitled = self.entitlement();
        self.call(move |inner| inner.runtime.block_on(inner.steering.share(entitled)).unwrap());
    }

    pub fn release(&self) {
        self.call(|inner| inner.steering.release());
    }

    pub fn flush_neighbours(&self) {
        flush_neighbours(&self.namespace);
    }
}

/// A bridge with a client and nodes, removed on drop.
pub struct TestEnv {
    pub client: Netns,
    bridge: Netns,
    pub nodes: [Netns; NODES],
}

impl TestEnv {
    pub fn build() -> Option<TestEnv> {
        let (client, bridge) = (first_namespace()?, Netns::create("bridge").unwrap());
        let env = TestEnv { client, bridge, nodes: std::array::from_fn(|_| Netns::create("node").unwrap()) };
        env.bridge.ip("link add br0 up type bridge").unwrap();
        env.attach("client", &env.client, "eth0", CLIENT);
        for (at, node) in env.nodes.iter().enumerate() {
            node.configure_as_gateway().unwrap();
            let [v4, v6] = [false, true].map(|v6| env.node_address(at, v6));
            env.attach(&format!("node{at}"), node, "out0", [&v4, &v6]);
        }
        Some(env)
    }

    /// Builds the network and starts `count` of its nodes.
    pub fn with_nodes(count: usize, mode: Mode) -> Option<(TestEnv, Vec<Node>)> {
        let env = TestEnv::build()?;
        let nodes = (0..count).map(|at| Node::try_start(&env, at, mode).unwrap()).collect();
        Some((env, nodes))
    }

    fn attach(&self, port: &str, machine: &Netns, device: &str, addresses: [&str; 2]) {
        add_veth(machine, device, &self.bridge, port).unwrap();
        self.bridge.ip(&format!("link set {port} master br0")).unwrap();
        add_addresses(machine, device, addresses);
    }

    pub fn reaches(&self, ip: &str) -> bool {
        succeeds(&format!("ip netns exec {} ping -c 1 -W 1 {ip}", self.client.name()))
    }

    pub fn cache(&self, ip: &str) -> Option<String> {
        word_after(&run(&format!("ip -n {} neigh show {ip} dev eth0", self.client.name())), "lladdr")
    }

    pub fn flush_neighbours(&self) {
        flush_neighbours(self.client.name());
    }

    pub fn wait_until(&self, time: Duration, mut holds: impl FnMut() -> bool) {
        let start = Instant::now();
        while !holds() {
            assert!(start.elapsed() < time, "condition not met within {time:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns a node's own address.
    pub fn node_address(&self, at: usize, v6: bool) -> String {
        format!("{}{}", if v6 { "2001:db8:1::1" } else { "192.0.2.1" }, at + 1)
    }

    /// Changes the bridge's settings.
    pub fn configure_bridge(&self, settings: &str) {
        run(&format!("ip -n {} link set br0 type bridge {settings}", self.bridge.name()));
    }

    /// Counts duplicate replies to a ping.
    pub fn duplicates(&self, ip: &str) -> usize {
        run(&format!("ip netns exec {} ping -c 3 -i 0.1 -W 1 {ip}", self.client.name()))
            .matches("DUP!")
            .count()
    }

    /// Runs a job in the client's namespace.
    pub fn at_client<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        self.client.within(job).unwrap()
    }

    /// Binds a UDP socket in the client's namespace.
    pub fn listen(&self, ip: &str) -> UdpSocket {
        let ip = ip.parse::<IpAddr>().unwrap();
        let socket = self.at_client(move || UdpSocket::bind((ip, 0)).unwrap());
        socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        socket
    }
}

/// A capture of ARP and neighbour discovery at the client.
pub struct Capture(Option<Child>);

impl Capture {
    pub fn start(namespace: &str) -> Capture {
        let child = Command::new("ip")
            .args(["netns", "exec", namespace, "tcpdump", "-lneti", "eth0", "--immediate-mode"])
            .arg("arp or (icmp6 and (ip6[40] == 135 or ip6[40] == 136))")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut capture = Capture(Some(child));
        // tcpdump writes to stderr once it is listening.
        let mut byte = [0; 1];
        capture.0.as_mut().unwrap().stderr.as_mut().unwrap().read_exact(&mut byte).unwrap();
        std::thread::sleep(Duration::from_millis(200));
        capture
    }

    /// Returns the (IP, MAC) pairs claimed in the capture: ARP senders, advertisement targets and solicitation sources.
    pub fn claims(mut self) -> Vec<(String, String)> {
        std::thread::sleep(Duration::from_millis(300));
        let mut child = self.0.take().unwrap();
        child.kill().unwrap();
        let text = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
        text.lines().filter_map(claim).collect()
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn claim(line: &str) -> Option<(String, String)> {
    let mac = line.split_whitespace().next()?.to_owned();
    let clean = |word: String| word.trim_end_matches([',', ':']).to_owned();
    let ip = if line.contains("Request who-has") {
        word_after(line, "tell")
    } else if line.contains("Reply") {
        word_after(line, "Reply")
    } else if line.contains("neighbor advertisement") {
        word_after(line, "is")
    } else {
        line.split_once(": ").and_then(|(_, rest)| rest.split_whitespace().next()).map(str::to_owned)
    };
    Some((clean(ip?), mac))
}

pub fn service(ip: &str, prefix: u8) -> ServiceAddress {
    ServiceAddress { ip: ip.parse().unwrap(), prefix }
}

pub fn network(text: &str) -> ipsec::policy::Network {
    node_config::networks::network(text).unwrap()
}

pub fn config(mode: Mode) -> Config {
    Config {
        tun: TUN.into(),
        mtu: 1_400,
        cluster_addresses: Vec::new(),
        outside: Side {
            device: "out0".into(),
            addresses: vec![service(SERVICE[0], 24), service(SERVICE[1], 64)],
            mode,
            has_hook: false,
        },
        inside: Side { device: "out0".into(), addresses: vec![], mode, has_hook: false },
    }
}

/// Creates the client's namespace, or reports that the test is skipped.
pub fn first_namespace() -> Option<Netns> {
    Netns::create("client").inspect_err(|why| println!("SKIPPED: no network namespaces: {why}")).ok()
}

pub fn add_addresses(machine: &Netns, device: &str, [v4, v6]: [&str; 2]) {
    machine.address(device, &format!("{v4}/24")).unwrap();
    machine.address(device, &format!("{v6}/64")).unwrap();
}

pub fn flush_neighbours(namespace: &str) {
    for family in ["-4", "-6"] {
        run(&format!("ip -n {namespace} {family} neigh flush all"));
    }
}

pub fn word_after(text: &str, word: &str) -> Option<String> {
    let mut words = text.split_whitespace();
    words.find(|it| *it == word)?;
    words.next().map(str::to_owned)
}

pub fn succeeds(line: &str) -> bool {
    let mut words = line.split_whitespace();
    Command::new(words.next().unwrap()).args(words).output().is_ok_and(|done| done.status.success())
}

pub fn run(line: &str) -> String {
    let done = output(line);
    assert!(done.status.success(), "{line}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap()
}

pub fn output(line: &str) -> Output {
    let mut words = line.split_whitespace();
    Command::new(words.next().unwrap()).args(words).output().unwrap()
}
