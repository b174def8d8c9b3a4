//! Parses the query string of `/console/api/tunnels`.

use ipsec::types::{Segment, Spi};
use node_api::error::UserError;
use node_config::url::percent_decoded;

/// Number of rows on a page of a list.
pub const PAGE_LEN: usize = 50;
/// Maximum length of a search text, in characters.
pub(super) const SEARCH_LEN_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TunnelQuery {
    /// Reads all SAs, to find and sort the matching ones.
    Search(TunnelSearch),
    /// Reads only the IKE SAs with these local SPIs, to refresh a page.
    Rows(Vec<Spi>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TunnelSearch {
    /// In lower case. The empty text matches every tunnel.
    pub text: String,
    pub segment: Option<Segment>,
    pub order: Order,
    /// The number of matches before the page.
    pub offset: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Peer,
    Newest,
}

impl TunnelQuery {
    pub fn parse(query: &str) -> Result<TunnelQuery, UserError> {
        let (mut search, mut rows) = (TunnelSearch::default(), None);
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let invalid = || {
                UserError::usage(format!("invalid parameter {key:?}")).why(format!(
                    "expected search (up to {SEARCH_LEN_MAX} characters), segment (0 to 255), order (peer or \
                     newest) and offset, or only spis (up to {PAGE_LEN})"
                ))
            };
            let value = decode(value).ok_or_else(invalid)?;
            match (key, value.as_str()) {
                ("search", text) if text.chars().count() <= SEARCH_LEN_MAX => {
                    search.text = text.trim().to_lowercase();
                }
                ("segment", number) => search.segment = Some(Segment(number.parse().map_err(|_| invalid())?)),
                ("order", "peer") => search.order = Order::Peer,
                ("order", "newest") => search.order = Order::Newest,
                ("offset", number) => search.offset = number.parse().map_err(|_| invalid())?,
                ("spis", list) if !query.contains('&') && list.split(',').count() <= PAGE_LEN => {
                    let spis: Result<Vec<Spi>, _> =
                        list.split(',').map(|spi| u64::from_str_radix(spi, 16).map(Spi)).collect();
                    rows = Some(spis.map_err(|_| invalid())?);
                }
                _ => return Err(invalid()),
            }
        }
        Ok(rows.map_or(TunnelQuery::Search(search), TunnelQuery::Rows))
    }
}

/// Decodes a value of `application/x-www-form-urlencoded`. Returns `None` for a broken escape or invalid UTF-8.
pub(super) fn decode(value: &str) -> Option<String> {
    String::from_utf8(percent_decoded(&value.replace('+', " "))?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_queries_are_parsed() {
        assert_eq!(TunnelQuery::parse(""), Ok(TunnelQuery::Search(TunnelSearch::default())));
        let search = TunnelSearch {
            text: "<ä> a+b".into(),
            segment: Some(Segment(7)),
            order: Order::Newest,
            offset: 50,
        };
        let query = "search=+%3C%C3%84%3E+A%2Bb&segment=7&order=newest&offset=50";
        assert_eq!(TunnelQuery::parse(query), Ok(TunnelQuery::Search(search)));
        assert_eq!(TunnelQuery::parse("spis=ff%2C01"), Ok(TunnelQuery::Rows(vec![Spi(255), Spi(1)])));
    }

    #[test]
    fn invalid_queries_are_rejected() {
        let (long, many) =
            (format!("search={}", "a".repeat(257)), format!("spis=1{}", ",1".repeat(PAGE_LEN)));
        let short = "search=% search=%4 search=%zz search=%ff search=%aä segment=256 order=x offset=-1 spis= spis=g \
             spis=1&offset=0 token=1";
        for query in short.split(' ').chain([long.as_str(), many.as_str()]) {
            assert!(TunnelQuery::parse(query).is_err(), "{query}");
        }
    }
}
