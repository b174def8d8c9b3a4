//! The text of an `ipsec.conf`, its `ipsec.secrets` and their includes, in the form that a report may show.

use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::diagnostic::{Code, Diagnostic};
use crate::source::{TEXT_LEN_MAX, read_bounded};
use crate::swanctl::decode;
use crate::swanctl::grammar::Text;

/// Maximum number of files, and maximum nesting of includes.
const FILES_MAX: usize = 16_384;
const DEPTH_MAX: usize = 10;
/// Stands for bytes that are not UTF-8. They do no harm in a comment.
pub const INVALID: char = char::REPLACEMENT_CHARACTER;

#[derive(Default)]
pub struct Files {
    /// All files, concatenated. Spans point into it.
    shown: Vec<u8>,
    /// The start offset and name of each file.
    names: Vec<(usize, String)>,
    /// A limit was exceeded, so no further file is read.
    is_full: bool,
    pub diagnostics: Vec<Diagnostic>,
}

impl Files {
    /// Appends a file. Returns its start offset, and its text without a byte order mark and with Unix line ends.
    pub fn add(&mut self, path: &Path, text: &str) -> (usize, String) {
        let text = text.trim_start_matches('\u{feff}');
        let text = text.replace(if text.contains('\n') { "\r\n" } else { "\r" }, "\n");
        let base = self.shown.len();
        self.names.push((base, path.display().to_string()));
        self.shown.extend(text.as_bytes().iter().chain(b"\n"));
        (base, text)
    }

    /// Replaces everything but white space with asterisks.
    pub fn hide(&mut self, span: Range<usize>) {
        for byte in self.shown.get_mut(span).into_iter().flatten().filter(|byte| !byte.is_ascii_whitespace())
        {
            *byte = b'*';
        }
    }

    /// Undoes `hide` for a piece that is known to hold no secret.
    pub fn show(&mut self, at: usize, text: &str) {
        if let Some(hidden) = self.shown.get_mut(at..at + text.len()) {
            hidden.copy_from_slice(text.as_bytes());
        }
    }

    pub fn syntax_error(&mut self, span: Range<usize>, text: impl Into<String>, help: impl Into<String>) {
        self.diagnostics.push(Diagnostic::error(Code::Syntax, span, text).help(help));
    }

    /// Returns the files that an `include` in the file `from` names, in alphabetical order.
    pub fn included(
        &mut self,
        from: &Path,
        pattern: &str,
        span: &Range<usize>,
        depth: usize,
    ) -> Vec<PathBuf> {
        let directory = glob::Pattern::escape(&from.parent().unwrap_or(Path::new("")).to_string_lossy());
        let options = glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
        let found = glob::glob_with(&Path::new(&directory).join(pattern).to_string_lossy(), options);
        let Ok(found) = found else {
            self.syntax_error(span.clone(), "invalid file name pattern", "the wildcards are *, ? and [a-z]");
            return Vec::new();
        };
        let mut paths = Vec::new();
        for entry in found.take(FILES_MAX + 1) {
            match entry {
                Ok(path) if path.is_dir() => {}
                Ok(path) => paths.push(path),
                Err(why) => {
                    self.diagnostics.push(Diagnostic::error(Code::File, span.clone(), why.to_string()))
                }
            }
        }
        if paths.is_empty() && !pattern.contains(['*', '?', '[']) {
            self.diagnostics.push(Diagnostic::warning(
                Code::File,
                span.clone(),
                "the included file does not exist",
            ));
        }
        if !self.is_full && (depth >= DEPTH_MAX || self.names.len() + paths.len() > FILES_MAX) {
            self.is_full = true;
            let help = format!(
                "the limits are {FILES_MAX} files and {DEPTH_MAX} levels; does a file include itself?"
            );
            self.syntax_error(span.clone(), "too many files are included", help);
        }
        paths
    }

    /// Reads a file. A failure is reported at `span`.
    pub fn read(&mut self, path: &Path, span: &Range<usize>) -> Option<String> {
        if self.is_full {
            return None;
        }
        let why = match read_bounded(path, TEXT_LEN_MAX) {
            Ok(content) if self.shown.len() + content.len() > TEXT_LEN_MAX => {
                self.is_full = true;
                format!("all files together exceed {TEXT_LEN_MAX} bytes")
            }
            Ok(content) => return Some(decode(&content)),
            Err(why) => why,
        };
        let text = format!("cannot read {}: {why}", path.display());
        self.diagnostics.push(Diagnostic::error(Code::File, span.clone(), text));
        None
    }

    pub fn finish(self) -> (Text, Vec<Diagnostic>) {
        // Characters are hidden completely or not at all, so the text is still valid UTF-8.
        (Text { all: String::from_utf8_lossy(&self.shown).into_owned(), files: self.names }, self.diagnostics)
    }
}
