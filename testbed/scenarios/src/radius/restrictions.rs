//! FreeRADIUS authorizes a user with restrictions: an idle timeout, and others that the gateway does not enforce.

use raft::state::{Command, Configure};
use raft::{Cluster, Opened};
use testbed_net::world::radius::FreeRadius;

use crate::eap::mschapv2::{PASSWORD, settings};
use crate::prelude::*;
use crate::radius::event_timestamp;
use crate::standalone;

scenarios! {
    /// a revision of the previous release only warns; the next apply rejects and reports it
    "radius::upgrade" => upgrade,
    /// a restriction in an Access-Accept or CoA-Request is refused by name, unless it is ignored
    "radius::restrictions" => restrictions,
    /// Idle-Timeout and `idle` close a tunnel without traffic, despite liveness checks
    "radius::idle_timeout" => idle_timeout,
    /// a node of the first release reads a new revision; ignore_attributes waits for its upgrade
    "radius::beside_first_release" => beside_release,
}

/// The gateway machine's own address in the server's network.
const NODE_INSIDE: Ipv4Addr = Ipv4Addr::new(10, 10, 0, 2);
const FILTER: &str = "Filter-Id = \"guests\"";
const RULE: &str = "NAS-Filter-Rule = \"deny in ip from any to any\"";

pub(crate) fn gateway(env: &TestEnv, root: &Ca) -> Result<Gateway> {
    FreeRadius::require()?;
    Charon::require_passwords()?;
    Ok(Gateway { radius: vec![SERVER.to_string()], ..certified_gateway(env, root, Key::P256)? })
}

fn serve(namespace: &Netns, dir: &Path, root: &Ca, grants: &[&str]) -> Result<FreeRadius> {
    FreeRadius::start(namespace, dir, root, (ALICE, PASSWORD), grants)
}

fn restrictions(env: &TestEnv) -> Result {
    FreeRadius::require_radclient()?;
    let root = Ca::root("test");
    let gateway = gateway(env, &root)?;
    let connected =
        Connected::loaded(env, &gateway, &settings(), |it| it.with_password(ALICE, PASSWORD, &root))?;
    let Connected { client, node, world } = &connected;

    for grant in [FILTER, RULE, "Service-Type = Login-User", "Cisco-AVPair = \"ip:inacl#1=deny ip any any\""]
    {
        let name = grant.split(' ').next().context(grant)?;
        let _server = serve(&world.server, &env.path(name), &root, &[grant])?;
        expect_rejection(&connected, name)?;
    }
    node.wait_raised("radius-rejections", "warning")?;

    node.apply(&format!("{}ignore_attributes = [\"Filter-Id\"]\n", gateway.toml()))?;
    node.wait_cleared("radius-rejections")?;
    let offered =
        ["Service-Type = Framed-User", "Framed-Protocol = PPP", "Framed-Pool = \"clients\"", FILTER];
    let server = serve(&world.server, &env.path("ignored"), &root, &offered)?;
    client.initiate(ALICE)?;
    connected.ping()?;

    let change = |restriction: &str| {
        let user = format!("User-Name = {ALICE}");
        let attributes =
            [user, "Session-Timeout = 600".to_owned(), restriction.to_owned(), event_timestamp()];
        server.send_request(&world.server, NODE_INSIDE.into(), "coa", &attributes)
    };
    expect_text(&change(RULE)?, &["CoA-NAK", "Unsupported-Attribute"])?;
    let names_it = |line: &str| line.contains("RADIUS request refused") && line.contains("NAS-Filter-Rule");
    ensure!(node.log().lines().any(names_it), "the log does not name the refused attribute");
    expect_text(&change(FILTER)?, &["CoA-ACK"])
}

fn idle_timeout(env: &TestEnv) -> Result {
    const IDLE: Duration = Duration::from_secs(5);
    const TIMEOUT: Duration = Duration::from_secs(40);
    let root = Ca::root("test");
    let gateway = gateway(env, &root)?;
    let checking = |it: Connection| Connection { dpd_seconds: 1, ..it.with_password(ALICE, PASSWORD, &root) };
    let connected = Connected::loaded(env, &gateway, &settings(), checking)?;
    let Connected { client, node, world } = &connected;
    let grant = format!("Idle-Timeout = {}", IDLE.as_secs());
    let server = serve(&world.server, &env.path("freeradius"), &root, &[&grant])?;
    let expect_stops = |count: usize| {
        wait_no_sas(client, node, TIMEOUT)?;
        wait_eq(TIMEOUT, "sessions that ended idle", count, || {
            let causes = server
                .accounting_records()
                .into_iter()
                .filter_map(|mut it| it.remove("Acct-Terminate-Cause"));
            Ok(causes.filter(|cause| cause == "Idle-Timeout").count())
        })
    };
    client.initiate(ALICE)?;
    let started = Instant::now();
    while started.elapsed() < IDLE * 3 / 2 {
        connected.ping().context("traffic keeps the tunnel")?;
    }
    expect_stops(1)?;

    let ignoring = format!("{}ignore_attributes = [\"Idle-Timeout\"]\n", gateway.toml());
    node.apply(&ignoring)?;
    client.initiate(ALICE)?;
    // A managed user of the same name has no effect on this tunnel, and the command says so.
    node.cli_ok(&["user", "add", ALICE, "--generate"])?;
    expect_text(&node.cli_ok(&["user", "disable", ALICE])?, &["[radius.corp]", "still has 1 tunnel"])?;
    node.apply(&ignoring.replace("[connections.clients]\n", "[connections.clients]\nidle = \"2s\"\n"))?;
    expect_stops(2)
}

fn upgrade(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = gateway(env, &root)?;
    let mut connected =
        Connected::loaded(env, &gateway, &settings(), |it| it.with_password(ALICE, PASSWORD, &root))?;
    connected.node.stop()?;
    store_as_previous_release(&connected.node)?;
    connected.node.restart_and_wait()?;
    let Connected { client, node, world } = &connected;
    let _server = serve(&world.server, &env.path("freeradius"), &root, &[FILTER])?;
    let expect_warning = || {
        client.initiate(ALICE)?;
        connected.ping()?;
        expect_text(&node.wait_raised("radius-unenforced", "warning")?, &["Filter-Id"])?;
        client.terminate(ALICE)
    };
    expect_warning()?;
    node.wait_raised("radius-names-trusted", "warning")?;

    let file = world.path("node").join("gateway.toml");
    let apply = || node.cli_ok(&["config", "apply", &file.to_string_lossy()]);
    let output = apply()?;
    ensure!(output.contains("a user is rejected"), "apply does not announce the rejection:\n{output}");
    expect_text(&output, &["names_verified"])?;
    node.wait_cleared("radius-names-trusted")?;
    node.wait_cleared("radius-unenforced")?;
    expect_rejection(&connected, "Filter-Id")?;
    let output = apply()?;
    ensure!(!output.contains("note:"), "a second apply repeats the notice:\n{output}");

    expect_text(
        &node.cli_ok(&["config", "rollback", "2"])?,
        &["admitted with a warning", "trusts unverified"],
    )?;
    expect_warning()
}

fn beside_release(env: &TestEnv) -> Result {
    Release::FIRST.program()?;
    let root = Ca::root("test");
    let gateway = gateway(env, &root)?;
    let spec = ClusterSpec { build: Build::Released(Release::FIRST), ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::loaded(env, spec, &gateway, &settings())?;
    let _server = serve(&fixture.cluster.server, &env.path("freeradius"), &root, &[FILTER])?;
    fixture.client.load(&Connection::client(ALICE).with_password(ALICE, PASSWORD, &root))?;
    let edges: Vec<Edge> = fixture.cluster.edges().collect();
    let (current, released) = (edges[0], edges[2]);
    let upgrade = |fixture: &mut ClusterFixture, edge: Edge| {
        fixture.cluster.stop(edge)?;
        fixture.cluster.install(edge, Build::Current);
        fixture.cluster.restart_and_wait(edge)?;
        fixture.cluster.wait_settled()
    };
    edges[..2].iter().try_for_each(|edge| upgrade(&mut fixture, *edge))?;

    let ignoring = format!("{}ignore_attributes = [\"Filter-Id\"]\n", gateway.toml());
    eventually(Duration::from_secs(30), || {
        let refusal = fixture.cluster.node(current).apply(&ignoring).err().context("the key was accepted")?;
        ensure!(refusal.to_string().contains(&format!("the release on {released} cannot read")), "{refusal}");
        Ok(())
    })?;
    fixture.cluster.node(current).apply(&gateway.toml())?;
    let old = fixture.cluster.node(released);
    old.wait_ready()?;
    ensure!(
        old.json(&["status"])?["config_revision"] == 2,
        "the refused key was stored, or the next file was not"
    );
    ensure!(!old.log().contains("not understood"), "the released program cannot read the new revision");

    upgrade(&mut fixture, released)?;
    ensure!(fixture.client.initiate(ALICE).is_err(), "the user was admitted despite Filter-Id");
    fixture.cluster.node(current).apply(&ignoring)?;
    fixture.client.initiate(ALICE)?;
    fixture.ping()
}

/// Commits the current configuration of a stopped node again, with only the files that its text names.
fn store_as_previous_release(node: &Pontoon) -> Result {
    let options = standalone::options(&node.data_dir(), raft::timing::CI);
    let runtime = tokio::runtime::Runtime::new()?;
    let Opened::Member(cluster) = runtime.block_on(Cluster::open(options)).context("open the log")? else {
        return Err("the node is not a member".into());
    };
    eventually(Duration::from_secs(30), || runtime.block_on(cluster.barrier()).context("become the leader"))?;
    let mut current = (**cluster.state().configuration().context("no configuration")?).clone();
    current.files.retain(|name, _| current.toml.contains(name));
    let configure = Configure {
        expected_revision: current.revision,
        toml: current.toml,
        files: current.files,
        comment: current.comment,
        at: current.at,
        by: current.by,
    };
    runtime.block_on(cluster.propose(Command::Configure(configure))).context("commit the revision")?;
    runtime.block_on(cluster.shutdown());
    Ok(())
}

/// Checks that the client fails to authenticate and that an event names `attribute`.
fn expect_rejection(connected: &Connected, attribute: &str) -> Result {
    expect_login_refused(&connected.client, &connected.node, "").context(attribute)?;
    expect_diagnosis(&connected.node, "radius-restriction")?;
    eventually(Duration::from_secs(10), || {
        expect_text(&connected.node.cli_ok(&["events"])?, &[&format!("sent {attribute},")])
    })
}
