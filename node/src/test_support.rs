//! Test fixture: a running one-node cluster with a fake datapath.

use std::sync::Arc;
use std::time::Duration;

use raft::state::{Command, Configure, NewMember};
use raft::transport::TlsLinks;
use raft::{Cluster, Opened, Options};
use tokio::sync::watch;

use crate::cluster::mesh;
use crate::cluster::rpc::{Asks, Nobody};
use crate::cluster::time::Calendar;
use crate::config::Timing;
use crate::config::active::CurrentGateway;
use crate::daemon::failover::Wires;
use crate::daemon::member;
use crate::datapath::{self, Worker};
use crate::failover::monitor::Lookout;
use crate::failover::replay_checkpoint::Marks;
use crate::io::Offload;
use crate::io::clock::{Clock, SystemClock};
use crate::io::fake::FakeInside;
use crate::observe::Observe;
use crate::segment::Shared;
use crate::segment::migration::Luggage;
use crate::segment::supervisor::Routes;
use crate::segment::view::Promised;
use crate::steering::filter_handle::Opener;

pub(crate) async fn member(dir: &std::path::Path) -> (Shared, Routes, watch::Sender<bool>) {
    member_with(dir, Asks::new(Arc::new(Nobody))).await
}

/// A member whose packet side has no sockets. The directory must outlive it.
pub(crate) async fn member_with(dir: &std::path::Path, asks: Asks) -> (Shared, Routes, watch::Sender<bool>) {
    let options = Options {
        data_dir: dir.to_owned(),
        storage_key_file: None,
        mark_dir: None,
        engine: Default::default(),
        timing: raft::timing::CI,
        links: Arc::new(raft::transport::NoLinks),
    };
    let me = NewMember {
        name: "edge-1".into(),
        address: "192.0.2.1:7400".into(),
        software: "0.1.0".into(),
        speaks: raft::state::speaks(),
    };
    let cluster: Cluster = match Cluster::open(options).await.unwrap() {
        Opened::Vacant(vacant) => vacant.init("lab", me.clone(), SystemClock.utc()).await.unwrap(),
        Opened::Member(cluster) => cluster,
    };
    let (inside, _hand) = FakeInside::new(Offload::default());
    let worker = Worker { ports: Vec::new(), inside: Box::new(inside), seen_by_all: Default::default() };
    let (worker, reports, _threads) = datapath::start(vec![worker]).unwrap();
    tokio::spawn(async move {
        let mut reports = reports;
        while reports.recv().await.is_some() {}
    });
    let shared = Shared {
        cluster,
        gateway: CurrentGateway::default(),
        worker,
        observe: Observe::new(),
        promised: Promised::default(),
        marks: Marks::open(dir),
        luggage: Luggage::default(),
        asks,
        lookout: Lookout::new(Timing::CI.suspect_ms, Timing::CI.probe_ms),
        calendar: Calendar::default(),
        radius: crate::radius::Servers::new(Observe::new()),
    };
    let routes = Routes::default();
    let stop = watch::Sender::new(false);
    let wires = Wires {
        port: mesh::Port::open("127.0.0.1:0".parse().unwrap()).unwrap(),
        links: Arc::new(TlsLinks::bind("127.0.0.1:0".parse().unwrap(), &raft::timing::CI).await.unwrap()),
        timing: Timing::CI,
    };
    member::start(shared.clone(), me, routes.clone(), Opener::new().0, wires, stop.subscribe())
        .await
        .unwrap();
    (shared, routes, stop)
}

/// As a daemon ends: no actor takes the end of the others for a fault and ends the process with it.
pub(crate) async fn end(shared: &Shared, stop: &watch::Sender<bool>) {
    stop.send_replace(true);
    shared.asks.leave();
    shared.cluster.shutdown().await;
}

pub(crate) async fn until(mut holds: impl FnMut() -> bool) {
    for _ in 0..2_000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("it never came about");
}

/// Agrees on a configuration without connections.
pub(crate) async fn configure(shared: &Shared) {
    let configure = Configure {
        expected_revision: 0,
        toml: "version = 1\n".into(),
        files: Default::default(),
        comment: String::new(),
        at: SystemClock.utc(),
        by: "edge-1".into(),
    };
    shared.cluster.propose(Command::Configure(configure)).await.unwrap();
    until(|| shared.gateway.next().is_some()).await;
}

/// What steering does once the networks are routed.
pub(crate) fn enforce(shared: &Shared) {
    shared.gateway.enforce(shared.gateway.next().unwrap());
}
