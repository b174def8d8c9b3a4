//! Translates `local_addrs` to `local.address`, which holds only IP addresses.

use std::net::IpAddr;

use ipsec::policy::Dialect;

use super::Writer;
use crate::swanctl::grammar::Section;
use crate::swanctl::values::list;

impl Writer<'_> {
    /// Writes `address` into the current table, or reports why `local_addrs` is ignored.
    pub(super) fn local_address(&mut self, connection: &Section) {
        let Some(value) = connection.value("local_addrs").filter(|value| !is_any(&value.text)) else {
            return;
        };
        let help = match hosts(&value.text, self.service) {
            Some(all) if self.dialect >= Dialect::V3 => {
                return self.out.one_or_more("address", &all, &value.span);
            }
            Some(_) => "it needs cluster version 3: run `pontoon upgrade` and apply the file again",
            None => "every outside service address is used; to select some, list only such addresses",
        };
        self.notes.ignored(&value.span, "local_addrs").help(help);
    }

    /// Returns true if the translation loses nothing of the connection's `local_addrs`.
    pub(super) fn keeps_local_addrs(&self, connection: &Section) -> bool {
        let value = connection.value("local_addrs");
        self.dialect >= Dialect::V3
            && value.is_none_or(|it| is_any(&it.text) || hosts(&it.text, self.service).is_some())
    }
}

fn is_any(text: &str) -> bool {
    list(text)
        .into_iter()
        .all(|it| matches!(it, "%any" | "%any4" | "%any6" | "0.0.0.0" | "::" | "0.0.0.0/0" | "::/0"))
}

/// Returns the entries if each is a service address. A file that still names the old gateway's address must keep working.
fn hosts(text: &str, service: &[IpAddr]) -> Option<Vec<String>> {
    let host = |entry: &str| {
        entry
            .parse::<IpAddr>()
            .ok()
            .filter(|ip| !ip.is_unspecified() && (service.is_empty() || service.contains(ip)))
    };
    list(text).into_iter().map(|entry| host(entry).map(|ip| ip.to_string())).collect()
}
