//! The settings of a file as a tree in the vocabulary of TOML, with the location of each key and value.
//!
//! The readers of `gateway.toml`, `swanctl.conf` and `ipsec.conf` all produce this tree. Its spans point into the files
//! that the user wrote, so validation reports there directly.

use std::borrow::Cow;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::diagnostic::Code;
use crate::notes::Notes;

/// A value with its location in the file.
#[derive(Clone, Debug, PartialEq)]
pub struct Located<T> {
    pub value: T,
    pub span: Range<usize>,
}

/// Entries with distinct keys, in the order of the file.
#[derive(Default)]
pub struct Table<'i>(pub Vec<(Located<Cow<'i, str>>, Located<Value<'i>>)>);

pub enum Value<'i> {
    String(Cow<'i, str>),
    /// The number as written, and its value if that is in range.
    Integer(String, Option<usize>),
    Boolean(bool),
    /// No key takes a float or a date. They are kept as written, for messages.
    Float(String),
    Date(String),
    List(Vec<Located<Value<'i>>>),
    Table(Table<'i>),
}

impl<'i> Table<'i> {
    /// Parses TOML, recovering from syntax errors, which are in the notes. This is most of the cost of a large file.
    pub fn parse(text: &'i str) -> (Table<'i>, Notes) {
        let ((table, errors), notes) = (DeTable::parse_recoverable(text), Notes::default());
        for error in errors {
            notes.error(Code::Syntax, &error.span().unwrap_or(0..0), error.message());
        }
        (Table::from_toml(table.into_inner()), notes)
    }

    pub fn get(&self, key: &str) -> Option<&Located<Value<'i>>> {
        self.0.iter().find(|(name, _)| name.value == key).map(|(_, value)| value)
    }

    pub fn table(&self, key: &str) -> Option<&Table<'i>> {
        if let Value::Table(table) = &self.get(key)?.value { Some(table) } else { None }
    }

    /// Visits every key and value at any depth, with the table that holds them.
    pub fn walk<'t>(&'t self, visit: &mut impl FnMut(&'t Table<'i>, &str, &'t Located<Value<'i>>)) {
        for (key, value) in &self.0 {
            visit(self, &key.value, value);
            if let Value::Table(inner) = &value.value {
                inner.walk(visit);
            }
        }
    }

    fn from_toml(table: DeTable<'i>) -> Table<'i> {
        let mut entries = Vec::with_capacity(table.len());
        for (key, value) in table {
            entries.push((Located { span: key.span(), value: key.into_inner() }, Located::from_toml(value)));
        }
        entries.sort_by_cached_key(|(key, _)| key.span.start);
        Table(entries)
    }
}

impl<'i> Located<Value<'i>> {
    pub fn as_str(&self) -> Option<&str> {
        if let Value::String(text) = &self.value { Some(text) } else { None }
    }

    /// Returns the items of a list. Any other value counts as a list of one.
    pub fn items(&self) -> &[Self] {
        if let Value::List(items) = &self.value { items } else { std::slice::from_ref(self) }
    }

    fn from_toml(value: Spanned<DeValue<'i>>) -> Self {
        let span = value.span();
        let value = match value.into_inner() {
            DeValue::String(text) => Value::String(text),
            DeValue::Integer(it) => {
                Value::Integer(it.to_string(), usize::from_str_radix(it.as_str(), it.radix()).ok())
            }
            DeValue::Boolean(flag) => Value::Boolean(flag),
            DeValue::Float(number) => Value::Float(number.to_string()),
            DeValue::Datetime(date) => Value::Date(date.to_string()),
            DeValue::Array(items) => Value::List(items.into_iter().map(Located::from_toml).collect()),
            DeValue::Table(table) => Value::Table(Table::from_toml(table)),
        };
        Located { value, span }
    }
}

/// Drops the locations of a list.
pub fn values<T>(list: Vec<Located<T>>) -> Vec<T> {
    list.into_iter().map(|item| item.value).collect()
}
