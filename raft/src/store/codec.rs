//! Conversions between Raft's data (members and payloads) and the messages of `proto/log.proto`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crypto::Secret;
use prost::Message;

use super::{Members, Payload, Peer};
use crate::proto::store as pb;

/// The reason why bytes are not a valid message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("invalid message: {0}")]
    Protobuf(#[from] prost::DecodeError),
}

impl From<&Members> for pb::Members {
    fn from(members: &Members) -> Self {
        pb::Members {
            voters: members
                .voters
                .iter()
                .map(|set| pb::Voters { ids: set.iter().copied().collect() })
                .collect(),
            nodes: members
                .nodes
                .iter()
                .map(|(&id, peer)| pb::Member { id, name: peer.name.clone(), address: peer.address.clone() })
                .collect(),
        }
    }
}

impl From<pb::Members> for Members {
    fn from(message: pb::Members) -> Self {
        let voters =
            message.voters.into_iter().map(|set| set.ids.into_iter().collect::<BTreeSet<_>>()).collect();
        let nodes = message
            .nodes
            .into_iter()
            .map(|node| (node.id, Peer { name: node.name, address: node.address }))
            .collect::<BTreeMap<_, _>>();
        Members { voters, nodes }
    }
}

impl Payload {
    /// Encodes the payload as a `Secret`, because commands contain keys.
    pub fn encode(&self) -> Secret {
        let message = pb::Payload::from(self);
        let encoded = Secret::from(message.encode_to_vec());
        message.wipe();
        encoded
    }

    pub fn decode(bytes: &[u8]) -> Result<Payload, DecodeError> {
        Ok(pb::Payload::decode(bytes)?.into())
    }
}

impl pb::Payload {
    /// Wipes the command bytes.
    pub(crate) fn wipe(self) {
        drop(self.command.map(Secret::from));
    }
}

impl From<&Payload> for pb::Payload {
    /// The caller must `wipe` the result.
    fn from(payload: &Payload) -> pb::Payload {
        match payload {
            Payload::Blank => pb::Payload::default(),
            Payload::Command(bytes) => {
                pb::Payload { command: Some(bytes.as_bytes().to_vec()), members: None }
            }
            Payload::Members(members) => pb::Payload { command: None, members: Some(members.into()) },
        }
    }
}

impl From<pb::Payload> for Payload {
    fn from(message: pb::Payload) -> Payload {
        match (message.command, message.members) {
            (Some(bytes), _) => Payload::Command(Arc::new(Secret::from(bytes))),
            (None, Some(members)) => Payload::Members(members.into()),
            (None, None) => Payload::Blank,
        }
    }
}
