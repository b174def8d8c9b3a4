//! Lists on their way from one node to the next.
//!
//! ```text
//!   what have you? ─> address, hash, age ─> newer than ours? ─ piece by piece ─> judged as if it came from a stranger
//! ```
//!
//! Not through the log: a list may have megabytes and comes anew every hour, and nothing has to be agreed on. It is
//! signed and says itself which of two is the newer, so all nodes come to the same whatever way it takes.

use std::sync::Arc;
use std::time::Duration;

use ipsec::policy::CrlSource;
use raft::state::NodeId;
use raft::transport::LinkError;
use tokio::time::Instant;

use super::fetch::LIMITS;
use crate::cluster::rpc::{Asks, Topic};
use crate::config::crl_cache::{Held, Shelf, Taken};

/// Octets in one answer: what is urgent between nodes goes the same way.
const PIECE_LEN: usize = 256 << 10;

/// How long another node may take for one answer.
const WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone, PartialEq, prost::Message)]
pub struct Question {
    /// Of the list with this hash what stands from `offset` on. Empty: which lists there are.
    #[prost(bytes = "vec", tag = "1")]
    hash: Vec<u8>,
    #[prost(uint64, tag = "2")]
    offset: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Answer {
    #[prost(message, repeated, tag = "1")]
    lists: Vec<About>,
    #[prost(bytes = "vec", tag = "2")]
    piece: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct About {
    #[prost(string, tag = "1")]
    url: String,
    #[prost(bytes = "vec", tag = "2")]
    hash: Vec<u8>,
    #[prost(uint64, tag = "3")]
    len: u64,
    #[prost(int64, tag = "4")]
    this_update: i64,
    #[prost(bytes = "vec", tag = "5")]
    number: Vec<u8>,
    /// Since somebody has found that there is nothing newer.
    #[prost(uint64, optional, tag = "6")]
    seen_ms: Option<u64>,
}

/// Answers for this node from now on.
pub fn answer(asks: &Asks, shelf: Shelf) {
    asks.on(Topic::Revocations, move |_, question: Question| {
        let answer = answer_of(&shelf, &question);
        async move { answer }
    });
}

fn answer_of(shelf: &Shelf, question: &Question) -> Answer {
    let all = shelf.all();
    if question.hash.is_empty() {
        return Answer { lists: all.iter().map(|(url, held)| about(url, held)).collect(), piece: Vec::new() };
    }
    let wanted =
        all.iter().find(|(_, held)| held.hash[..] == question.hash).map(|(_, held)| held.list.as_der());
    let rest = usize::try_from(question.offset).ok().and_then(|offset| wanted?.get(offset..));
    let piece = rest.map(|rest| rest[..rest.len().min(PIECE_LEN)].to_vec()).unwrap_or_default();
    Answer { lists: Vec::new(), piece }
}

fn about(url: &str, held: &Held) -> About {
    let (this_update, _, number) = held.list.order();
    About {
        url: url.to_owned(),
        hash: held.hash.to_vec(),
        len: held.list.as_der().len() as u64,
        this_update,
        number: number.to_vec(),
        seen_ms: held.seen.map(|seen| u64::try_from(seen.elapsed().as_millis()).unwrap_or(u64::MAX)),
    }
}

impl About {
    fn is_newer_than(&self, held: Option<&Held>) -> bool {
        let order = (self.this_update, self.number.len(), &self.number[..]);
        held.is_none_or(|held| order > held.list.order())
    }
}

/// Takes over what is newer at another node. The addresses whose lists have changed.
pub async fn learn(
    asks: &Asks,
    node: NodeId,
    shelf: &Shelf,
    sources: &[Arc<CrlSource>],
) -> Result<Vec<String>, LinkError> {
    let asked = Instant::now();
    let answer: Answer = asks.ask(node, Topic::Revocations, &Question::default(), WITHIN).await?;
    let mut changed = Vec::new();
    for about in answer.lists {
        let Some(source) = sources.iter().find(|source| source.urls.contains(&about.url)) else { continue };
        if about.is_newer_than(shelf.get(&about.url).as_ref()) {
            let octets = match pull(asks, node, &about).await {
                Ok(octets) => octets,
                Err(error) => {
                    tracing::debug!(%node, %error, "a list of another node did not come");
                    continue;
                }
            };
            let (shelf, url, source) = (shelf.clone(), about.url.clone(), source.clone());
            let taken =
                tokio::task::spawn_blocking(move || shelf.take(&url, &octets, &source.certificates)).await;
            match taken {
                Ok(Ok(Taken::New)) => changed.push(about.url.clone()),
                Ok(Ok(Taken::Same)) => {}
                // Its configuration may be another one at the moment.
                Ok(Err(why)) => {
                    tracing::debug!(%node, url = about.url, %why, "a list of another node is not taken")
                }
                Err(error) => tracing::warn!(%error, "a revocation list could not be judged"),
            }
        }
        let same = shelf.get(&about.url).is_some_and(|held| held.hash[..] == about.hash);
        if let Some(seen) = about.seen_ms.filter(|_| same) {
            let seen = asked.checked_sub(Duration::from_millis(seen));
            seen.into_iter().for_each(|seen| shelf.confirm(&about.url, seen));
        }
    }
    Ok(changed)
}

async fn pull(asks: &Asks, node: NodeId, about: &About) -> Result<Vec<u8>, LinkError> {
    let failed = |why: &str| Err(LinkError::Failed(format!("the list of {} {why}", about.url)));
    let Some(len) = usize::try_from(about.len).ok().filter(|len| *len <= LIMITS.octets) else {
        return failed("is too long");
    };
    let mut octets = Vec::new();
    while octets.len() < len {
        let question = Question { hash: about.hash.clone(), offset: octets.len() as u64 };
        let answer: Answer = asks.ask(node, Topic::Revocations, &question, WITHIN).await?;
        if answer.piece.is_empty() {
            return failed("is another one meanwhile");
        }
        octets.extend(answer.piece);
    }
    Ok(octets)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::cluster::rpc::tests::Wire;
    use crate::crl::tests::{Authority, TODAY, certificates, gateway};
    use crate::golden;

    const URL: &str = "http://pki.example.org/corp.crl";

    #[tokio::test]
    async fn a_long_list_goes_over_in_pieces_once() {
        let wire = Wire::default();
        let (here, there) = (Shelf::default(), Shelf::default());
        let (asks, other) = (wire.plug(NodeId(1)), wire.plug(NodeId(2)));
        answer(&other, there.clone());
        let root = Authority::root("corp");
        let sources = gateway(&root, &[URL]).crl_sources;
        let learn = async || learn(&asks, NodeId(2), &here, &sources).await;
        assert_eq!(learn().await, Ok(vec![]), "there is none yet");

        let serials: Vec<u64> = (1..30_000).collect();
        let list = root.revoke(&serials, TODAY);
        assert!(list.len() > 2 * PIECE_LEN);
        there.take(URL, &list, &certificates(&root)).unwrap();
        there.take("http://nobody.example.org/", &root.revoke(&[], TODAY), &certificates(&root)).unwrap();
        assert_eq!(learn().await, Ok(vec![URL.to_owned()]));
        assert_eq!(here.all().len(), 1, "only what the configuration names");
        assert_eq!(here.get(URL).map(|held| held.list.len()), Some(serials.len()));
        assert_eq!(here.get(URL).unwrap().seen, None);

        there.confirm(URL, Instant::now());
        assert_eq!(learn().await, Ok(vec![]));
        assert!(here.get(URL).unwrap().seen.is_some(), "it need not be fetched here");

        // Who is behind changes nothing.
        let (from, until) = TODAY;
        here.take(URL, &root.revoke(&[], (from + 1, until)), &certificates(&root)).unwrap();
        assert_eq!(learn().await, Ok(vec![]));
        assert_eq!(here.get(URL).map(|held| held.list.len()), Some(0));
        wire.cut(NodeId(2));
        assert!(learn().await.is_err());
    }

    /// Another node means well, and may have faults all the same.
    #[test]
    fn questions_for_what_is_not_there() {
        let shelf = Shelf::default();
        let root = Authority::root("corp");
        shelf.take(URL, &root.revoke(&[], TODAY), &certificates(&root)).unwrap();
        let hash = shelf.get(URL).unwrap().hash.to_vec();
        for (hash, offset) in [(vec![1], 0), (hash.clone(), u64::MAX), (hash, 1 << 20)] {
            assert_eq!(answer_of(&shelf, &Question { hash, offset }), Answer::default());
        }
    }

    #[test]
    fn golden_lists() {
        let question = Question { hash: vec![7; 32], offset: 262_144 };
        let old = golden::same("asks/revocations-question.v1.bin", &question.encode_to_vec());
        assert_eq!(Question::decode(&old[..]), Ok(question));
        let about = About {
            url: URL.into(),
            hash: vec![7; 32],
            len: 300_000,
            this_update: 1_780_000_000,
            number: vec![1, 2],
            seen_ms: Some(3),
        };
        let answer = Answer { lists: vec![about], piece: vec![5; 9] };
        let old = golden::same("asks/revocations.v1.bin", &answer.encode_to_vec());
        assert_eq!(Answer::decode(&old[..]), Ok(answer));
    }
}
