//! The gateway configuration in its replicated form: the text and the contents of every file that it references.
//!
//! Both may contain secrets, so `Debug` prints neither, and anything that leaves the daemon is redacted here first. A
//! secret is shown as a keyed fingerprint, which reveals whether two secrets are equal but does not help to guess them.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::IpAddr;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fmt, fs};

use crypto::Secret;
use crypto::prf::Prf;
use ipsec::policy::{Dialect, Gateway};
use node_api as api;
use node_api::error::UserError;
use node_io::clock::{Clock, SystemClock};
use toml_parser::lexer::TokenKind;

use super::gateway_toml::{Context, compile, validate};
use super::{ipsec_conf, limits, swanctl};
use crate::diagnostic::{Code, Diagnostic, Level, Report};
use crate::model::Table;
use crate::notes::Notes;
use crate::redaction::NOT_A_FILE;
use crate::url::is_url;

/// Maximum size of a configuration text in bytes. `limits` has the limits of a whole configuration.
pub const TEXT_LEN_MAX: usize = raft_state::limits::LARGE_LEN_MAX;
/// Maximum size of a referenced file in bytes.
pub const FILE_LEN_MAX: usize = 64 << 10;
/// Maximum size in bytes of a CRL file, which is replicated through the log. Larger CRLs must be fetched by URL.
pub const CRL_LEN_MAX: usize = 1 << 20;

/// Keys whose inline string value is a secret.
pub(super) const SECRET_KEYS: [&str; 6] = ["psk", "ppk", "eap", "ntlm", "secret", "passphrase"];

/// Sections in which referenced files and `SECRET_KEYS` values are secrets.
const SECRET_SECTIONS: [&str; 2] = ["secrets", "radius"];

/// Keys whose value is a file name or a list of file names.
pub(super) const FILE_KEYS: [&str; 5] = ["key", "file", "cert", "pubkey", CRL];
const CRL: &str = "crl";

#[derive(Clone, Default, PartialEq, Eq)]
pub struct GatewaySource {
    /// The text of `gateway.toml` as it was applied.
    pub toml: String,
    /// File contents, keyed by the name used in the text, regardless of the directory that they were read from.
    pub files: BTreeMap<String, Secret>,
}

/// A source read from disk, with its diagnostics.
#[derive(Debug)]
pub struct Loaded {
    pub source: GatewaySource,
    pub report: Report,
    /// `None` if there is an error.
    pub gateway: Option<Gateway>,
}

impl Loaded {
    /// If expired certificates of the gateway are the only errors and `is_harmless` agrees, makes them warnings.
    pub fn excuse_expiry(&mut self, is_harmless: impl FnOnce(&GatewaySource) -> bool) {
        let is_expiry =
            |it: &Diagnostic| it.code == Code::Expired && it.text.contains(crate::expiry::EXPIRED);
        let mut errors = self.report.diagnostics.iter().filter(|it| it.is_error());
        if self.report.has_errors() && errors.all(is_expiry) && is_harmless(&self.source) {
            self.gateway = compile(&self.source, 0).ok();
            self.report.diagnostics.iter_mut().for_each(|it| it.level = Level::Warning);
        }
    }
}

impl GatewaySource {
    /// Reads and validates a file and the files that it references, relative to it. Fails only if the main file cannot
    /// be read.
    pub fn load(path: &Path) -> Result<Loaded, UserError> {
        GatewaySource::load_as(path, Dialect::LATEST)
    }

    /// Like `load`, for a cluster that stores revisions of `dialect`.
    pub fn load_as(path: &Path, dialect: Dialect) -> Result<Loaded, UserError> {
        GatewaySource::load_for(path, dialect, Default::default)
    }

    /// Like `load_as`. `service_addresses` is called for strongSwan's files, which may name the gateway's address.
    /// It returns all service addresses, and the outside ones.
    pub fn load_for(
        path: &Path,
        dialect: Dialect,
        service_addresses: impl FnOnce() -> (Vec<IpAddr>, Vec<IpAddr>),
    ) -> Result<Loaded, UserError> {
        let text = read_text(path)?;
        if ipsec_conf::is_ipsec_conf(path, &text) {
            let (all, outside) = service_addresses();
            return Ok(ipsec_conf::load(path, &text, dialect, all, &outside));
        }
        if swanctl::is_swanctl(&text) {
            let (_, outside) = service_addresses();
            return Ok(swanctl::load(path, text, dialect, &outside));
        }
        let (model, notes) = Table::parse(&text);
        let shown = masked(&text, &model);
        let mut source = GatewaySource { toml: text.clone(), files: BTreeMap::new() }.with_dialect(dialect);
        let (gateway, diagnostics) = source.check(&model, notes, path.parent().unwrap_or(Path::new("")));
        let report = Report::new(path.display().to_string(), shown, diagnostics);
        Ok(Loaded { source, report, gateway })
    }

    /// Returns the size of the text and of the files with their names, in bytes.
    pub fn size(&self) -> usize {
        self.toml.len() + self.files.iter().map(|(name, bytes)| name.len() + bytes.len()).sum::<usize>()
    }

    pub fn dialect(&self) -> Dialect {
        let marked = DIALECT_MARKERS.into_iter().rfind(|(_, marker)| self.files.contains_key(*marker));
        marked.map_or(Dialect::V1, |(dialect, _)| dialect)
    }

    #[must_use]
    pub fn with_dialect(mut self, dialect: Dialect) -> GatewaySource {
        for (marked, marker) in DIALECT_MARKERS {
            // The CLI of 0.4.0 knows no later marker, and would read the revision as one of the first dialect.
            if marked == dialect || (Dialect::V5..dialect).contains(&marked) {
                self.files.insert(marker.to_owned(), Secret::from_slice(b"1"));
            } else {
                self.files.remove(marker);
            }
        }
        self
    }

    /// Iterates over the files that the text references, without the entries that only mark the revision.
    pub fn named_files(&self) -> impl Iterator<Item = (&String, &Secret)> {
        self.files.iter().filter(|(name, _)| !is_marker(name))
    }

    /// Reads the referenced files that are not loaded yet, relative to `base`, and validates the whole source.
    pub fn complete(&mut self, base: &Path) -> (Option<Gateway>, Vec<Diagnostic>) {
        let text = self.toml.clone();
        let (model, notes) = Table::parse(&text);
        self.check(&model, notes, base)
    }

    /// Like `complete`, for the `model` that a reader has produced together with this source.
    pub(crate) fn check(
        &mut self,
        model: &Table<'_>,
        notes: Notes,
        base: &Path,
    ) -> (Option<Gateway>, Vec<Diagnostic>) {
        let mut context = Context::default();
        let (references, mut size) = (referenced_files(model), self.size());
        for reference in &references {
            if self.files.contains_key(reference.file) || size > TEXT_LEN_MAX {
                continue;
            }
            if let Some(bytes) = reference.read(base, &notes) {
                size += reference.file.len() + bytes.len();
                self.files.insert(reference.file.to_owned(), bytes);
            } else {
                context.unreadable.insert(reference.file);
            }
        }
        if self.dialect() >= Dialect::V2 {
            context.unreadable.extend(super::containers::convert(&mut self.files, references, &notes));
        }
        let exceeded = limits::exceeded(self);
        if !exceeded.is_empty() {
            return (None, exceeded);
        }
        context.now_s = i64::try_from(SystemClock.utc().0 / 1_000).ok();
        validate(self, model, notes, context)
    }

    /// Returns the text with every inline secret replaced by its fingerprint, and without the comments, which may hold earlier ones.
    pub fn redacted(&self, key: &Secret) -> String {
        let model = Table::parse(&self.toml).0;
        let hide = |span: Range<usize>, quote: &str| {
            let secret = self.toml.get(span.clone()).unwrap_or_default();
            (span, format!("{quote}<secret {}>{quote}", fingerprint(key, secret.as_bytes())))
        };
        let mut hidden = Vec::from_iter(inline_secrets(&model).into_iter().map(|span| hide(span, "\"")));
        hidden.extend(url_queries(&self.toml).map(|span| hide(span, "")));
        hidden.extend(comments(&self.toml).map(|span| (span, "# <comment>".to_owned())));
        hidden.sort_by_key(|(span, _)| span.start);
        let mut text = String::new();
        let mut end = 0;
        for (span, shown) in hidden {
            let Some(before) = self.toml.get(end..span.start) else { continue };
            text.push_str(before);
            text.push_str(&shown);
            end = span.end;
        }
        text.push_str(self.toml.get(end..).unwrap_or_default());
        text
    }

    pub fn files_shown(&self, key: &Secret) -> Vec<api::FileShown> {
        self.named_files()
            .map(|(name, bytes)| api::FileShown {
                name: name.clone(),
                octets: bytes.len(),
                fingerprint: fingerprint(key, bytes.as_bytes()),
            })
            .collect()
    }
}

/// Replaces the bytes of every inline secret with asterisks, preserving offsets, for rendering diagnostics.
fn masked(text: &str, model: &Table<'_>) -> String {
    let mut bytes = text.as_bytes().to_vec();
    for span in inline_secrets(model).into_iter().chain(lines_with_secrets(text)) {
        for byte in bytes.get_mut(span).into_iter().flatten() {
            if !matches!(byte, b'\n' | b'"' | b'\'') {
                *byte = b'*';
            }
        }
    }
    // Characters are replaced completely or not at all, so the result is valid UTF-8.
    String::from_utf8_lossy(&bytes).into_owned()
}

impl fmt::Debug for GatewaySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GatewaySource({} bytes of text, {} files)", self.toml.len(), self.files.len())
    }
}

/// Returns a keyed fingerprint such as `3f9ac01d22b4`.
pub(super) fn fingerprint(key: &Secret, bytes: &[u8]) -> String {
    let digest = Prf::HmacSha256.prf(key.as_bytes(), &[b"pontoon fingerprint", bytes]);
    hex::encode(&digest.as_bytes()[..6])
}

/// Returns the locations of the comments in TOML text, which need not be valid.
fn comments(text: &str) -> impl Iterator<Item = Range<usize>> {
    let tokens = toml_parser::Source::new(text).lex();
    tokens.filter(|it| it.kind() == TokenKind::Comment).map(|it| it.span().start()..it.span().end())
}

/// Returns the locations of the queries of HTTP URLs in TOML text. They can hold a token.
fn url_queries(text: &str) -> impl Iterator<Item = Range<usize>> {
    let strings = toml_parser::Source::new(text).lex().filter(|it| it.kind() != TokenKind::Comment);
    strings.filter_map(|token| {
        let span = token.span().start()..token.span().end();
        let url = text.get(span.clone())?.trim_end_matches(['"', '\'']);
        let (scheme, _) = url.split_once("://")?;
        let start = url.find('?').filter(|_| scheme.to_ascii_lowercase().contains("http"))? + 1;
        Some(span.start + start..span.start + url.len())
    })
}

/// Reads a configuration file as UTF-8. Its comments may be in another encoding.
pub fn read_text(path: &Path) -> Result<String, UserError> {
    let read_error = |why: String| UserError::usage(format!("cannot read {}", path.display())).why(why);
    let bytes = read_bounded(path, TEXT_LEN_MAX).map_err(read_error)?;
    let text = String::from_utf8(bytes).or_else(|error| {
        let decoded = crate::files::decode(error.as_bytes());
        // The readers of strongSwan's files report invalid bytes themselves.
        if swanctl::is_swanctl(&decoded) || ipsec_conf::is_ipsec_conf(path, &decoded) {
            return Ok(decoded);
        }
        let comments: Vec<_> = comments(&decoded).collect();
        let is_in_comment = |at: &usize| {
            comments.get(comments.partition_point(|it| it.end <= *at)).is_some_and(|it| it.contains(at))
        };
        let invalid =
            decoded.match_indices(crate::files::INVALID).map(|(at, _)| at).find(|at| !is_in_comment(at));
        match invalid {
            Some(at) => {
                Err(read_error(format!("line {} is not UTF-8", decoded[..at].matches('\n').count() + 1)))
            }
            None => Ok(decoded),
        }
    })?;
    ipsec_conf::refuse_secrets(path, &text)?;
    Ok(text)
}

/// Reads a regular file of at most `limit` bytes.
pub fn read_bounded(path: &Path, limit: usize) -> Result<Vec<u8>, String> {
    let file = fs::File::open(path).map_err(|error| reason(&error))?;
    let metadata = file.metadata().map_err(|error| reason(&error))?;
    if metadata.is_dir() {
        return Err("it is a directory".to_owned());
    }
    let mut bytes = Vec::with_capacity(usize::try_from(metadata.len()).unwrap_or(0).min(limit) + 1);
    file.take(limit as u64 + 1).read_to_end(&mut bytes).map_err(|error| reason(&error))?;
    if bytes.len() > limit {
        return Err(format!("the file exceeds {limit} bytes"));
    }
    Ok(bytes)
}

/// Formats common I/O errors without the "(os error 2)" suffix.
fn reason(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::NotFound => "no such file".to_owned(),
        std::io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    }
}

/// A referenced file and the location of the reference.
pub(super) struct FileReference<'t> {
    pub file: &'t str,
    pub span: &'t Range<usize>,
    /// True if the file holds certificates or a private key.
    pub is_container: bool,
    pub is_local_key: bool,
    /// True if the file holds the certificate of the gateway or of a peer, and possibly its issuers.
    pub is_chain: bool,
    /// The name of the file with its passphrase.
    pub passphrase: Option<&'t str>,
    /// True if the file should not be readable by other users.
    secret: bool,
    len_max: usize,
}

impl FileReference<'_> {
    fn read(&self, base: &Path, notes: &Notes) -> Option<Secret> {
        let path = base.join(self.file);
        let bytes = read_bounded(&path, self.len_max).map(Secret::from);
        if let Err(why) = &bytes {
            let text = match self.may_be_content() && !path.exists() {
                true => format!("{NOT_A_FILE}: {why}"),
                false => format!("cannot read {}: {why}", path.display()),
            };
            notes.error(Code::File, self.span, text).help("the path is relative to this file");
        } else if self.secret && fs::metadata(&path).is_ok_and(|it| it.permissions().mode() & 0o077 != 0) {
            let text = format!("{} is readable by other users", path.display());
            notes.warning(Code::Secret, self.span, text).help(format!("chmod 0600 {}", path.display()));
        }
        bytes.ok()
    }

    /// Returns whether a secret may have been written in place of the file name.
    fn may_be_content(&self) -> bool {
        let has_extension = Path::new(self.file).extension().is_some_and(|it| (1..=4).contains(&it.len()));
        self.file.contains("-----BEGIN") || self.secret && !has_extension
    }
}

pub(super) fn referenced_files<'t>(model: &'t Table<'_>) -> Vec<FileReference<'t>> {
    let mut found = Vec::new();
    for section in ["authorities", "connections"].into_iter().chain(SECRET_SECTIONS) {
        let Some(table) = model.table(section) else { continue };
        table.walk(&mut |holder, key, value| {
            if !FILE_KEYS.contains(&key) {
                return;
            }
            let place = (section, key);
            for item in value.items() {
                let Some(file) = item.as_str().filter(|name| key != CRL || !is_url(name)) else { continue };
                found.push(FileReference {
                    file,
                    span: &item.span,
                    is_container: matches!(place, (_, "cert" | "key") | ("authorities", "file")),
                    is_local_key: place == ("connections", "key"),
                    is_chain: place == ("connections", "cert"),
                    passphrase: holder.table("passphrase").and_then(|it| it.get("file")?.as_str()),
                    // In a connection, only a passphrase is given as `file`.
                    secret: SECRET_SECTIONS.contains(&section)
                        || matches!(place, (_, "key") | ("connections", "file")),
                    len_max: if key == CRL { CRL_LEN_MAX } else { FILE_LEN_MAX },
                });
            }
        });
    }
    // A certificate may share a file with its key, which makes the file a secret.
    found.sort_by_key(|named| !named.secret);
    found
}

/// Returns the locations of inline secrets, in file order.
fn inline_secrets(model: &Table<'_>) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    for section in SECRET_SECTIONS.iter().filter_map(|name| model.table(name)) {
        section.walk(&mut |_, key, value| {
            if SECRET_KEYS.contains(&key) && value.as_str().is_some() {
                found.push(value.span.clone());
            }
        });
    }
    found.sort_by_key(|span| span.start);
    found
}

/// Finds quoted values after `psk =` and the like by scanning lines, so that secrets are masked despite syntax errors.
fn lines_with_secrets(text: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut start = 0;
    for line in text.split_inclusive('\n') {
        let mut assignments =
            line.match_indices('=').map(|(at, _)| (&line[..at], line[at + 1..].trim_start()));
        let secret = assignments.find(|(before, value)| {
            let key = before.trim_end_matches(['"', '\'', ' ', '\t']);
            SECRET_KEYS.iter().any(|secret| key.ends_with(secret)) && value.starts_with(['"', '\''])
        });
        found.extend(secret.map(|(_, value)| start + line.len() - value.len()..start + line.len()));
        start += line.len();
    }
    found
}

/// The name of the entry that marks a revision as one that rejects RADIUS restrictions. It is stored in the log: never change it.
pub const RESTRICTIONS_MARKER: &str = "pontoon:reject-radius-restrictions";

/// Likewise for a revision that validates certification paths by RFC 5280.
pub(crate) const PATH_RULES_MARKER: &str = "pontoon:rfc-5280-paths";

/// Likewise for the record of the gateway's certificates.
pub const PROVENANCE_MARKER: &str = "pontoon:certificate-record";

/// The names of the entries that mark the dialect of a revision. They are stored in the log: never change them.
const DIALECT_MARKERS: [(Dialect, &str); 5] = [
    (Dialect::V2, "pontoon:dialect-2"),
    (Dialect::V3, "pontoon:dialect-3"),
    (Dialect::V4, "pontoon:dialect-4"),
    (Dialect::V5, "pontoon:dialect-5"),
    (Dialect::V6, "pontoon:dialect-6"),
];

fn is_marker(name: &str) -> bool {
    [RESTRICTIONS_MARKER, PATH_RULES_MARKER, PROVENANCE_MARKER].contains(&name)
        || DIALECT_MARKERS.iter().any(|(_, marker)| *marker == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway_toml::tests::certificates::source;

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
    fn load_reads_referenced_files_and_checks_modes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gateway.toml");
        fs::write(&path, TEXT).unwrap();
        let loaded = GatewaySource::load(&path).unwrap();
        let texts: Vec<_> =
            loaded.report.diagnostics.iter().map(|d| (d.code, d.level, d.span.start)).collect();
        assert_eq!(texts.len(), 2, "{texts:?}");
        assert!(loaded.gateway.is_none());
        assert!(loaded.report.diagnostics[1].text.ends_with("y.psk: no such file"));

        let psk = dir.path().join("y.psk");
        fs::write(&psk, "another secret of a good length\n").unwrap();
        fs::set_permissions(&psk, fs::Permissions::from_mode(0o644)).unwrap();
        let loaded = GatewaySource::load(&path).unwrap();
        assert_eq!(loaded.report.summary(), "2 warnings");
        assert!(loaded.report.diagnostics[1].text.ends_with("y.psk is readable by other users"));
        assert!(loaded.gateway.is_some());

        fs::set_permissions(&psk, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(GatewaySource::load(&path).unwrap().report.summary(), "1 warning");
    }

    #[test]
    fn stored_marker_gives_the_dialect() {
        assert_eq!(Dialect::of_cluster_version(raft_state::LATEST_VERSION), Dialect::LATEST);
        let mut source = GatewaySource::default();
        for (version, stored) in [
            (6, &["pontoon:dialect-5", "pontoon:dialect-6"][..]),
            (4, &["pontoon:dialect-4"]),
            (3, &["pontoon:dialect-3"]),
            (2, &["pontoon:dialect-2"]),
            (1, &[]),
        ] {
            let dialect = Dialect::of_cluster_version(version);
            source = source.with_dialect(dialect);
            assert_eq!(source.files.keys().map(String::as_str).collect::<Vec<_>>(), stored);
            assert_eq!((source.dialect(), source.named_files().count()), (dialect, 0));
        }
    }

    #[test]
    fn load_fails_for_unreadable_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gateway.toml");
        let why = |path: &Path| GatewaySource::load(path).unwrap_err().why.unwrap();
        assert_eq!(why(&path), "no such file");
        assert_eq!(why(dir.path()), "it is a directory");
        fs::write(&path, b"a = 1 # B\xfcro\n").unwrap();
        assert_eq!(read_text(&path).unwrap(), "a = 1 # B\u{fffd}ro\n");
        fs::write(&path, b"a = 1 # \xff\nb = \"#\xff\"\n").unwrap();
        assert_eq!(why(&path), "line 2 is not UTF-8");
        fs::write(&path, vec![b'#'; TEXT_LEN_MAX + 1]).unwrap();
        assert!(why(&path).contains("exceeds"));
    }

    #[test]
    fn redacted_text_hides_the_query_of_a_url() {
        let toml = "[authorities.a]\ncrl = ['https://ca/a.crl?sig=TOKEN', \"ldap://ca/cn=a?certificateRevocationList\"]";
        let source = GatewaySource { toml: toml.to_owned(), ..GatewaySource::default() };
        let shown = source.redacted(&Secret::from_slice(b"key"));
        assert!(shown.contains("'https://ca/a.crl?<secret ") && !shown.contains("TOKEN"), "{shown}");
        assert!(shown.ends_with(">', \"ldap://ca/cn=a?certificateRevocationList\"]"), "{shown}");
    }

    #[test]
    fn masked_and_redacted_text_hide_secrets() {
        let source = GatewaySource { toml: TEXT.to_owned(), files: BTreeMap::new() };
        let shown = source.redacted(&key());
        assert!(
            !shown.contains("hunter") && shown.contains("psk = \"<secret ") && !shown.contains("a comment")
        );
        assert!(shown.starts_with("version = 1\n") && shown.ends_with("psk = { file = \"y.psk\" }\n"));
        let toml = "# psk = 'hunter1'\nid = \"a#b\" # was hunter2\nx = '''\n# text\n'''\n".to_owned();
        assert_eq!(
            GatewaySource { toml, files: BTreeMap::new() }.redacted(&key()),
            "# <comment>\nid = \"a#b\" # <comment>\nx = '''\n# text\n'''\n"
        );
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
            let masked = masked(&text, &Table::parse(&text).0);
            assert!(!masked.contains("hunter"), "{masked}");
            assert_eq!(masked.len(), text.len());
        }
    }

    #[test]
    fn crl_entries_are_files_or_urls() {
        let toml = "[authorities.a]\ncrl = [\"a.crl\", \"http://pki/a.crl\", \"b.crl\"]\n[authorities.b]\ncrl = \"http://pki/b\"\n";
        let (model, _) = Table::parse(toml);
        let named: Vec<_> = referenced_files(&model).iter().map(|it| (it.file, it.span.clone())).collect();
        assert_eq!(named, [("a.crl", 23..30), ("b.crl", 52..59)]);
        let with = |content| source(toml, &[("b.crl", content)]);
        let changes = with("1").diff(&with("2"), &key());
        assert_eq!(changes.len(), 1, "a change of file contents is detected: {changes:?}");
        let shown = changes[0].new.as_deref().unwrap();
        assert!(
            shown.starts_with("\"a.crl\" <absent>, \"http://pki/a.crl\" <fetched>, \"b.crl\" <"),
            "{shown}"
        );
    }

    #[test]
    fn diff_reports_keys_and_fingerprints() {
        let with = |toml: String, psk| source(&toml, &[("y.psk", psk)]);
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
