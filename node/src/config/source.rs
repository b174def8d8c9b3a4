//! The gateway configuration as it is replicated: the text, and the octets of every file that it names.
//!
//! Both may hold secrets: neither is printed by `Debug`, and what leaves the daemon is redacted here first. A secret is
//! shown as a fingerprint that is keyed, so that it tells "the same" or "another one" and helps nobody to guess.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fmt, fs};

use crypto::Secret;
use crypto::prf::Prf;
use ipsec::policy::Gateway;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::diagnostic::{Code, Diagnostic, Report};
use super::gateway_toml::examine_at;
use super::swanctl;
use crate::api;
use crate::config::url::is_url;
use crate::error::Fault;
use crate::io::clock::{Clock, SystemClock};

/// Octets of `gateway.toml`.
pub const TEXT_LEN_MAX: usize = 1 << 20;
/// Octets of one file that it names, and how many it may name.
pub const FILE_LEN_MAX: usize = 64 << 10;
pub const FILES_MAX: usize = 1024;
/// Octets of a revocation list in a file, which goes through the log. Longer ones are fetched by their address.
pub const CRL_LEN_MAX: usize = 1 << 20;
/// Octets of all of them together.
pub const FILES_LEN_MAX: usize = 2 << 20;

/// Keys whose text is a secret when it is written into the file.
const SECRET_KEYS: [&str; 4] = ["psk", "ppk", "eap", "secret"];

/// Sections whose files and keys of that kind are secrets.
const SECRET_SECTIONS: [&str; 2] = ["secrets", "radius"];

/// Keys whose text is the name of a file, or a list of such.
const FILE_KEYS: [&str; 4] = ["key", "file", "cert", CRL];
const CRL: &str = "crl";

#[derive(Clone, Default, PartialEq, Eq)]
pub struct GatewaySource {
    /// The text of `gateway.toml` as it was applied.
    pub toml: String,
    /// By the name that the text uses, whatever directory it was read from.
    pub files: BTreeMap<String, Secret>,
}

/// A source as read from disk, with everything there is to say about it.
#[derive(Debug)]
pub struct Loaded {
    pub source: GatewaySource,
    pub report: Report,
    /// Only without a mistake.
    pub gateway: Option<Gateway>,
}

impl GatewaySource {
    /// Reads a file and what it names, relative to it, and checks all of it. A `Fault` only when the file itself cannot
    /// be read.
    pub fn load(path: &Path) -> Result<Loaded, Fault> {
        let text = read_text(path)?;
        if swanctl::is_swanctl(&text) {
            return Ok(swanctl::load(path, text));
        }
        let mut source = GatewaySource { toml: text, files: BTreeMap::new() };
        let (gateway, diagnostics) = source.complete(path.parent().unwrap_or(Path::new("")));
        let report = Report::new(path.display().to_string(), masked(&source.toml), diagnostics);
        Ok(Loaded { source, report, gateway })
    }

    /// Reads the files that the text names, relative to `base`, but for those that are there, and checks all of it.
    pub fn complete(&mut self, base: &Path) -> (Option<Gateway>, Vec<Diagnostic>) {
        let mut diagnostics = Vec::new();
        for Named { file, span, secret, len_max } in files_named(&self.toml) {
            if self.files.contains_key(&file) {
                continue;
            }
            match read_named(&base.join(&file), &span, (secret, len_max), &mut diagnostics) {
                Ok(octets) => {
                    self.files.insert(file, octets);
                }
                Err(diagnostic) => diagnostics.push(diagnostic.help("the name is relative to this file")),
            }
        }
        let total: usize = self.files.iter().map(|(name, octets)| name.len() + octets.len()).sum();
        if self.files.len() > FILES_MAX || total > FILES_LEN_MAX {
            let text = format!(
                "the files that it names are too many or too big: {FILES_MAX} and {FILES_LEN_MAX} octets are allowed"
            );
            diagnostics.push(Diagnostic::error(Code::File, 0..0, text));
        }
        let now_s = i64::try_from(SystemClock.utc().0 / 1_000).ok();
        let (gateway, found) = examine_at(self, 0, now_s);
        // A file that could not be read is told once.
        let unread: Vec<Range<usize>> =
            diagnostics.iter().map(|diagnostic| diagnostic.span.clone()).collect();
        diagnostics.extend(
            found
                .into_iter()
                .filter(|diagnostic| diagnostic.code != Code::File || !unread.contains(&diagnostic.span)),
        );
        let sound = !diagnostics.iter().any(Diagnostic::is_error);
        (gateway.filter(|_| sound), diagnostics)
    }

    /// The text with every secret in it replaced by its fingerprint.
    pub fn redacted(&self, key: &Secret) -> String {
        let mut text = String::new();
        let mut end = 0;
        for span in inline_secrets(&self.toml) {
            let Some((before, secret)) = self.toml.get(end..span.start).zip(self.toml.get(span.clone()))
            else {
                continue;
            };
            text.push_str(before);
            text.push_str(&format!("\"<secret {}>\"", fingerprint(key, secret.as_bytes())));
            end = span.end;
        }
        text.push_str(self.toml.get(end..).unwrap_or_default());
        text
    }

    pub fn files_shown(&self, key: &Secret) -> Vec<api::FileShown> {
        self.files
            .iter()
            .filter(|(name, _)| *name != RESTRICTIONS_MARKER)
            .map(|(name, octets)| api::FileShown {
                name: name.clone(),
                octets: octets.len(),
                fingerprint: fingerprint(key, octets.as_bytes()),
            })
            .collect()
    }

    /// What differs, key by key, in alphabetical order. Comments and layout do not count.
    pub fn diff(&self, newer: &GatewaySource, key: &Secret) -> Vec<api::ConfigChange> {
        let (old, new) = (self.flattened(key), newer.flattened(key));
        let keys: std::collections::BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        keys.into_iter()
            .filter(|key| old.get(*key) != new.get(*key))
            .map(|key| api::ConfigChange {
                key: key.clone(),
                old: old.get(key).cloned(),
                new: new.get(key).cloned(),
            })
            .collect()
    }

    fn flattened(&self, key: &Secret) -> BTreeMap<String, String> {
        let mut flat = BTreeMap::new();
        if let Ok(table) = DeTable::parse(&self.toml) {
            self.flatten(table.get_ref(), "", key, &mut flat);
        }
        flat
    }

    fn flatten(&self, table: &DeTable<'_>, path: &str, key: &Secret, flat: &mut BTreeMap<String, String>) {
        for (name, value) in table.iter() {
            let name: &str = name.get_ref();
            let path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
            match value.get_ref() {
                DeValue::Table(inner) if !inner.is_empty() => self.flatten(inner, &path, key, flat),
                DeValue::String(text) if SECRET_KEYS.contains(&name) => {
                    flat.insert(path, format!("<secret {}>", fingerprint(key, text.as_bytes())));
                }
                value @ (DeValue::String(_) | DeValue::Array(_)) if FILE_KEYS.contains(&name) => {
                    let named = |(text, _): (&str, _)| {
                        let octets = self.files.get(text).map(|octets| fingerprint(key, octets.as_bytes()));
                        let content =
                            octets.as_deref().unwrap_or(if is_url(text) { "fetched" } else { "absent" });
                        format!("{text:?} <{content}>")
                    };
                    flat.insert(path, texts_of(value).map(named).collect::<Vec<_>>().join(", "));
                }
                other => {
                    flat.insert(path, shown(other));
                }
            }
        }
    }
}

/// The text with the octets of every secret in it replaced by asterisks, for drawing: places stay the same.
pub fn masked(text: &str) -> String {
    let mut octets = text.as_bytes().to_vec();
    for span in inline_secrets(text).into_iter().chain(lines_with_secrets(text)) {
        for octet in octets.get_mut(span).into_iter().flatten() {
            if !matches!(octet, b'\n' | b'"' | b'\'') {
                *octet = b'*';
            }
        }
    }
    // A whole character was replaced, octet by octet, or none of it.
    String::from_utf8_lossy(&octets).into_owned()
}

impl fmt::Debug for GatewaySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GatewaySource({} octets of text, {} files)", self.toml.len(), self.files.len())
    }
}

/// `3f9ac01d22b4`: the same for the same octets under the same key.
fn fingerprint(key: &Secret, octets: &[u8]) -> String {
    let digest = Prf::HmacSha256.prf(key.as_bytes(), &[b"pontoon fingerprint", octets]);
    digest.as_bytes().iter().take(6).map(|octet| format!("{octet:02x}")).collect()
}

/// The text of a configuration file.
pub fn read_text(path: &Path) -> Result<String, Fault> {
    let fault = |why: String| Fault::usage(format!("cannot read {}", path.display())).why(why);
    let octets = read_bounded(path, TEXT_LEN_MAX).map_err(fault)?;
    String::from_utf8(octets).map_err(|error| {
        let line =
            error.as_bytes()[..error.utf8_error().valid_up_to()].iter().filter(|c| **c == b'\n').count() + 1;
        fault(format!("line {line} is not UTF-8"))
    })
}

fn read_named(
    path: &Path,
    span: &Range<usize>,
    (secret, len_max): (bool, usize),
    diagnostics: &mut Vec<Diagnostic>,
) -> Result<Secret, Diagnostic> {
    let octets = read_bounded(path, len_max).map_err(|why| {
        Diagnostic::error(Code::File, span.clone(), format!("cannot read {}: {why}", path.display()))
    })?;
    let octets = Secret::from(octets);
    if secret
        && let Ok(about) = fs::metadata(path)
        && about.permissions().mode() & 0o077 != 0
    {
        diagnostics.push(
            Diagnostic::warning(
                Code::Secret,
                span.clone(),
                format!("{} may be read by others", path.display()),
            )
            .help(format!("chmod 0600 {}", path.display())),
        );
    }
    Ok(octets)
}

/// A regular file of at most `limit` octets.
pub fn read_bounded(path: &Path, limit: usize) -> Result<Vec<u8>, String> {
    let file = fs::File::open(path).map_err(|error| reason(&error))?;
    let about = file.metadata().map_err(|error| reason(&error))?;
    if about.is_dir() {
        return Err("it is a directory".to_owned());
    }
    let mut octets = Vec::with_capacity(usize::try_from(about.len()).unwrap_or(0).min(limit) + 1);
    file.take(limit as u64 + 1).read_to_end(&mut octets).map_err(|error| reason(&error))?;
    if octets.len() > limit {
        return Err(format!("it has more than {limit} octets"));
    }
    Ok(octets)
}

/// Without "(os error 2)".
fn reason(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::NotFound => "there is no such file".to_owned(),
        std::io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    }
}

/// A file that the text names, and where.
struct Named {
    file: String,
    span: Range<usize>,
    /// Nobody else should be able to read it.
    secret: bool,
    len_max: usize,
}

fn files_named(text: &str) -> Vec<Named> {
    let mut found = Vec::new();
    for section in ["authorities", "connections"].iter().chain(&SECRET_SECTIONS) {
        walk(text, section, &mut |key, value| {
            if !FILE_KEYS.contains(&key) {
                return;
            }
            let secret = SECRET_SECTIONS.contains(section) || key == "key";
            let len_max = if key == CRL { CRL_LEN_MAX } else { FILE_LEN_MAX };
            for (name, within) in texts_of(value.get_ref()).filter(|(name, _)| key != CRL || !is_url(name)) {
                let span = within.unwrap_or(value.span());
                found.push(Named { file: name.to_owned(), span, secret, len_max });
            }
        });
    }
    // A certificate may share a file with its key: then the file is a secret.
    found.sort_by_key(|named| !named.secret);
    found
}

/// A text, or each of a list with its place.
fn texts_of<'v>(value: &'v DeValue<'_>) -> impl Iterator<Item = (&'v str, Option<Range<usize>>)> {
    let (alone, list) = match value {
        DeValue::String(text) => (Some((text.as_ref(), None)), None),
        DeValue::Array(items) => (None, Some(items.iter())),
        _ => (None, None),
    };
    let text = |item: &'v Spanned<DeValue<'_>>| Some((item.get_ref().as_str()?, Some(item.span())));
    alone.into_iter().chain(list.into_iter().flatten().filter_map(text))
}

/// Where secrets are written into the text, in its order.
fn inline_secrets(text: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    for section in SECRET_SECTIONS {
        walk(text, section, &mut |key, value| {
            if SECRET_KEYS.contains(&key) && value.get_ref().is_str() {
                found.push(value.span());
            }
        });
    }
    found.sort_by_key(|span| span.start);
    found
}

/// What follows `psk =` on a line and is no table: where the grammar is broken, nothing else tells a secret.
fn lines_with_secrets(text: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut start = 0;
    for line in text.split_inclusive('\n') {
        for key in SECRET_KEYS {
            for (at, _) in line.match_indices(key) {
                let behind = line[at + key.len()..].trim_start_matches(['"', '\'', ' ', '\t']);
                let Some(value) = behind.strip_prefix('=').map(str::trim_start) else { continue };
                if value.starts_with(['"', '\'']) {
                    found.push(start + line.len() - value.len()..start + line.len());
                }
            }
        }
        start += line.len();
    }
    found
}

/// Visits every key below a section of the text.
fn walk(text: &str, section: &str, visit: &mut dyn FnMut(&str, &Spanned<DeValue<'_>>)) {
    fn below(table: &DeTable<'_>, visit: &mut dyn FnMut(&str, &Spanned<DeValue<'_>>)) {
        for (key, value) in table.iter() {
            visit(key.get_ref(), value);
            if let DeValue::Table(inner) = value.get_ref() {
                below(inner, visit);
            }
        }
    }
    let (table, _) = DeTable::parse_recoverable(text);
    if let Some(DeValue::Table(section)) = table.get_ref().get(section).map(Spanned::get_ref) {
        below(section, visit);
    }
}

fn shown(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => format!("{text:?}"),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(date) => date.to_string(),
        DeValue::Array(items) => {
            let items: Vec<String> = items.iter().map(|item| shown(item.get_ref())).collect();
            format!("[{}]", items.join(", "))
        }
        DeValue::Table(_) => "{}".to_owned(),
    }
}

/// The name of the entry that marks a revision as one that rejects RADIUS restrictions. It is stored in the log: never change it.
pub const RESTRICTIONS_MARKER: &str = "pontoon:reject-radius-restrictions";

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"version = 1
[connections.a]
local = { id = "gw", auth = "psk" }
remote = { id = "x", auth = "psk" }
dpd = "30s"
[connections.a.children.net]
local_ts = ["10.0.0.0/8"]
remote_ts = ["10.1.0.0/16"]
[secrets.x]
ids = ["x"]
psk = "hunter2 and hunter3"     # a comment
[secrets.y]
ids = ["y"]
psk = { file = "y.psk" }
"#;

    fn key() -> Secret {
        Secret::from_slice(b"key")
    }

    #[test]
    fn a_file_is_read_with_what_it_names_and_modes_are_looked_at() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gateway.toml");
        fs::write(&path, TEXT).unwrap();
        let loaded = GatewaySource::load(&path).unwrap();
        let texts: Vec<_> =
            loaded.report.diagnostics.iter().map(|d| (d.code, d.level, d.span.start)).collect();
        assert_eq!(texts.len(), 2, "{texts:?}");
        assert!(loaded.gateway.is_none());
        assert!(loaded.report.diagnostics[1].text.ends_with("y.psk: there is no such file"));

        let psk = dir.path().join("y.psk");
        fs::write(&psk, "another secret of a good length\n").unwrap();
        fs::set_permissions(&psk, fs::Permissions::from_mode(0o644)).unwrap();
        let loaded = GatewaySource::load(&path).unwrap();
        assert_eq!(loaded.report.summary(), "2 warnings");
        assert!(loaded.report.diagnostics[1].text.ends_with("y.psk may be read by others"));
        assert!(loaded.gateway.is_some());

        fs::set_permissions(&psk, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(GatewaySource::load(&path).unwrap().report.summary(), "1 warning");
    }

    #[test]
    fn what_cannot_be_read_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gateway.toml");
        let why = |path: &Path| GatewaySource::load(path).unwrap_err().why.unwrap();
        assert_eq!(why(&path), "there is no such file");
        assert_eq!(why(dir.path()), "it is a directory");
        fs::write(&path, b"a = 1\nb = \"\xff\"\n").unwrap();
        assert_eq!(why(&path), "line 2 is not UTF-8");
        fs::write(&path, vec![b'#'; TEXT_LEN_MAX + 1]).unwrap();
        assert!(why(&path).contains("more than"));
    }

    #[test]
    fn no_drawing_and_no_redacted_text_shows_a_secret() {
        let source = GatewaySource { toml: TEXT.to_owned(), files: BTreeMap::new() };
        let shown = source.redacted(&key());
        assert!(
            !shown.contains("hunter") && shown.contains("psk = \"<secret ") && shown.contains("# a comment")
        );
        assert!(shown.starts_with("version = 1\n") && shown.ends_with("psk = { file = \"y.psk\" }\n"));
        for text in [
            TEXT.to_owned(),
            "[secrets.x]\npsk = \"hunter2".to_owned(),
            "[secrets.x]\npsk = 'hunter2\nids=[".to_owned(),
            "[secrets.x]\npsk = \"\"\"\nhunter2\nhunter3\"\"\"\n".to_owned(),
            "secrets = { x = { psk = \"hunter2\" } }".to_owned(),
            "[secrets.x]\n\"psk\" = \"hünter2hunter\" = 4".to_owned(),
            "psk=\"hunter2\"".to_owned(),
            "[radius.x]\nsecret = \"hunter2\"\naccounting = true\n".to_owned(),
        ] {
            let masked = masked(&text);
            assert!(!masked.contains("hunter"), "{masked}");
            assert_eq!(masked.len(), text.len());
        }
    }

    #[test]
    fn lists_are_files_or_addresses() {
        let toml = "[authorities.a]\ncrl = [\"a.crl\", \"http://pki/a.crl\", \"b.crl\"]\n[authorities.b]\ncrl = \"http://pki/b\"\n";
        let named: Vec<(String, Range<usize>)> =
            files_named(toml).into_iter().map(|named| (named.file, named.span)).collect();
        assert_eq!(named, [("a.crl".to_owned(), 23..30), ("b.crl".to_owned(), 52..59)]);
        let with = |octets: &[u8]| GatewaySource {
            toml: toml.to_owned(),
            files: [("b.crl".to_owned(), Secret::from_slice(octets))].into(),
        };
        let changes = with(b"1").diff(&with(b"2"), &key());
        assert_eq!(changes.len(), 1, "the file has changed, not its name: {changes:?}");
        let shown = changes[0].new.as_deref().unwrap();
        assert!(
            shown.starts_with("\"a.crl\" <absent>, \"http://pki/a.crl\" <fetched>, \"b.crl\" <"),
            "{shown}"
        );
    }

    #[test]
    fn a_diff_tells_keys_and_fingerprints() {
        let with = |toml: String, psk: &str| GatewaySource {
            toml,
            files: [("y.psk".to_owned(), Secret::from_slice(psk.as_bytes()))].into(),
        };
        let old = with(TEXT.to_owned(), "one");
        assert_eq!(old.diff(&with(format!("# only a comment\n{TEXT}"), "one"), &key()), []);
        let newer = TEXT
            .replace("30s", "60s")
            .replace("hunter2", "hunter4")
            .replace("remote_ts", "replay = \"bounded\"\nremote_ts");
        let changes = old.diff(&with(newer, "two"), &key());
        let keys: Vec<_> = changes.iter().map(|change| change.key.as_str()).collect();
        assert_eq!(
            keys,
            ["connections.a.children.net.replay", "connections.a.dpd", "secrets.x.psk", "secrets.y.psk.file"]
        );
        assert_eq!(
            (changes[1].old.as_deref(), changes[1].new.as_deref()),
            (Some("\"30s\""), Some("\"60s\""))
        );
        assert_eq!(changes[0].old, None);
        let all = format!("{changes:?}");
        assert!(!all.contains("hunter") && !all.contains("\"one\""));
        assert_ne!(changes[3].old, changes[3].new);
        assert_ne!(fingerprint(&key(), b"a"), fingerprint(&Secret::from_slice(b"other"), b"a"));
    }
}
