//! Parser for strongSwan's settings files (strongswan.conf(5)): sections in braces, `key = value` to the end of the
//! line, `#` comments, quoted strings, `include`, and section inheritance.
//!
//! ```text
//!   swanctl.conf + includes ──> Text (all files concatenated) + Section (a tree with spans into that text)
//! ```

use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::config::diagnostic::{Code, Diagnostic};
use crate::config::source::{TEXT_LEN_MAX, read_bounded};

/// Maximum number of directly or indirectly included files.
const FILES_MAX: usize = 256;
/// Maximum nesting depth of sections, and maximum number of sections that one may inherit from.
const DEPTH_MAX: usize = 16;
const SECTIONS_MAX: usize = 20_000;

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
    inherits_from: Vec<(String, Range<usize>)>,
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
        self.values
            .iter()
            .find(|(name, _)| name == key)
            .map(|(_, value)| value)
            .filter(|value| !value.text.is_empty())
    }

    pub fn section(&self, name: &str) -> Option<&Section> {
        self.sections.iter().find(|(known, _)| known == name).map(|(_, section)| section)
    }

    /// Iterates over the subsections whose name starts with `prefix`, such as `local` and `local-1`.
    pub fn suffixed<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a (String, Section)> {
        self.sections.iter().filter(move |(name, _)| name.starts_with(prefix))
    }

    pub fn set(&mut self, key: String, value: Value) {
        match self.values.iter_mut().find(|(name, _)| *name == key) {
            Some((_, old)) => *old = value,
            None => self.values.push((key, value)),
        }
    }

    /// Returns the named subsection, creating it if necessary.
    pub fn open(&mut self, name: &str, span: Range<usize>) -> &mut Section {
        let at = self.sections.iter().position(|(known, _)| known == name).unwrap_or_else(|| {
            self.sections.push((name.to_owned(), Section { span, ..Section::default() }));
            self.sections.len() - 1
        });
        &mut self.sections[at].1
    }

    /// Appends the values and subsections of `other` that this section lacks.
    fn inherit(&mut self, other: &Section) {
        for (key, value) in &other.values {
            if !self.values.iter().any(|(name, _)| name == key) {
                self.values.push((key.clone(), value.clone()));
            }
        }
        for (name, section) in &other.sections {
            let span = section.span.clone();
            let mine = self.open(name, span);
            mine.inherit(section);
            mine.inherits_from.extend(section.inherits_from.iter().cloned());
        }
    }
}

/// Resolves section inheritance.
struct InheritanceResolver<'a> {
    root: &'a Section,
    diagnostics: &'a mut Vec<Diagnostic>,
    /// Remaining budget of sections. A few lines of input could otherwise expand to millions.
    left: usize,
}

impl InheritanceResolver<'_> {
    fn resolved(&mut self, section: &Section, depth: usize) -> Section {
        if depth == DEPTH_MAX {
            self.left = 0;
        }
        let mut whole = section.clone();
        let mut next = 0;
        // Inherited sections may inherit in turn, so the list grows during the loop.
        while let Some((path, span)) = whole.inherits_from.get(next).cloned() {
            next += 1;
            let found = path.split('.').try_fold(self.root, |section, name| section.section(name));
            match found {
                Some(_) if next > DEPTH_MAX || self.left == 0 => {
                    let text =
                        format!("too many sections are inherited here; does {path} inherit from itself?");
                    self.diagnostics.push(Diagnostic::error(Code::Reference, span, text));
                    break;
                }
                Some(other) => {
                    whole.inherit(other);
                    whole.inherits_from.extend(other.inherits_from.iter().cloned());
                }
                None => {
                    let text = format!("section {path} is not defined");
                    let help = "write the full dotted path, starting at the top-level section";
                    self.diagnostics.push(Diagnostic::error(Code::Reference, span, text).help(help));
                }
            }
        }
        for (_, inner) in &mut whole.sections {
            self.left = self.left.saturating_sub(1);
            if self.left > 0 {
                *inner = self.resolved(inner, depth + 1);
            }
        }
        whole
    }
}

/// Parses a file and its includes. The caller passes the main file's text, so that it is read only once.
pub fn parse(path: &Path, text: String) -> (Text, Section, Vec<Diagnostic>) {
    let mut files = Files::default();
    let mut root = Section::default();
    files.parse(path, text, &mut root, 0);
    let Files { text, mut diagnostics } = files;
    let whole = InheritanceResolver { root: &root, diagnostics: &mut diagnostics, left: SECTIONS_MAX }
        .resolved(&root, 0);
    (text, whole, diagnostics)
}

#[derive(Default)]
struct Files {
    text: Text,
    diagnostics: Vec<Diagnostic>,
}

impl Files {
    fn parse(&mut self, path: &Path, text: String, into: &mut Section, depth: usize) {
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
        let pattern = directory.join(pattern);
        let found = match glob::glob(&pattern.to_string_lossy()) {
            Ok(found) => found,
            Err(why) => return self.syntax_error(span, format!("invalid file name pattern: {why}")),
        };
        let paths: Vec<PathBuf> = found.filter_map(Result::ok).take(FILES_MAX + 1).collect();
        for path in paths {
            if self.text.files.len() > FILES_MAX || depth >= DEPTH_MAX {
                return self.syntax_error(span, "too many files are included; does one include itself?");
            }
            let room = TEXT_LEN_MAX.saturating_sub(self.text.all.len());
            let text = read_bounded(&path, room)
                .and_then(|bytes| String::from_utf8(bytes).map_err(|_| "it is not UTF-8".to_owned()));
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
    fn settings(&mut self, files: &mut Files, into: &mut Section, depth: usize) -> bool {
        loop {
            self.skip(|c| c.is_ascii_whitespace());
            match self.next() {
                None => return false,
                Some('}') => return true,
                Some('#') => self.skip(|c| c != '\n'),
                Some(c) if is_name(c) => self.setting(files, into, depth),
                Some(c) => {
                    files.syntax_error(
                        self.absolute_span(self.at..self.at + c.len_utf8()),
                        format!("{c:?} is not expected here"),
                    );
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
            return files.include(&text, span, self.directory, into, depth);
        }
        self.skip(|c| c.is_ascii_whitespace());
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
                let value = self.value(files);
                let span = if value.span.is_empty() { name_span } else { value.span };
                holder.set(last.to_owned(), Value { span, ..value });
            }
            Some(':' | '{') => {
                let section = holder.open(last, name_span.clone());
                self.references(section);
                if self.next() != Some('{') {
                    return files.syntax_error(name_span, format!("missing opening brace after {name}"));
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
                files.diagnostics.push(
                    Diagnostic::error(Code::Syntax, name_span, format!("{name} has no value"))
                        .help(format!("write  {name} = VALUE  or  {name} {{ … }}")),
                );
                self.skip(|c| !matches!(c, '\n' | '}'));
            }
        }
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
                    Some('\n') | None => {}
                    Some(c) => text.push(c),
                },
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

    fn word(&mut self, of: impl Fn(char) -> bool) -> (&'a str, Range<usize>) {
        let start = self.at;
        self.skip(of);
        (&self.text[start..self.at], self.absolute_span(start..self.at))
    }

    fn absolute_span(&self, span: Range<usize>) -> Range<usize> {
        self.base + span.start..self.base + span.end
    }
}

fn is_name(c: char) -> bool {
    !matches!(c, '#' | '{' | '}' | ':' | '.' | ',' | '=' | '"') && !c.is_whitespace() && !c.is_control()
}
