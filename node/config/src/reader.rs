//! Reads a table key by key, collecting all errors instead of stopping at the first.
//!
//! Each accessor registers its key as known, so that `finish` can report unknown keys and suggest the nearest known
//! one. Accessors report invalid values themselves and return `None`, after which the caller continues without the
//! value.

use std::ops::{Range, RangeInclusive};

use crate::diagnostic::{Code, Diagnostic, InvalidValue};
use crate::model::{Located, Table, Value};
use crate::notes::{Note, Notes};
use crate::units;

/// A table, its path for messages, and the keys requested so far.
pub struct Reader<'a> {
    table: &'a Table<'a>,
    /// The location of the table's key.
    pub span: &'a Range<usize>,
    /// `[outside]`, `connections.staff`; empty for the file itself.
    pub path: String,
    known: Vec<&'static str>,
    pub notes: &'a Notes,
}

impl<'a> Reader<'a> {
    pub fn root(table: &'a Table<'a>, notes: &'a Notes) -> Reader<'a> {
        Reader { table, span: &(0..0), path: String::new(), known: Vec::new(), notes }
    }

    pub fn has(&self, key: &str) -> bool {
        self.table.get(key).is_some()
    }

    pub fn is_empty_list(&self, key: &str) -> bool {
        self.table.get(key).is_some_and(|value| value.items().is_empty())
    }

    /// Returns the location of the key itself, for errors about the key rather than its value.
    pub fn key_span(&self, key: &str) -> &'a Range<usize> {
        self.table.0.iter().find(|(name, _)| name.value == key).map_or(self.span, |(name, _)| &name.span)
    }

    /// Reports an error at a key.
    pub fn error(&self, code: Code, key: &str, text: impl Into<String>) -> Note<'a> {
        self.notes.error(code, self.key_span(key), text)
    }

    pub fn value(&mut self, key: &'static str) -> Option<&'a Located<Value<'a>>> {
        self.known.push(key);
        self.table.get(key)
    }

    pub fn string(&mut self, key: &'static str) -> Option<Located<String>> {
        self.parse(key, |text| Ok(text.to_owned()))
    }

    /// Like `string`, but reports a missing key.
    pub fn required(&mut self, key: &'static str, example: &str) -> Option<Located<String>> {
        self.require(key, example);
        self.string(key)
    }

    /// Reads a string and parses it.
    pub fn parse<T>(&mut self, key: &'static str, parse: impl Parser<T>) -> Option<Located<T>> {
        let value = self.value(key)?;
        self.parsed(value, "a string", parse)
    }

    /// Reads a list of strings. A single string counts as a list of one.
    pub fn strings(&mut self, key: &'static str) -> Option<Vec<Located<String>>> {
        self.list(key, |text| Ok(text.to_owned()))
    }

    /// Like `strings`, and parses each.
    pub fn list<T>(&mut self, key: &'static str, parse: impl Parser<T>) -> Option<Vec<Located<T>>> {
        let value = self.value(key)?;
        if !matches!(value.value, Value::String(_) | Value::List(_)) {
            return self.wrong_type(value, "a list of strings");
        }
        Some(value.items().iter().filter_map(|item| self.parsed(item, "a string", &parse)).collect())
    }

    pub fn duration_ms(&mut self, key: &'static str) -> Option<Located<u64>> {
        let valid = "ms, s, m, h or d, as in \"30s\" or \"1h30m\"";
        self.with_unit(key, ["a duration", valid, "\"30s\", \"4h\" or \"250ms\""], units::duration_ms)
    }

    pub fn bytes(&mut self, key: &'static str) -> Option<Located<u64>> {
        let valid = "B, KiB, MiB, GiB, TiB, kB, MB, GB or TB";
        self.with_unit(key, ["a size", valid, "\"500GiB\" or \"256MiB\""], units::bytes)
    }

    /// Reads a whole number within `range`.
    pub fn integer(&mut self, key: &'static str, range: RangeInclusive<usize>) -> Option<usize> {
        let value = self.value(key)?;
        let Value::Integer(_, number) = value.value else { return self.wrong_type(value, "a whole number") };
        let number = number.filter(|number| range.contains(number));
        if number.is_none() {
            let text = format!("{key} must be from {} to {}", range.start(), range.end());
            self.notes.error(Code::Value, &value.span, text);
        }
        number
    }

    pub fn flag(&mut self, key: &'static str) -> Option<Located<bool>> {
        let value = self.value(key)?;
        let Value::Boolean(flag) = value.value else { return self.wrong_type(value, "a boolean") };
        Some(Located { value: flag, span: value.span.clone() })
    }

    /// Reads one of `words`. The values in `unsupported` are valid but not implemented yet.
    pub fn word<T: Copy>(
        &mut self,
        key: &'static str,
        words: &[(&str, T)],
        unsupported: &[&str],
    ) -> Option<Located<T>> {
        let Located { value: given, span } = self.string(key)?;
        if let Some(&(_, value)) = words.iter().find(|(word, _)| *word == given) {
            return Some(Located { value, span });
        }
        let all = words.iter().map(|(word, _)| format!("{word:?}")).collect::<Vec<_>>().join(", ");
        if unsupported.contains(&given.as_str()) {
            let error =
                Diagnostic::error(Code::NotBuilt, span, format!("{key} = {given:?} is not supported yet"));
            let error = error.label("rejected rather than silently ignored");
            self.notes.add(error).help(format!("supported values: {all}"));
            return None;
        }
        let near = nearest(&given, words.iter().map(|(word, _)| word).chain(unsupported).copied());
        let help = near.map_or(format!("one of {all}"), |near| format!("did you mean {near:?}?"));
        self.notes.error(Code::Value, &span, format!("{given:?} is not a valid value for {key}")).help(help);
        None
    }

    /// Reads a nested table.
    pub fn table(&mut self, key: &'static str) -> Option<Reader<'a>> {
        let value = self.value(key)?;
        self.nested(key, self.key_span(key), value)
    }

    /// Reads tables with user-chosen names, in file order.
    pub fn named_tables(&mut self, key: &'static str) -> Vec<(String, Reader<'a>)> {
        let Some(outer) = self.table(key) else { return Vec::new() };
        let mut tables = Vec::new();
        for (Located { value: name, span }, value) in &outer.table.0 {
            if !(1..=64).contains(&name.len()) || !name.bytes().all(is_name_byte) {
                let text = format!("{name:?} is not a valid name");
                self.notes.error(Code::Value, span, text).help("1 to 64 letters, digits, -, _ or .");
            }
            tables.extend(outer.nested(name, span, value).map(|table| (name.to_string(), table)));
        }
        tables
    }

    /// Reads `value` as a table, whose missing keys are reported at `span`.
    pub fn nested(&self, key: &str, span: &'a Range<usize>, value: &'a Located<Value<'a>>) -> Option<Self> {
        let Value::Table(table) = &value.value else { return self.wrong_type(value, "a table") };
        let path = if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        Some(Reader { table, span, path, known: Vec::new(), notes: self.notes })
    }

    /// Reports the key if it is absent.
    pub fn require(&self, key: &str, example: &str) {
        if !self.has(key) {
            self.missing(key, example);
        }
    }

    /// Reports a missing required key.
    pub fn missing(&self, key: &str, example: &str) {
        let holder = if self.path.is_empty() { "the file" } else { &self.path };
        let text = format!("{holder} has no {}", self.notes.key(key, self.span));
        self.notes.error(Code::Missing, self.span, text).toml_help(format!("add  {example}"));
    }

    /// Reports an optional list without entries.
    pub fn reject_empty(&self, key: &str) {
        if self.is_empty_list(key) {
            let help = "list at least one entry, or remove the key";
            self.error(Code::Value, key, format!("{key} is empty")).help(help);
        }
    }

    pub fn wrong_type<T>(&self, value: &Located<Value<'_>>, wanted: &str) -> Option<T> {
        let found = match value.value {
            Value::String(_) => "a string",
            Value::Integer(..) => "an integer",
            Value::Float(_) => "a float",
            Value::Boolean(_) => "a boolean",
            Value::Date(_) => "a date",
            Value::List(_) => "a list",
            Value::Table(_) => "a table",
        };
        self.notes.error(Code::Value, &value.span, format!("expected {wanted}, found {found}"));
        None
    }

    /// Reports every key that no accessor requested.
    pub fn finish(self) {
        for (key, _) in self.table.0.iter().filter(|(key, _)| !self.known.contains(&&*key.value)) {
            let text = match self.path.as_str() {
                "" => format!("unknown key {} at the top level", key.value),
                path => format!("unknown key {} in {path}", key.value),
            };
            let help = match nearest(&key.value, self.known.iter().copied()) {
                Some(near) => format!("did you mean {near}?"),
                None => format!("valid keys: {}", self.known.join(", ")),
            };
            self.notes.error(Code::UnknownKey, &key.span, text).help(help);
        }
    }

    fn parsed<T>(&self, item: &Located<Value<'_>>, what: &str, parse: impl Parser<T>) -> Option<Located<T>> {
        let text = item.as_str().or_else(|| self.wrong_type(item, what))?;
        Some(Located { value: self.notes.valid(&item.span, parse(text))?, span: item.span.clone() })
    }

    /// Reads a string with a unit. A bare number gets a specific hint.
    fn with_unit(
        &mut self,
        key: &'static str,
        [what, units, examples]: [&str; 3],
        parse: fn(&str) -> Option<u64>,
    ) -> Option<Located<u64>> {
        let value = self.value(key)?;
        if let Value::Integer(..) | Value::Float(_) = value.value {
            let help = format!("write it as a string: {examples}");
            self.notes.error(Code::Value, &value.span, format!("{what} needs a unit")).help(help);
            return None;
        }
        let error = |text: &str| (format!("{text:?} is not {what}"), format!("a number and a unit: {units}"));
        self.parsed(value, what, |text| parse(text).ok_or_else(|| error(text)))
    }
}

/// A function that parses one string.
pub trait Parser<T>: Fn(&str) -> Result<T, InvalidValue> {}

impl<T, F: Fn(&str) -> Result<T, InvalidValue>> Parser<T> for F {}

/// Returns true for the characters of a name that is used in logs, metrics and commands.
pub fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.')
}

/// Returns the known word closest to a mistyped one, if any is close enough.
pub fn nearest<'w>(typed: &str, known: impl Iterator<Item = &'w str>) -> Option<&'w str> {
    let lowered = typed.to_ascii_lowercase().replace('-', "_");
    let length = lowered.chars().count();
    let distance_to = |word: &str| {
        let (word, limit) = (word.replace('-', "_"), (word.len().max(typed.len()) / 3).max(1));
        // Both are lower bounds of the distance, and far cheaper to compute.
        let may_be_close = length.abs_diff(word.chars().count()) <= limit
            && lowered.chars().filter(|letter| !word.contains(*letter)).count() <= limit;
        may_be_close
            .then(|| strsim::damerau_levenshtein(&lowered, &word))
            .filter(|distance| *distance <= limit)
    };
    let close = known.filter_map(|word| Some((distance_to(word)?, word)));
    close.min_by_key(|(distance, _)| *distance).map(|(_, word)| word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_suggests_intended_key() {
        let keys = ["advertise", "data_dir", "name", "control", "storage"];
        for (typed, meant) in [
            ("advertize", Some("advertise")),
            ("datadir", Some("data_dir")),
            ("data-dir", Some("data_dir")),
            ("nmae", Some("name")),
            ("Name", Some("name")),
            ("colour", None),
        ] {
            assert_eq!(nearest(typed, keys.iter().copied()), meant, "{typed}");
        }
    }
}
