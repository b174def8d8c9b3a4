//! Two administrators and a nightly job change the configuration, each from a copy of their own.

use testbed_net::world::pontoon;

use crate::prelude::*;

scenarios! {
    /// edits and stale copies undo nothing silently; unchanged files, shadowing, order and lists of identities
    "config::two_administrators" => two_administrators,
}

const GUESTS: &str = r#"
[connections.guests]
local  = { id = "gw", auth = "psk" }
remote = { id = ["bob", "alice"], auth = "psk" }
pool   = "clients"
children.net.local_ts = ["10.10.0.0/28"]
"#;

fn two_administrators(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::without_tunnel(env, ClusterSpec::relaxed())?;
    let ClusterFixture { client, cluster } = &fixture;
    let [first, second, _] = edges(cluster)?;
    let expect = |script: &str, code: i32, parts: &[&str]| expect_script(cluster, first, script, code, parts);
    let plain = Gateway::default().toml();
    let guests = GUESTS.replace("pool ", &format!("ike = {IKE:?}\npool "));
    let ahead = plain.replace("[connections.clients]", &format!("{guests}[connections.clients]"));
    let dir = cluster.path(&first.to_string());
    write_files(
        &dir,
        &[("plain.toml", &plain), ("behind.toml", &(plain.clone() + &guests)), ("ahead.toml", &ahead)],
    )?;

    let nightly =
        cluster.node(second).json(&["config", "apply", &dir.join("plain.toml").to_string_lossy()])?;
    ensure!(nightly["changed"] == false && nightly["revision"] == 1, "an unchanged file gives {nightly}");
    expect("EDITOR=true pontoon config edit", 0, &["nothing was applied"])?;
    expect("EDITOR=false pontoon config edit", FAILED, &["the editor failed"])?;
    expect("EDITOR='kill -INT $PPID; sleep 0.5; test -e' pontoon config edit", 0, &["nothing was applied"])?;
    let interrupt = r#"echo "$1" >edited; kill -TERM $PPID; while kill -0 $PPID 2>&-; do sleep 0.1; done; :"#;
    expect(&format!("EDITOR='{interrupt}' pontoon config edit"), 130, &[])?;
    expect(r#"grep pontoon-edit- edited && ! test -e "$(cat edited)""#, 0, &[])?;
    expect("EDITOR='sed -i s/60s/50s/' pontoon config edit", 0, &["\"60s\" -> \"50s\"", "revision 2 is"])?;
    expect("pontoon config apply plain.toml --base 1", DANGEROUS, &["is 2, not 1"])?;
    expect("pontoon config apply plain.toml --if-revision 1", FAILED, &["is 2, not 1"])?;

    // A failed edit is kept. During the second, the other administrator applies a file.
    for (editor, code, reason) in [
        ("sed -i s/50s/40s?/", USAGE, "is not a duration"),
        ("pontoon config apply behind.toml --base 2; sed -i s/50s/40s/", DANGEROUS, "is 3, not 2"),
    ] {
        let text = expect(&format!("EDITOR='{editor}' pontoon config edit"), code, &[reason])?;
        let kept =
            text.split_whitespace().last().filter(|it| it.contains("/pontoon-edit-")).context(&text)?;
        expect(
            &format!("grep 40s {kept}/gateway.toml; stat -c mode=%a {kept}; rm -r {kept}"),
            0,
            &["mode=700"],
        )?;
    }

    let expect_connection = |user: &str, name: &str| {
        client.load(&Connection::client(user))?;
        client.initiate(user)?;
        wait_eq(Duration::from_secs(30), user, json!(name), || {
            Ok(cluster.node(first).json(&["sas", "--peer", user])?["sas"][0]["connection"].clone())
        })
    };
    expect("pontoon check behind.toml", 0, &["\"guests\" is shadowed by \"clients\""])?;
    expect_connection(BOB, "clients")?;
    expect(
        "pontoon config diff ahead.toml",
        0,
        &["connections (order) = clients, guests -> guests, clients"],
    )?;
    let applied = expect("pontoon config apply ahead.toml", 0, &["revision 4 is"])?;
    ensure!(!applied.contains("shadowed"), "{applied}");
    expect_connection(ALICE, "guests")?;
    expect_connection("carol", "clients")?;
    let removed = "- connections.guests.pool = \"clients\"    # added by revision 3\n";
    expect("pontoon config apply plain.toml", 0, &[removed, "closes 1 tunnel"])?;

    // At a terminal. The editor makes a mistake in its first run, and corrects it in the second.
    let edit = "EDITOR='sed -i -e s/soon/20s/ -e s/60s/soon/' script -qec 'pontoon config edit' /dev/null";
    for (answer, outcome) in [("n", "nothing was applied"), ("y", "revision 6 is")] {
        expect(&format!("printf 'y\\n{answer}\\n' | {edit}"), 0, &["Edit it again?", "-> \"20s\"", outcome])?;
    }

    // The outdated file lacks an access rule that an edit has added.
    let ruled = plain.replace("eap_only", "access = 'rules'\neap_only")
        + "[access.a]\ngroups = ['*']\nto = ['10.10.0.5']\n";
    write_files(&dir, &[("ruled.toml", &ruled)])?;
    expect("pontoon config apply ruled.toml", 0, &["revision 7 is"])?;
    let asked = "printf '\\n' | script -qec 'pontoon config apply plain.toml' /dev/null";
    expect(asked, DANGEROUS, &["gains access", "[y/N]", "nothing was changed"])?;
    expect("pontoon config apply plain.toml", 0, &["revision 8 is", "widens the access of"])?;
    let asked = asked.replace("plain.toml", "behind.toml");
    expect(&asked, DANGEROUS, &["# was removed by revision 5", "made in revision 5 or later"])?;
    expect(
        "pontoon config apply behind.toml -o tsv",
        0,
        &["undoes earlier changes of", "connections.guests"],
    )?;
    expect("pontoon config rollback 7", 0, &["revision 10 is"])?;
    expect("pontoon config rollback 9", 0, &["widens the access of"])?;

    fixture.cluster.kill_and_settle(second)?;
    let silent = format!("{second} has not confirmed it");
    expect_script(&fixture.cluster, first, "pontoon config apply ruled.toml", 0, &[&silent]).map(drop)
}

/// Runs `script` in the `shell` of a node, and checks its exit code. Returns its output, which must contain `parts`.
pub(crate) fn expect_script(
    cluster: &Cluster,
    edge: Edge,
    script: &str,
    code: i32,
    parts: &[&str],
) -> Result<String> {
    let output = shell(cluster, edge, &format!("exec 2>&1\n{script}"))?.output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.code() == Some(code), "{script}: {}:\n{text}", output.status);
    expect_text(&text, parts).context(script)?;
    Ok(text)
}

/// Returns a shell on a node's machine and in its directory, in which `pontoon` talks to that node.
pub(crate) fn shell(cluster: &Cluster, edge: Edge, script: &str) -> Result<Command> {
    let dir = cluster.path(&edge.to_string());
    if !dir.join("pontoon").exists() {
        std::os::unix::fs::symlink(pontoon::program()?.canonicalize()?, dir.join("pontoon"))?;
    }
    let mut command = cluster.machine(edge).command("sh");
    command.args(["-ec", script]).current_dir(&dir).env_clear();
    command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", dir.display()));
    command.env("PONTOON_SOCKET", dir.join("control.sock"));
    Ok(command)
}
