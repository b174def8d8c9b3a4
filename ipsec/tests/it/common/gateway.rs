//! The gateway's policy in the tests that use `World`.

use std::net::SocketAddr;

use crypto::cipher::{Cipher, Integ, Protection};
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::policy::*;

use super::lab::{self, aead, net};

pub fn local() -> SocketAddr {
    "192.0.2.1:500".parse().unwrap()
}

pub fn cbc(cipher: Cipher, integ: Integ) -> Protection {
    Protection::new(cipher, Some(integ)).unwrap()
}

pub fn ike_suite() -> IkeProposal {
    IkeProposal::new(aead(Cipher::AesGcm256), Prf::HmacSha384, Group::Ecp256)
}

pub fn esp_suite() -> EspProposal {
    EspProposal::new(aead(Cipher::AesGcm128), Some(Group::Curve25519), None)
}

/// Returns a policy with one connection for any peer and a dual-stack pool.
pub fn policy() -> Gateway {
    let mut gateway = lab::policy();
    let connection = &mut gateway.connections[0];
    (connection.remote_id, connection.ike, connection.dpd_ms) =
        (IdPattern("*".into()).into(), vec![ike_suite()], 0);
    connection.children[0].local_ts.push(Selector::network(net("2001:db8:10::/48")));
    connection.children[0].esp = vec![esp_suite()];
    gateway
}
