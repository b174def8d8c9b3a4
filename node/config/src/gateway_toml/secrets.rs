//! `[secrets]` in `gateway.toml`: pre-shared keys and user passwords, and a check that every connection has a matching
//! secret.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use crypto::Secret;
use crypto::mschapv2::PasswordHash;
use ipsec::policy::{Auth, Connection, Gateway, IdPattern, Matching, SecretKind, SharedSecret, User};

use super::{Compiler, id_pattern};
use crate::diagnostic::Code;
use crate::model::{Located, Value, values};
use crate::notes::Notes;
use crate::reader::Reader;

/// A shorter pre-shared key can be guessed offline from one recorded IKE_AUTH.
const PSK_OCTETS_ADVISED: usize = 16;
/// A quantum computer halves the effective key length (RFC 8784, 5).
const PPK_OCTETS_ADVISED: usize = 32;
/// Clients do not send longer passwords (RFC 2759, 8.1).
const PASSWORD_CHARACTERS_MAX: usize = 256;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
const INLINE_SECRET: &str = "the secret is stored inline";

/// The contents of `[secrets]`, by kind.
#[derive(Default)]
pub(super) struct Secrets {
    pub psks: Vec<SharedSecret>,
    pub ppks: Vec<SharedSecret>,
    pub users: Vec<User>,
}

/// Warnings about secrets. Those with the same text are reported once, at the first secret, with their number.
#[derive(Default)]
struct Warnings(Vec<(Located<&'static str>, String, usize)>);

impl<'a> Compiler<'a> {
    pub(super) fn secrets(&self, file: &mut Reader<'a>) -> Secrets {
        let (mut all, mut warnings) = (Secrets::default(), Warnings::default());
        // PPK IDs are a separate namespace from peer identities.
        let mut owners: BTreeMap<(bool, String), String> = BTreeMap::new();
        for (name, mut table) in file.named_tables("secrets") {
            table.require("ids", "ids = [\"branch1\"]   (identities this secret is for; \"*\" is any)");
            let ids = table.list("ids", id_pattern).unwrap_or_default();
            let of_ppk = table.has("ppk");
            for id in &ids {
                self.check_comma(id, "for several, write a list:  ids = [\"a\", \"b\"]");
                // With `selection = "best"` an identity may own several secrets.
                if self.matching == Matching::Best && !of_ppk {
                    self.check_pattern(id);
                    continue;
                }
                match owners.entry((of_ppk, id.value.0.to_ascii_lowercase())) {
                    Entry::Occupied(other) => {
                        let other = self.notes.table(["secrets", "secret"], other.get());
                        let text = format!("{:?} already has a secret in {other}", id.value.0);
                        self.notes.error(Code::Conflict, &id.span, text);
                    }
                    Entry::Vacant(free) => _ = free.insert(name.clone()),
                }
            }
            let has_hash = self.is_v3() && table.has("ntlm");
            if has_hash && table.has("eap") {
                table.error(Code::Conflict, "ntlm", "a user has either a password or its hash");
            }
            let of_user = table.has("eap") || has_hash;
            let of_peer = table.has("psk") || !of_user && !of_ppk;
            if of_ppk && (of_user || of_peer) {
                let text = "a post-quantum key needs its own section, because its ids name keys, not peers";
                table.error(Code::Conflict, "ppk", text);
            }
            if !table.has("psk") && of_peer {
                table.missing("psk", "psk = { file = \"branch1.psk\" }, or eap for a user's password");
            }
            let psk = self.read_secret(&mut table, ("psk", "NAME.psk"), &mut warnings);
            let password = self.read_secret(&mut table, ("eap", "NAME.pw"), &mut warnings);
            let ppk = self.read_secret(&mut table, ("ppk", "NAME.ppk"), &mut warnings);
            let hash = if self.is_v3() {
                self.read_secret(&mut table, ("ntlm", "NAME.ntlm"), &mut warnings)
            } else {
                None
            };
            table.finish();
            if of_user {
                self.check_user_names(&ids);
            }
            let ids: Vec<IdPattern> = values(ids);
            // Keep invalid entries: they are already reported, and a missing secret would be a follow-up error.
            if of_user {
                let hash = hash.and_then(|at| self.nt_hash(&at));
                let password = password.map(|at| self.password(&at)).or(hash);
                let password = password.unwrap_or_else(|| PasswordHash::of(""));
                all.users.push(User { name: name.clone(), ids: ids.clone(), password });
            }
            if of_ppk {
                let psk = ppk.map(|at| warnings.if_short(at, PPK_OCTETS_ADVISED)).unwrap_or_default();
                all.ppks.push(SharedSecret { name, ids, psk });
            } else if of_peer {
                let psk = psk.map(|at| warnings.if_short(at, PSK_OCTETS_ADVISED)).unwrap_or_default();
                all.psks.push(SharedSecret { name, ids, psk });
            }
        }
        warnings.report(self.notes);
        all
    }

    /// Reads the secret at `key`, inline or from a file. Reports an invalid secret and returns `None`.
    pub(super) fn secret(
        &self,
        table: &mut Reader<'a>,
        key: &'static str,
        example: &str,
    ) -> Option<Located<Secret>> {
        let mut warnings = Warnings::default();
        let secret = self.read_secret(table, (key, example), &mut warnings);
        warnings.report(self.notes);
        secret
    }

    fn read_secret(
        &self,
        table: &mut Reader<'a>,
        (key, example): (&'static str, &str),
        warnings: &mut Warnings,
    ) -> Option<Located<Secret>> {
        let value = table.value(key)?;
        let place = table.key_span(key);
        let example = || format!("{key} = {{ file = {example:?} }}");
        let (secret, span) = match &value.value {
            Value::String(text) => {
                // In the other formats, only the translation decides which secrets are inline.
                if self.notes.is_toml() && !warnings.repeat(INLINE_SECRET) {
                    let help = format!("move it to a separate file with mode 0600:  {}", example());
                    warnings.add(place, INLINE_SECRET, &help);
                }
                (Secret::from_slice(text.as_bytes()), place.clone())
            }
            Value::Table(_) => {
                let mut reference = table.nested(key, &value.span, value)?;
                let file = reference.required("file", &example());
                reference.finish();
                let file = file?;
                let mut bytes = without_line_end(self.file(&file)?.as_bytes());
                if self.is_v2() {
                    bytes = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
                }
                if let Some((text, help)) = editor_artefact(bytes) {
                    warnings.add(&file.span, text, help);
                }
                (Secret::from_slice(bytes), file.span)
            }
            _ => return table.wrong_type(value, &example()),
        };
        if secret.is_empty() {
            self.notes.error(Code::Secret, &span, "the secret is empty");
            return None;
        }
        Some(Located { value: secret, span })
    }

    /// Hashes a password. Clients hash its characters, not its bytes.
    fn password(&self, at: &Located<Secret>) -> PasswordHash {
        let text = std::str::from_utf8(at.value.as_bytes()).unwrap_or_else(|_| {
            self.notes.error(Code::Secret, &at.span, "the password is not UTF-8");
            ""
        });
        if text.chars().count() > PASSWORD_CHARACTERS_MAX {
            let text = format!("the password has more than {PASSWORD_CHARACTERS_MAX} characters");
            self.notes.error(Code::Secret, &at.span, text);
        }
        PasswordHash::of(text)
    }

    /// Decodes the hash of a password (RFC 2759, 8.3).
    fn nt_hash(&self, at: &Located<Secret>) -> Option<PasswordHash> {
        let hash =
            hex::decode(at.value.as_bytes()).ok().map(Secret::from).and_then(PasswordHash::from_secret);
        if hash.is_none() {
            self.notes.error(Code::Secret, &at.span, "an NT hash must be 32 hexadecimal digits");
        }
        hash
    }

    /// Rejects names that can never match a user. The domain of `CORP\anna` is stripped before comparison, except with
    /// `selection = "best"`.
    fn check_user_names(&self, ids: &[Located<IdPattern>]) {
        for Located { value: IdPattern(name), span } in ids {
            let help = match self.matching {
                Matching::Text if !name.bytes().all(|c| c.is_ascii_graphic()) => {
                    "before `pontoon upgrade`, use printable ASCII without spaces"
                }
                Matching::Text | Matching::First if name.contains('\\') => {
                    "omit the domain prefix, which is ignored at login"
                }
                _ => continue,
            };
            let text = format!("{name:?} is not a valid user name");
            self.notes.error(Code::Value, span, text).help(help);
        }
    }

    /// Warns about connections whose peers can never authenticate, which would otherwise show only when they try.
    pub(super) fn check_secrets(&self, gateway: &Gateway, spans: &[Range<usize>]) {
        let any = IdPattern("*".to_owned()).into();
        for (kind, key, text) in [
            (SecretKind::Psk, "psk", "no secret matches the peers"),
            (SecretKind::Password, "eap", "no password matches the users"),
        ] {
            let needs = |connection: &Connection| match kind {
                // Without any password in the file, the users are those of `pontoon user`.
                SecretKind::Password if self.is_v2() && gateway.users.is_empty() => false,
                SecretKind::Password => matches!(connection.remote_auth, Auth::Eap),
                _ => connection.uses_psk(),
            };
            let needing = spans.iter().zip(&gateway.connections).filter(|(_, it)| needs(it));
            let mut wanted = Vec::new();
            for (span, connection) in needing {
                let patterns = connection.peer_patterns().next().unwrap_or(&any);
                wanted.extend(patterns.0.iter().map(|pattern| (span, connection, pattern)));
            }
            let missing = gateway.without_secret(kind, wanted.iter().map(|(.., pattern)| *pattern));
            for (span, Connection { name, local_id, .. }, pattern) in wanted {
                if missing.contains(pattern) && !gateway.has_secret_of(kind, local_id) {
                    let [or, section, entry] = match kind {
                        SecretKind::Password => [
                            ", or run  pontoon user add NAME",
                            "an eap section for each user",
                            "USER : EAP \"…\"  to ipsec.secrets for each user",
                        ],
                        _ => [
                            "",
                            "an ike section with the peer's id",
                            "IDENTITY : PSK \"…\"  to ipsec.secrets",
                        ],
                    };
                    let keys = format!("ids = [{:?}] and {key} = {{ file = \"…\" }}", pattern.0);
                    self.notes
                        .warning(Code::Reference, span, format!("{text} of connection {name:?}"))
                        .toml_help(format!("add  [secrets.NAME] with {keys}{or}"))
                        .ipsec_conf_help(format!("add  {entry}"))
                        .help(format!("add {section} to  secrets {{ … }}"));
                }
            }
        }
    }
}

impl Warnings {
    fn add(&mut self, at: &Range<usize>, text: &'static str, help: &str) {
        if !self.repeat(text) {
            self.0.push((Located { value: text, span: at.clone() }, help.to_owned(), 0));
        }
    }

    /// Counts another warning with this text. Returns false if there is no first one.
    fn repeat(&mut self, text: &str) -> bool {
        self.0.iter_mut().find(|(first, ..)| first.value == text).map(|(.., more)| *more += 1).is_some()
    }

    fn if_short(&mut self, Located { value: psk, span }: Located<Secret>, advised: usize) -> Secret {
        if psk.len() < advised {
            let text = "the secret is short: it can be guessed offline from a recorded IKE_AUTH";
            self.add(&span, text, "generate one:  openssl rand -base64 32");
        }
        psk
    }

    fn report(self, notes: &Notes) {
        for (Located { value: text, span }, help, more) in self.0 {
            let text = if more > 0 { &format!("{text} (and {more} more)") } else { text };
            notes.warning(Code::Secret, &span, text).help(help);
        }
    }
}

/// Returns a warning and its help if the secret has bytes that an editor or a shell added, and that peers do not have.
fn editor_artefact(secret: &[u8]) -> Option<(&'static str, &'static str)> {
    let is_zero_at =
        |side: usize| secret.len() >= 4 && secret.iter().skip(side).step_by(2).all(|&it| it == 0);
    if matches!(secret, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) || is_zero_at(0) || is_zero_at(1) {
        return Some(("the file seems to be in UTF-16; its bytes are the secret", "save it as UTF-8"));
    }
    // A binary key may end in any byte.
    let text = std::str::from_utf8(secret).ok()?;
    if text.starts_with('\u{feff}') {
        return Some(("a byte order mark is part of the secret", "save the file as UTF-8 without the mark"));
    }
    let help = "remove it, unless the peer's secret has it too; only one line end is ignored";
    text.ends_with(char::is_whitespace).then_some(("trailing white space is part of the secret", help))
}

/// Strips the trailing line ending that editors add, which is not part of the secret.
fn without_line_end(bytes: &[u8]) -> &[u8] {
    let bytes = bytes.strip_suffix(b"\n").unwrap_or(bytes);
    bytes.strip_suffix(b"\r").unwrap_or(bytes)
}
