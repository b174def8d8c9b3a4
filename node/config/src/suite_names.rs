//! Formats cipher suites in swanctl notation, and names the two sides of an SA.

use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::policy::AdditionalKe;
use ipsec::record::{EspSuite, IkeSuite, Side};

pub fn side(side: Side) -> &'static str {
    match side {
        Side::Us => "us",
        Side::Peer => "peer",
    }
}

pub fn ike(suite: &IkeSuite) -> String {
    let additional = additional_ke(suite.additional);
    format!("{}-{}-{}{additional}", suite.protection, prf(suite.prf), group(suite.group))
}

pub fn esp(suite: &EspSuite) -> String {
    let mut text = suite.protection.to_string();
    if let Some(own) = suite.group {
        text += "-";
        text += group(own);
    }
    text += &additional_ke(suite.additional);
    if suite.esn {
        text += "-esn";
    }
    text
}

fn additional_ke(additional: AdditionalKe) -> String {
    additional.iter().map(|(number, method)| format!("-ke{number}_{}", group(method))).collect()
}

pub fn prf(prf: Prf) -> &'static str {
    match prf {
        Prf::HmacSha1 => "prfsha1",
        Prf::HmacSha256 => "prfsha256",
        Prf::HmacSha384 => "prfsha384",
        Prf::HmacSha512 => "prfsha512",
        Prf::AesXcbc => "prfaesxcbc",
        Prf::AesCmac => "prfaescmac",
    }
}

pub fn group(group: Group) -> &'static str {
    match group {
        Group::Modp1024 => "modp1024",
        Group::Modp2048 => "modp2048",
        Group::Modp3072 => "modp3072",
        Group::Modp4096 => "modp4096",
        Group::Ecp256 => "ecp256",
        Group::Ecp384 => "ecp384",
        Group::Ecp521 => "ecp521",
        Group::Curve25519 => "x25519",
        Group::MlKem512 => "mlkem512",
        Group::MlKem768 => "mlkem768",
        Group::MlKem1024 => "mlkem1024",
    }
}
