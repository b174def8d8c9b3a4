//! Reauthentication with strongSwan in both roles (RFC 4478). A TCP connection must survive it.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use crate::initiator::{BRANCH, default_branch, psk_config, wait_established};
use crate::prelude::*;

scenarios! {
    /// make-before-break with unique = "keep" keeps the inner address across nodes
    "reauth::address_announce" => |env| same_address(env, "announce"),
    /// the same with shared-mac steering
    "reauth::address_shared_mac" => |env| same_address(env, "shared-mac"),
    /// a client follows AUTH_LIFETIME; TCP survives, also after a takeover
    "reauth::responder" => responder,
    /// the gateway reauthenticates to a branch, before and after a takeover
    "reauth::initiator" => initiator,
}

const TIMEOUT: Duration = Duration::from_secs(40);
/// With three nodes, the chance that all attempts stay on one node is below one in a million.
const ATTEMPTS: usize = 14;

/// Both ends of a TCP connection through the tunnel.
pub struct Conversation([TcpStream; 2]);

impl Conversation {
    pub fn open(cluster: &Cluster) -> Result<Conversation> {
        let listener = cluster.server.within(|| TcpListener::bind((IpAddr::V4(SERVER), 0)))??;
        let address = listener.local_addr()?;
        let client = cluster.client.within(move || TcpStream::connect_timeout(&address, TIMEOUT))??;
        Ok(Conversation([client, listener.accept()?.0]))
    }

    /// Passes data in both directions.
    pub fn check(&self) -> Result {
        let [client, server] = &self.0;
        for (mut from, mut to) in [(client, server), (server, client)] {
            from.write_all(b"still here").context("the TCP connection")?;
            to.set_read_timeout(Some(TIMEOUT))?;
            to.read_exact(&mut [0; 10]).context("the TCP connection")?;
        }
        Ok(())
    }
}

/// Waits until both sides have one IKE SA other than `old`, and returns it.
pub fn wait_replaced(client: &Charon, cluster: &Cluster, old: &IkeSa) -> Result<IkeSa> {
    eventually(TIMEOUT, || {
        let new = client.only_sa(&old.name)?;
        ensure!(new.spi_i != old.spi_i && new.state == "ESTABLISHED", "strongSwan has {new:?}");
        new.child()?;
        let ours = cluster.any()?.sas()?;
        ensure!(ours.len() == 1 && ours[0]["spi_i"] == *new.spi_i, "the gateway has {ours:?}");
        Ok(new)
    })
}

fn keeping() -> Gateway {
    Gateway { unique: "keep", ..Gateway::default() }
}

fn connect(env: &TestEnv, steering: &'static str) -> Result<ClusterFixture> {
    let settings = Settings { make_before_break: true, ..Settings::default() };
    let spec = ClusterSpec { steering, ..ClusterSpec::relaxed() };
    let fixture = ClusterFixture::loaded(env, spec, &keeping(), &settings)?;
    fixture.client.initiate(ALICE)?;
    fixture.ping()?;
    Ok(fixture)
}

fn same_address(env: &TestEnv, steering: &'static str) -> Result {
    let mut fixture = connect(env, steering)?;
    let invariants = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let conversation = Conversation::open(&fixture.cluster)?;
    let reauthenticate = |fixture: &ClusterFixture| -> Result {
        let old = fixture.client.only_sa(ALICE)?;
        fixture.client.reauthenticate(ALICE)?;
        let new = wait_replaced(&fixture.client, &fixture.cluster, &old)?;
        let (before, now) = (old.virtual_addresses, new.virtual_addresses);
        ensure!(now == before, "the inner addresses changed from {before:?} to {now:?}");
        conversation.check()
    };
    let first = fixture.owner()?;
    for _ in 0..ATTEMPTS {
        reauthenticate(&fixture)?;
        if fixture.owner()? != first {
            break;
        }
    }
    let owner = fixture.owner()?;
    ensure!(owner != first, "every IKE SA was on {first}");
    fixture.cluster.fail_over(owner)?;
    conversation.check()?;
    reauthenticate(&fixture)?;
    invariants.finish(env, &fixture, Allowed { new_sas: true, ..Allowed::default() }).map(drop)
}

fn with_reauth(toml: &str) -> String {
    toml.replace("\ndpd ", "\nreauth = \"12s\"\ndpd ")
}

fn responder(env: &TestEnv) -> Result {
    let mut fixture = connect(env, "announce")?;
    let conversation = Conversation::open(&fixture.cluster)?;
    fixture.cluster.any()?.apply(&with_reauth(&keeping().toml()))?;
    let unlimited = fixture.client.only_sa(ALICE)?;
    fixture.client.reauthenticate(ALICE)?;
    let limited = wait_replaced(&fixture.client, &fixture.cluster, &unlimited)?;
    fixture.client.wait_for_log(0, "received AUTH_LIFETIME of 12s", TIMEOUT)?;
    let renewed = wait_replaced(&fixture.client, &fixture.cluster, &limited)?;
    conversation.check()?;
    let owner = fixture.cluster.owner_of(&renewed)?;
    fixture.cluster.kill(owner)?;
    wait_replaced(&fixture.client, &fixture.cluster, &renewed)?;
    conversation.check()
}

fn initiator(env: &TestEnv) -> Result {
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &with_reauth(&psk_config("none")))?;
    let peer = default_branch(&cluster.client, &cluster.path("branch"))?;
    cluster.any()?.cli_ok(&["initiate", BRANCH])?;
    wait_established(&peer, cluster.any()?)?;
    let first = eventually(TIMEOUT, || peer.only_sa(BRANCH))?;
    let conversation = Conversation::open(&cluster)?;
    let second = wait_replaced(&peer, &cluster, &first)?;
    conversation.check()?;
    let owner = cluster.owner_of(&second)?;
    cluster.kill(owner)?;
    wait_replaced(&peer, &cluster, &second)?;
    conversation.check()
}
