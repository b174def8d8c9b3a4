//! The table of verdicts.

use super::Verdict::{Check, Close, Keep};
use super::*;

#[test]
fn verdicts_for_replace_keep_and_never() {
    let client = Facts::default();
    let site = Facts { is_sibling: true, ..client };
    let sibling = Facts { has_other_networks: true, ..site };
    let ours = Facts { is_simultaneous: true, ..site };
    for (what, facts, expected) in [
        ("another device", client, [Close, Keep, Keep]),
        ("INITIAL_CONTACT", Facts { initial_contact: true, ..client }, [Close, Close, Keep]),
        ("a second connection of one host", Facts { is_on_same_path: true, ..client }, [Close, Check, Check]),
        ("its address is taken", Facts { loses_address: true, ..client }, [Close; 3]),
        ("a full pool", Facts { blocks_login: true, ..client }, [Close, Check, Check]),
        ("the same networks", site, [Close, Check, Check]),
        ("other networks", sibling, [Check; 3]),
        (
            "other networks, INITIAL_CONTACT",
            Facts { initial_contact: true, ..sibling },
            [Close, Close, Check],
        ),
        ("a site that reopens it", Facts { is_reopened: true, ..site }, [Check; 3]),
        ("our call", ours, [Check; 3]),
        ("our call, INITIAL_CONTACT", Facts { initial_contact: true, ..ours }, [Check; 3]),
    ] {
        let verdicts = [Unique::Replace, Unique::Keep, Unique::Never].map(|unique| verdict(unique, facts));
        assert_eq!(verdicts, expected, "{what}");
    }
}
