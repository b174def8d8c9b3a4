//! Identities in `gateway.toml`, and the keys that decide which connection a peer gets.

use std::ops::Range;

use crypto::certificate::{Certificate, name_text};
use ipsec::policy::{Criteria, Dialect, Gateway, IdKind, IdPattern, IdPatterns, Identity, Matching};

use super::{Compiler, id_pattern};
use crate::diagnostic::{Code, invalid};
use crate::model::{Located, values};
use crate::reader::Reader;

const SELECTIONS: [(&str, Matching); 2] = [("first", Matching::First), ("best", Matching::Best)];
/// Enough to outrank any `remote.address`.
const PREFERENCE_MAX: usize = 10_000;
/// Entries of a list of identities. A login compares the peer with each.
const PATTERNS_MAX: usize = 1_000;
/// Shadowed connections that get a warning of their own. The last warning counts the others.
const SHADOWED_NAMED_MAX: usize = 20;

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
        self.check_comma(&pattern, "name one identity");
        Some(pattern)
    }

    /// Reads one pattern, or from dialect 3 on a list of them.
    pub(super) fn patterns(&self, table: &mut Reader<'a>, key: &'static str) -> Option<IdPatterns> {
        if !self.is_v3() {
            return self.pattern(table, key).map(|pattern| pattern.value.into());
        }
        table.reject_empty(key);
        let patterns = table.list(key, id_pattern).filter(|list| !list.is_empty())?;
        if patterns.len() > PATTERNS_MAX {
            table.error(Code::Value, key, format!("{key} has more than {PATTERNS_MAX} entries"));
        }
        for pattern in &patterns {
            self.check_pattern(pattern);
            self.check_comma(pattern, &format!("for several, write a list:  {key} = [\"a\", \"b\"]"));
        }
        Some(IdPatterns(values(patterns)))
    }

    /// Warns about a comma outside a subject, which was probably meant to separate identities.
    pub(super) fn check_comma(&self, Located { value, span }: &Located<IdPattern>, help: &str) {
        if value.0.contains(',') && !value.0.contains('=') {
            let text = format!("{:?} is one identity that contains a comma", value.0);
            self.notes.advice(span, text).toml_help(help);
        }
    }

    /// Warns about connections whose peers all get an earlier one.
    pub(super) fn check_shadowing(&self, gateway: &Gateway, spans: &[Range<usize>]) {
        // After an error, defaults stand in for the invalid values.
        if self.context.now_s.is_none() || self.notes.has_errors() {
            return;
        }
        let found: Vec<_> = (0..spans.len()).filter_map(|at| Some((at, gateway.shadowing(at)?))).collect();
        for (named, &(at, earlier)) in (1..=SHADOWED_NAMED_MAX).zip(&found) {
            let (later, earlier) = (&gateway.connections[at].name, &earlier.name);
            let mut text =
                format!("connection {later:?} is shadowed by {earlier:?}, which gets all of its peers");
            if named == SHADOWED_NAMED_MAX && named < found.len() {
                text += &format!(" (and {} more)", found.len() - named);
            }
            let help =
                format!("move {later:?} before {earlier:?}, or give the two different peer identities");
            self.notes.advice(&spans[at], text).help(help);
        }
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
    pub(super) fn eap_id(&self, side: &mut Reader<'a>, is_eap: Option<bool>) -> Option<IdPatterns> {
        if !self.is_v2() {
            return None;
        }
        let patterns = self.patterns(side, "eap_id")?;
        if is_eap == Some(false) {
            side.error(Code::Conflict, "eap_id", "eap_id requires an EAP method in auth");
        }
        Some(patterns)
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
