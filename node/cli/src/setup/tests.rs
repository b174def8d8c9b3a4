//! Tests the decisions of `pontoon setup` on described hosts, and the files that it writes.

use std::fs;

use clap::Parser as _;
use node_config::networks::{link_address, network};

use super::host::Device;
use super::*;
use crate::{Cli, Command, check};

const ONE: &[(&str, &str)] = &[("eth0", "10.0.0.5/24"), ("docker0", "172.17.0.1/16")];
const TWO: &[(&str, &str)] = &[("eth0", "192.0.2.11/24"), ("eth1", "10.10.0.11/24")];
const THREE: &[(&str, &str)] =
    &[("eth0", "192.0.2.11/24"), ("eth1", "10.10.0.11/24"), ("eth2", "10.20.0.11/24")];
const CLUSTER: &str = "--address 192.0.2.1 --inside-address 10.10.0.1";

fn host(devices: &[(&str, &str)]) -> Host {
    let device = |(name, address): &(&str, &str)| Device {
        name: name.to_string(),
        addresses: vec![link_address(address).unwrap()],
    };
    let devices: Vec<Device> = devices.iter().map(device).collect();
    Host {
        name: "gw1".into(),
        routes: devices.iter().flat_map(Device::subnets).collect(),
        devices,
        default_device: Some("eth0".into()),
        name_servers: ["127.0.0.53", "10.10.0.53", "198.51.100.53"].map(|it| it.parse().unwrap()).into(),
    }
}

fn planned(host: &Host, flags: &str, answers: Option<&str>) -> Result<Plan, UserError> {
    let words = ["pontoon", "setup"].into_iter().chain(flags.split_whitespace());
    let Command::Setup(args) = Cli::try_parse_from(words).unwrap().command else { panic!("expected setup") };
    let mut answers = answers.map(str::as_bytes);
    plan::plan(&args, host, &mut Questions::new(answers.as_mut().map(|it| it as &mut dyn BufRead)))
}

fn summary(plan: &Plan) -> String {
    let side = |side: &plan::Side| {
        let address = side.address.map_or("-".to_owned(), |(ip, prefix)| format!("{ip}/{prefix}"));
        format!(", {} {address} {:?}", side.device, side.mode)
    };
    plan.advertise.to_string() + &plan.sides.iter().flatten().map(side).collect::<String>()
}

#[test]
fn dedicated_network_gets_the_inside_as_second_path() {
    let vpn = [TWO, &[("wg0", "10.20.0.11/24")]].concat();
    for (devices, flags, expected) in [
        (THREE, "10.20.0.11:7500 --inside eth1", r#"["10.20.0.11:7500", "10.10.0.11:7500"]"#),
        (THREE, "10.20.0.11 --inside eth0", r#""10.20.0.11:7400""#),
        (TWO, "10.10.0.11", r#""10.10.0.11:7400""#),
        (TWO, "192.0.2.11", r#""192.0.2.11:7400""#),
        (&vpn[..], "10.20.0.11", r#""10.20.0.11:7400""#),
    ] {
        let plan = planned(&host(devices), &format!("--address 192.0.2.11 --advertise {flags}"), None);
        let text = templates::node_toml(&plan.unwrap());
        assert!(text.contains(&format!("advertise = {expected} ")), "{flags}: {text}");
    }
}

#[test]
fn doctor_suggests_the_second_path_to_an_existing_node() {
    let host = host(THREE);
    let both = r#"["10.20.0.11:7400", "10.10.0.11:7400"]"#;
    let written =
        templates::node_toml(&planned(&host, &format!("{CLUSTER} --advertise 10.20.0.11"), None).unwrap());
    let advice = |advertise: &str| {
        let (config, _) = NodeConfig::parse("node.toml", &written.replace(both, advertise), "/".as_ref());
        crate::doctor::single_path(&config.unwrap(), &host)?.fix
    };
    assert!(advice(r#""10.20.0.11:7400""#).unwrap().contains(both));
    assert_eq!([both, r#""10.10.0.11:7400""#].map(advice), [None, None]);
}

#[test]
fn devices_and_steering_follow_the_addresses() {
    for (devices, flags, expected) in [
        (THREE, CLUSTER, "10.10.0.11:7400, eth0 192.0.2.1/24 Announce, eth1 10.10.0.1/24 Announce"),
        (TWO, "--address 192.0.2.11", "10.10.0.11:7400, eth0 192.0.2.11/24 External, eth1 - External"),
        (
            TWO,
            "--address 198.51.100.1 --inside-address none",
            "10.10.0.11:7400, eth0 198.51.100.1/32 External, eth1 - External",
        ),
        (ONE, "--address 10.0.0.5", "10.0.0.5:7400, eth0 10.0.0.5/24 External, eth0 - External"),
        (ONE, "--address 10.0.0.9 --join", "10.0.0.5:7400, eth0 10.0.0.9/24 Announce, eth0 - Announce"),
        (
            ONE,
            "--address 10.0.0.5 --steering own --public 192.0.2.1",
            "10.0.0.5:7400, eth0 10.0.0.5/24 Own, eth0 - External",
        ),
        (ONE, "--witness", "10.0.0.5:7400"),
    ] {
        assert_eq!(summary(&planned(&host(devices), flags, None).unwrap()), expected, "{flags}");
    }
}

#[test]
fn missing_flags_are_named_together() {
    let nameless = Host { name: "localhost".into(), ..host(TWO) };
    for (host, flags, expected) in [
        (&nameless, "", "--name --address --inside-address"),
        (&nameless, "--witness", "--name --advertise"),
        (&host(ONE), "", "--address"),
        (&host(THREE), "--address 192.0.2.11", "--inside"),
    ] {
        let error = planned(host, flags, None).unwrap_err();
        let why = error.why.unwrap();
        let named: Vec<&str> = why.lines().filter_map(|line| line.split(':').next()).collect();
        assert_eq!((error.exit, named.join(" ").as_str()), (Exit::Usage, expected));
    }
}

#[test]
fn answers_give_the_same_plan_as_flags() {
    let answers = "yes\nnonsense\n192.0.2.1\n10.10.0.1\nvpn.example.org\n\n";
    let by_flags = planned(&host(TWO), &format!("{CLUSTER} --public-name vpn.example.org"), None);
    assert_eq!(planned(&host(TWO), "", Some(answers)).unwrap(), by_flags.unwrap());
    assert_eq!(planned(&host(TWO), "", Some("n\n192.0.2.1\nnone\n")).unwrap().access, None);
    assert_eq!(planned(&host(TWO), "", Some("y\n")).unwrap_err().exit, Exit::Interrupted);
}

#[test]
fn full_tunnel_has_nat_and_passes_check() {
    for (flags, answers, snat, ports, clients) in [
        (CLUSTER, Some("\nall\n"), "192.0.2.1", Some(218), 254),
        ("--address 192.0.2.11 --full-tunnel", None, "node", None, 65_534),
        ("--address 192.0.2.11 --steering own --full-tunnel", None, "node", None, 65_534),
    ] {
        let (plan, dir) = (planned(&host(TWO), flags, answers).unwrap(), tempfile::tempdir().unwrap());
        write(&plan, dir.path(), false).unwrap();
        let (_, report, sizes) = check::examine(&dir.path().join("gateway.toml"), None).unwrap();
        assert!(report.diagnostics.is_empty(), "{}", report.render(false));
        let config = node_config(&plan, dir.path()).unwrap();
        let text =
            Report::new(&plan, &host(TWO), (&config, dir.path()), Vec::new(), None, Default::default())
                .text();
        assert!(text.contains(&format!("room for {clients} clients")), "{text}");
        let access = plan.access.unwrap();
        assert_eq!((access.snat.as_deref(), sizes.get("clients").copied()), (Some(snat), ports));
        assert_eq!(access.networks, [network("0.0.0.0/0").unwrap()]);
        let gateway =
            node_config::GatewaySource::load(&dir.path().join("gateway.toml")).unwrap().gateway.unwrap();
        assert_eq!(Vec::from_iter(gateway.snat.limits.iter().map(|(_, limit)| *limit)), [10_000]);
        assert_eq!(gateway.connection("users").unwrap().max_tunnels, 10);
    }
}

#[test]
fn pool_overlaps_no_route() {
    for (route, pool) in
        [("10.98.0.0/16", "10.99.0.0/16"), ("10.99.7.0/24", "10.100.0.0/16"), ("10.0.0.0/8", "172.24.0.0/16")]
    {
        let mut host = host(TWO);
        host.routes.push(network(route).unwrap());
        let access = planned(&host, CLUSTER, None).unwrap().access.unwrap();
        assert_eq!(format!("{} {:?}", access.pool, access.dns), format!("{pool} [10.10.0.53]"));
    }
}

#[test]
fn impossible_settings_are_refused() {
    for (flags, text) in [
        ("--address 192.0.2.255 --inside-address none", "broadcast"),
        ("--address 192.0.2.11 --steering announce", "unused address"),
        ("--address 192.0.2.11 --pool 10.10.0.0/16", "contains 10.10.0.11"),
        ("--address 192.0.2.11 --inside eth9", "no device"),
        ("--address 192.0.2.11 --advertise 192.0.2.12", "not an address of this host"),
    ] {
        let error = planned(&host(TWO), flags, None).unwrap_err();
        assert!(error.exit == Exit::Usage && error.what.contains(text), "{flags}: {error}");
    }
}

#[test]
fn files_pass_check_and_are_replaced_only_by_force() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let run = |flags: &str, force: bool| {
        let written = write(&planned(&host(TWO), flags, None).unwrap(), dir.path(), force);
        written.map(|(_, files)| files.iter().map(|file| file.action).collect::<Vec<_>>())
    };
    // What an interrupted run leaves.
    fs::create_dir(path("pki")).unwrap();
    fs::write(path("pki/ca.key"), "a key without a certificate").unwrap();
    assert_eq!(run(CLUSTER, false), Ok(vec![Action::Created; 4]));
    assert!(path("pki/ca.key.old").exists());
    let (ca, gateway) =
        (fs::read(path("pki/ca.key")).unwrap(), fs::read_to_string(path("gateway.toml")).unwrap());
    let (active, commented) = gateway.split_at(gateway.find("# [connections.certificates]").unwrap());
    fs::write(path("both.toml"), active.to_owned() + &commented.replace("# ", "")).unwrap();
    for name in ["node.toml", "gateway.toml", "both.toml"] {
        let (_, report, _) = check::examine(&path(name), None).unwrap();
        assert!(report.diagnostics.is_empty(), "{}", report.render(false));
    }
    assert_eq!(run(CLUSTER, false), Ok(vec![Action::Kept; 4]));

    let renamed = format!("{CLUSTER} --public-name vpn.example.org");
    assert!(run(&renamed, false).unwrap_err().what.contains("gateway.toml"));
    assert_eq!(run(&renamed, true), Ok(vec![Action::Kept, Action::Created, Action::Kept, Action::Replaced]));
    assert_eq!(fs::read_to_string(path("gateway.toml.old")).unwrap(), gateway);
    assert_eq!(fs::read(path("pki/ca.key")).unwrap(), ca);
    assert_eq!(run("--witness --advertise 10.10.0.11 --timing wan", true), Ok(vec![Action::Replaced]));
    let witness = crate::run::read(&path("node.toml")).unwrap().0.unwrap();
    assert!(witness.is_witness() && witness.timing == node_config::Timing::WAN);
}
