//! Compares two gateway configurations key by key. Secrets and files appear as fingerprints.

use std::collections::BTreeMap;

use crypto::Secret;
use ipsec::policy::Gateway;
use node_api as api;
use toml::de::{DeTable, DeValue};

use super::diagnostic::Diagnostic;
use super::gateway_toml::examine_table;
use super::parallel::in_parallel;
use super::reader::Parsed;
use super::source::{FILE_KEYS, GatewaySource, SECRET_KEYS, fingerprint, texts_of};
use super::url::is_url;

/// The displayed value of each dotted key.
type Values = BTreeMap<String, String>;

impl GatewaySource {
    /// Compiles `newer`, and returns its policy and the changed keys in alphabetical order. Comments and layout are ignored,
    /// and so are the file names that `config export` had to change.
    pub fn review(
        &self,
        newer: &GatewaySource,
        key: &Secret,
    ) -> Result<(Gateway, Vec<api::ConfigChange>), Vec<Diagnostic>> {
        let (old, Parsed { table, notes }) = in_parallel(|| self.flattened(key), || Parsed::new(&newer.toml));
        let (changes, (gateway, diagnostics)) = in_parallel(
            || self.changes(old, newer.flattened_table(table.get_ref(), key), key),
            || examine_table(newer, &table, notes, 0, None),
        );
        Ok((gateway.ok_or(diagnostics)?, changes))
    }

    /// Returns the changes of `review`, for sources that need not be valid.
    pub fn diff(&self, newer: &GatewaySource, key: &Secret) -> Vec<api::ConfigChange> {
        self.changes(self.flattened(key), newer.flattened(key), key)
    }

    fn changes(&self, mut old: Values, new: Values, key: &Secret) -> Vec<api::ConfigChange> {
        let pair = |(key, new)| api::ConfigChange { old: old.remove(&key), key, new: Some(new) };
        let mut changes: Vec<_> = new.into_iter().map(pair).filter(|it| it.old != it.new).collect();
        changes.extend(old.into_iter().map(|(key, old)| api::ConfigChange {
            key,
            old: Some(old),
            new: None,
        }));
        if let Some(exported) = self.relocated().map(|source| source.flattened(key)) {
            changes.retain(|change| exported.get(&change.key) != change.new.as_ref());
        }
        changes.sort_by(|a, b| a.key.cmp(&b.key));
        changes
    }

    fn flattened(&self, key: &Secret) -> Values {
        DeTable::parse(&self.toml).map(|table| self.flattened_table(table.get_ref(), key)).unwrap_or_default()
    }

    fn flattened_table(&self, table: &DeTable<'_>, key: &Secret) -> Values {
        let mut flat = Vec::new();
        self.flatten(table, "", key, &mut flat);
        BTreeMap::from_iter(flat)
    }

    fn flatten(&self, table: &DeTable<'_>, path: &str, key: &Secret, flat: &mut Vec<(String, String)>) {
        for (name, value) in table.iter() {
            let name: &str = name.get_ref();
            let path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
            match value.get_ref() {
                DeValue::Table(inner) if !inner.is_empty() => self.flatten(inner, &path, key, flat),
                DeValue::String(text) if SECRET_KEYS.contains(&name) => {
                    flat.push((path, format!("<secret {}>", fingerprint(key, text.as_bytes()))));
                }
                value @ (DeValue::String(_) | DeValue::Array(_)) if FILE_KEYS.contains(&name) => {
                    let named = |(text, _): (&str, _)| {
                        let bytes = self.files.get(text).map(|bytes| fingerprint(key, bytes.as_bytes()));
                        let content =
                            bytes.as_deref().unwrap_or(if is_url(text) { "fetched" } else { "absent" });
                        format!("{text:?} <{content}>")
                    };
                    flat.push((path, texts_of(value).map(named).collect::<Vec<_>>().join(", ")));
                }
                other => {
                    flat.push((path, format_value(other)));
                }
            }
        }
    }
}

fn format_value(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => format!("{text:?}"),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(date) => date.to_string(),
        DeValue::Array(items) => {
            let items: Vec<String> = items.iter().map(|item| format_value(item.get_ref())).collect();
            format!("[{}]", items.join(", "))
        }
        DeValue::Table(_) => "{}".to_owned(),
    }
}
