//! End-to-end tests of `pontoon` with real peers, in network namespaces.
//!
//! A scenario is a script: set up, act, check. Each builds its own network, so any can run alone: `cargo netns radius`
//! runs all whose name starts with `radius`.

/// Defines a module's `LIST` for [`all`]. An entry is its description as a doc comment, then `"name" => function,`.
macro_rules! scenarios {
    ($($(#[doc = $line:literal])+ $name:literal => $run:expr,)+) => {
        pub(super) const LIST: &[crate::Scenario] =
            &[$(crate::Scenario { name: $name, description: concat!($($line),+).trim_ascii(), run: $run }),+];
    };
}

mod access;
mod address_change;
mod alerts;
mod api;
mod baseline;
mod bgp;
mod blocked_log;
mod capture;
mod catch_up;
mod certbot;
mod certificate_rules;
mod certificate_upgrade;
mod certificates;
pub mod chaos;
mod chaos_runs;
mod checker_self_test;
mod cloud_vm;
mod cold_start;
mod config_edit;
mod config_enforceable;
mod config_revokes_access;
mod config_size;
mod connect;
mod connection_states;
mod console;
mod console_operator;
mod crash_detection;
mod crash_per_exchange;
mod crash_restart;
mod crl;
mod dashboard;
mod deleted_sas;
mod diagnose;
mod disasters;
mod disk_full;
mod dpd_delete_nat;
mod drain;
mod eap_mschapv2;
mod eap_tls;
mod ecmp;
mod events_and_log;
mod external_steering;
mod failover_download;
mod failover_many_tunnels;
mod failover_replay;
mod firewall;
mod forwarding;
mod full_tunnel;
pub mod harness;
mod health;
mod host_firewall;
mod host_guard;
mod host_reconcile;
mod host_requirements;
mod http_limits;
mod hung_threads;
mod independent_peers;
mod init_flood;
mod initiator;
mod ipsec_conf;
mod join_refusals;
mod key_rotation;
mod lan_pool;
mod load_balance;
pub(crate) mod many_tunnels;
mod membership;
mod mobike;
mod narrow_path;
mod narrow_selectors;
mod nat_keepalive;
mod nat_rebinding;
mod network_checks;
mod ocsp;
mod own_addresses;
mod peer_address;
mod peer_rules;
mod pki;
mod post_quantum;
mod prelude;
mod privileges;
mod profiles;
mod quick;
mod quiet_log;
mod quorum_loss;
mod radius;
mod radius_defaults;
mod radius_restrictions;
mod reauth;
mod redirect;
mod redundant_paths;
mod rekey;
mod rekey_groups;
mod removed_member;
mod restore_cluster;
mod restore_node;
mod rolling_upgrade;
mod routing;
mod routing_default;
mod routing_transit;
mod runbook;
mod same_as_strongswan;
mod session_history;
mod settings;
mod shared_storage;
mod site_repair;
mod site_to_site;
mod snat;
mod snat_load;
mod spare_voters;
#[path = "../../../raft/tests/it/common/standalone.rs"]
mod standalone;
mod start_child;
mod startup;
mod status_reports;
mod steps;
mod systemd_late_address;
mod systemd_service;
mod users;
mod wire_checks;
mod witness;
mod witness_distant;
mod workers;

use testbed_net::world::TestEnv;
use testbed_support::outcome::Result;

/// A named test scenario.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// `subject::case`.
    pub name: &'static str,
    pub description: &'static str,
    pub(crate) run: fn(&TestEnv) -> Result,
}

/// Returns all scenarios.
pub fn all() -> Vec<Scenario> {
    [
        baseline::LIST,
        quick::LIST,
        crash_detection::LIST,
        connect::LIST,
        connection_states::LIST,
        rekey::LIST,
        rekey_groups::LIST,
        dpd_delete_nat::LIST,
        many_tunnels::LIST,
        crash_restart::LIST,
        disk_full::LIST,
        shared_storage::LIST,
        wire_checks::LIST,
        capture::LIST,
        events_and_log::LIST,
        quiet_log::LIST,
        bgp::LIST,
        blocked_log::LIST,
        workers::LIST,
        init_flood::LIST,
        certificates::LIST,
        eap_mschapv2::LIST,
        diagnose::LIST,
        users::LIST,
        access::LIST,
        eap_tls::LIST,
        profiles::LIST,
        same_as_strongswan::LIST,
        radius::LIST,
        radius_defaults::LIST,
        crl::LIST,
        ocsp::LIST,
        peer_rules::LIST,
        certificate_rules::LIST,
        certificate_upgrade::LIST,
        pki::LIST,
        certbot::LIST,
        systemd_service::LIST,
        privileges::LIST,
        mobike::LIST,
        redirect::LIST,
        own_addresses::LIST,
        initiator::LIST,
        start_child::LIST,
        site_repair::LIST,
        reauth::LIST,
        post_quantum::LIST,
        site_to_site::LIST,
        routing::LIST,
        routing_default::LIST,
        routing_transit::LIST,
        independent_peers::LIST,
        checker_self_test::LIST,
        failover_download::LIST,
        failover_many_tunnels::LIST,
        hung_threads::LIST,
        crash_per_exchange::LIST,
        failover_replay::LIST,
        nat_rebinding::LIST,
        network_checks::LIST,
        nat_keepalive::LIST,
        narrow_path::LIST,
        narrow_selectors::LIST,
        peer_address::LIST,
        quorum_loss::LIST,
        drain::LIST,
        load_balance::LIST,
        deleted_sas::LIST,
        session_history::LIST,
        external_steering::LIST,
        forwarding::LIST,
        firewall::LIST,
        host_firewall::LIST,
        lan_pool::LIST,
        cloud_vm::LIST,
        ecmp::LIST,
        full_tunnel::LIST,
        snat::LIST,
        snat_load::LIST,
        join_refusals::LIST,
        membership::LIST,
        rolling_upgrade::LIST,
        host_guard::LIST,
        host_reconcile::LIST,
        host_requirements::LIST,
        config_enforceable::LIST,
        config_size::LIST,
        config_edit::LIST,
        config_revokes_access::LIST,
        ipsec_conf::LIST,
        restore_node::LIST,
        restore_cluster::LIST,
        cold_start::LIST,
        disasters::LIST,
        radius_restrictions::LIST,
        systemd_late_address::LIST,
        http_limits::LIST,
        console::LIST,
        console_operator::LIST,
        health::LIST,
        settings::LIST,
        api::LIST,
        alerts::LIST,
        dashboard::LIST,
        startup::LIST,
        status_reports::LIST,
        catch_up::LIST,
        spare_voters::LIST,
        witness::LIST,
        witness_distant::LIST,
        removed_member::LIST,
        key_rotation::LIST,
        redundant_paths::LIST,
        address_change::LIST,
        chaos_runs::LIST,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique_and_every_old_name_leads_to_one() {
        let names: BTreeSet<&str> = super::all().iter().map(|scenario| scenario.name).collect();
        assert_eq!(names.len(), super::all().len());
        for line in include_str!("../old-names.txt").lines().skip(1) {
            assert!(names.contains(line.rsplit_once(' ').unwrap().1), "{line}");
        }
    }
}
