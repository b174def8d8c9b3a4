//! Follows each section of `docs/operate/disasters.md`, command by command, while a strongSwan client uses its tunnel.

use testbed_checkers::i1_no_repeats;

use crate::prelude::*;
use crate::runbook::Runbook;

scenarios! {
    /// runbook: a new machine replaces a lost one
    "disasters::one_node" => one_node,
    /// runbook: a node with a damaged disk joins again
    "disasters::one_disk" => one_disk,
    /// runbook: all nodes are quarantined, and start with what is readable
    "disasters::all_disks" => all_disks,
    /// runbook: a survivor that is behind recovers; the old nodes stop and join again
    "disasters::majority" => majority,
    /// a partitioned node recovers while the others keep serving, and is killed meanwhile
    "disasters::chaos_recover" => |env| crate::chaos::recover::run(env, env.choose(3, 5), 4),
    /// runbook: all disks are lost; bad backups change nothing, and a good one restores the cluster
    "disasters::everything" => everything,
}

const TIMEOUT: Duration = Duration::from_secs(60);

const RECOVER: [&str; 3] = ["recover", "--accept-risk", "lose-quorum"];

fn one_node(env: &TestEnv) -> Result {
    let spec = ClusterSpec { nodes: 4, members: Some(3), ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::connected(env, spec)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    fixture.cluster.wipe(Edge::named("edge-3")?)?;
    fixture.cluster.wait_settled()?;
    Runbook::section("One node")?.finish(&mut fixture.cluster)?;
    expect_three_voters(&fixture.cluster)?;
    fixture.ping()?;
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn one_disk(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let (cluster, third) = (&mut fixture.cluster, Edge::named("edge-3")?);
    cluster.kill(third)?;
    std::fs::remove_dir_all(cluster.node(third).data_dir().join("log"))?;
    cluster.restart(third)?;
    cluster.wait_failure_exit(third)?;
    ensure!(cluster.node(third).log().contains("is damaged"), "{third} does not report the damage");
    cluster.wait_settled()?;
    Runbook::section("A node's disk")?.finish(cluster)?;
    expect_three_voters(cluster)?;
    fixture.ping()?;
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn all_disks(env: &TestEnv) -> Result {
    let (mut fixture, capture) = connect(env, &Connection::client(ALICE))?;
    let cluster = &mut fixture.cluster;
    let [first, second, third] = edges(cluster)?;
    // This takes a snapshot on each node.
    cluster.node(first).cli_ok(&["rotate"])?;
    cluster.kill_all()?;
    for (edge, lost) in [(first, "log"), (second, "log"), (third, "witness")] {
        let path = cluster.node(edge).data_dir().join(lost);
        std::fs::rename(path, cluster.path(&format!("{edge}-lost")))?;
        cluster.restart(edge)?;
        cluster.wait_failure_exit(edge)?;
        expect_text(&cluster.node(edge).log(), &["is damaged", "All disks"])?;
    }
    let started = Instant::now();
    Runbook::section("All disks")?.finish(cluster)?;
    cluster.edges().for_each(|edge| cluster.mark_present(edge));
    wait_for_traffic(env, cluster, started)?;
    expect_three_voters(cluster)?;
    finish_without(third, fixture, capture)
}

fn majority(env: &TestEnv) -> Result {
    let (mut fixture, capture) = connect(env, &Connection::client(ALICE))?;
    let (before, mark) = (fixture.client.only_sa(ALICE)?, fixture.client.log_length());
    let [first, second, third] = edges(&fixture.cluster)?;
    expect_exit(fixture.cluster.node(first), &RECOVER, DANGEROUS, "a majority is reachable")?;
    let old_token = fixture.cluster.node(first).cli_ok(&["token", "create"])?;

    // The survivor misses a revision and a takeover, with its new epochs and blocks.
    fixture.cluster.partition(&[first])?;
    fixture.cluster.wait_served()?;
    fixture.cluster.node(second).apply(&Gateway { dpd: "50s", ..Gateway::default() }.toml())?;
    fixture.ping()?;
    let cluster = &mut fixture.cluster;
    [second, third].into_iter().try_for_each(|edge| cluster.kill(edge))?;
    cluster.heal()?;
    let survivor = cluster.node(first);
    expect_exit(survivor, &["members", "remove", "edge-2"], DANGEROUS, "pontoon recover")?;
    let (file, passphrase) = backup_files(cluster)?;
    let backup = ["backup", &file, "--passphrase-file", &passphrase];
    expect_exit(survivor, &backup, NO_QUORUM, "stale-backup")?;
    let stale = survivor.json(&[&backup[..], &["--accept-risk", "stale-backup"]].concat())?;
    ensure!(stale["confirmed"] == false && stale["backup"]["config_revision"] == 1, "the backup is {stale}");

    let mut book = Runbook::section("The majority")?;
    let status = book.run(cluster, "pontoon status")?;
    ensure!(status.contains("NO QUORUM") && status.contains("pontoon recover"), "the status is {status}");
    book.take("pontoon recover  ")?;
    expect_exit(cluster.node(first), &["recover"], DANGEROUS, "configuration revision 1")?;
    let started = Instant::now();
    let report = book.run(cluster, "pontoon recover --accept-risk lose-quorum")?;
    ensure!(["Power off", "edge-2", "edge-3"].iter().all(|it| report.contains(it)), "the report is {report}");
    wait_for_traffic(env, cluster, started)?;
    expect_exit(cluster.node(first), &RECOVER, DANGEROUS, "a majority is reachable")?;

    // The old nodes return together. The second start is refused even though no notice can arrive.
    [second, third].into_iter().try_for_each(|edge| cluster.restart(edge))?;
    [second, third].into_iter().try_for_each(|edge| cluster.wait_failure_exit(edge))?;
    cluster.sever(&[(first, second), (second, first)], &[])?;
    cluster.restart(second)?;
    cluster.wait_failure_exit(second)?;
    cluster.heal()?;
    for (edge, starts) in [(second, 2), (third, 1)] {
        let notices = cluster.node(edge).log().matches("was replaced by `pontoon recover` on edge-1").count();
        ensure!(notices >= starts, "{edge} has reported the notice {notices} times in {starts} starts");
    }
    for command in ["config show", "systemctl stop", "mv", "systemctl start"] {
        book.run(cluster, command)?;
    }
    let join = ["join", &first.advertised(), "--token", old_token.trim()];
    expect_exit(cluster.node(second), &join, FAILED, "could not join")?;
    book.finish(cluster)?;
    expect_three_voters(cluster)?;

    let after = eventually(TIMEOUT, || fixture.client.only_sa(ALICE))?;
    ensure!(after.spi_i != before.spi_i, "the IKE SA was not rekeyed");
    ensure!(after.virtual_addresses == before.virtual_addresses, "the client has other addresses");
    ensure!(!fixture.client.log_since(mark).contains("initiating IKE_SA"), "the client reconnected");
    finish_without(first, fixture, capture)
}

fn everything(env: &TestEnv) -> Result {
    let connection = Connection { dpd_seconds: 1, reconnects: true, ..Connection::client(ALICE) };
    let (mut fixture, capture) = connect(env, &connection)?;
    let before = fixture.client.only_sa(ALICE)?.virtual_addresses;
    let cluster = &mut fixture.cluster;
    let [first, ..] = edges::<3>(cluster)?;
    cluster.node(first).apply(&Gateway { dpd: "50s", ..Gateway::default() }.toml())?;
    let history = cluster.node(first).json(&["config", "history"])?;
    let (file, passphrase) = backup_files(cluster)?;
    let mut backups = Runbook::section("Backups")?;
    backups.take("> /etc/pontoon/backup.passphrase")?;
    backups.finish(cluster)?;
    let bytes = std::fs::read(&file).context(&file)?;
    ensure!(!bytes.windows(PSK.len()).any(|it| it == PSK.as_bytes()), "the backup has the PSK in clear");
    let restore = ["restore", &file, "--passphrase-file", &passphrase];
    expect_exit(cluster.node(first), &restore, FAILED, "is a member of the cluster")?;

    cluster.edges().try_for_each(|edge| cluster.wipe(edge))?;
    let mut book = Runbook::section("Everything")?;
    book.run(cluster, "systemctl start")?;
    let node = cluster.node(first);
    let other = cluster.path("other").display().to_string();
    std::fs::write(&other, "another passphrase")?;
    expect_exit(node, &["restore", &file, "--passphrase-file", &other], USAGE, "the passphrase is wrong")?;
    std::fs::write(&other, &bytes[..bytes.len() - 1])?;
    expect_exit(node, &["restore", &other, "--passphrase-file", &passphrase], USAGE, "truncated")?;
    ensure!(node.json(&["status"])?["cluster"].is_null(), "a refused restore has created a cluster");

    let started = Instant::now();
    expect_text(&book.run(cluster, "pontoon restore")?, &["revisions kept: 2; address leases: 2"])?;
    cluster.mark_present(first);
    ensure!(cluster.node(first).json(&["config", "history"])? == history, "the history has changed");
    wait_for_traffic(env, cluster, started)?;
    book.finish(cluster)?;
    expect_three_voters(cluster)?;
    let after = eventually(TIMEOUT, || fixture.client.only_sa(ALICE))?.virtual_addresses;
    ensure!(after == before, "the client had the addresses {before:?} and has {after:?}");
    finish_without(first, fixture, capture)
}

/// Starts three nodes and a capture, and connects a client whose requests time out after a few seconds.
fn connect(env: &TestEnv, connection: &Connection) -> Result<(ClusterFixture, Capture)> {
    let settings = Settings { retransmit_timeout: 1.0, retransmit_tries: 2, ..Settings::default() };
    let fixture = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &Gateway::default(), &settings)?;
    fixture.cluster.turn_offloads_off()?;
    let capture = fixture.cluster.capture(SnapLen::Whole)?;
    fixture.client.connect(connection)?;
    fixture.ping()?;
    Ok((fixture, capture))
}

/// Checks that the new cluster survives the loss of its founder, and that I1 holds across both clusters.
fn finish_without(founder: Edge, mut fixture: ClusterFixture, capture: Capture) -> Result {
    fixture.cluster.fail_over(founder)?;
    fixture.ping()?;
    i1_no_repeats::check(&CapturedTraffic::read(&fixture, capture.stop()?)?.outside).must_hold("I1")
}

/// Writes the runbook's passphrase file. Returns the paths of its backup and of that file.
fn backup_files(cluster: &Cluster) -> Result<(String, String)> {
    let [file, passphrase] =
        ["pontoon.age", "backup.passphrase"].map(|it| cluster.path(it).display().to_string());
    std::fs::write(&passphrase, "a passphrase of the runbook\n")?;
    Ok((file, passphrase))
}

fn wait_for_traffic(env: &TestEnv, cluster: &Cluster, since: Instant) -> Result {
    let any = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let probe = EchoProbe::start(&cluster.client, any, Duration::from_millis(20))?;
    probe.wait_for(since, 20, TIMEOUT).context("no traffic")?;
    let took = probe.next_reply(since).context("no answer")?;
    env.note(format_args!("traffic flows {:.2} s after the command was given", took.as_secs_f64()));
    Ok(())
}

fn expect_three_voters(cluster: &Cluster) -> Result {
    cluster.wait_balanced()?;
    cluster.wait_settled()?;
    eventually(TIMEOUT, || {
        let status = cluster.any()?.cli_ok(&["status"])?;
        ensure!(status.starts_with("3 of 3 nodes up: one more may fail"), "the status is {status}");
        Ok(())
    })
}
