//! Copies CRLs between nodes.
//!
//! ```text
//!   list CRLs ─> URL, hash, age ─> newer than the local one? ─ download in chunks ─> verified as untrusted input
//! ```
//!
//! CRLs bypass the Raft log: one may be megabytes in size and change hourly, and needs no consensus. CRLs are signed
//! and ordered by their own contents, so all nodes converge on the same one by any path.

use std::time::Duration;

use ipsec::policy::Gateway;
use node_config::crl_cache::{CachedCrl, CrlCache, StoreOutcome, local_time_s};
use node_config::url::shown;
use raft::state::NodeId;
use raft::transport::LinkError;
use tokio::time::Instant;

use super::fetch::LIMITS;
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::proto::{CrlInfo, CrlRequest, CrlResponse};

/// Bytes per response. Limited because urgent RPCs share the connection.
const CHUNK_LEN: usize = 256 << 10;

/// Timeout for one response from another node.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// Registers the handler that serves this node's CRLs.
pub fn register_handler(rpc: &Rpc, cache: CrlCache) {
    rpc.register(method::CRL, move |_, request: CrlRequest| std::future::ready(respond(&cache, &request)));
}

fn respond(cache: &CrlCache, request: &CrlRequest) -> CrlResponse {
    let all = cache.all();
    if request.hash.is_empty() {
        let listed = |is_early: bool| {
            // The other node would reject an expired CRL that is not the current one, at every sync.
            let chosen = all.iter().filter(|(url, it)| {
                let is_current = || cache.get(url).is_some_and(|current| current.hash == it.hash);
                it.list.is_early() == is_early && (!it.list.is_expired(local_time_s()) || is_current())
            });
            chosen.map(|(url, cached)| describe(url, cached)).collect()
        };
        return CrlResponse { crls: listed(false), early_crls: listed(true), ..cache.learned_urls() };
    }
    let wanted = all
        .iter()
        .find(|(_, cached)| cached.hash[..] == request.hash)
        .map(|(_, cached)| cached.list.as_der());
    let rest = usize::try_from(request.offset).ok().and_then(|offset| wanted?.get(offset..));
    let piece = rest.map(|rest| rest[..rest.len().min(CHUNK_LEN)].to_vec()).unwrap_or_default();
    CrlResponse { piece, ..CrlResponse::default() }
}

fn describe(url: &str, cached: &CachedCrl) -> CrlInfo {
    let (this_update, _, number) = cached.list.order();
    CrlInfo {
        url: url.to_owned(),
        hash: cached.hash.to_vec(),
        len: cached.list.as_der().len() as u64,
        this_update,
        number: number.to_vec(),
        seen_ms: cached
            .confirmed_at
            .map(|seen| u64::try_from(seen.elapsed().as_millis()).unwrap_or(u64::MAX)),
    }
}

/// Returns whether to download a CRL of another node. `regular` has that node's regular CRLs.
fn is_wanted(info: &CrlInfo, was_early: bool, regular: &[CrlInfo], cached: &[CachedCrl]) -> bool {
    if cached.iter().any(|it| it.hash[..] == info.hash) {
        return false;
    }
    let Some(own) = cached.iter().rfind(|it| !it.list.is_early()) else { return true };
    let is_newer = (info.this_update, info.number.len(), &info.number[..]) > own.list.order();
    // Any other CRL matters only if that node keeps it beside this node's. Otherwise this node's may have displaced it.
    !was_early && info.this_update <= local_time_s() && is_newer
        || regular.iter().any(|it| it.url == info.url && it.hash == own.hash)
}

/// Copies the CRLs that are newer on `node`. Returns the URLs whose CRL changed.
pub async fn sync_from(
    rpc: &Rpc,
    node: NodeId,
    cache: &CrlCache,
    gateway: &Gateway,
) -> Result<Vec<String>, LinkError> {
    let requested_at = Instant::now();
    let response = rpc.call(node, method::CRL, &CrlRequest::default(), RPC_TIMEOUT).await?;
    cache.import_urls(&response, gateway);
    let (sources, mut changed) = (cache.sources(gateway), Vec::new());
    let early = response.early_crls.iter().map(|info| (info, true));
    for (info, was_early) in response.crls.iter().map(|info| (info, false)).chain(early) {
        let Some(source) = sources.iter().find(|source| source.urls.contains(&info.url)) else { continue };
        if is_wanted(info, was_early, &response.crls, &cache.lists_at(&info.url)) {
            let (cache, url, signers) = (cache.clone(), info.url.clone(), cache.signers(source, gateway));
            let copy = async {
                let octets = pull(rpc, node, info).await.map_err(|error| error.to_string())?;
                let store = move || cache.store_copy(&url, &octets, &signers, was_early);
                let outcome =
                    raft::blocking::run_on_thread(store).await.map_err(|error| error.to_string())?;
                outcome.map_err(|why| why.to_string())
            };
            match copy.await {
                Ok(StoreOutcome::New) => changed.push(info.url.clone()),
                Ok(StoreOutcome::Same) => {}
                // The other node may currently have a different configuration.
                Err(why) => {
                    tracing::debug!(%node, url = shown(&info.url), why, "cannot copy CRL from another node")
                }
            }
        }
        let same = cache.get(&info.url).is_some_and(|cached| cached.hash[..] == info.hash);
        if let Some(seen) = info.seen_ms.filter(|_| same) {
            let seen = requested_at.checked_sub(Duration::from_millis(seen));
            seen.into_iter().for_each(|seen| cache.confirm(&info.url, seen));
        }
    }
    Ok(changed)
}

async fn pull(rpc: &Rpc, node: NodeId, info: &CrlInfo) -> Result<Vec<u8>, LinkError> {
    let failed = |why: &str| Err(LinkError::Failed(format!("the CRL from {} {why}", shown(&info.url))));
    let Some(len) = usize::try_from(info.len).ok().filter(|len| *len <= LIMITS.octets) else {
        return failed("is too large");
    };
    let mut octets = Vec::new();
    while octets.len() < len {
        let request = CrlRequest { hash: info.hash.clone(), offset: octets.len() as u64 };
        let response = rpc.call(node, method::CRL, &request, RPC_TIMEOUT).await?;
        if response.piece.is_empty() {
            return failed("was replaced during the transfer");
        }
        octets.extend(response.piece);
    }
    Ok(octets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::rpc::tests::TestNetwork;
    use crate::revocation::tests::{Ca, VALID_PERIOD, certificates, gateway};
    use crate::test_support::assert_golden;

    const URL: &str = "http://pki.example.org/corp.crl";

    #[tokio::test]
    async fn large_crl_is_copied_once_in_chunks() {
        let wire = TestNetwork::default();
        let (local, remote) = (CrlCache::default(), CrlCache::default());
        let (rpc, other) = (wire.connect(NodeId(1)), wire.connect(NodeId(2)));
        register_handler(&other, remote.clone());
        let root = Ca::root("corp");
        let gateway = gateway(&root, &[URL]);
        let sync = async || sync_from(&rpc, NodeId(2), &local, &gateway).await;
        assert_eq!(sync().await, Ok(vec![]), "no CRL exists yet");

        let serials: Vec<u64> = (1..30_000).collect();
        let list = root.revoke(&serials, VALID_PERIOD);
        assert!(list.len() > 2 * CHUNK_LEN);
        remote.store(URL, &list, &certificates(&root)).unwrap();
        remote
            .store("http://nobody.example.org/", &root.revoke(&[], VALID_PERIOD), &certificates(&root))
            .unwrap();
        assert_eq!(sync().await, Ok(vec![URL.to_owned()]));
        assert_eq!(local.all().len(), 1, "only configured URLs are copied");
        assert_eq!(local.get(URL).map(|cached| cached.list.len()), Some(serials.len()));
        assert_eq!(local.get(URL).unwrap().confirmed_at, None);

        remote.confirm(URL, Instant::now());
        assert_eq!(sync().await, Ok(vec![]));
        assert!(local.get(URL).unwrap().confirmed_at.is_some(), "no local fetch is needed");

        // An older CRL on the other node is ignored.
        let (from, until) = VALID_PERIOD;
        local.store(URL, &root.revoke(&[], (from + 1, until)), &certificates(&root)).unwrap();
        assert_eq!(sync().await, Ok(vec![]));
        assert_eq!(local.get(URL).map(|cached| cached.list.len()), Some(0));
        wire.disconnect(NodeId(2));
        assert!(sync().await.is_err());
    }

    #[tokio::test]
    async fn postdated_crl_spreads_and_does_not_return_after_its_correction() {
        let (wire, root) = (TestNetwork::default(), Ca::root("corp"));
        let (gateway, (from, until)) = (gateway(&root, &[URL]), VALID_PERIOD);
        let [one, two] = [1, 2].map(|node| (wire.connect(NodeId(node)), CrlCache::default()));
        [&one, &two].iter().for_each(|(rpc, cache)| register_handler(rpc, cache.clone()));
        for (serials, this_update, expected) in
            [(&[][..], from, &[0][..]), (&[7], until - 1, &[0, 1]), (&[7, 8], from + 1, &[2])]
        {
            one.1.store(URL, &root.revoke(serials, (this_update, until)), &certificates(&root)).unwrap();
            for ((rpc, cache), other) in [(&one, 2), (&two, 1)] {
                sync_from(rpc, NodeId(other), cache, &gateway).await.unwrap();
                assert_eq!(Vec::from_iter(cache.lists_at(URL).iter().map(|it| it.list.len())), expected);
            }
        }
    }

    /// Other nodes are trusted, but may have bugs.
    #[test]
    fn invalid_requests_get_empty_response() {
        let cache = CrlCache::default();
        let root = Ca::root("corp");
        cache.store(URL, &root.revoke(&[], VALID_PERIOD), &certificates(&root)).unwrap();
        let hash = cache.get(URL).unwrap().hash.to_vec();
        for (hash, offset) in [(vec![1], 0), (hash.clone(), u64::MAX), (hash, 1 << 20)] {
            assert_eq!(respond(&cache, &CrlRequest { hash, offset }), CrlResponse::default());
        }
    }

    #[test]
    fn golden_lists() {
        assert_golden("rpc/crl-request.v1.bin", CrlRequest { hash: vec![7; 32], offset: 262_144 });
        let info = CrlInfo {
            url: URL.into(),
            hash: vec![7; 32],
            len: 300_000,
            this_update: 1_780_000_000,
            number: vec![1, 2],
            seen_ms: Some(3),
        };
        let response = CrlResponse { crls: vec![info], piece: vec![5; 9], ..CrlResponse::default() };
        assert_golden("rpc/crl-response.v1.bin", response);
    }
}
