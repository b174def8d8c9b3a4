//! The table of verdicts.

use super::Verdict::{Check, Close, Keep};
use super::*;

#[test]
fn verdicts_for_replace_keep_and_never() {
    let client = Facts::default();
    let site = Facts { is_site: true, ..client };
    let sibling = Facts { has_other_networks: true, ..site };
    let ours = Facts { is_simultaneous: true, ..site };
    for (what, facts, expected) in [
        ("another device", client, [Close, Keep, Keep]),
        ("INITIAL_CONTACT", Facts { initial_contact: true, ..client }, [Close, Close, Keep]),
        ("a second connection of one host", Facts { is_on_same_path: true, ..client }, [Close, Check, Check]),
        ("its address is taken", Facts { loses_address: true, ..client }, [Close; 3]),
        ("a full pool", Facts { blocks_login: true, ..client }, [Close, Check, Check]),
        ("the same networks", site, [Close, Keep, Keep]),
        ("other networks", sibling, [Check, Keep, Keep]),
        ("other networks on the same path", Facts { is_on_same_path: true, ..sibling }, [Check; 3]),
        ("other networks, INITIAL_CONTACT", Facts { initial_contact: true, ..sibling }, [Close, Close, Keep]),
        ("other networks at another port", Facts { is_at_same_address: true, ..sibling }, [Check; 3]),
        ("another device behind its NAT", Facts { is_at_same_address: true, ..client }, [Close, Keep, Keep]),
        ("a site that reopens it", Facts { is_reopened: true, ..site }, [Check, Keep, Keep]),
        ("our call", ours, [Check, Keep, Keep]),
        ("our call, INITIAL_CONTACT", Facts { initial_contact: true, ..ours }, [Check, Check, Keep]),
    ] {
        let verdicts = [Unique::Replace, Unique::Keep, Unique::Never].map(|unique| verdict(unique, facts));
        assert_eq!(verdicts, expected, "{what}");
    }
}
