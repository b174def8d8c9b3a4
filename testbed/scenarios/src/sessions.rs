//! The session history with a strongSwan client: what it records, and what it survives.

use crate::prelude::*;

scenarios! {
    /// two users have one address in turn; rekeys, a move and a kill; every node is replaced
    "sessions::history" => sessions,
    /// the history follows MOBIKE and survives a restart; a damaged or full store stops no tunnel
    "sessions::store" => store,
}

const ADDRESS: &str = "10.99.0.7";
const TRANSFER: u64 = 300_000;
const TIMEOUT: Duration = Duration::from_secs(40);

fn sessions(env: &TestEnv) -> Result {
    let gateway = Gateway { pools: vec![format!("{ADDRESS}/32")], ..Gateway::default() };
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &gateway, &Settings::default())?;
    for user in [ALICE, BOB] {
        fixture.client.load(&Connection::ipv4_client(user))?;
    }
    let alice = rekeyed_and_moved(&fixture)?;
    let (bob, killed) = taken_over(&mut fixture)?;

    for edge in fixture.cluster.present() {
        let node = fixture.cluster.node(edge);
        for (session, peer) in [(&alice, ALICE), (&bob, BOB)] {
            let at = session["start"].as_str().context("no start")?;
            let found = wait_for(node, &["--address", ADDRESS, "--at", at], |found| count(found) == 1)?;
            ensure!(found["sessions"][0]["peer_id"] == peer, "at {at}: {found}");
            ensure!(found["unanswered"][0]["node"] == killed.to_string(), "{found}");
        }
        wait_for(node, &["--address", &CLIENT.to_string()], |found| count(found) == 2)?;
        wait_for(node, &["--limit", "1"], |found| count(found) == 1 && found["more"] == true)?;
        wait_for(node, &["--at", "2001-01-01"], |found| count(found) == 0)?;
    }
    let table = fixture.cluster.any()?.cli(&["sessions"])?;
    env.note(format_args!("{}{}", table.stdout, table.stderr));
    ensure!(table.stdout.contains(">=") && table.stderr.contains("lower bounds"), "{table:?}");

    // The log does not contain bytes, so a new node can only have them from its predecessors.
    let others = fixture.cluster.present();
    for edge in std::iter::once(killed).chain(others) {
        if edge != killed {
            fixture.cluster.kill(edge)?;
        }
        fixture.cluster.node(edge).delete_data()?;
        fixture.cluster.wait_settled()?;
        fixture.cluster.replace(edge)?;
        fixture.cluster.wait_ready()?;
        let node = fixture.cluster.node(edge);
        wait_for(node, &[], |found| found["copying"] == json!([]) && found["unanswered"] == json!([]))?;
    }
    let found = wait_for(fixture.cluster.any()?, &[], |found| found["sessions"] == json!([bob, alice]))?;
    ensure!(found["gaps"] == json!([]), "{found}");

    // A node that leaves deletes its history, and the survivor of a lost majority keeps it.
    let [left, lost, survivor] = edges::<3>(&fixture.cluster)?;
    let history = fixture.cluster.node(left).data_dir().join("history");
    ensure!(history.exists(), "{left} has no history");
    fixture.cluster.leave(left)?;
    wait_until!(TIMEOUT, !history.exists(), "{left} has kept its history")?;
    fixture.cluster.kill(lost)?;
    let node = fixture.cluster.node(survivor);
    wait_for(node, &[], |found| found["sessions"] == json!([bob, alice]))?;
    eventually(TIMEOUT, || node.cli_ok(&["recover", "--accept-risk", "lose-quorum"]))?;
    wait_for(node, &[], |found| found["sessions"] == json!([bob, alice]) && found["unanswered"] == json!([]))
        .map(drop)
}

/// Runs alice's session, with both kinds of rekey and a planned move. Returns its record.
fn rekeyed_and_moved(fixture: &ClusterFixture) -> Result<Value> {
    let ClusterFixture { client, cluster } = fixture;
    let transfer =
        || fixture.ping().and_then(|()| transfer_both_ways(&cluster.client, server(false), TRANSFER));
    client.initiate(ALICE)?;
    transfer()?;
    client.rekey_child(ALICE)?;
    transfer()?;
    client.rekey_ike(ALICE)?;
    let first = eventually(TIMEOUT, || fixture.owner())?;
    let second = cluster.other_than(&[first])?;
    let segment = cluster.segment_of(&client.only_sa(ALICE)?)?;
    cluster.move_segment(segment, second)?;
    transfer()?;
    let open = only(cluster.node(first), ALICE, |session| has_bytes(session, 3 * TRANSFER))?;
    ensure!(open["end"].is_null(), "{open}");
    client.terminate(ALICE)?;

    let session = only(cluster.node(first), ALICE, |session| session["bytes_exact"] == true)?;
    ensure!(has_bytes(&session, 3 * TRANSFER) && !has_bytes(&session, 4 * TRANSFER), "{session}");
    ensure!(session["nodes"] == json!([first.to_string(), second.to_string()]), "{session}");
    ensure!(session["reason"] == "deleted by the peer" && session["start_exact"] == true, "{session}");
    let (up, down) = (ike_events(cluster.node(first), "up")?, ike_events(cluster.node(second), "down")?);
    ensure!(up.len() == 1 && up[0]["inner_addresses"] == json!([ADDRESS]), "{up:?}");
    ensure!(down.len() == 1 && down[0]["partial"] == false && down[0]["duration_s"].is_u64(), "{down:?}");
    for field in ["inner_addresses", "bytes_in", "bytes_out"] {
        ensure!(down[0][field] == session[field], "{field} differs: {down:?}, {session}");
    }
    Ok(session)
}

/// Runs bob's session, whose owner is killed. Returns its record and that node.
fn taken_over(fixture: &mut ClusterFixture) -> Result<(Value, Edge)> {
    fixture.client.initiate(BOB)?;
    fixture.ping()?;
    transfer_both_ways(&fixture.cluster.client, server(false), TRANSFER)?;
    let owner = fixture.cluster.owner_of(&fixture.client.only_sa(BOB)?)?;
    let other = fixture.cluster.other_than(&[owner])?;
    // Only the owner's next periodic report writes a count while the session is open.
    let imported = |edge| fixture.cluster.node(edge).metric("pontoon_history_received_total", "");
    let before = imported(other)?;
    transfer_both_ways(&fixture.cluster.client, server(false), TRANSFER)?;
    wait_until!(TIMEOUT, imported(other)? > before, "the owner has not reported the bytes")?;
    fixture.cluster.kill_and_settle(owner)?;
    fixture.ping()?;
    fixture.client.terminate(BOB)?;
    let node = fixture.cluster.node(other);
    let session = only(node, BOB, |session| session["end_exact"] == true)?;
    ensure!(
        session["bytes_out"].as_u64() > Some(TRANSFER / 6) && session["bytes_exact"] == false,
        "{session}"
    );
    ensure!(session["nodes"][0] == owner.to_string() && session["nodes"][1].is_string(), "{session}");
    Ok((session, owner))
}

fn store(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let data = world.mount_small_disk("size=64m")?;
    let mobile = Connection { mobike: true, ..Connection::client(ALICE) };
    let mut connected = Connected::in_world(world, &Gateway::default(), &mobile)?;
    connected.ping()?;
    expect_exit(&connected.node, &["sessions", "--at", "recently"], 2, "expected a time")?;

    // A second IKE SA of the same identity supersedes the first, which is reported once. Its settings differ, because
    // strongSwan would otherwise reuse the first.
    connected.client.connect(&Connection { name: "again".into(), dpd_seconds: 600, ..mobile })?;
    wait_until!(TIMEOUT, connected.node.sas()?.len() == 1, "the superseded SA remains")?;
    let down = ike_events(&connected.node, "down")?;
    ensure!(down.len() == 1 && down[0]["why"] == "the peer has connected again", "{down:?}");
    ensure!(has_bytes(&down[0], 1) && down[0]["inner_addresses"][0].is_string(), "{down:?}");

    connected.world.client.ip(&format!("address del {CLIENT}/24 dev eth0"))?;
    connected.world.client.address("eth0", "198.51.100.101/24")?;
    wait_for(&connected.node, &["--address", "198.51.100.101"], |found| count(found) == 1)?;
    let before = wait_for(&connected.node, &[], |found| found["sessions"][1]["bytes_exact"] == true)?;

    connected.node.stop()?;
    connected.node.restart_and_wait()?;
    let after = wait_for(&connected.node, &[], |found| count(found) == 2 && found["copying"] == json!([]))?;
    ensure!(
        after["sessions"][1] == before["sessions"][1] && after["gaps"] == json!([]),
        "{before}, then {after}"
    );

    connected.node.kill()?;
    std::fs::write(data.join("history/db"), vec![0x5a; 600_000]).context("history/db")?;
    connected.node.restart_and_wait()?;
    eventually(TIMEOUT, || connected.ping())?;
    connected.node.wait_health("history-damaged", Some(""), TIMEOUT)?;
    wait_for(&connected.node, &[], |found| count(found) == 2)?;

    // This leaves room for the Raft log, but less than the history's reserve.
    let free = exec::run(Command::new("df").args(["--output=avail", "-B1"]).arg(&data))?;
    let free: usize = free.lines().last().unwrap_or_default().trim().parse().context("the output of df")?;
    std::fs::write(data.join("filler"), vec![1; free - (12 << 20)]).context("filler")?;
    connected.client.terminate("again")?;
    connected.client.initiate(ALICE)?;
    connected.ping()?;
    connected.node.wait_health("history-stopped", Some(""), TIMEOUT)?;
    wait_for(&connected.node, &[], |found| found["gaps"][0].is_object())?;
    // Beside TSV, the note on the gap is in UTC too.
    expect_exit(&connected.node, &["-o", "tsv", "sessions"], 0, "Z may be missing")?;
    std::fs::remove_file(data.join("filler")).context("filler")?;
    wait_for(&connected.node, &[], |found| {
        let [new, old] = [0, 1].map(|at| &found["sessions"][at]);
        count(found) == 3
            && new["start_exact"] == false
            && old["end"].is_string()
            && old["end_exact"] == false
    })?;
    connected.node.wait_health("history-stopped", None, TIMEOUT)?;
    let table = connected.node.cli(&["sessions"])?;
    env.note(format_args!("{}{}", table.stdout, table.stderr));
    ensure!(table.stderr.contains("may be missing"), "{table:?}");
    connected.node.stop()?;
    exec::run(Command::new("umount").arg(&data)).map(drop)
}

/// Repeats `pontoon sessions` until its result satisfies `holds`.
fn wait_for(node: &Pontoon, arguments: &[&str], holds: impl Fn(&Value) -> bool) -> Result<Value> {
    eventually(TIMEOUT, || {
        let found = node.json(&[&["sessions"], arguments].concat())?;
        ensure!(holds(&found), "sessions {arguments:?} on {}: {found}", node.name());
        Ok(found)
    })
}

/// Waits until `peer` has exactly one session, which satisfies `holds`.
fn only(node: &Pontoon, peer: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    let found = wait_for(node, &["--peer", peer], |found| count(found) == 1 && holds(&found["sessions"][0]))?;
    Ok(found["sessions"][0].clone())
}

fn count(found: &Value) -> usize {
    found["sessions"].as_array().map_or(0, Vec::len)
}

fn has_bytes(session: &Value, least: u64) -> bool {
    ["bytes_in", "bytes_out"].iter().all(|field| session[field].as_u64() >= Some(least))
}

fn ike_events(node: &Pontoon, what: &str) -> Result<Vec<Value>> {
    Ok(node.events()?.into_iter().filter(|event| event["kind"] == "ike" && event["what"] == what).collect())
}
