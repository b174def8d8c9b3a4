//! Converts the certificate and key files of a source to unencrypted PEM when they are read from disk, so that no node
//! has to derive a key from a passphrase.

use std::collections::BTreeMap;
use std::ops::Range;

use crypto::Secret;
use crypto::container::{self, ContainerError, Contents};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::diagnostic::{Code, Diagnostic};
use super::source::GatewaySource;

type Value<'i> = Spanned<DeValue<'i>>;

/// A reference to a file with certificates or a key.
struct Reference<'v> {
    file: &'v str,
    span: Range<usize>,
    is_key: bool,
    /// The name of the file with its passphrase.
    passphrase: Option<&'v str>,
}

/// Replaces each referenced file that is binary or holds an encrypted key. Returns the errors.
pub fn convert(source: &mut GatewaySource) -> Vec<Diagnostic> {
    let GatewaySource { toml, files } = source;
    let is_encoded = |file: &Secret, is_key: bool| {
        container::is_binary(file.as_bytes()) || is_key && container::has_encrypted_key(file.as_bytes())
    };
    if !files.values().any(|file| is_encoded(file, true)) {
        return Vec::new();
    }
    let (root, _) = DeTable::parse_recoverable(toml);
    let mut references = references(root.get_ref());
    // A file may have several references, of which only one gives the passphrase.
    references.sort_by_key(|it| it.passphrase.is_none());
    let (mut failed, mut errors) = (BTreeMap::new(), Vec::new());
    for Reference { file, span, is_key, passphrase } in references {
        let Some(bytes) = files.get(file).filter(|bytes| is_encoded(bytes, is_key)) else { continue };
        let passphrase = passphrase.and_then(|name| files.get(name)).map(|it| first_line(it.as_bytes()));
        match failed.get(file).cloned().map_or_else(|| Contents::open(bytes.as_bytes(), passphrase), Err) {
            Ok(contents) => drop(files.insert(file.to_owned(), contents.to_pem())),
            Err(why) => {
                let error = Diagnostic::error(Code::File, span, why.to_string());
                errors.push(match why {
                    ContainerError::PassphraseMissing => {
                        error.help("in local, add  passphrase = { file = \"gw.pass\" }")
                    }
                    _ => error,
                });
                failed.insert(file, why);
            }
        }
    }
    errors
}

fn references<'v, 'i>(root: &'v DeTable<'i>) -> Vec<Reference<'v>> {
    let tables = |section: &str| {
        let named = root.get(section).and_then(|it| it.get_ref().as_table());
        named.into_iter().flat_map(|named| named.values())
    };
    let mut all = Vec::new();
    let mut add = |value: Option<&'v Value<'i>>, is_key: bool, passphrase: Option<&'v str>| {
        let Some(value) = value else { return };
        let items = value.get_ref().as_array().map_or(std::slice::from_ref(value), |list| &list[..]);
        let reference = |item: &'v Value<'i>| {
            Some(Reference { file: item.get_ref().as_str()?, span: item.span(), is_key, passphrase })
        };
        all.extend(items.iter().filter_map(reference));
    };
    for authority in tables("authorities") {
        add(below(authority, &["file"]), false, None);
        add(below(authority, &["ocsp", "cert"]), false, None);
        // An authority has no passphrase, so its key is converted only if it is binary.
        add(below(authority, &["key"]), false, None);
    }
    for connection in tables("connections") {
        let passphrase =
            below(connection, &["local", "passphrase", "file"]).and_then(|it| it.get_ref().as_str());
        add(below(connection, &["local", "key"]), true, passphrase);
        add(below(connection, &["local", "cert"]), false, passphrase);
        add(below(connection, &["remote", "cert"]), false, None);
    }
    all
}

fn below<'v, 'i>(value: &'v Value<'i>, path: &[&str]) -> Option<&'v Value<'i>> {
    path.iter().try_fold(value, |value, key| value.get_ref().as_table()?.get(*key))
}

/// Returns the passphrase in a file: as in OpenSSL, the first line. A byte order mark is not part of it.
pub fn first_line(file: &[u8]) -> &[u8] {
    let text = file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file);
    text.split(|byte| matches!(byte, b'\r' | b'\n')).next().unwrap_or_default()
}
