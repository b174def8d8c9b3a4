//! Tests which gateway certificate a new revision gets, given the stored ones.

use std::slice::from_ref;

use ipsec::policy::Dialect;

use super::*;
use crate::gateway_toml::tests::certificates::ca::{Ca, Key};
use crate::gateway_toml::tests::certificates::with_all_files;

/// Returns a source with a connection for each name, certificate file and key file.
fn stored(connections: &[[&str; 3]], rest: &str) -> GatewaySource {
    let table = |[name, cert, key]: &[&str; 3]| {
        format!(
            "[connections.{name}]\nremote.auth = 'psk'\nchildren.net.local_ts = '10.0.0.0/8'\n\
                 local = {{ id = 'gw.example.org', auth = 'cert', cert = '{cert}', key = '{key}' }}\n"
        )
    };
    let tables: String = connections.iter().map(table).collect();
    let mut source = with_all_files(&format!("version = 1\n{tables}{rest}")).with_dialect(Dialect::V2);
    let both = ["gw.pem", "gw.key"].map(|name| source.files[name].as_bytes()).concat();
    source.files.insert("both.pem".to_owned(), Secret::from(both));
    source
}

#[test]
fn only_a_certificate_that_was_replaced_gives_way() {
    let old = stored(&[["a", "gw.pem", "gw.key"]], "");
    let files = with_all_files("").files;
    let new = old.with_certificate(&files["gw.pem"], &files["gw.key"], None).unwrap();
    for (what, applied, history, expected) in [
        ("an outdated file", &old, vec![&new, &old], &new),
        ("a renewal", &new, vec![&old], &new),
        ("the same after a rollback", &new, vec![&old, &new, &old], &new),
        ("an unchanged file after a rollback", &old, vec![&old, &new, &old], &old),
    ] {
        let mut source = applied.clone();
        let kept = source.keep_renewed(&Vec::from_iter(history.into_iter().cloned()), None).unwrap();
        assert_eq!((&source, kept.len()), (expected, usize::from(applied != expected)), "{what}");
    }
}

#[test]
fn renewal_that_does_not_fit_refuses_the_file_and_another_identity_is_no_renewal() {
    let (a, b) = (["a", "gw.pem", "gw.key"], ["b", "gw.pem", "gw.key"]);
    let with = |connections: &[[&str; 3]], subject: &str, names: &[&str]| {
        let (own, mut source) = (Ca::root("corp").issue(subject, names, Key::P256), stored(connections, ""));
        let files = [("gw.pem", own.certificate), ("gw.key", own.key)];
        source.files.extend(files.map(|(name, it)| (name.to_owned(), Secret::from(it.into_bytes()))));
        source
    };
    let mut old = with(&[b, a], "gateway", &["gw.example.org", "old.example.org"]);
    old.toml = old.toml.replacen("gw.example.org", "old.example.org", 1);
    let apply = |current| old.clone().keep_renewed(&[current, old.clone()], None);
    assert!(apply(with(&[a], "gateway", &["gw.example.org"])).unwrap_err().what.contains("has been renewed"));
    assert!(apply(with(&[a], "other", &["other.example.org"])).unwrap().is_empty());
}

#[test]
fn expired_renewal_stays_only_in_place_of_another_expired_certificate() {
    let until = |year| {
        let own = Ca::root("corp").issue_with("gateway", &["gw.example.org"], Key::P256, |params| {
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
        });
        let files = [own.certificate, own.key].map(|it| Secret::from(it.into_bytes()));
        stored(&[["a", "gw.pem", "gw.key"]], "").substituted(files.each_ref(), None, true).unwrap()
    };
    for (old, is_kept) in [(until(2021), true), (until(2999), false)] {
        let kept = old.clone().keep_renewed(&[until(2022), old], None).unwrap();
        assert_eq!(!kept.is_empty(), is_kept);
    }
}

#[test]
fn replaced_certificate_is_remembered_beyond_the_history() {
    let (mut old, files) =
        (stored(&[["a", "gw.pem", "gw.key"]], "").with_dialect(Dialect::V6), with_all_files("").files);
    old.files.remove("both.pem");
    old.note_provenance(&[], None, false);
    let mut current = old.with_certificate(&files["gw.pem"], &files["gw.key"], None).unwrap();
    current.note_provenance(from_ref(&old), None, true);
    let mut applied = old.clone();
    assert_eq!(applied.keep_renewed(&[current.clone()], None).unwrap(), ["gw.pem"]);
    applied.note_provenance(from_ref(&current), None, false);
    assert_eq!(applied, current, "an unchanged file makes no revision");

    let (mut mistaken, mut undone) = (old.clone(), current.clone());
    mistaken.note_provenance(from_ref(&current), None, true);
    undone.note_provenance(from_ref(&mistaken), None, false);
    assert_eq!(old.keep_renewed(&[undone], None).unwrap(), ["gw.pem"], "after it was installed by mistake");
}

#[test]
fn connection_that_returns_gets_the_renewal() {
    let (a, b) = (["a", "gw.pem", "gw.key"], ["b", "gw.pem", "gw.key"]);
    let (mut old, files) = (stored(&[a, b], "").with_dialect(Dialect::V6), with_all_files("").files);
    old.note_provenance(&[], None, false);
    let mut renewed = old.with_certificate(&files["gw.pem"], &files["gw.key"], None).unwrap();
    renewed.note_provenance(from_ref(&old), None, true);
    let mut without = GatewaySource { toml: "version = 1".to_owned(), ..renewed.clone() };
    without.files.retain(|name, _| name.starts_with("pontoon:"));
    without.note_provenance(from_ref(&renewed), None, false);
    let mut only_a = GatewaySource { toml: stored(&[a], "").toml, ..renewed.clone() };
    only_a.note_provenance(from_ref(&renewed), None, false);

    let error = old.clone().keep_renewed(from_ref(&without), None).unwrap_err();
    assert!(error.to_string().contains("no stored revision"), "{error}");
    assert_eq!(old.returning_certificates(from_ref(&without), None), ["gw.pem"]);
    let mut accepted = old.clone();
    accepted.note_provenance(from_ref(&without), None, false);
    assert_eq!(accepted, old, "a certificate that was asked for is no longer superseded");
    for (history, connections) in [([without, renewed.clone()], &[a, b][..]), ([only_a, renewed], &[b])] {
        let mut applied = GatewaySource { toml: stored(connections, "").toml, ..old.clone() };
        assert_eq!(applied.keep_renewed(&history, None).unwrap(), ["gw.pem"]);
        assert_eq!(applied.files["gw.pem"], files["gw.pem"]);
    }
}

#[test]
fn certificate_of_another_connection_supersedes_only_what_it_has_replaced() {
    let files = with_all_files("").files;
    let own = |name| [name, "gw.pem", "gw.key"];
    let mut pilot = stored(&[own("a"), ["b", "new.pem", "new.key"]], "").with_dialect(Dialect::V6);
    pilot.files.extend(
        [("new.pem", "gw.pem"), ("new.key", "gw.key")].map(|(to, from)| (to.to_owned(), files[from].clone())),
    );
    pilot.note_provenance(&[], None, false);
    let mut moved = GatewaySource { toml: stored(&[own("a"), own("b")], "").toml, ..pilot.clone() };
    assert!(moved.keep_renewed(from_ref(&pilot), None).unwrap().is_empty());

    let mut installed = pilot.with_certificate(&files["gw.pem"], &files["gw.key"], Some("a")).unwrap();
    installed.note_provenance(from_ref(&pilot), None, true);
    assert_eq!(pilot.keep_renewed(&[installed], None).unwrap(), ["gw.pem"]);
}

#[test]
fn edit_that_removes_one_connection_and_adds_another_replaces_no_certificate() {
    let (site, files) = (["site", "both.pem", "both.pem"], with_all_files("").files);
    let mut old = stored(&[site, ["rw", "gw.pem", "gw.key"]], "").with_dialect(Dialect::V6);
    old.files.extend(["gw.pem", "gw.key"].map(|name| (name.to_owned(), files[name].clone())));
    let toml = stored(&[["guest", "gw.pem", "gw.key"], ["rw", "gw.pem", "gw.key"]], "").toml;
    let mut edited = GatewaySource { toml, ..old.clone() };
    edited.note_provenance(from_ref(&old), None, true);
    assert!(old.keep_renewed(&[edited], None).unwrap().is_empty());
}

#[test]
fn only_revisions_that_an_earlier_release_dropped_are_guessed() {
    let from = |organization: &str, year| {
        let name = rcgen::DnType::OrganizationName;
        let root = Ca::root_with("root", |it| it.distinguished_name.push(name, organization));
        let own = root.issue_with("gateway", &["gw.example.org"], Key::P256, |params| {
            params.not_before = rcgen::date_time_ymd(year, 1, 1);
        });
        let [chain, key] = [own.certificate, own.key].map(|it| Secret::from(it.into_bytes()));
        stored(&[["a", "gw.pem", "gw.key"]], "").with_certificate(&chain, &key, None).unwrap()
    };
    for (dropped_at_upgrade, year, is_kept) in
        [(Some(i64::MAX), 2023, true), (Some(i64::MAX), 2025, false), (None, 2023, false)]
    {
        let last = from("public", 2024);
        let mut upgraded = last.clone().with_dialect(Dialect::V6);
        upgraded.note_provenance(&[last], dropped_at_upgrade, false);
        let kept = from("corp", year).keep_renewed(&[upgraded], Some(i64::MAX)).unwrap();
        assert_eq!(!kept.is_empty(), is_kept, "{dropped_at_upgrade:?} {year}");
    }
}

#[test]
fn file_that_two_connections_share_is_refused_if_one_has_a_renewal() {
    let mut old = stored(&[["a", "gw.pem", "gw.key"], ["b", "gw.pem", "gw.key"]], "");
    let split = stored(&[["a", "gw.pem", "gw.key"], ["b", "both.pem", "both.pem"]], "");
    let (split, files) = (GatewaySource { files: old.files.clone(), ..split }, with_all_files("").files);
    let new = split.with_certificate(&files["gw.pem"], &files["gw.key"], Some("b")).unwrap();
    let other = with_all_files("").files;
    let both = new.with_certificate(&other["gw.pem"], &other["gw.key"], Some("a")).unwrap();
    for history in [vec![new.clone(), split.clone()], vec![both, new, split]] {
        let error = old.keep_renewed(&history, None).unwrap_err();
        assert!(error.to_string().contains("has that renewal"), "{error}");
    }
}

#[test]
fn change_of_the_ca_by_a_file_can_be_reverted_by_a_file() {
    let mut old = stored(&[["a", "gw.pem", "gw.key"]], "").with_dialect(Dialect::V6);
    old.note_provenance(&[], None, false);
    let staging =
        Ca::root_with("staging", |it| it.distinguished_name.push(rcgen::DnType::OrganizationName, "staging"));
    let own = staging.issue("gateway", &["gw.example.org"], Key::P256);
    let [chain, key] = [own.certificate, own.key].map(|it| Secret::from(it.into_bytes()));
    for bypasses_file in [false, true] {
        let mut current = old.with_certificate(&chain, &key, None).unwrap();
        current.note_provenance(from_ref(&old), None, bypasses_file);
        let kept = old.clone().keep_renewed(&[current, old.clone()], None).unwrap();
        assert_eq!(!kept.is_empty(), bypasses_file);
    }
}

#[test]
fn installed_chain_stays_against_all_its_predecessors() {
    let public =
        Ca::root_with("public", |it| it.distinguished_name.push(rcgen::DnType::OrganizationName, "public"));
    let [first, second] = [(); 2].map(|()| public.issue("gateway", &["gw.example.org"], Key::P256));
    let repaired = format!("{}{}", second.certificate, public.certificate);
    let mut history = vec![stored(&[["a", "gw.pem", "gw.key"]], "").with_dialect(Dialect::V6)];
    history[0].note_provenance(&[], None, false);
    for (chain, key, installs) in [
        (&first.certificate, &first.key, false),
        (&second.certificate, &second.key, true),
        (&repaired, &second.key, true),
    ] {
        let [chain, key] = [chain, key].map(|it| Secret::from_slice(it.as_bytes()));
        let mut next = history[0].with_certificate(&chain, &key, None).unwrap();
        next.note_provenance(&history, None, installs);
        history.insert(0, next);
    }
    for (older, stored) in history[1..].iter().flat_map(|it| [(it, 1), (it, history.len())]) {
        let mut applied = older.clone();
        assert_eq!(applied.keep_renewed(&history[..stored], None).unwrap(), ["gw.pem"]);
        applied.note_provenance(&history, None, false);
        assert_eq!(applied, history[0]);
    }
}

#[test]
fn rebuilt_cluster_keeps_a_newer_certificate_of_the_same_ca() {
    let from = |ca: &str, year| {
        let organization = rcgen::DnType::OrganizationName;
        let middle = Ca::root("root")
            .intermediate(&format!("R{year}"), |it| it.distinguished_name.push(organization, ca));
        let own = middle.issue_with("gateway", &["gw.example.org"], Key::P256, |params| {
            params.not_before = rcgen::date_time_ymd(year, 1, 1);
        });
        let [chain, key] =
            [own.certificate + &middle.certificate, own.key].map(|it| Secret::from(it.into_bytes()));
        stored(&[["a", "gw.pem", "gw.key"]], "").with_certificate(&chain, &key, None).unwrap()
    };
    for (ca, year, is_kept) in [("corp", 2023, true), ("corp", 2025, false), ("public", 2023, false)] {
        let kept = from(ca, year).keep_renewed(&[from("corp", 2024)], None).unwrap();
        assert_eq!(!kept.is_empty(), is_kept, "{ca} {year}");
    }
}

#[test]
fn replaced_certificate_is_recognised_under_other_names_and_line_endings() {
    let old = stored(&[["a", "gw.pem", "gw.key"]], "");
    let files = with_all_files("").files;
    let new = old.with_certificate(&files["gw.pem"], &files["gw.key"], None).unwrap();
    let mut applied = stored(&[["renamed", "old.pem", "old.key"]], "");
    let crlf = String::from_utf8_lossy(old.files["gw.pem"].as_bytes()).replace('\n', "\r\n");
    applied.files.insert("old.pem".to_owned(), Secret::from(crlf.into_bytes()));
    applied.files.insert("old.key".to_owned(), old.files["gw.key"].clone());
    let mut beside = stored(&[["a", "gw.pem", "gw.key"], ["legacy", "old.pem", "old.key"]], "");
    beside.files = applied.files.clone();
    beside.files.extend(["gw.pem", "gw.key"].map(|name| (name.to_owned(), files[name].clone())));
    let history = [new, old];
    assert!(
        beside.keep_renewed(&history, None).unwrap().is_empty(),
        "a further connection is not a renamed one"
    );
    assert_eq!(applied.keep_renewed(&history, None).unwrap(), ["old.pem"]);
    assert_eq!(applied.files["old.pem"], files["gw.pem"]);
}

#[test]
fn further_connection_with_the_same_files_brings_no_certificate_back() {
    let (a, added) = (["a", "gw.pem", "gw.key"], ["added", "gw.pem", "gw.key"]);
    let (old, files) = (stored(&[a], ""), with_all_files("").files);
    let new = old.with_certificate(&files["gw.pem"], &files["gw.key"], None).unwrap();
    for connections in [[a, added], [added, a], [a, ["added", "both.pem", "both.pem"]]] {
        let mut applied = GatewaySource { files: old.files.clone(), ..stored(&connections, "") };
        applied.keep_renewed(&[new.clone(), old.clone()], None).unwrap();
        for [_, chain_file, _] in connections {
            assert_eq!(leaf(&applied.files[chain_file]), leaf(&files["gw.pem"]), "{connections:?}");
        }
    }
}

#[test]
fn certificate_in_two_files_stays_renewed_in_one() {
    for (dialect, stored_revisions) in [(Dialect::V2, 2), (Dialect::V6, 1)] {
        let file = stored(&[["a", "gw.pem", "gw.key"], ["b", "both.pem", "both.pem"]], "");
        let (mut old, files) = (file.with_dialect(dialect), with_all_files("").files);
        old.note_provenance(&[], None, false);
        let mut new = old.with_certificate(&files["gw.pem"], &files["gw.key"], Some("a")).unwrap();
        new.note_provenance(from_ref(&old), None, true);
        let (mut applied, history) = (old.clone(), [new, old]);
        applied.keep_renewed(&history[..stored_revisions], None).unwrap();
        applied.note_provenance(&history, None, false);
        assert_eq!(applied, history[0]);
    }
}

#[test]
fn first_record_takes_over_the_history_of_an_earlier_release() {
    let (old, files) = (stored(&[["a", "gw.pem", "gw.key"]], ""), with_all_files("").files);
    let new = old.with_certificate(&files["gw.pem"], &files["gw.key"], None).unwrap();
    let mut upgraded = new.clone().with_dialect(Dialect::V6);
    upgraded.note_provenance(&[new, old.clone()], None, false);
    assert_eq!(old.with_dialect(Dialect::V6).keep_renewed(&[upgraded], None).unwrap(), ["gw.pem"]);
}

#[test]
fn combined_file_in_force_stays_as_it_is() {
    let (old, files) = (stored(&[["a", "both.pem", "both.pem"]], ""), with_all_files("").files);
    let new = old.with_certificate(&files["gw.pem"], &files["gw.key"], None).unwrap();
    let mut applied = old.clone();
    applied.keep_renewed(&[new.clone(), old], None).unwrap();
    assert_eq!(applied, new);
}

#[test]
fn only_the_new_certificate_must_be_valid() {
    let expired = Ca::root("corp").issue_with("gateway", &["gw.example.org"], Key::P256, |params| {
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    });
    let [chain, key] = [expired.certificate, expired.key].map(|it| Secret::from(it.into_bytes()));
    let mut old = stored(&[["a", "gw.pem", "gw.key"], ["b", "old.pem", "old.key"]], "");
    old.files.extend([("old.pem".to_owned(), chain.clone()), ("old.key".to_owned(), key.clone())]);
    let new = with_all_files("").files;
    assert!(old.with_certificate(&new["gw.pem"], &new["gw.key"], Some("a")).is_ok());
    assert!(old.with_certificate(&chain, &key, Some("a")).unwrap_err().to_string().contains("errors"));
}

#[test]
fn only_the_chosen_certificate_and_key_change() {
    let (a, b, c) = (["a", "gw.pem", "gw.key"], ["b", "gw.pem", "gw.key"], ["c", "both.pem", "both.pem"]);
    let new = with_all_files("").files;
    let radius = "[radius.a]\nservers = '10.0.0.1'\nsecret = { file = 'corp.secret' }";
    for (old, [chain, key], connection, expected) in [
        (stored(&[a, b], ""), ["gw.pem", "gw.key"], None, "changed gw.key gw.pem."),
        (stored(&[a, c], ""), ["gw.pem", "gw.key"], Some("c"), "changed both.pem."),
        (stored(&[a, c], ""), ["gw.pem", "gw.key"], None, "the connections c, a name different files"),
        (stored(&[a], ""), ["gw.pem", "gw.key"], Some("b"), "no connection named \"b\""),
        (stored(&[a], ""), ["corp-ca.pem", "gw.key"], None, "no connection has a certificate"),
        (stored(&[a], ""), ["gw.key", "gw.key"], None, "no readable PEM certificate"),
        (stored(&[a], ""), ["gw.pem", "alice.pw"], None, "the configuration has errors"),
        (stored(&[a], "[authorities.a]\nfile = 'gw.pem'"), ["gw.pem", "gw.key"], None, "a further use"),
        (stored(&[a], radius), ["gw.pem", "gw.key"], None, "RADIUS restrictions"),
    ] {
        let outcome = old.with_certificate(&new[chain], &new[key], connection).map(|renewed| {
            assert_eq!((&renewed.toml, renewed.files.len()), (&old.toml, old.files.len()));
            let changed = renewed.files.iter().filter(|(name, it)| old.files.get(*name) != Some(*it));
            format!("changed {}.", changed.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(" "))
        });
        let outcome = outcome.unwrap_or_else(|error| error.to_string());
        assert!(outcome.contains(expected), "{expected}: {outcome}");
    }
}
