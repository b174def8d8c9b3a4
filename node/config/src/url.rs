//! The URLs of CRLs and OCSP responders, as the gateway configuration gives them.

use hyper::Uri;
use hyper::http::uri::Authority;

use crate::diagnostic::InvalidValue;

/// Maximum length of a URL, and of server-supplied text in error messages.
pub const TEXT_LEN_MAX: usize = 1_024;

/// A parsed URL such as `http://pki.example.org/corp.crl`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpUrl {
    pub is_https: bool,
    pub host: String,
    pub port: u16,
    /// The value of the `Host` header.
    pub authority: String,
    pub path: String,
}

/// Returns whether `text` is meant as a URL rather than a file name.
pub fn is_url(text: &str) -> bool {
    text.contains("://")
}

/// Returns a URL for messages. The query of an HTTP URL can hold a token, and is left out.
pub fn shown(url: &str) -> String {
    match url.split_once('?') {
        Some((start, _)) if start.get(..4).is_some_and(|it| it.eq_ignore_ascii_case("http")) => {
            format!("{start}?…")
        }
        _ => url.to_owned(),
    }
}

/// Returns the port of a URL if it is not a number up to 65535. The parsers then use the default port.
pub fn invalid_port(url: &str) -> Option<&str> {
    let server = url.split_once("://")?.1.split(['/', '?', '#']).next()?;
    let (_, port) = server.rsplit(']').next()?.rsplit_once(':')?;
    (!port.is_empty() && port.parse::<u16>().is_err()).then_some(port)
}

impl HttpUrl {
    /// Parses a URL. The error holds the problem and a hint.
    pub fn parse(text: &str) -> Result<HttpUrl, InvalidValue> {
        const EXAMPLE: &str = "as in http://pki.example.org/corp.crl";
        let wrong = |why: &str, help: &str| (format!("{text:?} {why}"), help.to_owned());
        let uri: Option<Uri> = text.parse().ok().filter(|_| text.len() <= TEXT_LEN_MAX);
        let uri = uri.ok_or_else(|| wrong("is not a valid URL", EXAMPLE))?;
        let is_https = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(wrong("cannot be fetched", "use an http:// URL or a file")),
        };
        let authority = uri.authority().filter(|it| !it.as_str().contains('@') && !it.host().is_empty());
        let authority = authority.ok_or_else(|| wrong("names no server", EXAMPLE))?;
        let port = authority.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        Ok(HttpUrl {
            is_https,
            host: authority.host().trim_start_matches('[').trim_end_matches(']').to_owned(),
            port,
            authority: authority.to_string(),
            path: uri.path_and_query().map_or("/", |path| path.as_str()).to_owned(),
        })
    }
}

/// A parsed URL such as `ldap://ldap.example.org/cn=Corp CA,o=Example?certificateRevocationList` (RFC 4516).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LdapUrl {
    pub host: String,
    pub port: u16,
    /// The distinguished name of the entry.
    pub name: Vec<u8>,
    pub attribute: String,
}

impl LdapUrl {
    pub const PREFIX: &'static str = "ldap://";

    /// Parses a URL that names one attribute of one entry. The error holds the problem and a hint.
    pub fn parse(text: &str) -> Result<LdapUrl, InvalidValue> {
        let parse = || {
            let (server, rest) = text.strip_prefix(LdapUrl::PREFIX)?.split_once('/')?;
            let server: Authority = server.parse().ok().filter(|_| !server.contains('@'))?;
            let mut parts = rest.split('?');
            let name = percent_decoded(parts.next()?).filter(|name| !name.is_empty())?;
            let attribute = parts.next().filter(|it| !it.is_empty()).unwrap_or("certificateRevocationList");
            let is_one_entry =
                parts.next().is_none_or(|scope| scope.is_empty() || scope.eq_ignore_ascii_case("base"));
            // A filter cannot select anything but that entry, whereas an extension could change the request.
            let is_plain = is_one_entry && parts.nth(1).is_none() && !attribute.contains([',', '%']);
            let host = server.host().trim_start_matches('[').trim_end_matches(']').to_owned();
            let port = server.port_u16().unwrap_or(389);
            (is_plain && !host.is_empty()).then(|| LdapUrl {
                host,
                port,
                name,
                attribute: attribute.to_owned(),
            })
        };
        parse().filter(|_| text.len() <= TEXT_LEN_MAX).ok_or_else(|| {
            let help = "as in ldap://ldap.example.org/cn=Corp CA,o=Example?certificateRevocationList";
            (format!("{text:?} does not name one attribute of one entry on one server"), help.to_owned())
        })
    }
}

/// Resolves the `%XX` escapes of a URL. Returns `None` for a broken one.
pub fn percent_decoded(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('%');
    let mut decoded = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        decoded.extend(hex::decode(digits).ok()?);
        decoded.extend(rest.as_bytes());
    }
    Some(decoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_port_is_found() {
        for url in ["http://a/b:c", "http://a:8080?b", "http://a:/", "ldap://[2001:db8::a]/cn=x"] {
            assert_eq!(invalid_port(url), None, "{url}");
        }
        for url in ["http://a:80800", "ldap://[2001:db8::a]:80800/cn=x"] {
            assert_eq!(invalid_port(url), Some("80800"), "{url}");
        }
    }

    #[test]
    fn ldap_url_names_one_entry() {
        let url = LdapUrl::parse(
            "ldap://[2001:db8::7]:1389/cn=a%20b, o=c?authorityRevocationList?base?objectClass=*",
        )
        .unwrap();
        assert_eq!((url.host.as_str(), url.port, &url.name[..]), ("2001:db8::7", 1389, &b"cn=a b, o=c"[..]));
        assert_eq!(url.attribute, "authorityRevocationList");
        assert_eq!(LdapUrl::parse("ldap://a/cn=x").unwrap().attribute, "certificateRevocationList");
        for rest in ["/cn=x", "a", "a/", "a/cn=%2", "a/cn=x?a,b", "a/cn=x?a?sub", "a/cn=x????!e", "me@a/cn=x"]
        {
            assert!(LdapUrl::parse(&format!("ldap://{rest}")).is_err(), "{rest}");
        }
    }
}
