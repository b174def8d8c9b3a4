//! The kernel's validation of tables that are not installed.

use std::time::Duration;

use ipsec::policy::snat::Snat;
use node_io::nftables::{Change, Expression, Hook, Table, ruleset};
use node_steering::requirements::Requirement;
use node_steering::{Mode, rulesets};

use crate::firewall::config;
use crate::nodes::first_namespace;

#[test]
fn tables_are_validated_beside_a_daemon_without_a_commit() {
    let Some(namespace) = first_namespace() else { return };
    namespace.ip_all(&["link add in0 up type veth peer name out0", "link set out0 up"]).unwrap();
    let validate = || {
        let _owned = ["pontoon", "pontoon_nat"].map(|name| Table::create(name).unwrap());
        let before = ruleset::generation().unwrap();
        for (mode, feature) in [(Mode::Announce, "forwarding between nodes"), (Mode::SharedMac, "shared-mac")]
        {
            let expected = ["the guard", "verify_source", feature, "snat, with an example pool"]
                .map(|it| Requirement::Met { text: format!("the kernel accepts the rules for {it}") });
            assert_eq!(
                rulesets::validate(Some(&config(mode)), Duration::from_secs(1), &Snat::default()),
                expected
            );
        }
        assert_eq!(ruleset::generation().unwrap(), before);
    };
    namespace.within(validate).unwrap();
}

#[test]
fn missing_object_and_unknown_key_are_refused_as_in_a_commit() {
    let Some(namespace) = first_namespace() else { return };
    for fault in [Expression::Count("missing"), Expression::Meta(200)] {
        let content = [
            Change::Chain { name: "forward", hook: Hook::Forward },
            Change::Rule { chain: "forward", expressions: vec![fault] },
            Change::Counter { name: "last" },
        ];
        let errors = namespace.within(move || {
            [Table::validate, Table::replace]
                .map(|send| send(&mut Table::owned("test").unwrap(), &content).unwrap_err().raw_os_error())
        });
        let [validated, committed] = errors.unwrap();
        assert_eq!(validated, committed);
    }
}
