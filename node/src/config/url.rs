//! The HTTP URL of a CRL, as the gateway configuration gives it.

use hyper::Uri;

/// Octets of an address, and of what a server says that we show.
pub const TEXT_LEN_MAX: usize = 1_024;

/// `http://pki.example.org/corp.crl`, taken apart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    pub host: String,
    pub port: u16,
    /// As the server is told.
    pub authority: String,
    pub path: String,
}

/// True for what is meant as an address; else it is a file.
pub fn is_url(text: &str) -> bool {
    text.contains("://")
}

impl Address {
    /// Or what is wrong with it, and what to write.
    pub fn parse(text: &str) -> Result<Address, (String, String)> {
        const EXAMPLE: &str = "as in http://pki.example.org/corp.crl";
        let wrong = |why: &str, help: &str| (format!("{text:?} {why}"), help.to_owned());
        let uri: Option<Uri> = text.parse().ok().filter(|_| text.len() <= TEXT_LEN_MAX);
        let uri = uri.ok_or_else(|| wrong("is no address", EXAMPLE))?;
        match uri.scheme_str() {
            Some("http") => {}
            Some("https") => {
                let help = "lists are signed, and fetched without TLS: write http://";
                return Err(wrong("cannot be fetched", help));
            }
            _ => return Err(wrong("cannot be fetched", "lists come by http://, or as files")),
        }
        let authority = uri.authority().filter(|it| !it.as_str().contains('@') && !it.host().is_empty());
        let authority = authority.ok_or_else(|| wrong("names no server", EXAMPLE))?;
        let port = authority.port_u16().unwrap_or(80);
        Ok(Address {
            host: authority.host().trim_start_matches('[').trim_end_matches(']').to_owned(),
            port,
            authority: authority.to_string(),
            path: uri.path_and_query().map_or("/", |path| path.as_str()).to_owned(),
        })
    }
}
