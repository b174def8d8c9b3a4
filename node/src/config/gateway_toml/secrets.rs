//! `[secrets]` in `gateway.toml`: pre-shared keys and user passwords, and a check that every connection has a matching
//! secret.

use std::ops::Range;

use crypto::Secret;
use crypto::mschapv2::PasswordHash;
use ipsec::policy::{Auth, Connection, IdPattern, SharedSecret, User};
use toml::de::DeValue;

use super::{Compiler, id_pattern};
use crate::config::diagnostic::{Code, Diagnostic};
use crate::config::reader::{Located, Reader};

/// A shorter pre-shared key can be guessed offline from one recorded IKE_AUTH.
const PSK_OCTETS_ADVISED: usize = 16;
/// A quantum computer halves the effective key length (RFC 8784, 5).
const PPK_OCTETS_ADVISED: usize = 32;
/// Clients do not send longer passwords (RFC 2759, 8.1).
const PASSWORD_CHARACTERS_MAX: usize = 256;

/// The contents of `[secrets]`, by kind.
#[derive(Default)]
pub(super) struct Secrets {
    pub psks: Vec<SharedSecret>,
    pub ppks: Vec<SharedSecret>,
    pub users: Vec<User>,
}

impl<'a> Compiler<'a> {
    pub(super) fn secrets(&self, file: &mut Reader<'a, '_>) -> Secrets {
        let mut all = Secrets::default();
        // PPK IDs are a separate namespace from peer identities.
        let mut owners: Vec<(bool, String, String)> = Vec::new();
        for (name, mut table) in file.named_tables("secrets") {
            if !table.has("ids") {
                table.missing("ids", "ids = [\"branch1\"]   (identities this secret is for; \"*\" is any)");
            }
            let ids = table.list("ids", id_pattern).unwrap_or_default();
            let of_ppk = table.has("ppk");
            for id in &ids {
                let same = |(kind, known, _): &&(bool, String, String)| {
                    *kind == of_ppk && known.eq_ignore_ascii_case(&id.value.0)
                };
                match owners.iter().find(same) {
                    Some((.., other)) => {
                        let text = format!("{:?} already has a secret in [secrets.{other}]", id.value.0);
                        self.notes.error(Code::Conflict, id.span.clone(), text);
                    }
                    None => owners.push((of_ppk, id.value.0.clone(), name.clone())),
                }
            }
            let of_user = table.has("eap");
            let of_peer = table.has("psk") || !of_user && !of_ppk;
            if of_ppk && (of_user || of_peer) {
                let text = "a post-quantum key needs its own section, because its ids name keys, not peers";
                self.notes.error(Code::Conflict, table.key_span("ppk"), text);
            }
            if !table.has("psk") && of_peer {
                table.missing("psk", "psk = { file = \"branch1.psk\" }, or eap for a user's password");
            }
            let psk = self.secret(&mut table, "psk", "NAME.psk");
            let password = self.secret(&mut table, "eap", "NAME.pw");
            let ppk = self.secret(&mut table, "ppk", "NAME.ppk");
            table.finish();
            if of_user {
                self.check_user_names(&ids);
            }
            let ids: Vec<IdPattern> = ids.into_iter().map(|id| id.value).collect();
            // Keep invalid entries: they are already reported, and a missing secret would be a follow-up error.
            if of_user {
                let password = password.map_or_else(|| PasswordHash::of(""), |at| self.password(&at));
                all.users.push(User { name: name.clone(), ids: ids.clone(), password });
            }
            if of_ppk {
                let psk = ppk.map(|at| self.warn_if_short(at, PPK_OCTETS_ADVISED)).unwrap_or_default();
                all.ppks.push(SharedSecret { name, ids, psk });
            } else if of_peer {
                let psk = psk.map(|at| self.warn_if_short(at, PSK_OCTETS_ADVISED)).unwrap_or_default();
                all.psks.push(SharedSecret { name, ids, psk });
            }
        }
        all
    }

    /// Reads the secret at `key`, inline or from a file. Reports an invalid secret and returns `None`.
    pub(super) fn secret(
        &self,
        table: &mut Reader<'a, '_>,
        key: &'static str,
        example: &str,
    ) -> Option<Located<Secret>> {
        let value = table.value(key)?;
        let place = table.key_span(key);
        let example = format!("{key} = {{ file = {example:?} }}");
        let (secret, span) = match value.get_ref() {
            DeValue::String(text) => {
                self.notes.add(
                    Diagnostic::warning(Code::Secret, place.clone(), "the secret is stored inline")
                        .help(format!("move it to a separate file with mode 0600:  {example}")),
                );
                (Secret::from_slice(text.as_bytes()), place)
            }
            DeValue::Table(_) => {
                let mut reference = table.of_value(key, value)?;
                let file = reference.required("file", &example);
                reference.finish();
                let file = file?;
                let Some(bytes) = self.source.files.get(&file.value) else {
                    let text = format!("the file {:?} was not supplied", file.value);
                    self.notes.error(Code::File, file.span, text);
                    return None;
                };
                (Secret::from_slice(without_line_end(bytes.as_bytes())), file.span)
            }
            other => return table.wrong_type(value, &example, other),
        };
        if secret.is_empty() {
            self.notes.error(Code::Secret, span, "the secret is empty");
            return None;
        }
        Some(Located { value: secret, span })
    }

    fn warn_if_short(&self, Located { value: psk, span }: Located<Secret>, advised: usize) -> Secret {
        if psk.len() < advised {
            let text = "the secret is short: it can be guessed offline from a recorded IKE_AUTH";
            self.notes.add(
                Diagnostic::warning(Code::Secret, span, text).help("generate one:  openssl rand -base64 32"),
            );
        }
        psk
    }

    /// Hashes a password. Clients hash its characters, not its bytes.
    fn password(&self, at: &Located<Secret>) -> PasswordHash {
        let text = std::str::from_utf8(at.value.as_bytes()).unwrap_or_else(|_| {
            self.notes.error(Code::Secret, at.span.clone(), "the password is not UTF-8");
            ""
        });
        if text.chars().count() > PASSWORD_CHARACTERS_MAX {
            let text = format!("the password has more than {PASSWORD_CHARACTERS_MAX} characters");
            self.notes.error(Code::Secret, at.span.clone(), text);
        }
        PasswordHash::of(text)
    }

    /// Rejects names that can never match a user. The domain of `CORP\anna` is stripped before comparison.
    fn check_user_names(&self, ids: &[Located<IdPattern>]) {
        let is_invalid =
            |id: &&Located<IdPattern>| !id.value.0.bytes().all(|c| c.is_ascii_graphic() && c != b'\\');
        for id in ids.iter().filter(is_invalid) {
            let text = format!("{:?} is not a valid user name", id.value.0);
            let help =
                "use printable ASCII without spaces; omit the domain prefix, which is ignored at login";
            self.notes.add(Diagnostic::error(Code::Value, id.span.clone(), text).help(help));
        }
    }

    /// Warns about connections whose peers can never authenticate, which would otherwise show only when they try.
    pub(super) fn check_secrets(
        &self,
        connections: &[(Range<usize>, Connection)],
        secrets: &[SharedSecret],
        users: &[User],
    ) {
        for (span, connection) in connections {
            let pattern = &connection.remote_id;
            let warn = |text: String, key: &str| {
                let help = format!(
                    "add  [secrets.NAME] with ids = [{:?}] and {key} = {{ file = \"…\" }}",
                    pattern.0
                );
                self.notes.add(Diagnostic::warning(Code::Reference, span.clone(), text).help(help));
            };
            let fits = |ids: &[IdPattern]| ids.iter().any(|id| pattern.may_overlap(id));
            let with_key =
                matches!(connection.local_auth, Auth::Psk) || matches!(connection.remote_auth, Auth::Psk);
            if with_key && !secrets.iter().any(|secret| fits(&secret.ids)) {
                warn(format!("no secret matches the peers of connection {:?}", connection.name), "psk");
            }
            if matches!(connection.remote_auth, Auth::Eap) && !users.iter().any(|user| fits(&user.ids)) {
                warn(format!("no password matches the users of connection {:?}", connection.name), "eap");
            }
        }
    }
}

/// Strips the trailing line ending that editors add, which is not part of the secret.
fn without_line_end(bytes: &[u8]) -> &[u8] {
    let bytes = bytes.strip_suffix(b"\n").unwrap_or(bytes);
    bytes.strip_suffix(b"\r").unwrap_or(bytes)
}
