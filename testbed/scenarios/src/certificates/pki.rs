//! The life of certificates from `pontoon pki`, with a strongSwan client: from a directory into the cluster, through
//! renewal and revocation, the loss of the first node, a new configuration, and a restore.

use crate::config::edit::expect_script;
use crate::prelude::*;

scenarios! {
    /// certificates are issued, renewed and revoked on any node, and revocations survive a restore
    "certificates::built_in_ca" => life_cycle,
    /// the records follow the CA's key into the cluster and stay, and a stopped daemon does not split them
    "certificates::handover" => handover,
}

/// Below the 30 s after which every node rechecks its peers anyway.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(60);

fn life_cycle(env: &TestEnv) -> Result {
    let mut cluster = Cluster::build(env, ClusterSpec::relaxed())?;
    let [first, second, third] = edges(&cluster)?;
    let [dir, out, backup, passphrase] =
        ["pki", "issued", "backup.age", "passphrase"].map(|name| cluster.path(name).display().to_string());
    let read = |dir: &str, name: &str| std::fs::read_to_string(format!("{dir}/{name}")).context(name);
    let files = |dir: &str, name: &str| -> Result<Issued> {
        Ok(Issued {
            certificate: read(dir, &format!("{name}.pem"))?,
            key: read(dir, &format!("{name}.key"))?,
        })
    };

    // Before there is a cluster, the directory has the records.
    for command in ["init", "issue gw --gateway", "issue bob", "revoke bob", "issue alice"] {
        let words: Vec<&str> = ["pki", "--dir", &dir].into_iter().chain(command.split(' ')).collect();
        cluster.node(first).cli_ok(&words)?;
    }
    let (ca, bob, old) = (read(&dir, "ca.pem")?, files(&dir, "bob")?, files(&dir, ALICE)?);
    let key = format!("key = \"{dir}/ca.key\"");
    cluster.form(3, &gateway_toml(&dir, &key, "strict"))?;
    let client = cluster.start_client(&Settings::default())?;
    let present = |id: &str, own: &Issued| {
        let (local_id, own, ca) = (id.to_owned(), Some(own.clone()), Some(ca.clone()));
        client.load_exclusively(&Connection { local_id, own, ca, ..Connection::client(ALICE) })
    };
    let connect = |cluster: &Cluster, own: &Issued| {
        present(ALICE, own)?;
        client.initiate(ALICE)?;
        eventually(TIMEOUT, || cluster.ping(server(false), 3))
    };
    let expect_closed = |node: &Pontoon| {
        wait_no_sas(&client, node, CLOSE_TIMEOUT)?;
        expect_login_refused(&client, node, REFUSED)
    };
    present("bob", &bob)?;
    expect_login_refused(&client, cluster.node(second), REFUSED).context("revoked in the directory")?;
    connect(&cluster, &old).context("issued in the directory")?;

    let token = cluster.node(third).cli(&["token", "create"])?;
    let join = format!("pontoon join {} --token {}", third.advertised(), token.stdout);
    ensure!(
        token.stdout.lines().count() == 1 && token.stderr.contains(&join),
        "token create printed {token:?}"
    );

    cluster.wipe(first)?;
    cluster.wait_served()?;
    cluster.node(second).cli_ok(&["pki", "renew", ALICE, "--out", &out])?;
    let renewed = files(&out, ALICE)?;
    eventually(TIMEOUT, || cluster.ping(server(false), 3)).context("a renewal leaves the tunnel up")?;
    cluster.node(third).cli_ok(&["pki", "revoke", ALICE, "--superseded"])?;
    expect_closed(cluster.node(third)).context("the superseded certificate")?;
    connect(&cluster, &renewed).context("the renewed certificate")?;
    expect_exit(cluster.node(third), &["pki", "revoke", "carol"], NOT_FOUND, "no certificate")?;

    // The directory does not know the renewed certificate, but the cluster has the same CA.
    cluster.node(second).cli_ok(&["pki", "--dir", &dir, "revoke", ALICE])?;
    expect_closed(cluster.node(second)).context("the renewed certificate")?;
    for key in ["", key.as_str()] {
        cluster.node(third).apply(&gateway_toml(&dir, key, "relaxed"))?;
        expect_login_refused(&client, cluster.node(third), REFUSED).context("after config apply")?;
    }
    let with_crl = gateway_toml(&dir, &format!("{key}\ncrl = \"{dir}/ca.crl\""), "relaxed");
    cluster.node(third).apply(&with_crl)?;
    cluster.node(third).cli_ok(&["config", "rollback", "1"]).context("the records also revoke bob")?;
    let offline = cluster.path("offline").display().to_string();
    check_offline_ca(cluster.node(third), &gateway_toml(&dir, &key, "relaxed"), &offline)?;
    let listed = cluster.node(third).json(&["pki", "list"])?;
    let all = listed["certificates"].as_array().context("a list")?;
    let revoked = all.iter().filter(|it| it["state"] == "revoked").count();
    ensure!(all.len() == 4 && revoked == 3, "the list is {listed}");

    std::fs::write(&passphrase, "a passphrase of the scenario\n")?;
    cluster.node(second).cli_ok(&["backup", &backup, "--passphrase-file", &passphrase])?;
    [second, third].into_iter().try_for_each(|edge| cluster.wipe(edge))?;
    std::fs::remove_dir_all(&dir)?;
    std::fs::remove_dir_all(&out)?;
    cluster.start_daemon(first)?;
    cluster.node(first).cli_ok(&["restore", &backup, "--passphrase-file", &passphrase])?;
    cluster.mark_present(first);
    let node = cluster.node(first);
    node.wait_ready()?;
    ensure!(node.json(&["pki", "list"])? == listed, "the restored list differs from {listed}");
    expect_login_refused(&client, node, REFUSED).context("after the restore")?;
    // The backup may be older than the directory, and an export does not replace that.
    node.wait_health("certificates-uncompared", Some("may lack"), TIMEOUT)?;
    let removal = "pontoon config export copy; mv copy/files pki; pontoon user add eve --generate; pontoon user remove eve";
    expect_script(&cluster, first, removal, 0, &["may lack certificates"])?;
    node.cli_ok(&["pki", "issue", ALICE, "--out", &out])?;
    let advice = ["has issued nothing", "no managed users: alice;"];
    expect_script(&cluster, first, "pontoon pki list --dir pki", 0, &advice)?;
    node.wait_health("certificates-uncompared", None, TIMEOUT)?;
    connect(&cluster, &files(&out, ALICE)?).context("issued after the restore")
}

fn handover(env: &TestEnv) -> Result {
    exec::require("openssl")?;
    let mut cluster = Cluster::build(env, ClusterSpec::relaxed())?;
    let [edge, ..] = edges::<3>(&cluster)?;
    let dir = cluster.path(&format!("{edge}/pki")).display().to_string();
    let issue = "pontoon pki init; pontoon pki issue gw --gateway; pontoon pki issue alice";
    expect_script(&cluster, edge, issue, 0, &[])?;
    cluster.form(1, &gateway_toml(&dir, "", "relaxed"))?;
    let add_key = format!("EDITOR=\"sed -i '/^file = /a key = \\\"{dir}/ca.key\\\"'\" pontoon config edit");
    expect_script(
        &cluster,
        edge,
        &format!("{add_key}; cd /; pontoon pki revoke alice"),
        0,
        &["cluster's authority"],
    )?;
    cluster.node(edge).wait_health("certificates-uncompared", None, TIMEOUT)?;
    expect_script(&cluster, edge, "pontoon pki issue bob --san robert", 0, &["cluster's authority"])?;

    cluster.node(edge).apply(&gateway_toml(&dir, &format!("key = \"{dir}/ca.key\""), "relaxed"))?;
    expect_script(&cluster, edge, "pontoon config export current", 0, &[])?;
    let exported = "pontoon pki --dir current/files issue carol";
    let expect_refusal_without_daemon = |cluster: &mut Cluster, scripts: &[&str]| {
        cluster.stop(edge)?;
        for script in scripts {
            expect_script(cluster, edge, script, 3, &["has the records of the CA in"])?;
        }
        cluster.restart_and_wait(edge).map(drop)
    };
    // An existing CA has neither records nor a mark.
    let existing = "cp -r current existing; cd existing/files; rm in-cluster; sed s,files/,,g ../gateway.toml >here.toml";
    expect_script(&cluster, edge, &format!("{existing}; pontoon config apply here.toml"), 0, &[])?;
    let scripts = ["pontoon pki issue carol", exported, "pontoon pki --dir existing/files issue carol"];
    expect_refusal_without_daemon(&mut cluster, &scripts)?;

    // Without the key, the cluster still has all records.
    cluster.node(edge).apply(&gateway_toml(&dir, "", "relaxed"))?;
    expect_script(&cluster, edge, "pontoon pki list; cat pki/issued.json", 0, &["robert"])?;
    expect_script(&cluster, edge, "pontoon pki renew bob", 1, &["pki issue bob --san robert"])?;
    expect_script(&cluster, edge, "pontoon pki revoke bob", 0, &["in the directory", "within seconds"])?;
    expect_script(&cluster, edge, "cd /; pontoon pki list bob", 0, &["no longer issues", "revoked"])?;
    let remove = "pontoon pki issue dan; pontoon user add dan --generate; pontoon user remove dan";
    expect_script(&cluster, edge, remove, 0, &["revoked 1 certificate"])?;
    expect_script(&cluster, edge, "pontoon pki renew dan", 1, &["every certificate of dan is revoked"])?;
    let count = "openssl crl -noout -text -in pki/ca.crl | grep -c 'Serial Number' | sed s/^/revoked=/";
    expect_script(&cluster, edge, count, 0, &["revoked=3"])?;
    // A directory without a mark gets all records at once, and its CRL keeps an entry of which no store knows.
    let unmarked = "mkdir old; cp pki/ca.pem pki/ca.key old; pontoon --socket /none pki --dir old issue eve; \
        pontoon --socket /none pki --dir old revoke eve; rm old/issued.json; pontoon pki --dir old list";
    expect_script(&cluster, edge, unmarked, 0, &[])?;
    expect_script(&cluster, edge, "test ! -e old/in-cluster && cat old/issued.json", 0, &["robert"])?;
    let rebuilt = "pontoon pki init --dir lost; pontoon pki --dir lost issue fay; cp pki/in-cluster lost; pontoon pki --dir lost list";
    expect_script(&cluster, edge, rebuilt, 1, &["none of the records"])?;
    expect_script(&cluster, edge, &count.replace("pki/", "old/"), 0, &["revoked=4"])?;
    expect_refusal_without_daemon(&mut cluster, &["pontoon pki issue carol"])?;
    check_missed_revocation(&cluster, edge, &dir)?;

    cluster.stop(edge)?;
    let offline = "rm pki/in-cluster; pontoon pki issue carol";
    expect_script(&cluster, edge, offline, 0, &["the CA in the directory", "no daemon answers"])?;
    cluster.restart_and_wait(edge)?;
    check_late_handover(&cluster, edge, &dir)
}

/// A copy of the directory has revoked one of two certificates without the cluster, as an older release lets it.
fn check_missed_revocation(cluster: &Cluster, edge: Edge, dir: &str) -> Result {
    let expect = |script: &str, parts: &[&str]| expect_script(cluster, edge, script, 0, parts);
    expect("pontoon pki issue gus; cp -r pki copy; rm copy/in-cluster; pontoon pki renew gus", &[])?;
    // Records are dated in seconds, and a renewal is at least one later than its predecessor.
    expect("sleep 2; pontoon --socket /none pki --dir copy revoke gus; cp copy/ca.crl gus.crl", &[])?;
    let with_crl = |file: &str| gateway_toml(dir, &format!("crl = \"{dir}/../{file}\""), "relaxed");
    cluster.node(edge).apply(&with_crl("gus.crl"))?;
    cluster.node(edge).wait_health("certificates-unrecorded", Some("a certificate of gus"), TIMEOUT)?;
    std::fs::write(format!("{dir}/../copy.toml"), with_crl("copy/ca.crl")).context("copy.toml")?;
    // The warnings last until a revocation says what is meant.
    for script in ["pontoon config apply copy.toml", "pontoon pki --dir copy list gus"] {
        expect(script, &["has revoked gus, but not a further certificate"])?;
    }
    expect("pontoon status", &["a certificate of gus"])?;
    expect("pontoon pki --dir copy revoke gus", &["within seconds"])?;
    cluster.node(edge).wait_health("certificates-unrecorded", None, TIMEOUT)?;
    expect("! pontoon pki --dir copy list gus 2>&1 | grep -w -e valid -e further; pontoon pki list", &[])
        .map(drop)
}

/// A rollback gives the cluster the key, but not the record of `carol`, whom the offline directory has issued a certificate.
fn check_late_handover(cluster: &Cluster, edge: Edge, dir: &str) -> Result {
    let expect = |script: &str, parts: &[&str]| expect_script(cluster, edge, script, 0, parts);
    expect("pontoon config rollback 2", &["pki list --dir"])?;
    let read = |name: &str| std::fs::read_to_string(format!("{dir}/{name}")).context(name);
    let own = Some(Issued { certificate: read("carol.pem")?, key: read("carol.key")? });
    let client = cluster.start_client(&Settings::default())?;
    client.load(&Connection { own, ca: Some(read("ca.pem")?), ..Connection::client("carol") })?;
    client.initiate("carol")?;
    cluster.node(edge).wait_health("certificates-unrecorded", Some("carol"), TIMEOUT)?;
    expect("cd /; pontoon user add carol --generate; pontoon user remove carol", &["has no record"])?;
    expect(
        "pontoon terminate --peer carol; sleep 2; pontoon status",
        &["no record of the certificates of carol"],
    )?;
    let disable = "pontoon user add carol --generate; pontoon user disable carol";
    expect(disable, &["had no record of the certificates of carol"])?;
    cluster.node(edge).wait_health("certificates-unrecorded", None, TIMEOUT)?;
    expect("pontoon user enable carol", &[])?;
    client.initiate("carol")?;
    expect("pontoon pki revoke carol", &[])?;
    wait_no_sas(&client, cluster.node(edge), CLOSE_TIMEOUT)?;

    // A copy of the directory that is lost has issued a certificate, which only its login shows.
    let issue = "pontoon --socket /nonexistent pki issue lost --dir stray";
    expect(
        &format!("cp -r {dir} stray; rm stray/in-cluster; {issue}; mv stray/lost.* {dir}; rm -r stray"),
        &[],
    )?;
    let own = Some(Issued { certificate: read("lost.pem")?, key: read("lost.key")? });
    client.load(&Connection { own, ca: Some(read("ca.pem")?), ..Connection::client("lost") })?;
    client.initiate("lost")?;
    cluster.node(edge).wait_health("certificates-unrecorded", Some("lost"), TIMEOUT)?;
    expect(
        "pontoon terminate --peer lost; pontoon pki list; pontoon pki revoke lost",
        &["has logged in with it", "revoked by"],
    )?;
    ensure!(client.initiate("lost").is_err(), "the revoked certificate has logged in");
    cluster.node(edge).wait_health("certificates-unrecorded", None, TIMEOUT)
}

/// Adds a CA without `key` to `base`. Only its CRL file has its revocations, so a rollback must not drop that file.
fn check_offline_ca(node: &Pontoon, base: &str, dir: &str) -> Result {
    for command in ["init", "issue dave", "revoke dave"] {
        let words: Vec<&str> = ["pki", "--dir", dir].into_iter().chain(command.split(' ')).collect();
        node.cli_ok(&words)?;
    }
    let trusting = format!("{base}[authorities.offline]\nfile = \"{dir}/ca.pem\"\n");
    node.apply(&trusting)?;
    let revision = node.json(&["config", "history"])?["revisions"][0]["revision"].to_string();
    node.apply(&format!("{trusting}crl = \"{dir}/ca.crl\"\n"))?;
    expect_exit(node, &["config", "rollback", &revision], USAGE, "would undo a revocation")?;
    node.apply(base)?;
    Ok(())
}

fn gateway_toml(dir: &str, key: &str, revocation: &str) -> String {
    format!(
        r#"version = 1
[pools.clients]
addresses = ["{POOL}", "{POOL6}"]
[authorities.vpn]
file = "{dir}/ca.pem"
{key}
[connections.clients]
local  = {{ id = "gw", auth = "cert", cert = "{dir}/gw.pem", key = "{dir}/gw.key" }}
remote = {{ id = "*", auth = "cert", revocation = "{revocation}" }}
pool   = "clients"
[connections.clients.children.net]
local_ts = ["{NET}", "{NET6}"]
"#
    )
}
