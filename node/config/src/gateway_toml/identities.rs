//! Identities in `gateway.toml`, and the keys that decide which connection a peer gets.

use crypto::certificate::{Certificate, name_text};
use ipsec::policy::{Criteria, Dialect, IdKind, IdPattern, Identity, Matching};

use super::{Compiler, id_pattern};
use crate::diagnostic::{Code, invalid};
use crate::model::{Located, values};
use crate::reader::Reader;

const SELECTIONS: [(&str, Matching); 2] = [("first", Matching::First), ("best", Matching::Best)];
/// Enough to outrank any `remote.address`.
const PREFERENCE_MAX: usize = 10_000;

/// Reads `selection`.
pub(super) fn matching(file: &mut Reader<'_>, dialect: Dialect) -> Matching {
    if dialect < Dialect::V2 {
        return Matching::Text;
    }
    file.word("selection", &SELECTIONS, &[]).map_or(Matching::First, |word| word.value)
}

impl<'a> Compiler<'a> {
    /// Reads the identity pattern at `key`.
    pub(super) fn pattern(&self, table: &mut Reader<'a>, key: &'static str) -> Option<Located<IdPattern>> {
        let pattern = table.parse(key, id_pattern)?;
        self.check_pattern(&pattern);
        Some(pattern)
    }

    /// Reports a pattern that cannot match, or whose `*` is not a wildcard.
    pub(super) fn check_pattern(&self, Located { value, span }: &Located<IdPattern>) {
        if let Err(why) = self.matching.check(value) {
            self.notes.error(Code::Value, span, format!("{:?} is not a valid identity: {why}", value.0));
        } else if !value.is_exact() && self.matching.identity(value).is_some() {
            let text = format!("the * in {:?} matches only itself", value.0);
            let help =
                "a wildcard is the start of a name (*@example.org) or a whole value of a subject (CN=*)";
            self.notes.advice(span, text).help(help);
        }
    }

    /// Reads `local.id`. Returns `Some(None)` if it has its default, and `None` if it is invalid.
    pub(super) fn local_id(&self, side: &mut Reader<'a>) -> Option<Option<IdPattern>> {
        let id = self.pattern(side, "id");
        let has_default = self.is_v2();
        if !side.has("id") && !has_default {
            side.missing("id", "id = \"gw.example.org\"   (the gateway's identity)");
            return None;
        }
        let Some(Located { value, span }) = id else { return (!side.has("id")).then_some(None) };
        if has_default && self.matching.is_any(&value) {
            return Some(None);
        }
        let is_range = self.matching == Matching::Best
            && self.matching.check(&value).is_ok()
            && self.matching.identity(&value).is_none();
        if !value.is_exact() || is_range {
            let text = format!("{:?} is a pattern; the local identity must be exact", value.0);
            self.notes.error(Code::Value, &span, text);
        }
        Some(Some(value))
    }

    /// Returns the identity that `local.id` stands for.
    pub(super) fn identity(&self, text: &str) -> Identity {
        self.matching.identity(&IdPattern(text.to_owned())).unwrap_or_else(|| Identity::parse(text))
    }

    /// Like `identity`, for a gateway with a certificate. A subject keeps the certificate's encoding, and is the default.
    pub(super) fn certified_identity(&self, text: Option<&str>, own: &Certificate) -> Identity {
        let subject = Identity::subject_of(own);
        let other =
            text.filter(|&text| name_text(&own.subject).as_deref() != Some(text)).map(|it| self.identity(it));
        other.filter(|id| id.kind != IdKind::Dn || !id.is_named_by(own)).unwrap_or(subject)
    }

    /// Reads `remote.eap_id`. `is_eap` is `None` if the method is invalid.
    pub(super) fn eap_id(&self, side: &mut Reader<'a>, is_eap: Option<bool>) -> Option<IdPattern> {
        if !self.is_v2() {
            return None;
        }
        let pattern = self.pattern(side, "eap_id")?;
        if is_eap == Some(false) {
            side.error(Code::Conflict, "eap_id", "eap_id requires an EAP method in auth");
        }
        Some(pattern.value)
    }

    /// Reads `remote.groups`.
    pub(super) fn groups(&self, side: &mut Reader<'a>) -> Vec<String> {
        if !self.is_v2() {
            return Vec::new();
        }
        side.reject_empty("groups");
        let name = |text: &str| match text.is_empty() || text.contains('*') {
            true => invalid(format!("{text:?} is not a group name"), "list each group, without wildcards"),
            false => Ok(text.to_owned()),
        };
        values(side.list("groups", name).unwrap_or_default())
    }

    /// Reads `preference`.
    pub(super) fn criteria(&self, connection: &mut Reader<'a>) -> Criteria {
        let given = self.is_v2().then(|| connection.integer("preference", 0..=PREFERENCE_MAX));
        let preference = given.flatten().and_then(|number| u32::try_from(number).ok());
        if preference.is_some() && self.matching != Matching::Best {
            let text = "preference requires selection = \"best\"; otherwise the order of the file decides";
            connection.error(Code::Conflict, "preference", text);
        }
        Criteria { matching: self.matching, preference: preference.unwrap_or(0), ..Criteria::default() }
    }
}
