//! Compares two gateway configurations key by key, and by the order of their tables where that has a meaning.
//! Secrets and files appear as fingerprints.

use std::collections::{BTreeMap, HashSet};

use crypto::Secret;
use ipsec::policy::Gateway;
use node_api as api;

use super::gateway_toml::{Context, validate};
use super::parallel::in_parallel;
use super::source::{FILE_KEYS, GatewaySource, SECRET_KEYS, fingerprint};
use super::url::is_url;
use crate::diagnostic::Diagnostic;
use crate::model::{Located, Table, Value};

/// Sections in which the order of the tables can decide which one a peer gets.
const ORDERED: [&str; 3] = ["connections", "children", "secrets"];
/// Follows the section in the key of a change of order. No name contains a space.
const ORDER_SUFFIX: &str = " (order)";
/// Names that a change of order shows.
const NAMES_SHOWN_MAX: usize = 20;
/// Bytes of older revisions that are searched for the origin of values. Parsing them delays the change.
const SEARCHED_LEN_MAX: usize = 16 << 20;

/// A configuration in the form in which it is compared.
#[derive(Clone, Default)]
struct Flat {
    /// The displayed value of each dotted key.
    values: BTreeMap<String, String>,
    /// The names in each of the `ORDERED` sections that has several, by its dotted key.
    orders: BTreeMap<String, Vec<String>>,
}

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

    /// Sets `added` and `undoes` in the changes to this source, which is `revision`. `older` has the stored revisions
    /// before it, newest first.
    pub fn trace_origins(
        &self,
        mut revision: u64,
        older: &[GatewaySource],
        changes: &mut [api::ConfigChange],
        key: &Secret,
    ) {
        let lacks_origin = |change: &api::ConfigChange| change.old.is_some() && change.added.is_none();
        let is_order = |change: &api::ConfigChange| change.key.ends_with(ORDER_SUFFIX);
        let (mut newer, mut searched) = (None, 0);
        for source in older {
            searched += source.size();
            if changes.iter().all(|change| change.undoes.is_some()) || searched > SEARCHED_LEN_MAX {
                break;
            }
            let flat = source.flattened(key);
            for change in changes.iter_mut().filter(|it| returns_to(it, flat.values.get(&it.key))) {
                change.undoes.get_or_insert(revision);
            }
            for change in changes.iter_mut().filter(|it| is_order(it) && has_order(&flat, it)) {
                change.undoes.get_or_insert(revision);
            }
            if changes.iter().any(lacks_origin) {
                let next = newer.replace(flat.clone()).unwrap_or_else(|| self.flattened(key));
                let changed: HashSet<_> =
                    source.changes(flat, next, key).into_iter().map(|it| it.key).collect();
                for change in changes.iter_mut().filter(|it| lacks_origin(it) && changed.contains(&it.key)) {
                    change.added = Some(api::ConfigOrigin { revision, or_earlier: false });
                    change.undoes = change.undoes.or(is_order(change).then_some(revision));
                }
            }
            revision -= 1;
        }
        // An order that no revision has changed came about by additions.
        for change in changes.iter_mut().filter(|change| lacks_origin(change) && !is_order(change)) {
            change.added = Some(api::ConfigOrigin { revision, or_earlier: revision > 1 });
        }
    }

    fn changes(&self, mut old: Flat, new: Flat, key: &Secret) -> Vec<api::ConfigChange> {
        let change = |old, key, new| api::ConfigChange { key, old, new, added: None, undoes: None };
        let pairs = new.values.into_iter().map(|(key, new)| change(old.values.remove(&key), key, Some(new)));
        let mut changes: Vec<_> = pairs.filter(|it| it.old != it.new).collect();
        changes.extend(old.values.into_iter().map(|(key, old)| change(Some(old), key, None)));
        if let Some(exported) = self.relocated().map(|source| source.flattened(key)) {
            changes.retain(|change| exported.values.get(&change.key) != change.new.as_ref());
        }
        for (section, names) in new.orders {
            if let Some([old, new]) = old.orders.get(&section).and_then(|old| reordered(old, &names)) {
                changes.push(change(Some(old), section + ORDER_SUFFIX, Some(new)));
            }
        }
        changes.sort_by(|a, b| a.key.cmp(&b.key));
        changes
    }

    fn flattened(&self, key: &Secret) -> Flat {
        let (model, notes) = Table::parse(&self.toml);
        if notes.take().is_empty() { self.flattened_table(&model, key) } else { Flat::default() }
    }

    fn flattened_table(&self, table: &Table<'_>, key: &Secret) -> Flat {
        let (mut flat, mut orders) = (Vec::new(), BTreeMap::new());
        self.flatten(table, "", key, &mut flat, &mut orders);
        Flat { values: BTreeMap::from_iter(flat), orders }
    }

    fn flatten(
        &self,
        table: &Table<'_>,
        path: &str,
        key: &Secret,
        flat: &mut Vec<(String, String)>,
        orders: &mut BTreeMap<String, Vec<String>>,
    ) {
        for (name, value) in &table.0 {
            let name: &str = &name.value;
            let path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
            match &value.value {
                Value::Table(inner) if !inner.0.is_empty() => {
                    self.flatten(inner, &path, key, flat, orders);
                    let has_tables = || inner.0.iter().all(|(_, it)| matches!(it.value, Value::Table(_)));
                    if inner.0.len() > 1 && ORDERED.contains(&name) && has_tables() {
                        orders.insert(path, inner.0.iter().map(|(name, _)| name.value.to_string()).collect());
                    }
                }
                Value::String(text) if SECRET_KEYS.contains(&name) => {
                    flat.push((path, format!("<secret {}>", fingerprint(key, text.as_bytes()))));
                }
                Value::String(_) | Value::List(_) if FILE_KEYS.contains(&name) => {
                    let named = |text: &str| {
                        let bytes = self.files.get(text).map(|bytes| fingerprint(key, bytes.as_bytes()));
                        let content =
                            bytes.as_deref().unwrap_or(if is_url(text) { "fetched" } else { "absent" });
                        format!("{:?} <{content}>", without_token(text, key))
                    };
                    let names = value.items().iter().filter_map(Located::as_str);
                    flat.push((path, names.map(named).collect::<Vec<_>>().join(", ")));
                }
                Value::String(_) | Value::List(_) if name == "url" => {
                    let urls = value.items().iter().filter_map(Located::as_str);
                    let hide = |text: String, url: &str| text.replace(url, &without_token(url, key));
                    flat.push((path, urls.fold(format_value(&value.value), hide)));
                }
                other => flat.push((path, format_value(other))),
            }
        }
    }
}

/// Returns whether `change` makes its key, or an item of its list, as it was with the `earlier` value.
fn returns_to(change: &api::ConfigChange, earlier: Option<&String>) -> bool {
    let [old, new, before] = [change.old.as_ref(), change.new.as_ref(), earlier].map(|value| {
        // Within a string, a quotation mark is escaped.
        let items = value.into_iter().flat_map(|it| it.split(", \""));
        HashSet::<&str>::from_iter(items.map(|it| content_of(it.trim_matches(['[', ']', '"']))))
    });
    let adds_again = new.difference(&old).any(|it| before.contains(it));
    let drops_addition =
        old.len() > 1 && earlier.is_some() && old.difference(&new).any(|it| !before.contains(it));
    earlier == change.new.as_ref() || adds_again || drops_addition
}

/// Returns whether `earlier` has the tables that a change of order shows, in the new order.
fn has_order(earlier: &Flat, change: &api::ConfigChange) -> bool {
    let names = change.key.strip_suffix(ORDER_SUFFIX).and_then(|section| earlier.orders.get(section));
    let mut names = names.into_iter().flatten();
    change.new.iter().flat_map(|it| it.split(", ")).all(|wanted| names.any(|name| name == wanted))
}

/// Returns the fingerprint of a file, which an export may have renamed, or else the whole item.
fn content_of(item: &str) -> &str {
    let content = item.rsplit_once("\" <").map(|(_, content)| content);
    content.filter(|it| !["fetched>", "absent>"].contains(it)).unwrap_or(item)
}

/// Returns the names that both lists have, in the old and in the new order, from the first that has moved to the last.
fn reordered(old: &[String], new: &[String]) -> Option<[String; 2]> {
    let [old, new] = [(old, new), (new, old)].map(|(names, others)| {
        let others: HashSet<&String> = others.iter().collect();
        names.iter().filter(|name| others.contains(name)).map(String::as_str).collect::<Vec<_>>()
    });
    let differs = || old.iter().zip(&new).map(|(old, new)| old != new);
    let (first, last) = (differs().position(|it| it)?, differs().rposition(|it| it)?);
    Some([&old[first..=last], &new[first..=last]].map(
        |moved| match moved.split_at_checked(NAMES_SHOWN_MAX) {
            Some((shown, rest @ [_, ..])) => format!("{} and {} more", shown.join(", "), rest.len()),
            _ => moved.join(", "),
        },
    ))
}

/// Replaces the query of a URL by its fingerprint.
fn without_token(text: &str, key: &Secret) -> String {
    let shown = crate::url::shown(text);
    if shown == text || !is_url(text) {
        text.to_owned()
    } else {
        format!("{shown}{}", fingerprint(key, text.as_bytes()))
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a source with one table in `section` for each letter of `names`.
    fn source(section: &str, names: &str) -> GatewaySource {
        let table = |name| format!("[{section}.{name}]\nx = 1\n");
        GatewaySource { toml: names.chars().map(table).collect(), ..GatewaySource::default() }
    }

    #[test]
    fn order_is_a_change_where_it_has_a_meaning() {
        for (section, old, new, expected) in [
            ("connections", "abcd", "acbd", Some(["b, c", "c, b"])),
            ("connections", "abc", "xac", None),
            ("connections.a.children", "abc", "cxa", Some(["a, c", "c, a"])),
            ("secrets", "ab", "ba", Some(["a, b", "b, a"])),
            ("pools", "ab", "ba", None),
        ] {
            let changes = source(section, old).diff(&source(section, new), &Secret::from_slice(b"key"));
            let order = changes.iter().find(|change| change.key == format!("{section} (order)"));
            assert_eq!(order.map(|it| [&it.old, &it.new].map(|names| names.as_deref().unwrap())), expected);
        }
    }

    #[test]
    fn removed_values_name_the_revision_that_last_added_them() {
        let key = Secret::from_slice(b"key");
        let [new, current, older @ ..] = ["d", "abc", "ab", "ac"].map(|names| source("pools", names));
        for (revision, expected) in [
            (3, [Some((1, false)), Some((2, false)), Some((3, false)), None]),
            (9, [Some((7, true)), Some((8, false)), Some((9, false)), None]),
        ] {
            let mut changes = current.diff(&new, &key);
            current.trace_origins(revision, &older, &mut changes, &key);
            let origins = changes.iter().map(|change| change.added.map(|it| (it.revision, it.or_earlier)));
            assert_eq!(origins.collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn order_that_a_revision_has_set_is_undone() {
        let key = Secret::from_slice(b"key");
        let of = |names: &str| {
            let toml = names.chars().map(|name| format!("[connections.{name}]\ndpd = 1\n")).collect();
            GatewaySource { toml, ..GatewaySource::default() }
        };
        for (older, expected) in [("ab", Some(2)), ("b", None)] {
            let mut changes = of("ba").diff(&of("ab"), &key);
            of("ba").trace_origins(2, &[of(older)], &mut changes, &key);
            assert_eq!(Vec::from_iter(changes.iter().map(|it| it.undoes)), [expected], "{older}");
        }
    }

    #[test]
    fn list_returns_to_an_earlier_state_item_by_item() {
        for (earlier, old, new, expected) in [
            (r#"["a", "m"]"#, r#"["a"]"#, r#"["a", "m", "b"]"#, true),
            (r#""/etc/psk" <01>"#, r#""files/psk" <02>"#, r#""files/psk" <01>"#, true),
            (r#""http://a" <fetched>"#, r#""b.crl" <02>"#, r#""http://c" <fetched>"#, false),
            (r#""m""#, r#""a""#, r#"["a", "m"]"#, true),
            (r#"["a"]"#, r#"["a", "c"]"#, r#"["a", "b"]"#, true),
            (r#"["a", "m"]"#, r#"["a"]"#, r#"["a", "b"]"#, false),
            (r#"["a", "m"]"#, r#"["a", "m", "c"]"#, r#"["a", "c"]"#, false),
            (r#""O=x, CN=m""#, r#""a""#, r#""O=x, CN=b""#, false),
        ] {
            let [old, new, earlier] = [old, new, earlier].map(|it| Some(it.to_owned()));
            let change = api::ConfigChange { key: "ids".into(), old, new, added: None, undoes: None };
            assert_eq!(returns_to(&change, earlier.as_ref()), expected, "{change:?}");
        }
    }

    #[test]
    fn change_undoes_the_revision_before_which_the_key_was_the_same() {
        let key = Secret::from_slice(b"key");
        let revisions = ["a = 3\nc = 1\n", "a = 2\nc = 1\n", "a = 1\nb = 1\nc = 1\n"];
        let of = |toml: &str| GatewaySource { toml: toml.into(), ..GatewaySource::default() };
        let [current, older @ ..] = revisions.map(of);
        for (new, expected) in [
            ("a = 2\nc = 1\n", Some(3)),
            ("a = 1\nc = 1\n", Some(2)),
            ("a = 4\nc = 1\n", None),
            ("a = 3\nb = 1\nc = 1\n", Some(2)),
            ("a = 3\nb = 2\nc = 1\n", None),
            ("a = 3\n", None),
        ] {
            let mut changes = current.diff(&of(new), &key);
            current.trace_origins(3, &older, &mut changes, &key);
            assert_eq!(Vec::from_iter(changes.iter().map(|it| it.undoes)), [expected], "{new}");
        }
    }
}
