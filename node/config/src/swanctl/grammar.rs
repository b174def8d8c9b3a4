//! Parser for strongSwan's settings files (strongswan.conf(5)): sections in braces, `key = value` to the end of the
//! line, `#` comments, quoted strings, `include`, and section inheritance.
//!
//! ```text
//!   swanctl.conf + includes ──> Files (all files concatenated) + Section (a tree with spans into that text)
//! ```

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;

use super::inheritance;
use super::text::secret_assignment;
use crate::diagnostic::Code;
use crate::files::{Files, INVALID, IncludeRules, unquote};

/// As in swanctl, a pattern that matches no file is not an error.
const INCLUDES: IncludeRules = IncludeRules { files_max: 200_000, depth_max: DEPTH_MAX, is_strict: false };
/// Maximum nesting depth of sections, of includes and of references.
pub const DEPTH_MAX: usize = 16;
/// Keys whose value is a secret.
pub const SECRET_KEYS: [&str; 2] = ["secret", "pin"];

#[derive(Clone, Default)]
pub struct Section {
    /// The location of the section's name; empty for the root.
    pub span: Range<usize>,
    /// In file order. A repeated key keeps its last value.
    pub values: Vec<(String, Value)>,
    pub sections: Vec<(String, Section)>,
    /// The earlier values of repeated keys.
    pub(super) replaced: Vec<(String, Value)>,
    pub(super) inherits_from: Vec<(String, Range<usize>)>,
    value_index: Index,
    section_index: Index,
}

/// The positions of the first entries of a list that only grows. Short lists are not indexed.
#[derive(Clone, Default)]
struct Index(HashMap<String, usize>);

impl Index {
    fn find<T>(&self, list: &[(String, T)], name: &str) -> Option<usize> {
        let unindexed = || (self.0.len()..list.len()).find(|at| list[*at].0 == name);
        self.0.get(name).copied().or_else(unindexed)
    }

    /// Returns the named entry, appending it if necessary.
    fn entry<'l, T>(
        &mut self,
        list: &'l mut Vec<(String, T)>,
        name: &str,
        new: impl FnOnce() -> T,
    ) -> &'l mut T {
        const UNINDEXED_MAX: usize = 16;
        let indexed = self.0.len();
        if list.len() > indexed + UNINDEXED_MAX {
            self.0.extend(list.iter().enumerate().skip(indexed).map(|(at, (name, _))| (name.clone(), at)));
        }
        let at = self.find(list, name).unwrap_or_else(|| {
            list.push((name.to_owned(), new()));
            list.len() - 1
        });
        &mut list[at].1
    }
}

#[derive(Clone, Default)]
pub struct Value {
    /// Without quotes and escapes.
    pub text: String,
    pub span: Range<usize>,
}

pub type Visitor<'v> = dyn FnMut(&[&str], &str, &Value) + 'v;

impl Section {
    /// Returns a key's value. An empty value counts as unset, which clears an inherited value.
    pub fn value(&self, key: &str) -> Option<&Value> {
        let at = self.value_index.find(&self.values, key)?;
        Some(&self.values[at].1).filter(|value| !value.text.is_empty())
    }

    pub fn section(&self, name: &str) -> Option<&Section> {
        self.section_index.find(&self.sections, name).map(|at| &self.sections[at].1)
    }

    /// Iterates over the subsections whose name starts with `prefix` in any letter case, such as `local` and `Local-1`.
    pub fn suffixed<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a (String, Section)> {
        self.sections.iter().filter(move |(name, _)| {
            name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
        })
    }

    /// Visits every key that is set, at any depth, with the names of the sections that lead to it.
    pub fn walk(&self, visit: &mut Visitor<'_>) {
        self.walk_below(&mut Vec::new(), visit);
    }

    fn walk_below<'s>(&'s self, path: &mut Vec<&'s str>, visit: &mut Visitor<'_>) {
        for (key, value) in self.values.iter().filter(|(_, value)| !value.text.is_empty()) {
            visit(path.as_slice(), key, value);
        }
        for (name, inner) in &self.sections {
            path.push(name);
            inner.walk_below(path, visit);
            path.pop();
        }
    }

    pub fn set(&mut self, key: String, value: Value) {
        let earlier =
            std::mem::replace(self.value_index.entry(&mut self.values, &key, Value::default), value);
        if !earlier.text.is_empty() {
            self.replaced.push((key, earlier));
        }
    }

    /// Sets a key unless it is present, even with an empty value.
    pub(super) fn set_default(&mut self, key: &str, value: &Value) {
        self.value_index.entry(&mut self.values, key, || value.clone());
    }

    /// Returns the named subsection, creating it if necessary.
    pub fn open(&mut self, name: &str, span: Range<usize>) -> &mut Section {
        self.section_index.entry(&mut self.sections, name, || Section { span, ..Section::default() })
    }
}

/// Parses a file and its includes. The caller passes the main file's text, so that it is read only once.
pub fn parse(files: &mut Files, path: &Path, text: &str) -> Section {
    let mut root = Section::default();
    parse_into(files, path, text, &mut root, 0);
    if has_references(&root) { inheritance::resolve(&root, &files.notes) } else { root }
}

fn parse_into(files: &mut Files, path: &Path, text: &str, into: &mut Section, depth: usize) {
    let (base, text) = files.add(path, text);
    let mut cursor = Cursor { text: &text, at: 0, base, path };
    while cursor.settings(files, into, depth) {
        files.syntax_error(&cursor.absolute_span(cursor.at..cursor.at + 1), "unmatched closing brace");
        cursor.at += 1;
    }
}

fn has_references(section: &Section) -> bool {
    !section.inherits_from.is_empty() || section.sections.iter().any(|(_, inner)| has_references(inner))
}

/// A position in one file.
struct Cursor<'a> {
    text: &'a str,
    at: usize,
    /// The file's start offset in the concatenated text.
    base: usize,
    path: &'a Path,
}

impl<'a> Cursor<'a> {
    /// Parses settings up to the end of the file or a closing brace, which is not consumed. Returns true at a brace.
    fn settings(&mut self, files: &mut Files, into: &mut Section, depth: usize) -> bool {
        loop {
            self.skip_blanks();
            match self.next() {
                None => return false,
                Some('}') => return true,
                Some(c) if is_name(c) => self.setting(files, into, depth),
                Some(c) => {
                    let at = self.absolute_span(self.at..self.at + c.len_utf8());
                    files.syntax_error(&at, "this character is not expected here");
                    self.skip(|c| c != '\n');
                }
            }
        }
    }

    /// `key = value`, `section {…}`, `section : others {…}` or `include pattern`.
    fn setting(&mut self, files: &mut Files, into: &mut Section, depth: usize) {
        let (name, name_span) = self.word(|c| is_name(c) || c == '.');
        self.skip(|c| matches!(c, ' ' | '\t'));
        if name == "include" && self.next() != Some('=') {
            let Value { text, span } = self.value(files);
            for path in files.included(self.path, (&text, &span), depth, &INCLUDES) {
                if let Some(text) = files.read(&path, &span) {
                    parse_into(files, &path, &text, into, depth + 1);
                }
            }
            return;
        }
        self.skip_blanks();
        let (outer, last) = match name.rsplit_once('.') {
            Some((outer, last)) => (outer.split('.').collect(), last),
            None => (Vec::new(), name),
        };
        let depth = depth + outer.len();
        if depth + usize::from(self.next() != Some('=')) > DEPTH_MAX {
            self.at = self.text.len();
            files.syntax_error(&name_span, "sections are nested too deeply");
            return;
        }
        let holder = outer.iter().fold(&mut *into, |section, name| section.open(name, name_span.clone()));
        match self.next() {
            Some('=') => {
                self.at += 1;
                let Value { mut text, span } = self.value(files);
                let span = if span.is_empty() { name_span } else { span };
                if text.contains(INVALID) {
                    let help = "save the file as UTF-8; write a binary secret as 0x and hexadecimal digits";
                    files.notes.error(Code::Value, &span, "this value is not UTF-8").help(help);
                }
                if let Some(space) = text.chars().find(|c| c.is_whitespace() && !c.is_ascii()) {
                    let text = format!("this value contains the unusual space U+{:04X}", u32::from(space));
                    let help = "it is part of the value; retype it unless that is intended";
                    files.notes.warning(Code::Value, &span, text).help(help);
                }
                if SECRET_KEYS.contains(&last) {
                    self.check_end_of_secret(files, &span);
                }
                // Messages quote values, so a secret must not become part of one.
                if !SECRET_KEYS.contains(&last) && secret_assignment(&text).is_some() {
                    let help = "put each setting on its own line, and close every quotation mark";
                    files.syntax_error(&span, "this value runs into the next setting").help(help);
                    text.clear();
                }
                holder.set(last.to_owned(), Value { text, span });
            }
            Some(':' | '{') => {
                let section = holder.open(last, name_span.clone());
                self.references(section);
                if self.next() != Some('{') {
                    // What was taken for references may be a secret, as in `secret: text`.
                    section.inherits_from.clear();
                    self.skip(|c| !matches!(c, '\n' | '}'));
                    files.syntax_error(&name_span, "missing opening brace after this name");
                    return;
                }
                self.at += 1;
                match self.settings(files, section, depth + 1) {
                    true => self.at += 1,
                    false => {
                        files.syntax_error(&name_span, format!("{name} is not closed: a brace is missing"));
                    }
                }
            }
            _ => {
                // The name is not quoted, because it may be the rest of a secret.
                self.at = name_span.end - self.base;
                let help = "write  NAME = VALUE  or  NAME { … }";
                files.syntax_error(&name_span, "this name has no value").help(help);
                self.skip(|c| !matches!(c, '\n' | '}'));
            }
        }
    }

    /// Reports an unquoted secret that `#` or `}` cuts short. What follows a brace is skipped, so that no message quotes it.
    fn check_end_of_secret(&mut self, files: &mut Files, span: &Range<usize>) {
        let (before, behind) = self.text.split_at(self.at);
        let mut behind = behind.chars();
        let (end, next) = (behind.next(), behind.next());
        if before.ends_with([' ', '\t', '"']) || next.is_none_or(|c| c.is_whitespace() || c == '}') {
            return;
        }
        let note = match end {
            Some('#') => {
                files.notes.warning(Code::Secret, span, "the secret ends at #, which starts a comment")
            }
            Some('}') => files.syntax_error(span, "the secret contains a closing brace"),
            _ => return,
        };
        note.help("put the secret in quotation marks");
        self.skip(|c| c != '\n');
    }

    /// `: one, two.three`
    fn references(&mut self, section: &mut Section) {
        if self.next() != Some(':') {
            return;
        }
        self.at += 1;
        loop {
            self.skip(|c| c.is_ascii_whitespace() || c == ',');
            match self.next() {
                Some('#') => self.skip(|c| c != '\n'),
                Some(c) if is_name(c) => {
                    let (name, span) = self.word(|c| is_name(c) || c == '.');
                    section.inherits_from.push((name.to_owned(), span));
                }
                _ => return,
            }
        }
    }

    /// Parses words and quoted strings up to the end of the line, joined by single spaces.
    fn value(&mut self, files: &mut Files) -> Value {
        let mut parts = Vec::new();
        let mut span = self.at..self.at;
        loop {
            self.skip(|c| c.is_ascii_whitespace() && c != '\n');
            let start = self.at;
            match self.next() {
                None | Some('\n' | '#' | '}') => break,
                Some('"') => parts.push(self.quoted(files)),
                Some(_) => parts.push(
                    self.word(|c| !matches!(c, '#' | '}' | '"') && !c.is_ascii_whitespace()).0.to_owned(),
                ),
            }
            if parts.len() == 1 {
                span.start = start;
            }
            span.end = self.at;
        }
        Value { text: parts.join(" "), span: self.absolute_span(span) }
    }

    fn quoted(&mut self, files: &mut Files) -> String {
        let (text, length) = unquote(&self.text[self.at..], &['\r']);
        if length.is_none() {
            files.syntax_error(&self.absolute_span(self.at..self.at + 1), "unterminated quoted string");
        }
        self.at = length.map_or(self.text.len(), |length| self.at + length);
        text
    }

    fn next(&self) -> Option<char> {
        self.text[self.at..].chars().next()
    }

    fn skip(&mut self, of: impl Fn(char) -> bool) {
        let rest = &self.text[self.at..];
        self.at += rest.find(|c| !of(c)).unwrap_or(rest.len());
    }

    /// Skips comments, white space including the no-break spaces of text copied from a web page, and byte order marks.
    fn skip_blanks(&mut self) {
        loop {
            self.skip(|c| c.is_whitespace() || c == '\u{feff}');
            if self.next() != Some('#') {
                return;
            }
            self.skip(|c| c != '\n');
        }
    }

    fn word(&mut self, of: impl Fn(char) -> bool) -> (&'a str, Range<usize>) {
        let start = self.at;
        self.skip(of);
        (&self.text[start..self.at], self.absolute_span(start..self.at))
    }

    fn absolute_span(&self, span: Range<usize>) -> Range<usize> {
        self.base + span.start..self.base + span.end
    }
}

pub(super) fn is_name(c: char) -> bool {
    !matches!(c, '#' | '{' | '}' | ':' | '.' | ',' | '=' | '"') && !c.is_whitespace() && !c.is_control()
}
