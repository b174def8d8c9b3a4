//! The `domains` of a pool: the split DNS domains that its name servers resolve (RFC 8598).

use ipsec::limits::DOMAINS_MAX;

use super::Compiler;
use crate::diagnostic::{Code, Diagnostic};
use crate::reader::Reader;
use crate::suites::InvalidValue;

/// Maximum lengths in octets of a name and of each label (RFC 1035, 2.3.4).
const NAME_LEN_MAX: usize = 253;
const LABEL_LEN_MAX: usize = 63;

impl<'a> Compiler<'a> {
    //= DN-1
    pub(super) fn domains(&self, table: &mut Reader<'a, '_>, with_servers: bool) -> Vec<String> {
        let domains = table.list("domains", domain).unwrap_or_default();
        if let Some(first) = domains.first().filter(|_| !with_servers) {
            let text = "domains requires a DNS server in the pool";
            let error = Diagnostic::error(Code::Missing, first.span.clone(), text);
            self.notes.add(error.help("add  dns = [\"10.10.0.53\"]"));
        }
        if let Some(one) = domains.get(DOMAINS_MAX) {
            let text = format!("at most {DOMAINS_MAX} domains can be sent to clients");
            self.notes.error(Code::Value, one.span.clone(), text);
        }
        domains.into_iter().map(|at| at.value).collect()
    }
}

/// Parses a domain into the form sent to clients: lower case, without a trailing dot.
fn domain(text: &str) -> Result<String, InvalidValue> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let fits = |label: &str| {
        (1..=LABEL_LEN_MAX).contains(&label.len())
            && label.bytes().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_'))
    };
    if name.len() <= NAME_LEN_MAX && name.split('.').all(fits) {
        return Ok(name.to_ascii_lowercase());
    }
    Err((
        format!("{text:?} is not a valid domain"),
        "as in \"corp.example.org\"; write non-ASCII names as xn--…".to_owned(),
    ))
}
