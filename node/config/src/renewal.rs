//! Replaces the gateway's certificate and key in a stored revision. Its text, its dialect and all other files stay.

use std::collections::BTreeMap;
use std::path::Path;

use crypto::Secret;
use crypto::certificate::{Certificate, Credential, name_text};
use ipsec::policy::{Connection, Identity};
use node_api::error::UserError;

use crate::diagnostic::Code;
use crate::model::{Table, Value};
use crate::provenance::{Provenance, chain_of};
use crate::source::referenced_files;
use crate::{Diagnostic, GatewaySource, compile_committed, rejection_error};

impl GatewaySource {
    /// Puts the certificates and keys of the revision in force in place of those that they have replaced. The arguments are those
    /// of `Provenance::of`. Returns the names of the certificates' files. Fails if the renewal of one does not fit this source.
    pub fn keep_renewed(
        &mut self,
        history: &[GatewaySource],
        dropped_before_s: Option<i64>,
    ) -> Result<Vec<String>, UserError> {
        let Some(current) = history.first() else { return Ok(Vec::new()) };
        let record = Provenance::of(history, dropped_before_s);
        let (text, mut kept) = (self.toml.clone(), Vec::new());
        let (model, current_model) = (Table::parse(&text).0, Table::parse(&current.toml).0);
        let mut in_force = Vec::new();
        for (files, names) in credential_files(&current_model) {
            if let [Some(chain), Some(key)] = files.map(|name| current.files.get(name)) {
                in_force.extend(chain_of(chain).map(|parsed| (parsed, chain, key, names)));
            }
        }
        let now_s = crate::crl_cache::local_time_s();
        let gives_way = |old: &[Certificate], new: &[Certificate], has_same_name: bool| {
            // A file may move a connection to the certificate of another, and a rebuilt cluster has no record.
            let is_unused = in_force.iter().all(|(chain, ..)| chain != old);
            let is_recorded =
                record.supersedes(new, old).unwrap_or(has_same_name && record.may_have_dropped(new, &old[0]));
            let is_older = (is_recorded || is_unused && is_later(new, old)) && !is_later(old, new);
            let ends_outage = new[0].valid.1 < now_s && now_s <= old[0].valid.1;
            is_older && is_same_gateway(&old[0], &new[0]) && !ends_outage
        };
        let named = credential_files(&model);
        let is_gone = |name: &&str| !named.values().any(|names| names.contains(name));
        let chains = Vec::from_iter(named.iter().filter_map(|([chain_file, _], connections)| {
            Some((*chain_file, chain_of(self.files.get(*chain_file)?)?, connections))
        }));
        for (chain_file, applied, connections) in &chains {
            // One certificate may be named in several ways.
            let same = chains.iter().filter(|(_, chain, _)| chain[0] == applied[0]);
            let sharing = Vec::from_iter(same.flat_map(|(.., names)| names.iter()));
            let of = |is_meant: &dyn Fn(&&str) -> bool| {
                Vec::from_iter(in_force.iter().filter(|(.., names)| names.iter().any(is_meant)))
            };
            // The connection may have been renamed, unless the file gives that certificate to another.
            let mut renamed = of(&is_gone);
            renamed
                .retain(|(chain, ..)| chain == applied || chains.iter().all(|(_, other, _)| other != chain));
            let choices = [of(&|it| connections.contains(it)), of(&|it| sharing.contains(&it)), renamed];
            let successor;
            let mut candidates = choices.into_iter().find(|it| !it.is_empty()).unwrap_or_default();
            // One file cannot hold different certificates for its connections.
            let mut rivals = of(&|it| connections.contains(it));
            let has_same_name = !rivals.is_empty();
            let gives_way = |chain: &[Certificate]| gives_way(applied, chain, has_same_name);
            // The connection is new or returns. A file that also has the successor, or a later one, is not outdated.
            if !has_same_name
                && !candidates.iter().any(|(chain, ..)| gives_way(chain))
                && in_force.iter().all(|(chain, ..)| chain != applied)
                && record.is_superseded(applied)
                && chains.iter().all(|(_, it, _)| record.supersedes(it, applied) != Some(true))
            {
                let lost = || misfit(chain_file, UserError::usage("no stored revision has that renewal"));
                let (chain, [file, key]) = stored_successor(history, &record, applied).ok_or_else(lost)?;
                successor = (chain, file, key, Vec::new());
                candidates.extend(
                    chains.iter().all(|(_, it, _)| !is_later(it, &successor.0)).then_some(&successor),
                );
            }
            if !has_same_name {
                rivals.extend(candidates.iter().filter(|(chain, ..)| gives_way(chain)));
            }
            if rivals.iter().any(|(chain, ..)| *chain != rivals[0].0)
                && let Some((.., names)) = rivals.iter().find(|(chain, ..)| gives_way(chain))
            {
                let why = format!(
                    "of the connections that have used it, only {} has that renewal",
                    names.join(", ")
                );
                return Err(misfit(chain_file, UserError::usage(why)));
            }
            if candidates.iter().any(|(chain, ..)| chain == applied) {
                continue;
            }
            let renewals = candidates.into_iter().filter(|(chain, ..)| gives_way(chain));
            let attempts = renewals.filter_map(|(parsed, chain, key, names)| {
                let name = connections.iter().find(|it| names.contains(it)).unwrap_or(&connections[0]);
                let attempt = self.substituted([chain, key], Some(name), true);
                // Without a record, a certificate that fits where the other does not is no predecessor.
                (attempt.is_ok() || record.supersedes(parsed, applied).is_some()).then_some(attempt)
            });
            let renewed = attempts.reduce(Result::or);
            let Some(renewed) = renewed else { continue };
            *self = renewed.map_err(|error| misfit(chain_file, error))?;
            kept.push((*chain_file).to_owned());
        }
        Ok(kept)
    }

    /// Returns the files whose certificate has been superseded, and would be in force again. The arguments are those of
    /// `Provenance::of`.
    pub fn returning_certificates(
        &self,
        history: &[GatewaySource],
        dropped_before_s: Option<i64>,
    ) -> Vec<String> {
        let record = Provenance::of(history, dropped_before_s);
        let in_force = history.first().map(GatewaySource::chains).unwrap_or_default();
        let returns = |chain: Vec<Certificate>| {
            // The later one may have been replaced by mistake.
            let is_repair =
                in_force.values().any(|it| record.supersedes(it, &chain).is_some() && is_later(&chain, it));
            record.is_superseded(&chain) && !is_repair && in_force.values().all(|it| *it != chain)
        };
        let model = Table::parse(&self.toml).0;
        let files = credential_files(&model).into_keys().map(|[chain, _]| chain);
        files
            .filter(|it| self.files.get(*it).and_then(chain_of).is_some_and(returns))
            .map(str::to_owned)
            .collect()
    }

    /// Returns a validated copy in which `chain` and `key`, both in PEM, replace the files of the connections whose
    /// `local.id` the new certificate names. If these have different files, `connection` must choose among them.
    pub fn with_certificate(
        &self,
        chain: &Secret,
        key: &Secret,
        connection: Option<&str>,
    ) -> Result<GatewaySource, UserError> {
        let now_s = crate::crl_cache::local_time_s();
        let credential = Credential::from_pem(chain.as_bytes(), key.as_bytes());
        // The expired certificate of another connection must not keep this one from being renewed.
        self.substituted(
            [chain, key],
            connection,
            credential.is_ok_and(|it| it.chain_at(now_s).all(|it| it.is_valid_at(now_s))),
        )
    }

    fn substituted(
        &self,
        [chain, key]: [&Secret; 2],
        connection: Option<&str>,
        ignores_expiry: bool,
    ) -> Result<GatewaySource, UserError> {
        let leaf =
            leaf(chain).ok_or_else(|| UserError::usage("the file contains no readable PEM certificate"))?;
        let (gateway, _) = compile_committed(self, 0).map_err(|errors| rejection_error(&errors))?;
        // The daemon would turn that on with the new revision.
        if gateway.radius.iter().any(|radius| radius.restrictions.warn_only) {
            return Err(UserError::failed("a new revision would also enforce RADIUS restrictions")
                .why("an earlier release stored the revision in force")
                .hint("pontoon config apply FILE, then repeat this command"));
        }
        let is_meant =
            |it: &Connection| it.local_id.is_named_by(&leaf) && connection.is_none_or(|name| name == it.name);
        let (model, _) = Table::parse(&self.toml);
        let mut found = credential_files(&model);
        found.retain(|_, names| names.iter().any(|name| gateway.connection(name).is_some_and(is_meant)));
        if found.len() > 1 {
            let names: Vec<&str> = found.values().map(|names| names[0]).collect();
            return Err(UserError::usage("several certificates have this identity; nothing was changed")
                .why(format!("the connections {} name different files", names.join(", ")))
                .hint("add --connection NAME"));
        }
        let Some((files, connections)) = found.pop_first() else {
            let names: Vec<String> = Identity::all_of(&leaf).iter().map(Identity::to_string).collect();
            let named = connection.map(|name| format!(" named {name:?}")).unwrap_or_default();
            return Err(UserError::not_found(format!(
                "no connection{named} has a certificate for this identity"
            ))
            .why(format!("the new certificate is for {}", names.join(", ")))
            .hint("pontoon config show"));
        };
        let [chain_file, key_file] = files;
        let keeps_key = chain_file != key_file && self.files.get(key_file) == Some(key);
        let changed = if keeps_key { &files[..1] } else { &files[..] };
        let uses = referenced_files(&model).iter().filter(|it| changed.contains(&it.file)).count();
        if uses > changed.len() * connections.len() {
            let what = format!("{chain_file:?} or {key_file:?} has a further use; nothing was changed");
            return Err(UserError::usage(what).hint("give the gateway's certificate and key their own files"));
        }

        let mut renewed = self.clone();
        if chain_file == key_file && chain != key {
            let both = [chain.as_bytes(), b"\n", key.as_bytes()].concat();
            renewed.files.insert(chain_file.to_owned(), Secret::from(both));
        } else {
            renewed
                .files
                .extend([(chain_file.to_owned(), chain.clone()), (key_file.to_owned(), key.clone())]);
        }
        let (_, mut diagnostics) = renewed.complete(Path::new(""));
        diagnostics.retain(|it| !ignores_expiry || it.code != Code::Expired);
        if diagnostics.iter().any(Diagnostic::is_error) {
            return Err(UserError { tries: Vec::new(), ..rejection_error(&diagnostics) });
        }
        Ok(renewed)
    }
}

/// Returns the last chain in `history` that has superseded `old`, with its file and that of its key.
fn stored_successor<'a>(
    history: &'a [GatewaySource],
    record: &Provenance,
    old: &[Certificate],
) -> Option<(Vec<Certificate>, [&'a Secret; 2])> {
    history.iter().find_map(|source| {
        credential_files(&Table::parse(&source.toml).0).into_keys().find_map(|[chain, key]| {
            let files = [source.files.get(chain)?, source.files.get(key)?];
            let chain = chain_of(files[0]).filter(|it| record.supersedes(it, old) == Some(true))?;
            Some((chain, files))
        })
    })
}

/// Returns whether the same CA has issued `new` after `old`, and it lasts at least as long.
fn is_later(new: &[Certificate], old: &[Certificate]) -> bool {
    is_renewal(old, new) && old[0].valid.0 < new[0].valid.0 && old[0].valid.1 <= new[0].valid.1
}

pub(crate) fn is_same_gateway(old: &Certificate, new: &Certificate) -> bool {
    Identity::all_of(old).iter().any(|id| id.is_named_by(new))
}

/// Returns the first certificate of a PEM file.
fn leaf(file: &Secret) -> Option<Certificate> {
    Certificate::from_pem(file.as_bytes()).ok()?.into_iter().next()
}

fn misfit(file: &str, error: UserError) -> UserError {
    UserError::usage(format!("{file} has been renewed, and the renewal does not fit; nothing was changed"))
        .why(error.why.map_or(error.what.clone(), |why| format!("{}\n{why}", error.what)))
        .hint("pontoon config edit   (starts from the revision in force)")
        .hint("--accept-risk older-certificate")
}

/// Returns whether these are different certificates of one CA. Two roots of one organization are different CAs.
pub(crate) fn is_renewal(old: &[Certificate], new: &[Certificate]) -> bool {
    let have_intermediates = old.len().min(new.len()) > 1;
    old[0] != new[0]
        && (old[0].issuer == new[0].issuer || have_intermediates && operator(&old[0]) == operator(&new[0]))
}

/// Returns the organization in the name of the issuer, or else the whole name. A public CA alternates between intermediates.
fn operator(certificate: &Certificate) -> String {
    let name = name_text(&certificate.issuer).unwrap_or_default();
    name.split(", ").find(|part| part.starts_with("O=")).unwrap_or(&name).to_owned()
}

/// Returns each pair of `local.cert` and `local.key`, with the connections that name it.
pub(crate) fn credential_files<'t>(model: &'t Table<'_>) -> BTreeMap<[&'t str; 2], Vec<&'t str>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for (name, value) in model.table("connections").into_iter().flat_map(|table| &table.0) {
        let Value::Table(connection) = &value.value else { continue };
        if let [Some(chain), Some(key)] =
            ["cert", "key"].map(|key| connection.table("local")?.get(key)?.as_str())
        {
            found.entry([chain, key]).or_default().push(&*name.value);
        }
    }
    found
}

#[cfg(test)]
mod tests {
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
            let (own, mut source) =
                (Ca::root("corp").issue(subject, names, Key::P256), stored(connections, ""));
            let files = [("gw.pem", own.certificate), ("gw.key", own.key)];
            source.files.extend(files.map(|(name, it)| (name.to_owned(), Secret::from(it.into_bytes()))));
            source
        };
        let mut old = with(&[b, a], "gateway", &["gw.example.org", "old.example.org"]);
        old.toml = old.toml.replacen("gw.example.org", "old.example.org", 1);
        let apply = |current| old.clone().keep_renewed(&[current, old.clone()], None);
        assert!(
            apply(with(&[a], "gateway", &["gw.example.org"])).unwrap_err().what.contains("has been renewed")
        );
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
        assert_eq!(
            old.keep_renewed(&[undone], None).unwrap(),
            ["gw.pem"],
            "after it was installed by mistake"
        );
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
            [("new.pem", "gw.pem"), ("new.key", "gw.key")]
                .map(|(to, from)| (to.to_owned(), files[from].clone())),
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
        let staging = Ca::root_with("staging", |it| {
            it.distinguished_name.push(rcgen::DnType::OrganizationName, "staging")
        });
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
        let public = Ca::root_with("public", |it| {
            it.distinguished_name.push(rcgen::DnType::OrganizationName, "public")
        });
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
}
