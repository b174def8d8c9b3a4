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
mod tests;
