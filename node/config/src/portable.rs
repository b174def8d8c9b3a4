//! The form of a source that can be written to one directory, for `config import` and `config export`.
//!
//! A source names its files as its author did, so a name may be absolute or lead through `..`. Such files move to
//! `files/`, and the text is rewritten to match. So do hidden files, which could be `.ssh/authorized_keys` in a home
//! directory. All other text stays as it is.

use std::collections::{BTreeMap, BTreeSet};

use super::source::{GatewaySource, referenced_files};
use crate::model::Table;
use crate::{ipsec_conf, swanctl};

/// The name of the main file in the directory.
pub const MAIN_FILE: &str = "gateway.toml";
/// Bytes of one part of a path, as Linux file systems allow.
const PART_LEN_MAX: usize = 255;
/// Characters of the original name that a moved file keeps.
const MOVED_NAME_LEN_MAX: usize = 100;

impl GatewaySource {
    /// Returns the source with every file below the directory of `MAIN_FILE`, or `None` if that is already so.
    pub fn relocated(&self) -> Option<GatewaySource> {
        let moved = self.moved_names();
        if moved.is_empty() {
            return None;
        }
        let (model, _) = Table::parse(&self.toml);
        let mut references = referenced_files(&model);
        references.sort_by_key(|reference| reference.span.start);
        let (mut toml, mut end) = (String::new(), 0);
        for reference in references {
            let before = self.toml.get(end..reference.span.start);
            if let Some((before, name)) = before.zip(moved.get(reference.file)) {
                toml.extend([before, "\"", name.as_str(), "\""]);
                end = reference.span.end;
            }
        }
        toml.push_str(self.toml.get(end..).unwrap_or_default());
        let mut relocated = self.clone();
        relocated.toml = toml;
        for (old, new) in moved {
            if let Some(content) = relocated.files.remove(old) {
                relocated.files.insert(new, content);
            }
        }
        Some(relocated)
    }

    /// Returns whether loading this source reads no file but its own, also once it is relocated.
    pub fn is_self_contained(&self) -> bool {
        let has_its_files = |source: &GatewaySource| {
            let text = &source.toml;
            let (model, notes) = Table::parse(text);
            // strongSwan's formats name files in other ways.
            let is_toml = !notes.has_errors()
                && !swanctl::is_swanctl(text)
                && !ipsec_conf::is_ipsec_conf(MAIN_FILE.as_ref(), text);
            is_toml && referenced_files(&model).iter().all(|it| source.files.contains_key(it.file))
        };
        has_its_files(self) && self.relocated().as_ref().is_none_or(has_its_files)
    }

    /// Returns the new name of each file that has to move.
    fn moved_names(&self) -> BTreeMap<&str, String> {
        let names: BTreeSet<&str> = self.named_files().map(|(name, _)| name.as_str()).collect();
        let is_file = |name: &str| name == MAIN_FILE || names.contains(name);
        let stays = |name: &str| {
            let is_plain = |part: &str| {
                !part.is_empty()
                    && !part.starts_with('.')
                    && part.len() <= PART_LEN_MAX
                    && !part.contains(char::is_control)
            };
            let below_a_file = name.match_indices('/').any(|(at, _)| is_file(&name[..at]));
            name != MAIN_FILE && name.split('/').all(is_plain) && !below_a_file
        };
        let top_level: BTreeSet<&str> = names.iter().filter_map(|name| name.split('/').next()).collect();
        let mut folder = "files".to_owned();
        while top_level.contains(folder.as_str()) {
            folder.push('_');
        }
        let mut taken = BTreeSet::new();
        let mut moved = BTreeMap::new();
        for (index, &name) in names.iter().filter(|name| !stays(name)).enumerate() {
            let last = name.rsplit('/').next().unwrap_or_default().trim_start_matches('.');
            let safe = |c: char| if c.is_ascii_alphanumeric() || "._-@".contains(c) { c } else { '_' };
            let mut short: String = last.chars().take(MOVED_NAME_LEN_MAX).map(safe).collect();
            // `safe` never leaves a plus sign, so this name is free.
            if short.is_empty() || !taken.insert(short.clone()) {
                short = format!("{index}+{short}");
            }
            moved.insert(name, format!("{folder}/{short}"));
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use crypto::Secret;

    use super::*;

    fn source(names: &[&str]) -> GatewaySource {
        let table =
            |(n, name): (usize, &&str)| format!("[secrets.s{n}]\npsk = {{ file = '{name}' }} # kept\n");
        GatewaySource {
            toml: names.iter().enumerate().map(table).collect(),
            files: names.iter().map(|name| (name.to_string(), Secret::from_slice(name.as_bytes()))).collect(),
        }
    }

    #[test]
    fn files_outside_the_directory_move_without_a_change() {
        assert!(source(&["a.psk", "x509/gw.pem"]).relocated().is_none());
        let pairs = [
            ("../a.psk", "files_/a.psk"),
            ("/etc/a.psk", "files_/1+a.psk"),
            ("b/c", "files_/c"),
            ("gateway.toml", "files_/gateway.toml"),
            ("x/..", "files_/4+"),
            ("b", "b"),
            ("files/a.psk", "files/a.psk"),
        ];
        let old = source(&pairs.map(|(old, _)| old));
        let new = old.relocated().unwrap();
        let (model, _) = Table::parse(&new.toml);
        let references: Vec<&str> = referenced_files(&model).iter().map(|it| it.file).collect();
        assert_eq!(references, pairs.map(|(_, new)| new));
        for (old, name) in pairs {
            assert_eq!(new.files[name].as_bytes(), old.as_bytes());
        }
        assert_eq!((new.files.len(), new.toml.matches("# kept").count()), (pairs.len(), pairs.len()));
        assert!(new.relocated().is_none());

        let key = Secret::from_slice(b"key");
        assert_eq!(old.diff(&new, &key), []);
        let mut edited = new;
        edited.files.insert("files_/c".to_owned(), Secret::from_slice(b"other"));
        assert_eq!(old.diff(&edited, &key).len(), 1);
    }

    #[test]
    fn hidden_files_move() {
        let moved = source(&[".profile", ".ssh/authorized_keys"]).relocated().unwrap();
        assert_eq!(Vec::from_iter(moved.files.keys()), ["files/authorized_keys", "files/profile"]);
    }

    #[test]
    fn source_that_names_a_file_of_the_host_is_not_self_contained() {
        let whole = source(&["a.psk", "/etc/b.psk"]);
        assert!(whole.is_self_contained());
        for text in [whole.toml.as_str(), "include /etc/b.conf\n", "conn a\n leftcert=/etc/b.pem\n"] {
            assert!(
                !GatewaySource { toml: text.to_owned(), files: BTreeMap::new() }.is_self_contained(),
                "{text}"
            );
        }
    }
}
