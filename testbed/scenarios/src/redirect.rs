//! Redirects (RFC 5685) between a cluster and strongSwan, in both roles. A second strongSwan is the other gateway.

use crate::prelude::*;

scenarios! {
    /// `pontoon redirect` moves one peer, then all, and still turns new peers away after a failover
    "redirect::command" => command,
    /// a connection that pontoon has initiated follows strongSwan's redirect
    "redirect::initiator" => initiator,
}

const TIMEOUT: Duration = Duration::from_secs(20);
const OTHER: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 200);

fn other_gateway(cluster: &mut Cluster, connection: Connection) -> Result<(Charon, Netns)> {
    let machine = Netns::create("other")?;
    cluster.fabric.connect(&Port::new(Net::Outside, "other"), &machine, "eth0")?;
    machine.address("eth0", &format!("{OTHER}/24"))?;
    machine.address("lo", &format!("{SERVER}/32"))?;
    machine.address("lo", "10.20.0.1/32")?;
    let charon = Charon::start(&machine, &cluster.path("other"), &Settings::default())?;
    charon.load(&Connection { local_address: Some(OTHER.into()), ..connection })?;
    Ok((charon, machine))
}

fn wait_at(charon: &Charon, name: &str, peer: Ipv4Addr) -> Result {
    eventually(TIMEOUT, || {
        let sa = charon.only_sa(name)?;
        ensure!(sa.remote_host == peer.to_string(), "{name} uses {}, not {peer}", sa.remote_host);
        sa.child().map(drop)
    })
}

fn command(env: &TestEnv) -> Result {
    let mut cluster = Cluster::start(env, ClusterSpec::wan(), &Gateway::default().toml())?;
    let _other = other_gateway(&mut cluster, Connection::gateway())?;
    let (client, to) = (cluster.start_client(&Settings::default())?, OTHER.to_string());
    let connect = |name| client.connect(&Connection::ipv4_client(name));
    [ALICE, "bob"].into_iter().try_for_each(connect)?;
    let node = cluster.any()?;
    for wrong in [&["a b"][..], &[&SERVICE.to_string()], &[&to, "--connection", "none"], &[&to, "--off"]] {
        ensure!(node.cli_ok(&[&["redirect", "--to"], wrong].concat()).is_err(), "{wrong:?} was accepted");
    }

    let done = node.json(&["redirect", "--to", &to, "--peer", "Bob"])?;
    ensure!(done["supported"] == 1 && done["unsupported"] == 0, "{done}");
    wait_at(&client, "bob", OTHER)?;
    client.terminate("bob")?;
    connect("bob")?;
    wait_at(&client, "bob", OTHER)?;
    wait_at(&client, ALICE, SERVICE)?;
    node.cli_ok(&["redirect", "--to", &to])?;
    wait_at(&client, ALICE, OTHER)?;
    eventually(TIMEOUT, || {
        ensure!(node.sas()?.is_empty(), "the cluster still has SAs");
        Ok(())
    })?;

    cluster.fail_over(cluster.leader()?)?;
    cluster.any()?.wait_status(&format!("all peers to {to}"), TIMEOUT)?;
    connect("carol")?;
    wait_at(&client, "carol", OTHER)?;
    ensure!(cluster.counter("pontoon_ike_exchanges_total", "redirected")? > 0, "no redirect in IKE_SA_INIT");
    cluster.any()?.cli_ok(&["redirect", "--off"])?;
    connect("dave")?;
    wait_at(&client, "dave", SERVICE)
}

fn initiator(env: &TestEnv) -> Result {
    exec::require("swanctl")?;
    let mut cluster = Cluster::build(env, ClusterSpec { nodes: 1, ..ClusterSpec::relaxed() })?;
    let branch = || Connection {
        vips: Vec::new(),
        local_ts: vec!["10.20.0.0/24".into()],
        remote_ts: vec![NET.into()],
        ..Connection::client("branch").suites(IKE, ESP)
    };
    let other = other_gateway(&mut cluster, branch())?;
    cluster.client.address("lo", "10.20.0.1/32")?;
    let first = cluster.start_client(&Settings::default())?;
    first.load(&branch())?;
    let toml = format!(
        r#"version = 1
[connections.branch]
local  = {{ id = "gw", auth = "psk" }}
remote = {{ id = "branch", auth = "psk", address = "{CLIENT}" }}
ike    = ["{IKE}"]
start  = "always"
children.net = {{ local_ts = ["{NET}"], remote_ts = ["10.20.0.0/24"], esp = ["{ESP}"] }}
[secrets.branch]
ids = ["branch"]
psk = "{PSK}"
"#
    );
    cluster.form(1, &toml)?;
    wait_at(&first, "branch", SERVICE)?;
    first.swanctl(&["--redirect", "--ike", "branch", "--gateway", &OTHER.to_string()])?;
    wait_at(&other.0, "branch", SERVICE)?;
    eventually(TIMEOUT, || {
        let sa = cluster.any()?.only_sa()?;
        ensure!(first.sas()?.is_empty() && sa["peer_address"] == format!("{OTHER}:4500"), "{sa}");
        Ok(())
    })
}
