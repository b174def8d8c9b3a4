//! Compares two gateway configurations key by key. Secrets and files appear as fingerprints.

use std::collections::BTreeMap;

use crypto::Secret;
use ipsec::policy::Gateway;
use node_api as api;

use super::gateway_toml::{Context, validate};
use super::parallel::in_parallel;
use super::source::{FILE_KEYS, GatewaySource, SECRET_KEYS, fingerprint};
use super::url::is_url;
use crate::diagnostic::Diagnostic;
use crate::model::{Located, Table, Value};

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
        let (old, (model, notes)) = in_parallel(|| self.flattened(key), || Table::parse(&newer.toml));
        let (changes, (gateway, diagnostics)) = in_parallel(
            || self.changes(old, newer.flattened_table(&model, key), key),
            || validate(newer, &model, notes, Context::default()),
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
        let (model, notes) = Table::parse(&self.toml);
        if notes.take().is_empty() { self.flattened_table(&model, key) } else { Values::new() }
    }

    fn flattened_table(&self, table: &Table<'_>, key: &Secret) -> Values {
        let mut flat = Vec::new();
        self.flatten(table, "", key, &mut flat);
        BTreeMap::from_iter(flat)
    }

    fn flatten(&self, table: &Table<'_>, path: &str, key: &Secret, flat: &mut Vec<(String, String)>) {
        for (name, value) in &table.0 {
            let name: &str = &name.value;
            let path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
            match &value.value {
                Value::Table(inner) if !inner.0.is_empty() => self.flatten(inner, &path, key, flat),
                Value::String(text) if SECRET_KEYS.contains(&name) => {
                    flat.push((path, format!("<secret {}>", fingerprint(key, text.as_bytes()))));
                }
                Value::String(_) | Value::List(_) if FILE_KEYS.contains(&name) => {
                    let named = |text: &str| {
                        let bytes = self.files.get(text).map(|bytes| fingerprint(key, bytes.as_bytes()));
                        let content =
                            bytes.as_deref().unwrap_or(if is_url(text) { "fetched" } else { "absent" });
                        format!("{text:?} <{content}>")
                    };
                    let names = value.items().iter().filter_map(Located::as_str);
                    flat.push((path, names.map(named).collect::<Vec<_>>().join(", ")));
                }
                other => flat.push((path, format_value(other))),
            }
        }
    }
}

fn format_value(value: &Value<'_>) -> String {
    match value {
        Value::String(text) => format!("{text:?}"),
        Value::Integer(text, _) | Value::Float(text) | Value::Date(text) => text.clone(),
        Value::Boolean(value) => value.to_string(),
        Value::List(items) => {
            let items: Vec<String> = items.iter().map(|item| format_value(&item.value)).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Table(_) => "{}".to_owned(),
    }
}
