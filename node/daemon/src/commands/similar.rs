//! Finds the connected peers whose identities resemble a `--peer` that may be mistyped or incomplete.

use std::collections::BTreeSet;

use ipsec::record::Phase;
use node_api::SimilarPeers;
use node_config::nearest;
use node_control::config::blocking;
use node_control::{ControlResult, Handle, call};

use crate::daemon::Daemon;

const SUGGESTED_MAX: usize = 3;
/// The edit distance takes quadratic time, so it is computed only for texts of at most this many bytes.
const COMPARED_LEN_MAX: usize = 64;

impl Handle<call::SimilarPeers> for Daemon {
    async fn handle(&self, call::SimilarPeers { peer }: call::SimilarPeers) -> ControlResult<SimilarPeers> {
        let state = self.member()?.state();
        let search = move || {
            let established = state.records().filter(|record| record.phase == Phase::Established);
            SimilarPeers {
                peers: similar(&peer, established.map(|record| record.peer_id.to_string()).collect()),
            }
        };
        blocking(search).await
    }
}

/// Returns the shortest identities that contain `typed` in any case, or else the nearest one. Returns none if one is equal.
fn similar(typed: &str, identities: BTreeSet<String>) -> Vec<String> {
    if identities.contains(typed) {
        return Vec::new();
    }
    let typed = typed.to_lowercase();
    let mut found: Vec<&str> =
        identities.iter().map(String::as_str).filter(|id| id.to_lowercase().contains(&typed)).collect();
    found.sort_by_key(|id| id.len());
    if found.is_empty() {
        let short = identities.iter().filter(|id| id.len().max(typed.len()) <= COMPARED_LEN_MAX);
        found.extend(nearest(&typed, short.map(String::as_str)));
    }
    found.into_iter().take(SUGGESTED_MAX).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_other_cases_and_typing_errors_are_found() {
        for (typed, expected) in [
            ("anna", &["Anna", "anna@example.org"][..]),
            ("anna@exmaple.org", &["anna@example.org"]),
            ("Anna", &[]),
            ("carol", &[]),
        ] {
            assert_eq!(
                similar(typed, ["anna@example.org", "Anna", "bob"].map(String::from).into()),
                expected
            );
        }
    }
}
