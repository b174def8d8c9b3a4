//! Has the kernel validate the nftables tables that a configuration needs, without installing them.
//!
//! A kernel's version does not show what it accepts: distributions backport features and leave modules out.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipsec::policy::LeaseRange;
use ipsec::policy::snat::Snat;
use node_io::nftables::{Change, Table};
use tokio::sync::watch;

use crate::forward::{self, PortWatch};
use crate::quotes::Quotes;
use crate::ranges::Ranges;
use crate::requirements::{Requirement, inspect_devices, unmet};
use crate::{Config, Filter, ForgedSource, Mode, guard, snat, source_check};

/// The kernel would refuse the name of a table that a running daemon owns.
const TABLE: &str = "pontoon_check";

/// Returns one result for each feature that `config` uses, or without one for those that need no device. `lease` is that of
/// the timing profile. If `snat` is empty, an example stands for the pools that may be applied later.
pub fn validate(config: Option<&Config>, lease: Duration, snat: &Snat) -> Vec<Requirement> {
    let any = Config::of_devices("default", "default", "default", Mode::Announce);
    let config = config.unwrap_or(&any);
    let check = |table: io::Result<Table>, content: Vec<Change>| table?.validate(&content);

    let result = check(Table::persistent(TABLE), guard::content(&guard::Policy::default(), &config.tun));
    let mut results = vec![describe("the guard", "nf_tables", false, result)];

    if config.outside.device != config.inside.device {
        let content =
            source_check::content(config, ForgedSource::Drop, &Ranges::default(), &Quotes::default(), None);
        let needs = "nft_fib_inet in forward chains (Linux 5.19)";
        results.push(describe("verify_source", needs, false, check(Table::owned(TABLE), content)));
    }

    if config.shared_sides().next().is_some() {
        let result = check(Table::owned(TABLE), Filter::content(config));
        results.push(describe("shared-mac", "nft_fib_inet and owned tables", true, result));
    }

    // Other checks report devices that are missing or cannot be listed.
    let (devices, _) = inspect_devices(config).unwrap_or_default();
    let ports = PortWatch::new(config.clone(), watch::channel(devices).1).get();
    if ports.iter().next().is_some() {
        let result = check(Table::netdev(TABLE), forward::content_with_networks(&ports, &config.tun, lease));
        results.push(describe(
            "forwarding between nodes",
            "nft_fwd_netdev, nft_fib_netdev and owned tables",
            false,
            result,
        ));
    }

    let (feature, pools) =
        if snat.is_empty() { ("snat, with an example pool", &example_snat()) } else { ("snat", snat) };
    let result = check(Table::owned(TABLE), snat::rules::table(config, pools))
        .and_then(|()| check(Table::persistent(TABLE), snat::rules::guard(config, pools)));
    results.push(describe(
        feature,
        "nft_chain_nat, nft_nat, nft_masq, nft_ct and owned tables",
        !snat.is_empty(),
        result,
    ));
    if !snat.is_empty() {
        let parts = [
            snat::rules::table(config, snat),
            snat::rules::dns_timeout(config, snat),
            snat::rules::limits(config, snat, 1),
        ];
        let result = check(Table::owned(TABLE), parts.concat());
        results.push(describe(
            "the timeouts and limits of snat",
            "NF_CONNTRACK_TIMEOUT, NF_CONNTRACK_LABELS and nft_limit",
            false,
            result,
        ));
    }
    results
}

fn describe(feature: &str, needs: &str, fatal: bool, result: io::Result<()>) -> Requirement {
    let Err(error) = result else {
        return Requirement::Met { text: format!("the kernel accepts the rules for {feature}") };
    };
    let fix = match error.kind() {
        io::ErrorKind::PermissionDenied => "run as root, outside a user namespace".to_owned(),
        _ => {
            format!("use a kernel with {needs}; after a kernel upgrade, reboot so that modules can be loaded")
        }
    };
    unmet(format!("the kernel refuses the rules for {feature}: {error}"), fix, fatal)
}

/// Returns one pool of each kind, with addresses that are reserved for documentation.
fn example_snat() -> Snat {
    let pool = |host: u8| {
        let address = IpAddr::from([203, 0, 113, host]);
        LeaseRange { first: address, last: address }
    };
    let mut snat = Snat { masqueraded: vec![pool(1)], ..Snat::default() };
    snat.divide(&[Ipv4Addr::new(192, 0, 2, 1)], &[pool(2)]).expect("one client gets all ports");
    snat
}
