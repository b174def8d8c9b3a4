//! Conditions that refuse clients or precede an outage must raise health codes, and gauges must be per node.

pub(crate) mod status_reports;

use std::io::Write;

use rcgen::{CertificateParams, date_time_ymd};

use crate::prelude::*;

scenarios! {
    /// the gateway certificate and a CA certificate near their expiry, expire, and are renewed
    "health::certificates" => certificates,
    /// a pool becomes nearly full, full, and free again
    "health::pool" => pool,
    /// each node counts only the SAs of its own segments
    "health::gauges" => gauges,
    /// a flood of IKE_SA_INIT raises half-open-flood
    "health::half_open" => half_open,
    /// a forward chain starts to drop, and the administrator accepts the tunnels' traffic
    "health::firewall" => firewall,
    /// other hosts take an IPv4 and an IPv6 service address without announcing it
    "health::address_conflict" => address_conflict,
    /// a full disk and a lost link fail /healthz and `status --check`, and only the link fails /readyz
    "health::readiness" => readiness,
}

const TIMEOUT: Duration = Duration::from_secs(30);

fn certificates(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let alice = root.issue(ALICE, &[ALICE], Key::P256);
    let connected =
        Connected::loaded(env, &gateway, &Settings::default(), |it| it.with_certificate(&alice, &root))?;
    let Connected { client, node, .. } = &connected;
    let install = |lifetime_s: u64| {
        let until = date_time_ymd(1970, 1, 1) + Duration::from_secs(now_s() + lifetime_s);
        let expire = |params: &mut CertificateParams| params.not_after = until;
        let own = root.issue_with("gateway", &["gw"], Key::P256, expire);
        CertificateAuth::new(env.path("certificates"), &own, &root.intermediate("staff", expire))?;
        node.apply(&gateway.toml())
    };

    install(86_400)?;
    for (code, subject) in [("certificate-expiring", "gateway"), ("ca-expiring", "staff")] {
        expect_text(&node.wait_raised(code, "warning")?, &[subject])?;
    }

    // `apply` refuses a certificate that has already expired.
    install(6)?;
    node.wait_raised("certificate-expired", "critical")?;
    node.wait_raised("ca-expired", "warning")?;
    ensure!(client.initiate(ALICE).is_err(), "a client connected with expired certificates");
    let (http, body) = node.get("/readyz")?;
    ensure!(http == 200, "established tunnels still need the node, but /readyz answers {http}: {body}");
    // Other changes must remain possible, because they may remove access.
    node.apply(&format!(
        "{}\n[secrets.new]\nids = 'new'\npsk = 'a secret of a sufficient length'\n",
        gateway.toml()
    ))?;

    node.apply(&certified_gateway(env, &root, Key::P256)?.toml())?;
    for code in ["certificate-expired", "certificate-expiring", "ca-expired", "ca-expiring"] {
        node.wait_cleared(code)?;
    }
    client.initiate(ALICE)?;
    connected.ping()
}

fn pool(env: &TestEnv) -> Result {
    // Six, two and two addresses.
    let pools = ["10.99.0.0/29", "10.99.1.0/30", "10.99.2.0/30"].map(String::from).to_vec();
    let connected =
        Connected::with(env, &Gateway { pools, ..Gateway::default() }, &Connection::client(ALICE))?;
    let Connected { client, node, .. } = &connected;
    let connect = |number: u32| client.connect(&Connection::client(&format!("user{number}")));

    (2..=9).try_for_each(connect)?;
    expect_text(&node.wait_raised("pool-nearly-full", "warning")?, &["9 of 10"])?;
    connect(10)?;
    ensure!(connect(11).is_err(), "an eleventh client got one of ten addresses");
    node.wait_raised("pool-full", "warning")?;

    ["user9", "user10"].into_iter().try_for_each(|name| client.terminate(name))?;
    node.wait_cleared("pool-full")?;
    node.wait_cleared("pool-nearly-full")
}

fn gauges(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let only_the_owner_counts = |fixture: &ClusterFixture| {
        eventually(TIMEOUT, || {
            let owner = fixture.owner()?;
            ensure!(fixture.cluster.present().contains(&owner), "{owner} is down");
            for edge in fixture.cluster.present() {
                for name in ["pontoon_ike_sas", "pontoon_child_sas"] {
                    let value = fixture.cluster.node(edge).metric(name, "")?;
                    ensure!(
                        value == f64::from(edge == owner),
                        "{name} is {value} on {edge}; the owner is {owner}"
                    );
                }
            }
            Ok(owner)
        })
    };
    let owner = only_the_owner_counts(&fixture)?;
    fixture.cluster.kill(owner)?;
    let successor = only_the_owner_counts(&fixture)?;
    fixture.cluster.node(successor).wait_raised("node-down", "warning").map(drop)
}

fn half_open(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    // The suite that the flood proposes.
    let gateway = Gateway { ike: vec!["aes128gcm16-prfsha256-x25519".to_owned()], ..Gateway::default() };
    let node = Pontoon::start(&world, &gateway.toml())?;
    // Fifteen requests per segment, where four suffice.
    let flood = Flood { to: SERVICE, from: [203, 0], per_second: 500, duration: Duration::from_secs(8) };
    world.client.within(move || flood.run())??;
    node.wait_raised("half-open-flood", "warning").map(drop)
}

fn firewall(env: &TestEnv) -> Result {
    exec::require("iptables-nft")?;
    let connected = Connected::new(env)?;
    let Connected { node, world, .. } = &connected;
    let iptables = |rule: &str| world.gateway.run("iptables-nft", &rule.split(' ').collect::<Vec<_>>());
    for rule in ["-N DOCKER-USER", "-A FORWARD -j DOCKER-USER", "-P FORWARD DROP"] {
        iptables(rule)?;
    }
    ensure!(world.ping(server(false), 1).is_err(), "the forward chain passes the tunnel's traffic");
    expect_text(&node.wait_raised("firewall-drops", "warning")?, &["FORWARD", "ip filter", "IPv4"])?;

    iptables("-I DOCKER-USER -i pontoon0 -j ACCEPT")?;
    iptables("-I DOCKER-USER -o pontoon0 -j ACCEPT")?;
    node.wait_cleared("firewall-drops")?;
    connected.ping()
}

fn address_conflict(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    world.gateway.configure_as_gateway()?;
    let node = Pontoon::start(&world, &Gateway::default().toml())?;
    // A lone node first probes the link, and does not take an address that is in use then.
    eventually(TIMEOUT, || world.client.run("ping", &["-c", "1", "-W", "1", &SERVICE.to_string()]))?;
    world.client.ip(&format!("address add {SERVICE}/32 dev eth0"))?;
    world.server.ip(&format!("address add {INSIDE6}/128 dev eth0 nodad"))?;
    for (host, device, ip) in [
        (&world.client, OUTER_DEVICE, IpAddr::V4(SERVICE)),
        (&world.server, INNER_DEVICE, IpAddr::V6(INSIDE6)),
    ] {
        let link = host.ip("-brief link show eth0")?;
        let mac = link.split_whitespace().nth(2).context("no MAC address")?;
        let expected = format!("{mac} on {device} also answers for {ip}");
        node.wait_health("address-conflict", Some(expected.as_str()), TIMEOUT)?;
    }
    node.wait_raised("address-conflict", "warning")?;

    world.client.ip(&format!("address del {SERVICE}/32 dev eth0"))?;
    world.server.ip(&format!("address del {INSIDE6}/128 dev eth0"))?;
    node.wait_cleared("address-conflict")
}

fn readiness(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let data = world.mount_small_disk("size=16m")?;
    let mut node = Pontoon::start(&world, &Gateway::default().toml())?;
    let readyz = |expected: u16| {
        eventually(TIMEOUT, || {
            let (http, body) = node.get("/readyz")?;
            ensure!(http == expected, "/readyz answers {http}, not {expected}: {body}");
            Ok(())
        })
    };

    // The far end, because taking the device itself down would also delete its IPv6 address.
    world.server.ip("link set eth0 down")?;
    node.wait_raised("cut-off", "critical")?;
    readyz(503)?;
    world.server.ip("link set eth0 up")?;
    readyz(200)?;

    // Half a MiB stays free, so that the node keeps running.
    let filler = data.join("filler");
    let stats = rustix::fs::statvfs(&data).context("statvfs")?;
    let bytes = (stats.f_bavail * stats.f_frsize) as usize - (512 << 10);
    std::fs::File::create(&filler)?.write_all(&vec![0; bytes])?;
    node.wait_raised("disk-full", "critical")?;
    readyz(200)?;
    std::fs::remove_file(&filler)?;
    node.wait_cleared("disk-full")?;
    readyz(200)?;
    node.stop()?;
    exec::run(Command::new("umount").arg(&data)).map(drop)
}
