//! Reads a TOML table key by key, collecting all errors instead of stopping at the first.
//!
//! Each accessor registers its key as known, so that `finish` can report unknown keys and suggest the nearest known
//! one. Accessors report invalid values themselves and return `None`, after which the caller continues without the
//! value.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::diagnostic::{Code, Diagnostic, LineStarts};
use super::units;

/// Collects the diagnostics of all readers of one file.
#[derive(Debug, Default)]
pub struct Notes(RefCell<Vec<Diagnostic>>);

/// A value with its location in the file.
#[derive(Clone, Debug, PartialEq)]
pub struct Located<T> {
    pub value: T,
    pub span: Range<usize>,
}

/// A TOML text, parsed despite any syntax errors. Parsing is most of the cost of checking a large file.
#[derive(Debug)]
pub struct Parsed<'i> {
    pub table: Spanned<DeTable<'i>>,
    /// The syntax errors.
    pub notes: Notes,
}

impl<'i> Parsed<'i> {
    pub fn new(text: &'i str) -> Parsed<'i> {
        let notes = Notes::default();
        Parsed { table: notes.parse(text), notes }
    }
}

/// A table, its path for messages, and the keys requested so far.
pub struct Reader<'a, 'i> {
    table: &'a DeTable<'i>,
    /// The location of the table's key.
    pub span: Range<usize>,
    /// `[outside]`, `connections.staff`; empty for the file itself.
    pub path: String,
    known: Vec<&'static str>,
    notes: &'a Notes,
}

impl Notes {
    pub fn add(&self, diagnostic: Diagnostic) {
        self.0.borrow_mut().push(diagnostic);
    }

    pub fn error(&self, code: Code, span: Range<usize>, text: impl Into<String>) {
        self.add(Diagnostic::error(code, span, text));
    }

    /// Returns the diagnostics for `text`. On a line with a syntax error, only the first is kept, since the rest follow
    /// from it. Any syntax error also suppresses missing-key and reference errors, since the item may be in the
    /// unparsed part.
    pub fn take(self, text: &str) -> Vec<Diagnostic> {
        let mut all = self.0.into_inner();
        if all.iter().all(|diagnostic| diagnostic.code != Code::Syntax) {
            return all;
        }
        let lines = LineStarts::of(text);
        let line = |diagnostic: &Diagnostic| lines.line(diagnostic.span.start);
        let mut broken: BTreeMap<usize, usize> = BTreeMap::new();
        for (at, diagnostic) in
            all.iter().enumerate().filter(|(_, diagnostic)| diagnostic.code == Code::Syntax)
        {
            broken.entry(line(diagnostic)).or_insert(at);
        }
        let mut at = 0;
        all.retain(|diagnostic| {
            let first = broken.get(&line(diagnostic)).is_none_or(|first| *first == at);
            at += 1;
            first && !matches!(diagnostic.code, Code::Missing | Code::Reference)
        });
        all
    }

    /// Parses `text` as TOML, reporting and recovering from syntax errors.
    pub fn parse<'i>(&self, text: &'i str) -> Spanned<DeTable<'i>> {
        let (table, errors) = DeTable::parse_recoverable(text);
        for error in &errors {
            let span = error.span().unwrap_or(0..0);
            self.error(Code::Syntax, span, error.message().to_owned());
        }
        table
    }
}

impl<'a, 'i> Reader<'a, 'i> {
    pub fn root(table: &'a Spanned<DeTable<'i>>, notes: &'a Notes) -> Reader<'a, 'i> {
        Reader { table: table.get_ref(), span: 0..0, path: String::new(), known: Vec::new(), notes }
    }

    pub fn notes(&self) -> &'a Notes {
        self.notes
    }

    pub fn has(&self, key: &str) -> bool {
        self.table.get(key).is_some()
    }

    pub fn is_empty_list(&self, key: &str) -> bool {
        matches!(self.table.get(key).map(Spanned::get_ref), Some(DeValue::Array(items)) if items.is_empty())
    }

    /// Returns the location of the key itself, for errors about the key rather than its value.
    pub fn key_span(&self, key: &str) -> Range<usize> {
        self.table.get_key_value(key).map_or(self.span.clone(), |(key, _)| key.span())
    }

    pub fn value(&mut self, key: &'static str) -> Option<&'a Spanned<DeValue<'i>>> {
        self.known.push(key);
        self.table.get(key)
    }

    pub fn string(&mut self, key: &'static str) -> Option<Located<String>> {
        let value = self.value(key)?;
        match value.get_ref() {
            DeValue::String(text) => Some(Located { value: text.to_string(), span: value.span() }),
            other => self.wrong_type(value, "a string", other),
        }
    }

    /// Like `string`, but reports a missing key.
    pub fn required(&mut self, key: &'static str, example: &str) -> Option<Located<String>> {
        if !self.has(key) {
            self.known.push(key);
            self.missing(key, example);
            return None;
        }
        self.string(key)
    }

    /// Reads a list of strings. A single string counts as a list of one.
    pub fn strings(&mut self, key: &'static str) -> Option<Vec<Located<String>>> {
        let value = self.value(key)?;
        match value.get_ref() {
            DeValue::String(text) => Some(vec![Located { value: text.to_string(), span: value.span() }]),
            DeValue::Array(array) => Some(
                array
                    .iter()
                    .filter_map(|item| match item.get_ref() {
                        DeValue::String(text) => Some(Located { value: text.to_string(), span: item.span() }),
                        other => self.wrong_type(item, "a string", other),
                    })
                    .collect(),
            ),
            other => self.wrong_type(value, "a list of strings", other),
        }
    }

    /// Reads a list of strings and parses each with `parse`, whose error is (message, hint).
    pub fn list<T>(
        &mut self,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, (String, String)>,
    ) -> Option<Vec<Located<T>>> {
        let items = self.strings(key)?;
        Some(items.into_iter().filter_map(|item| self.parsed(item, &parse)).collect())
    }

    pub fn parsed<T>(
        &self,
        item: Located<String>,
        parse: impl Fn(&str) -> Result<T, (String, String)>,
    ) -> Option<Located<T>> {
        match parse(&item.value) {
            Ok(value) => Some(Located { value, span: item.span }),
            Err((text, help)) => {
                self.notes.add(Diagnostic::error(Code::Value, item.span, text).help(help));
                None
            }
        }
    }

    pub fn duration_ms(&mut self, key: &'static str) -> Option<Located<u64>> {
        let text = self.unit_value(key, "a duration", "\"30s\", \"4h\" or \"250ms\"")?;
        self.parsed(text, |text| {
            units::duration_ms(text).ok_or_else(|| {
                (
                    format!("{text:?} is not a duration"),
                    "a number and a unit: ms, s, m, h or d, as in \"30s\" or \"1h30m\"".to_owned(),
                )
            })
        })
    }

    pub fn bytes(&mut self, key: &'static str) -> Option<Located<u64>> {
        let text = self.unit_value(key, "a size", "\"500GiB\" or \"256MiB\"")?;
        self.parsed(text, |text| {
            units::bytes(text).ok_or_else(|| {
                (
                    format!("{text:?} is not a size"),
                    "a number and a unit: B, KiB, MiB, GiB, TiB, kB, MB, GB or TB".to_owned(),
                )
            })
        })
    }

    /// Reads a whole number within `range`.
    pub fn integer(&mut self, key: &'static str, range: std::ops::RangeInclusive<usize>) -> Option<usize> {
        let value = self.value(key)?;
        let DeValue::Integer(integer) = value.get_ref() else {
            return self.wrong_type(value, "a whole number", value.get_ref());
        };
        let number = usize::from_str_radix(integer.as_str(), integer.radix())
            .ok()
            .filter(|number| range.contains(number));
        if number.is_none() {
            self.notes().error(
                Code::Value,
                value.span(),
                format!("{key} must be from {} to {}", range.start(), range.end()),
            );
        }
        number
    }

    pub fn flag(&mut self, key: &'static str) -> Option<Located<bool>> {
        let value = self.value(key)?;
        match value.get_ref() {
            DeValue::Boolean(flag) => Some(Located { value: *flag, span: value.span() }),
            other => self.wrong_type(value, "a boolean", other),
        }
    }

    /// Reads one of `words`. The values in `unsupported` are valid but not implemented yet.
    pub fn word<T: Copy>(
        &mut self,
        key: &'static str,
        words: &[(&str, T)],
        unsupported: &[&str],
    ) -> Option<Located<T>> {
        let text = self.string(key)?;
        self.choose(key, text, words, unsupported)
    }

    pub fn choose<T: Copy>(
        &self,
        key: &str,
        text: Located<String>,
        words: &[(&str, T)],
        unsupported: &[&str],
    ) -> Option<Located<T>> {
        if let Some((_, value)) = words.iter().find(|(word, _)| *word == text.value) {
            return Some(Located { value: *value, span: text.span });
        }
        let all: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        if unsupported.contains(&text.value.as_str()) {
            self.report_unsupported(
                text.span,
                &format!("{key} = {:?}", text.value),
                &format!("supported values: {}", quoted(&all)),
            );
            return None;
        }
        let help = match nearest(&text.value, all.iter().copied().chain(unsupported.iter().copied())) {
            Some(near) => format!("did you mean {near:?}?"),
            None => format!("one of {}", quoted(&all)),
        };
        let text_of = format!("{:?} is not a valid value for {key}", text.value);
        self.notes.add(Diagnostic::error(Code::Value, text.span, text_of).help(help));
        None
    }

    /// Reads a nested table.
    pub fn table(&mut self, key: &'static str) -> Option<Reader<'a, 'i>> {
        let value = self.value(key)?;
        let span = self.key_span(key);
        match value.get_ref() {
            DeValue::Table(table) => Some(self.nested(table, key, span)),
            other => self.wrong_type(value, "a table", other),
        }
    }

    /// Reads tables with user-chosen names, in file order.
    pub fn named_tables(&mut self, key: &'static str) -> Vec<(String, Reader<'a, 'i>)> {
        let Some(outer) = self.table(key) else { return Vec::new() };
        let mut entries: Vec<(&'a Spanned<DeString<'i>>, &'a Spanned<DeValue<'i>>)> =
            outer.table.iter().collect();
        entries.sort_by_key(|(name, _)| name.span().start);
        let mut tables = Vec::new();
        for (name, value) in entries {
            if let Err(help) = validate_name(name.get_ref()) {
                let text = format!("{:?} is not a valid name", name.get_ref());
                self.notes.add(Diagnostic::error(Code::Value, name.span(), text).help(help));
            }
            match value.get_ref() {
                DeValue::Table(table) => {
                    tables
                        .push((name.get_ref().to_string(), outer.nested(table, name.get_ref(), name.span())));
                }
                other => {
                    let _: Option<()> = self.wrong_type(value, "a table", other);
                }
            }
        }
        tables
    }

    /// Reads an inline table such as `{ file = "x" }`.
    pub fn of_value(&self, key: &str, value: &'a Spanned<DeValue<'i>>) -> Option<Reader<'a, 'i>> {
        match value.get_ref() {
            DeValue::Table(table) => Some(self.nested(table, key, value.span())),
            _ => None,
        }
    }

    /// Reports a missing required key.
    pub fn missing(&self, key: &str, example: &str) {
        let holder = if self.path.is_empty() { "the file".to_owned() } else { self.path.clone() };
        self.notes.add(
            Diagnostic::error(Code::Missing, self.span.clone(), format!("{holder} has no {key}"))
                .help(format!("add  {example}")),
        );
    }

    /// Rejects a valid option that this version does not implement.
    pub fn report_unsupported(&self, span: Range<usize>, option: &str, help: &str) {
        self.notes.add(
            Diagnostic::error(Code::NotBuilt, span, format!("{option} is not supported yet"))
                .label("rejected rather than silently ignored")
                .help(help),
        );
    }

    pub fn wrong_type<T>(&self, value: &Spanned<DeValue<'_>>, wanted: &str, is: &DeValue<'_>) -> Option<T> {
        let text = format!("expected {wanted}, found {}", type_name(is));
        self.notes.error(Code::Value, value.span(), text);
        None
    }

    /// Reports every key that no accessor requested.
    pub fn finish(self) {
        for (key, _) in self.table.iter() {
            let name: &str = key.get_ref();
            if self.known.contains(&name) {
                continue;
            }
            let place = if self.path.is_empty() {
                "at the top level".to_owned()
            } else {
                format!("in {}", self.path)
            };
            let help = match nearest(name, self.known.iter().copied()) {
                Some(near) => format!("did you mean {near}?"),
                None => format!("valid keys: {}", self.known.join(", ")),
            };
            self.notes.add(
                Diagnostic::error(Code::UnknownKey, key.span(), format!("unknown key {name} {place}"))
                    .help(help),
            );
        }
    }

    fn nested(&self, table: &'a DeTable<'i>, key: &str, span: Range<usize>) -> Reader<'a, 'i> {
        let path = if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        Reader { table, span, path, known: Vec::new(), notes: self.notes }
    }

    /// Reads a string with a unit. A bare number gets a specific hint.
    fn unit_value(&mut self, key: &'static str, what: &str, examples: &str) -> Option<Located<String>> {
        let value = self.value(key)?;
        match value.get_ref() {
            DeValue::String(text) => Some(Located { value: text.to_string(), span: value.span() }),
            DeValue::Integer(_) | DeValue::Float(_) => {
                let text = format!("{what} needs a unit");
                self.notes.add(
                    Diagnostic::error(Code::Value, value.span(), text)
                        .help(format!("write it as a string: {examples}")),
                );
                None
            }
            other => self.wrong_type(value, what, other),
        }
    }
}

/// Returns the known word closest to a mistyped one, if any is close enough.
pub fn nearest<'w>(typed: &str, known: impl Iterator<Item = &'w str>) -> Option<&'w str> {
    let lowered = typed.to_ascii_lowercase().replace('-', "_");
    known
        .map(|word| (strsim::damerau_levenshtein(&lowered, &word.replace('-', "_")), word))
        .filter(|(distance, word)| *distance <= (word.len().max(typed.len()) / 3).max(1))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, word)| word)
}

fn quoted(words: &[&str]) -> String {
    words.iter().map(|word| format!("{word:?}")).collect::<Vec<_>>().join(", ")
}

/// Validates a name for use in logs, metrics and commands.
fn validate_name(name: &str) -> Result<(), String> {
    let fits = (1..=64).contains(&name.len())
        && name.bytes().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_' | b'.'));
    if fits { Ok(()) } else { Err("1 to 64 letters, digits, -, _ or .".to_owned()) }
}

fn type_name(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "an integer",
        DeValue::Float(_) => "a float",
        DeValue::Boolean(_) => "a boolean",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}

impl std::fmt::Debug for Reader<'_, '_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Reader({})", self.path)
    }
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
