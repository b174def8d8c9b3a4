//! The `domains` of a pool: the split DNS domains that its name servers resolve (RFC 8598).

use ipsec::limits::DOMAINS_MAX;

use super::Compiler;
use crate::diagnostic::{Code, InvalidValue, invalid};
use crate::model::values;
use crate::networks::is_dns_name;
use crate::reader::Reader;

impl<'a> Compiler<'a> {
    //= DN-1
    pub(super) fn domains(&self, table: &mut Reader<'a>, with_servers: bool) -> Vec<String> {
        let domains = table.list("domains", domain).unwrap_or_default();
        if let Some(first) = domains.first().filter(|_| !with_servers) {
            let text = "domains requires a DNS server in the pool";
            self.notes
                .error(Code::Missing, &first.span, text)
                .toml_help("add  dns = [\"10.10.0.53\"]")
                .help("add  dns = 10.10.0.53");
        }
        if let Some(one) = domains.get(DOMAINS_MAX) {
            let text = format!("at most {DOMAINS_MAX} domains can be sent to clients");
            self.notes.error(Code::Value, &one.span, text);
        }
        values(domains)
    }
}

/// Parses a domain into the form sent to clients: lower case, without a trailing dot.
fn domain(text: &str) -> Result<String, InvalidValue> {
    let name = text.strip_suffix('.').unwrap_or(text);
    if is_dns_name(name) {
        return Ok(name.to_ascii_lowercase());
    }
    let help = "as in \"corp.example.org\"; write non-ASCII names as xn--…";
    invalid(format!("{text:?} is not a valid domain"), help)
}
