//! The fuzz target for relay bundles. It is a module of `cluster::mesh::bundle`, whose layout it needs.

use std::net::SocketAddr;

use crypto::Secret;
use raft::state::NodeId;

use super::*;
use crate::cluster::mesh;

/// Knows the session with this ID.
pub(super) struct Keys(pub u64);

pub(super) const SESSION: u64 = 9;

impl KeySource for Keys {
    fn peers(&self) -> Vec<(NodeId, Vec<SocketAddr>)> {
        Vec::new()
    }

    fn outgoing(&self, _: NodeId) -> Option<mesh::Session> {
        None
    }

    fn incoming_ids(&self) -> Vec<u64> {
        vec![self.0]
    }

    fn incoming(&self, id: u64) -> Option<mesh::Session> {
        (id == self.0).then(|| mesh::Session { id, node: NodeId(2), secret: Secret::from([5; 32]) })
    }
}

pub(super) fn session() -> Outgoing {
    Outgoing::new(SESSION, &Secret::from([5; 32]))
}

/// Opens the input as a datagram. Then reads it as a list of datagrams to seal and open, each with a length of two bytes,
/// the header after the session ID, and the payload. No byte may be delivered twice.
pub fn run(data: &[u8]) {
    let (session, keys, mut reassembler) = (session(), Keys(SESSION), Reassembler::new(0, 2));
    let _ = reassembler.open(&keys, &mut data.to_vec(), &mut |_| panic!("a forged frame was delivered"));
    let (mut sent, mut delivered) = (0, 0);
    for (header, payload) in frames(data).filter_map(|it| it.split_at_checked(HEADER - KIND_AT)) {
        let mut datagram = [&SESSION.to_be_bytes(), header].concat();
        datagram.resize(OVERHEAD + payload.len(), 0);
        let (payload_at, number_at) = layout(header[0] == ENCRYPTED, payload.len());
        datagram[payload_at..][..payload.len()].copy_from_slice(payload);
        session.key.batch(1).seal(&mut datagram, number_at).expect("the layout is valid");
        sent += payload.len();
        let result =
            reassembler.open(&keys, &mut datagram.clone(), &mut |frame| delivered += PREFIX + frame.len());
        assert!(result != Err(MeshDrop::Integrity) && delivered <= sent);
        assert!(reassembler.open(&keys, &mut datagram, &mut |_| panic!("a replay was delivered")).is_err());
    }
}
