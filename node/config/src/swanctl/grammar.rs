//! Parser for strongSwan's settings files (strongswan.conf(5)): sections in braces, `key = value` to the end of the
//! line, `#` comments, quoted strings, `include`, and section inheritance.
//!
//! ```text
//!   swanctl.conf + includes ──> Text (all files concatenated) + Section (a tree with spans into that text)
//! ```

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;

use super::inheritance;
use super::text::{decode, secret_assignment};
use crate::diagnostic::{Code, Diagnostic};
use crate::source::{TEXT_LEN_MAX, read_bounded};

/// Maximum number of directly or indirectly included files.
const INCLUDES_MAX: usize = 200_000;
/// Maximum nesting depth of sections, of includes and of references.
pub const DEPTH_MAX: usize = 16;
/// Keys whose value is a secret.
pub const SECRET_KEYS: [&str; 2] = ["secret", "pin"];

/// The text of all files, concatenated in the order in which they were opened.
#[derive(Default)]
pub struct Text {
    pub all: String,
    /// The start offset and name of each file.
    pub files: Vec<(usize, String)>,
}

#[derive(Clone, Default)]
pub struct Section {
    /// The location of the section's name; empty for the root.
    pub span: Range<usize>,
    /// In file order. A repeated key keeps its last value.
    pub values: Vec<(String, Value)>,
    pub sections: Vec<(String, Section)>,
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

    pub fn set(&mut self, key: String, value: Value) {
        *self.value_index.entry(&mut self.values, &key, Value::default) = value;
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
pub fn parse(path: &Path, text: String) -> (Text, Section, Vec<Diagnostic>) {
    let mut all = Text::default();
    let (whole, diagnostics) = parse_more(&mut all, path, text);
    (all, whole, diagnostics)
}

/// Like `parse`, but appends to the text of files that were parsed before.
pub(super) fn parse_more(all: &mut Text, path: &Path, text: String) -> (Section, Vec<Diagnostic>) {
    let mut files = Files { text: all, diagnostics: Vec::new(), has_references: false, is_cut_off: false };
    let mut root = Section::default();
    files.parse(path, text, &mut root, 0);
    let Files { mut diagnostics, has_references, .. } = files;
    let whole = if has_references { inheritance::resolve(&root, &mut diagnostics) } else { root };
    (whole, diagnostics)
}

struct Files<'t> {
    text: &'t mut Text,
    diagnostics: Vec<Diagnostic>,
    has_references: bool,
    /// True once a limit on includes was reported. No further file is read.
    is_cut_off: bool,
}

impl Files<'_> {
    fn parse(&mut self, path: &Path, text: String, into: &mut Section, depth: usize) {
        let text = text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text);
        let text = if text.contains('\n') { text } else { text.replace('\r', "\n") };
        let base = self.text.all.len();
        self.text.files.push((base, path.display().to_string()));
        self.text.all.push_str(&text);
        if !text.ends_with('\n') {
            self.text.all.push('\n');
        }
        let mut cursor =
            Cursor { text: &text, at: 0, base, directory: path.parent().unwrap_or(Path::new("")) };
        while cursor.settings(self, into, depth) {
            let at = cursor.absolute_span(cursor.at..cursor.at + 1);
            self.syntax_error(at, "unmatched closing brace");
            cursor.at += 1;
        }
    }

    fn syntax_error(&mut self, span: Range<usize>, text: impl Into<String>) {
        self.diagnostics.push(Diagnostic::error(Code::Syntax, span, text));
    }

    /// Includes the files that match a pattern, in alphabetical order. As in swanctl, no match is not an error.
    fn include(
        &mut self,
        pattern: &str,
        span: Range<usize>,
        directory: &Path,
        into: &mut Section,
        depth: usize,
    ) {
        let pattern = Path::new(&glob::Pattern::escape(&directory.to_string_lossy())).join(pattern);
        let found = match glob::glob(&pattern.to_string_lossy()) {
            Ok(found) => found,
            Err(why) => return self.syntax_error(span, format!("invalid file name pattern: {why}")),
        };
        // Unlike the shell's, this glob's wildcards match a leading dot, which would load an editor's backup files.
        let is_hidden =
            |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        let paths = found.filter_map(Result::ok).filter(|path| is_hidden(&pattern) || !is_hidden(path));
        for path in paths.filter(|path| !path.is_dir()) {
            if self.is_cut_off {
                return;
            }
            if self.text.files.len() > INCLUDES_MAX || depth >= DEPTH_MAX {
                self.is_cut_off = true;
                let text = match depth >= DEPTH_MAX {
                    true => {
                        format!("includes are nested more than {DEPTH_MAX} deep; does a file include itself?")
                    }
                    false => format!("more than {INCLUDES_MAX} files are included"),
                };
                return self.syntax_error(span, text);
            }
            let text = read_bounded(&path, TEXT_LEN_MAX).map(|bytes| decode(&bytes));
            if text.as_ref().is_ok_and(|text| self.text.all.len() + text.len() > TEXT_LEN_MAX) {
                self.is_cut_off = true;
                let text = format!("the file and its includes exceed the limit of {TEXT_LEN_MAX} bytes");
                return self.diagnostics.push(Diagnostic::error(Code::File, span, text));
            }
            match text {
                Ok(text) => self.parse(&path, text, into, depth + 1),
                Err(why) => self.diagnostics.push(Diagnostic::error(
                    Code::File,
                    span.clone(),
                    format!("cannot read {}: {why}", path.display()),
                )),
            }
        }
    }
}

/// A position in one file.
struct Cursor<'a> {
    text: &'a str,
    at: usize,
    /// The file's start offset in the concatenated text.
    base: usize,
    directory: &'a Path,
}

impl<'a> Cursor<'a> {
    /// Parses settings up to the end of the file or a closing brace, which is not consumed. Returns true at a brace.
    fn settings(&mut self, files: &mut Files<'_>, into: &mut Section, depth: usize) -> bool {
        loop {
            self.skip_blanks();
            match self.next() {
                None => return false,
                Some('}') => return true,
                Some(c) if is_name(c) => self.setting(files, into, depth),
                Some(c) => {
                    files.syntax_error(
                        self.absolute_span(self.at..self.at + c.len_utf8()),
                        "this character is not expected here",
                    );
                    self.skip(|c| c != '\n');
                }
            }
        }
    }

    /// `key = value`, `section {…}`, `section : others {…}` or `include pattern`.
    fn setting(&mut self, files: &mut Files<'_>, into: &mut Section, depth: usize) {
        let (name, name_span) = self.word(|c| is_name(c) || c == '.');
        self.skip(|c| matches!(c, ' ' | '\t'));
        if name == "include" && self.next() != Some('=') {
            let Value { text, span } = self.value(files);
            return files.include(&text, span, self.directory, into, depth);
        }
        self.skip_blanks();
        let (outer, last) = match name.rsplit_once('.') {
            Some((outer, last)) => (outer.split('.').collect(), last),
            None => (Vec::new(), name),
        };
        let depth = depth + outer.len();
        if depth + usize::from(self.next() != Some('=')) > DEPTH_MAX {
            self.at = self.text.len();
            return files.syntax_error(name_span, "sections are nested too deeply");
        }
        let holder = outer.iter().fold(&mut *into, |section, name| section.open(name, name_span.clone()));
        match self.next() {
            Some('=') => {
                self.at += 1;
                let Value { mut text, span } = self.value(files);
                let span = if span.is_empty() { name_span } else { span };
                if text.contains(char::REPLACEMENT_CHARACTER) {
                    let error = Diagnostic::error(Code::Value, span.clone(), "this value is not UTF-8");
                    files.diagnostics.push(
                        error.help(
                            "save the file as UTF-8; write a binary secret as 0x and hexadecimal digits",
                        ),
                    );
                }
                if let Some(space) = text.chars().find(|c| c.is_whitespace() && !c.is_ascii()) {
                    let text = format!("this value contains the unusual space U+{:04X}", u32::from(space));
                    let warning = Diagnostic::warning(Code::Value, span.clone(), text);
                    files
                        .diagnostics
                        .push(warning.help("it is part of the value; retype it unless that is intended"));
                }
                if SECRET_KEYS.contains(&last) {
                    self.check_end_of_secret(files, &span);
                }
                // Messages quote values,,, so a secret must not become part of one.
                if !SECRET_KEYS.contains(&last) && secret_assignment(&text).is_some() {
                    let error = Diagnostic::error(
                        Code::Syntax,
                        span.clone(),
                        "this value runs into the next setting",
                    );
                    files
                        .diagnostics
                        .push(error.help("put each setting on its own line, and close every quotation mark"));
                    text.clear();
                }
                holder.set(last.to_owned(), Value { text, span });
            }
            Some(':' | '{') => {
                let section = holder.open(last, name_span.clone());
                self.references(section);
                files.has_references |= !section.inherits_from.is_empty();
                if self.next() != Some('{') {
                    // What was taken for references may be a secret, as in `secret: text`.
                    section.inherits_from.clear();
                    self.skip(|c| !matches!(c, '\n' | '}'));
                    return files.syntax_error(name_span, "missing opening brace after this name");
                }
                self.at += 1;
                match self.settings(files, section, depth + 1) {
                    true => self.at += 1,
                    false => {
                        files.syntax_error(name_span, format!("{name} is not closed: a brace is missing"))
                    }
                }
            }
            _ => {
                // The name is not quoted, because it may be the rest of a secret.
                self.at = name_span.end - self.base;
                files.diagnostics.push(
                    Diagnostic::error(Code::Syntax, name_span, "this name has no value")
                        .help("write  NAME = VALUE  or  NAME { … }"),
                );
                self.skip(|c| !matches!(c, '\n' | '}'));
            }
        }
    }

    /// Reports an unquoted secret that `#` or `}` cuts short. What follows a brace is skipped, so that no message quotes it.
    fn check_end_of_secret(&mut self, files: &mut Files<'_>, span: &Range<usize>) {
        let (before, behind) = self.text.split_at(self.at);
        let mut behind = behind.chars();
        let (end, next) = (behind.next(), behind.next());
        if before.ends_with([' ', '\t', '"']) || next.is_none_or(|c| c.is_whitespace() || c == '}') {
            return;
        }
        let diagnostic = match end {
            Some('#') => Diagnostic::warning(
                Code::Secret,
                span.clone(),
                "the secret ends at #, which starts a comment",
            ),
            Some('}') => Diagnostic::error(Code::Syntax, span.clone(), "the secret contains a closing brace"),
            _ => return,
        };
        files.diagnostics.push(diagnostic.help("put the secret in quotation marks"));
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
    fn value(&mut self, files: &mut Files<'_>) -> Value {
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

    fn quoted(&mut self, files: &mut Files<'_>) -> String {
        let start = self.at;
        let mut text = String::new();
        let mut rest = self.text[start + 1..].char_indices();
        while let Some((_, c)) = rest.next() {
            match c {
                '"' => {
                    self.at = self.text.len() - rest.as_str().len();
                    return text;
                }
                '\\' => match rest.next().map(|(_, c)| c) {
                    Some('n') => text.push('\n'),
                    Some('r') => text.push('\r'),
                    Some('t') => text.push('\t'),
                    // Line continuation.
                    Some('\r') if rest.as_str().starts_with('\n') => _ = rest.next(),
                    Some('\n') | None => {}
                    Some(c) => text.push(c),
                },
                '\r' => {}
                c => text.push(c),
            }
        }
        self.at = self.text.len();
        files.syntax_error(self.absolute_span(start..start + 1), "unterminated quoted string");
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
