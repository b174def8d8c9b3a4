//! Collects the diagnostics of one file, in the vocabulary of its format.
//!
//! A check names keys through [`Notes::key`] and gives a hint for each format that needs its own, so a message is
//! final once it is written.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use crate::diagnostic::{Code, Diagnostic, InvalidValue, Level, LineStarts};

/// The format of the file that the user wrote.
#[derive(Clone, Default)]
pub enum Format {
    #[default]
    Toml,
    Swanctl,
    /// Holds the start offsets of the sections in which `right` is the gateway, and of their settings.
    IpsecConf(Arc<HashSet<usize>>),
}

#[derive(Default)]
pub struct Notes {
    pub format: Format,
    all: RefCell<Vec<Diagnostic>>,
}

/// A reported diagnostic. It keeps the first hint that applies to the format of the file.
pub struct Note<'a>(&'a Notes, usize);

impl Notes {
    pub fn new(format: Format) -> Notes {
        Notes { format, all: RefCell::default() }
    }

    pub fn error(&self, code: Code, at: &Range<usize>, text: impl Into<String>) -> Note<'_> {
        self.add(Diagnostic::error(code, at.clone(), text))
    }

    pub fn warning(&self, code: Code, at: &Range<usize>, text: impl Into<String>) -> Note<'_> {
        self.add(Diagnostic { level: Level::Warning, ..Diagnostic::error(code, at.clone(), text) })
    }

    /// Warns about a setting that is allowed, but may not do what was intended.
    pub fn advice(&self, at: &Range<usize>, text: impl Into<String>) -> Note<'_> {
        self.warning(Code::Advice, at, text)
    }

    /// Warns that a setting has no effect.
    pub fn ignored(&self, at: &Range<usize>, key: &str) -> Note<'_> {
        self.advice(at, format!("{} is ignored", self.key(key, at)))
    }

    /// Rejects a valid setting that pontoon does not implement.
    pub fn unsupported(&self, at: &Range<usize>, setting: &str) -> Note<'_> {
        self.error(Code::NotBuilt, at, format!("{setting} is not supported"))
    }

    pub fn add(&self, diagnostic: Diagnostic) -> Note<'_> {
        let mut all = self.all.borrow_mut();
        all.push(diagnostic);
        Note(self, all.len() - 1)
    }

    /// Reports a parser's error, if there is one.
    pub fn valid<T>(&self, at: &Range<usize>, parsed: Result<T, InvalidValue>) -> Option<T> {
        parsed.map_err(|(text, help)| self.error(Code::Value, at, text).help(help)).ok()
    }

    pub fn is_toml(&self) -> bool {
        matches!(self.format, Format::Toml)
    }

    /// Chooses between two wordings.
    pub fn or_ipsec_conf<T>(&self, usual: T, in_ipsec_conf: T) -> T {
        if matches!(self.format, Format::IpsecConf(_)) { in_ipsec_conf } else { usual }
    }

    /// Returns what an `ipsec.conf` calls the gateway and the peer at a location.
    pub fn sides(&self, at: &Range<usize>) -> [&'static str; 2] {
        match &self.format {
            Format::IpsecConf(swapped) if swapped.contains(&at.start) => ["right", "left"],
            _ => ["left", "right"],
        }
    }

    /// Returns the name that the file has at a location for a key of `swanctl.conf`.
    pub fn key(&self, key: &str, at: &Range<usize>) -> String {
        let [local, remote] = self.sides(at);
        let parts: &[&str] = match key {
            "remote_addrs" if self.is_toml() => &["remote.address"],
            _ if !matches!(self.format, Format::IpsecConf(_)) => &[key],
            "local_addrs" => &[local],
            "remote_addrs" => &[remote],
            "local_ts" => &[local, "subnet"],
            "remote_ts" => &[remote, "subnet"],
            "pools" => &[remote, "sourceip"],
            "proposals" => &["ike"],
            "esp_proposals" => &["esp"],
            "start_action" => &["auto"],
            "dpd_action" => &["dpdaction"],
            "close_action" => &["closeaction"],
            "reauth_time" => &["reauthentication"],
            "mark_in" | "mark_out" => &["the mark"],
            "policies" => &["installpolicy"],
            "encap" => &["forceencaps"],
            "eap_id" => &["eap_identity"],
            "ocsp_uris" => &["ocspuri"],
            _ => &[key],
        };
        parts.concat()
    }

    /// Names a table of `section`: `[pools.staff]` in TOML, and otherwise `[pool staff]`.
    pub fn table(&self, [section, singular]: [&str; 2], name: &str) -> String {
        if self.is_toml() { format!("[{section}.{name}]") } else { format!("[{singular} {name}]") }
    }

    pub fn has_errors(&self) -> bool {
        self.all.borrow().iter().any(Diagnostic::is_error)
    }

    /// Returns the locations that have a diagnostic.
    pub fn locations(&self) -> Vec<Range<usize>> {
        self.all.borrow().iter().map(|it| it.span.clone()).collect()
    }

    /// Removes and returns the diagnostics.
    pub fn take(&self) -> Vec<Diagnostic> {
        self.all.take()
    }

    /// Returns the diagnostics for the TOML `text`. On a line with a syntax error, only the first is kept, since the rest
    /// follow from it. Any syntax error also suppresses missing-key and reference errors, since the item may be in the
    /// unparsed part.
    pub fn finish(self, text: &str) -> Vec<Diagnostic> {
        let all = self.take();
        if all.iter().all(|it| it.code != Code::Syntax) {
            return all;
        }
        let (lines, mut broken) = (LineStarts::of(text), HashMap::new());
        for (at, error) in all.iter().enumerate().filter(|(_, it)| it.code == Code::Syntax) {
            broken.entry(lines.line(error.span.start)).or_insert(at);
        }
        let keep = |(at, it): (usize, Diagnostic)| {
            let is_first = broken.get(&lines.line(it.span.start)).is_none_or(|first| *first == at);
            (is_first && !matches!(it.code, Code::Missing | Code::Reference)).then_some(it)
        };
        all.into_iter().enumerate().filter_map(keep).collect()
    }
}

impl Note<'_> {
    pub fn help(&self, help: impl Into<String>) {
        self.0.all.borrow_mut()[self.1].help.get_or_insert_with(|| help.into());
    }

    pub fn toml_help(self, help: impl Into<String>) -> Self {
        if self.0.is_toml() {
            self.help(help);
        }
        self
    }

    pub fn ipsec_conf_help(self, help: impl Into<String>) -> Self {
        if let Format::IpsecConf(_) = self.0.format {
            self.help(help);
        }
        self
    }
}
