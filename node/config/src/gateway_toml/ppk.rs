//! Post-quantum pre-shared keys in `gateway.toml`: the key that a connection uses, and a check that it exists.

use std::ops::Range;

use ipsec::policy::{Connection, Gateway, Ppk, SecretKind};

use super::{Compiler, id_pattern};
use crate::diagnostic::Code;
use crate::reader::Reader;

impl<'a> Compiler<'a> {
    /// `ppk = { id = "…", required = true }`
    pub(super) fn ppk(&self, connection: &mut Reader<'a>) -> Ppk {
        let Some(mut table) = connection.table("ppk") else { return Ppk::default() };
        let id = table.parse("id", id_pattern);
        let required = table.flag("required");
        table.finish();
        Ppk {
            id: id.map_or(Ppk::default().id, |id| id.value),
            required: required.is_some_and(|required| required.value),
        }
    }

    /// Warns if a connection uses a PPK but none matches, which would otherwise show only when a peer connects.
    pub(super) fn check_ppks(&self, gateway: &Gateway, spans: &[Range<usize>]) {
        let missing =
            gateway.without_secret(SecretKind::Ppk, gateway.connections.iter().map(|it| &it.ppk.id));
        for (span, Connection { name, ppk, .. }) in spans.iter().zip(&gateway.connections) {
            if missing.contains(&ppk.id) && *ppk != Ppk::default() {
                let text = format!("no post-quantum pre-shared key matches connection {name:?}");
                let id = &ppk.id.0;
                let help = format!("add  [secrets.NAME] with ids = [{id:?}] and ppk = {{ file = \"…\" }}");
                self.notes
                    .warning(Code::Reference, span, text)
                    .toml_help(help)
                    .help("add a ppk section with this id to  secrets { … }");
            }
        }
    }
}
