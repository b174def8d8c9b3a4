//! Reads a CRL from a directory with one anonymous LDAP search (RFC 4511, 4.5; RFC 4523, 2.2).
//!
//! As with HTTP, the server is untrusted: time and size are limited, and referrals are not followed.

use node_config::url::LdapUrl;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use super::fetch::{Limits, connect};

const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const BOOLEAN: u8 = 1;
const INTEGER: u8 = 2;
const OCTETS: u8 = 4;
const ENUMERATED: u8 = 0x0a;
const SEARCH_REQUEST: u8 = 0x63;
const SEARCH_ENTRY: u8 = 0x64;
const SEARCH_DONE: u8 = 0x65;
const FILTER_PRESENT: u8 = 0x87;

/// Returns the first value of the URL's attribute.
pub async fn fetch(url: &LdapUrl, limits: Limits) -> Result<Vec<u8>, String> {
    let message = tokio::time::timeout(limits.time, exchange(url, limits.octets)).await;
    let message = message.map_err(|_| format!("download timed out after {:?}", limits.time))?;
    first_value(&message.map_err(|error| error.to_string())?).map(<[u8]>::to_vec)
}

/// Returns the content of the server's first message. Version 3 needs no bind for an anonymous search.
async fn exchange(url: &LdapUrl, len_max: usize) -> std::io::Result<Vec<u8>> {
    let mut stream = connect(&url.host, url.port).await?;
    stream.write_all(&search_request(url)).await?;
    read_message(stream, len_max).await
}

/// Returns the content of the next message.
pub async fn read_message(mut stream: impl AsyncRead + Unpin, len_max: usize) -> std::io::Result<Vec<u8>> {
    let len = match [stream.read_u8().await?, stream.read_u8().await?] {
        [SEQUENCE, short] if short < 0x80 => usize::from(short),
        [SEQUENCE, long @ 0x81..=0x84] => {
            let mut digits = [0; 4];
            stream.read_exact(&mut digits[usize::from(0x84 - long)..]).await?;
            u32::from_be_bytes(digits) as usize
        }
        _ => return Err(std::io::Error::other("the server does not speak LDAP")),
    };
    if len > len_max {
        return Err(std::io::Error::other(format!("the entry is larger than {len_max} bytes")));
    }
    let mut message = vec![0; len];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Asks for one attribute of one entry.
fn search_request(url: &LdapUrl) -> Vec<u8> {
    let search = [
        encode(OCTETS, &url.name),
        // The scope `baseObject`, no aliases, no limits, and values as well as types.
        encode(ENUMERATED, &[0]),
        encode(ENUMERATED, &[0]),
        encode(INTEGER, &[0]),
        encode(INTEGER, &[0]),
        encode(BOOLEAN, &[0]),
        encode(FILTER_PRESENT, b"objectClass"),
        encode(SEQUENCE, &encode(OCTETS, url.attribute.as_bytes())),
    ];
    encode(SEQUENCE, &[encode(INTEGER, &[1]), encode(SEARCH_REQUEST, &search.concat())].concat())
}

/// Returns the first attribute value in the content of a message.
pub fn first_value(mut message: &[u8]) -> Result<&[u8], String> {
    const INVALID: &str = "invalid LDAP response";
    take(&mut message, INTEGER).ok_or(INVALID)?;
    if let Some(mut result) = take(&mut message, SEARCH_DONE) {
        return Err(match take(&mut result, ENUMERATED) {
            Some([0 | 32]) => "the directory has no such entry that anonymous clients may read".to_owned(),
            Some([code]) => format!("the server returned the LDAP result code {code}"),
            _ => INVALID.to_owned(),
        });
    }
    let mut entry = take(&mut message, SEARCH_ENTRY).ok_or(INVALID)?;
    let mut value = || {
        take(&mut entry, OCTETS)?;
        let mut attribute = take(&mut take(&mut entry, SEQUENCE)?, SEQUENCE)?;
        take(&mut attribute, OCTETS)?;
        take(&mut take(&mut attribute, SET)?, OCTETS)
    };
    value().ok_or_else(|| "the entry has no such attribute".to_owned())
}

/// LDAP allows a length in more octets than it needs (RFC 4511, 5.1).
fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[tag, 0x84][..], &(content.len() as u32).to_be_bytes(), content].concat()
}

/// Consumes the next element if it has `tag`, and returns its content.
fn take<'a>(rest: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    let all: &'a [u8] = rest;
    let (&first, after) = all.strip_prefix(&[tag])?.split_first()?;
    let (len, after) = match first {
        0..=0x7f => (usize::from(first), after),
        0x81..=0x84 => {
            let (digits, after) = after.split_at_checked(usize::from(first - 0x80))?;
            (digits.iter().fold(0, |len, digit| (len << 8) | usize::from(*digit)), after)
        }
        _ => return None,
    };
    let (content, after) = after.split_at_checked(len)?;
    *rest = after;
    Some(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revocation::fetch::LIMITS;
    use crate::revocation::fetch::tests::server;

    #[tokio::test]
    async fn only_a_complete_entry_gives_a_value() {
        let message =
            |tag: u8, content: &[u8]| encode(SEQUENCE, &[&[2, 1, 1][..], &encode(tag, content)].concat());
        let attribute = [encode(OCTETS, b"a"), encode(SET, &encode(OCTETS, b"list"))].concat();
        let entry = [encode(OCTETS, b"cn=x"), encode(SEQUENCE, &encode(SEQUENCE, &attribute))].concat();
        let whole = message(SEARCH_ENTRY, &entry);
        for (response, expected) in [
            (whole.clone(), Ok("list")),
            (whole[..20].to_vec(), Err("early eof")),
            (message(SEARCH_ENTRY, &[4, 0, 0x30, 0]), Err("no such attribute")),
            (message(SEARCH_ENTRY, &entry[..entry.len() - 1]), Err("no such attribute")),
            (message(SEARCH_DONE, &[0x0a, 1, 32]), Err("no such entry")),
            (message(SEARCH_DONE, &[0x0a, 1, 50]), Err("code 50")),
            (vec![SEQUENCE, 0x84, 0xff, 0xff, 0xff, 0xff], Err("larger than")),
            (b"HTTP/1.1 400".to_vec(), Err("does not speak LDAP")),
        ] {
            let (address, _) = server(response, false).await;
            let url =
                LdapUrl::parse(&address.replace("http:", "ldap:").replace("corp.crl?x=1", "cn=x")).unwrap();
            match (fetch(&url, LIMITS).await, expected) {
                (Ok(value), Ok(expected)) => assert_eq!(value, expected.as_bytes()),
                (Err(why), Err(expected)) => assert!(why.contains(expected), "{why}"),
                other => panic!("{other:?}"),
            }
        }
    }
}
