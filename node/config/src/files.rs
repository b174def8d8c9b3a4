//! The text of a strongSwan configuration with all its includes, in the form that a report may show, and the lexical
//! rules that its formats share.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::diagnostic::{Code, Diagnostic, Report};
use crate::notes::{Note, Notes};
use crate::source::{TEXT_LEN_MAX, read_bounded};

/// Stands for bytes that are not UTF-8. They do no harm in a comment.
pub const INVALID: char = char::REPLACEMENT_CHARACTER;

/// How a format treats `include`.
pub struct IncludeRules {
    pub files_max: usize,
    pub depth_max: usize,
    /// Reports missing files, makes an unreadable directory an error, and skips hidden directories as well as hidden files.
    pub is_strict: bool,
}

#[derive(Default)]
pub struct Files {
    /// All files, concatenated in the order in which they were opened. Spans point into it.
    pub shown: Vec<u8>,
    /// The start offset and name of each file.
    names: Vec<(usize, String)>,
    /// A limit was exceeded, so no further file is read.
    is_full: bool,
    pub notes: Notes,
}

impl Files {
    /// Appends a file. Returns its start offset, and its text without a byte order mark and with Unix line ends.
    pub fn add(&mut self, path: &Path, text: &str) -> (usize, String) {
        let text = text.trim_start_matches('\u{feff}');
        let text = text.replace(if text.contains('\n') { "\r\n" } else { "\r" }, "\n");
        let base = self.shown.len();
        self.names.push((base, path.display().to_string()));
        self.shown.extend_from_slice(text.as_bytes());
        self.shown.extend((!text.ends_with('\n')).then_some(b'\n'));
        (base, text)
    }

    /// Replaces everything but white space with asterisks.
    pub fn hide(&mut self, span: Range<usize>) {
        for byte in self.shown.get_mut(span).into_iter().flatten().filter(|it| !it.is_ascii_whitespace()) {
            *byte = b'*';
        }
    }

    /// Undoes `hide` for a piece that is known to hold no secret.
    pub fn show(&mut self, at: usize, text: &str) {
        if let Some(hidden) = self.shown.get_mut(at..at + text.len()) {
            hidden.copy_from_slice(text.as_bytes());
        }
    }

    pub fn syntax_error(&self, at: &Range<usize>, text: impl Into<String>) -> Note<'_> {
        self.notes.error(Code::Syntax, at, text)
    }

    /// Returns the files that an `include` in the file `from` names, in alphabetical order.
    pub fn included(
        &mut self,
        from: &Path,
        (pattern, at): (&str, &Range<usize>),
        depth: usize,
        &IncludeRules { files_max, depth_max, is_strict }: &IncludeRules,
    ) -> Vec<PathBuf> {
        let base = from.parent().unwrap_or(Path::new(""));
        let directory = glob::Pattern::escape(&base.to_string_lossy());
        let whole = Path::new(&directory).join(pattern);
        let options =
            glob::MatchOptions { require_literal_leading_dot: is_strict, ..glob::MatchOptions::new() };
        let found = glob::glob_with(&whole.to_string_lossy(), options).map_err(|why| {
            let text = format!("invalid file name pattern: {}", why.msg);
            self.syntax_error(at, text).help("the wildcards are *, ? and [a-z]");
        });
        // A wildcard that matched a leading dot would load an editor's backup files.
        let is_hidden = |it: &Path| it.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"."));
        let mut paths = Vec::new();
        let mut failure = None;
        for entry in found.into_iter().flatten() {
            match entry {
                _ if paths.len() > files_max => break,
                Ok(path) if !path.is_dir() && (is_hidden(&whole) || !is_hidden(&path)) => paths.push(path),
                Err(why) if is_strict => _ = self.notes.error(Code::File, at, why.to_string()),
                Err(why) => failure = Some(why.to_string()),
                Ok(_) => {}
            }
        }
        if !is_strict && paths.is_empty() && failure.is_none() {
            // `glob` takes a path that it cannot reach for a missing one.
            failure =
                base.join(pattern).metadata().err().filter(|why| !is_absent(why)).map(|why| why.to_string());
        }
        if let Some(why) = failure {
            self.notes.warning(Code::File, at, format!("included files are skipped: {why}"));
        }
        if is_strict && paths.is_empty() && !pattern.contains(['*', '?', '[']) {
            self.notes.warning(Code::File, at, "the included file does not exist");
        }
        let excess = match self.names.len() - 1 + paths.len() {
            _ if self.is_full || paths.is_empty() => return Vec::new(),
            _ if depth >= depth_max => {
                format!("includes are nested more than {depth_max} deep; does a file include itself?")
            }
            count if count > files_max => format!("more than {files_max} files are included"),
            _ => return paths,
        };
        self.is_full = true;
        self.syntax_error(at, excess);
        Vec::new()
    }

    /// Reads a file. A failure is reported at `at`.
    pub fn read(&mut self, path: &Path, at: &Range<usize>) -> Option<String> {
        if self.is_full {
            return None;
        }
        let why = match read_bounded(path, TEXT_LEN_MAX).map(|bytes| decode(&bytes)) {
            Ok(text) if self.shown.len() + text.len() > TEXT_LEN_MAX => {
                self.is_full = true;
                format!("all files together exceed {TEXT_LEN_MAX} bytes")
            }
            Ok(text) => return Some(text),
            Err(why) => why,
        };
        self.notes.error(Code::File, at, format!("cannot read {}: {why}", path.display()));
        None
    }

    pub fn into_report(self, diagnostics: Vec<Diagnostic>) -> Report {
        // Characters are hidden completely or not at all, so the text is still valid UTF-8.
        Report::joined(self.names, String::from_utf8_lossy(&self.shown).into_owned(), diagnostics)
    }
}

/// Returns whether `error` means that there is no such file or directory.
pub fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Decodes UTF-16 with a byte order mark, or else UTF-8. Invalid bytes become `INVALID`.
pub fn decode(bytes: &[u8]) -> String {
    let (unit, rest): (fn([u8; 2]) -> u16, _) = match bytes {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    String::from_utf16_lossy(&rest.as_chunks::<2>().0.iter().copied().map(unit).collect::<Vec<_>>())
}

/// Iterates over the lines without comments and indentation, except empty ones.
pub fn statements(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.trim_start_matches('\u{feff}').split(['\n', '\r']);
    lines.map(|line| line.split('#').next().unwrap_or_default().trim()).filter(|line| !line.is_empty())
}

/// Resolves the escapes of the quoted string at the start of `text`, and omits the characters in `dropped`. Also returns
/// its length in `text`, or `None` if it is not closed.
pub fn unquote(text: &str, dropped: &[char]) -> (String, Option<usize>) {
    let (mut content, mut rest) = (String::new(), text[1..].chars());
    while let Some(c) = rest.next() {
        match c {
            '"' => return (content, Some(text.len() - rest.as_str().len())),
            '\\' => match rest.next() {
                Some('n') => content.push('\n'),
                Some('r') => content.push('\r'),
                Some('t') => content.push('\t'),
                // Line continuation.
                Some('\n') | None => {}
                Some(c) => content.push(c),
            },
            c if dropped.contains(&c) => {}
            c => content.push(c),
        }
    }
    (content, None)
}
