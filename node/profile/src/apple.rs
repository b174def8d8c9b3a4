//! Writes a configuration profile for macOS and iOS: an XML property list with the payloads `com.apple.vpn.managed`,
//! `com.apple.security.root` and `com.apple.security.pkcs12` of Apple's device management schema.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crypto::cipher::Cipher;
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::policy::{AdditionalKe, EspProposal, IkeProposal};
use node_api::profile::ClientAuth;

use super::algorithms::hash_of;
use super::{MARK, Profile, Tunnel, text_of};

/// A value of a property list.
#[derive(Debug)]
pub(super) enum Value {
    Text(String),
    Integer(u32),
    Data(Vec<u8>),
    Array(Vec<Value>),
    Dictionary(Entries),
}

type Entries = Vec<(&'static str, Value)>;

pub(super) fn write(profile: &Profile) -> String {
    let mut vpn = vec![
        ("UserDefinedName", text(&profile.name)),
        ("VPNType", text("IKEv2")),
        ("IKEv2", Value::Dictionary(ikev2(profile))),
    ];
    if !profile.dns.is_empty() {
        vpn.push(("DNS", dns(profile)));
    }
    let mut payloads = vec![payload(profile, "com.apple.vpn.managed", "VPN", vpn)];
    if let Some(root) = &profile.server.root {
        let content = vec![("PayloadContent", Value::Data(root.as_der().to_vec()))];
        payloads.push(payload(profile, "com.apple.security.root", "Gateway CA", content));
    }
    if let Some(credential) = &profile.credential {
        // Without `Password`, the device asks for the passphrase.
        let content = vec![("PayloadContent", Value::Data(credential.pkcs12.clone()))];
        payloads.push(payload(profile, PKCS12, &profile.user, content));
    }
    let title = profile.title();
    let all = payload(profile, "Configuration", &title, vec![("PayloadContent", Value::Array(payloads))]);
    let mut xml = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <!DOCTYPE plist PUBLIC \"-//Apple//DTD PLIST 1.0//EN\" \"http://www.apple.com/DTDs/PropertyList-1.0.dtd\">\n\
         <!-- {MARK}. -->\n<plist version=\"1.0\">\n"
    );
    all.write(&mut xml, 0);
    xml + "</plist>\n"
}

const PKCS12: &str = "com.apple.security.pkcs12";

fn payload(profile: &Profile, kind: &str, title: &str, content: Entries) -> Value {
    let uuid = profile.uuid(kind);
    let mut entries = vec![
        ("PayloadType", text(kind)),
        ("PayloadVersion", Value::Integer(1)),
        ("PayloadIdentifier", text(format!("pontoon.{uuid}"))),
        ("PayloadUUID", text(uuid)),
        ("PayloadDisplayName", text(title)),
    ];
    entries.extend(content);
    Value::Dictionary(entries)
}

fn ikev2(profile: &Profile) -> Entries {
    let child = &profile.tunnels[0].esp;
    let is_eap = !matches!(profile.auth, ClientAuth::Psk | ClientAuth::Cert);
    let mut entries = vec![
        ("RemoteAddress", text(&profile.server.address)),
        ("RemoteIdentifier", text(&profile.server.id)),
        ("LocalIdentifier", text(&profile.id)),
        // With EAP, this is the gateway's method.
        ("AuthenticationMethod", text(if profile.psk.is_some() { "SharedSecret" } else { "Certificate" })),
        ("ExtendedAuthEnabled", Value::Integer(is_eap.into())),
        ("EnablePFS", Value::Integer(child.group.is_some().into())),
    ];
    entries.extend(profile.server.has_own_addresses.then(|| ("DeadPeerDetectionRate", text("High"))));
    if profile.always_on {
        // The payload type `AlwaysOn` needs a supervised device. A rule without conditions matches on every network.
        let rule = Value::Dictionary(vec![("Action", text("Connect"))]);
        entries.extend([("OnDemandEnabled", Value::Integer(1)), ("OnDemandRules", Value::Array(vec![rule]))]);
    }
    // Releases before 26 ignore this key and the additional key exchanges.
    entries.extend(profile.preferred_ike.map(|_| ("AllowPostQuantumKeyExchangeFallback", Value::Integer(1))));
    entries.extend(
        ike(&profile.preferred_ike.unwrap_or(profile.ike)).map(|it| ("IKESecurityAssociationParameters", it)),
    );
    entries.extend(esp(child).map(|it| ("ChildSecurityAssociationParameters", it)));
    entries.extend(profile.login_name().map(|name| ("AuthName", text(name))));
    entries.extend(profile.password.as_ref().map(|password| ("AuthPassword", text(text_of(password)))));
    entries.extend(profile.psk.as_ref().map(|key| ("SharedSecret", text(text_of(key)))));
    entries
        .extend(profile.credential.as_ref().map(|_| ("PayloadCertificateUUID", text(profile.uuid(PKCS12)))));
    if let Some((id, key)) = &profile.ppk {
        entries.extend([("PPKIdentifier", text(id)), ("PPK", Value::Data(key.as_bytes().to_vec()))]);
    }
    entries
}

/// Returns the warnings about settings with which some releases do not work.
pub(super) fn warnings(
    ike: &IkeProposal,
    tunnel: &Tunnel,
    leases_ipv6: bool,
) -> impl Iterator<Item = String> {
    let is_removed = ike.is_legacy() || tunnel.esp.is_legacy();
    let removed = is_removed
        .then_some("macOS 26 and iOS 26 have removed SHA-1 and modp1024; add \"modern\" to ike and esp");
    let is_split = leases_ipv6 && !tunnel.routes().iter().any(|it| it.prefix == 0 && it.address.is_ipv6());
    let split = is_split.then_some(
        "Apple's client is reported to fail with an IPv6 address and a split tunnel; add ::/0 to local_ts, or use a pool without IPv6",
    );
    removed.into_iter().chain(split).map(String::from)
}

/// A split tunnel's servers are used only for the listed domains. The empty one stands for all.
fn dns(profile: &Profile) -> Value {
    let all = [String::new()];
    let domains = if profile.domains.is_empty() { &all[..] } else { &profile.domains[..] };
    Value::Dictionary(vec![
        ("DNSProtocol", text("Cleartext")),
        ("ServerAddresses", Value::Array(profile.dns.iter().map(text).collect())),
        ("SupplementalMatchDomains", Value::Array(domains.iter().map(text).collect())),
    ])
}

/// Returns `None` if the client lacks an algorithm.
pub(super) fn ike(proposal: &IkeProposal) -> Option<Value> {
    parameters(proposal.protection.cipher(), proposal.prf, Some(proposal.group), proposal.additional)
}

/// An AEAD ignores the integrity algorithm.
pub(super) fn esp(proposal: &EspProposal) -> Option<Value> {
    let hash = hash_of(proposal.protection).unwrap_or(Prf::HmacSha256);
    parameters(proposal.protection.cipher(), hash, proposal.group, proposal.additional)
}

fn parameters(cipher: Cipher, hash: Prf, group: Option<Group>, additional: AdditionalKe) -> Option<Value> {
    let cipher = match cipher {
        Cipher::AesCbc128 => "AES-128",
        Cipher::AesCbc256 => "AES-256",
        Cipher::AesGcm128 => "AES-128-GCM",
        Cipher::AesGcm256 => "AES-256-GCM",
        Cipher::ChaCha20Poly1305 => "ChaCha20Poly1305",
        _ => return None,
    };
    let hash = match hash {
        Prf::HmacSha1 => "SHA1-96",
        Prf::HmacSha256 => "SHA2-256",
        Prf::HmacSha384 => "SHA2-384",
        Prf::HmacSha512 => "SHA2-512",
        _ => return None,
    };
    let mut entries = vec![("EncryptionAlgorithm", text(cipher)), ("IntegrityAlgorithm", text(hash))];
    if let Some(group) = group {
        let number = match group {
            Group::Modp1024 => 2,
            Group::Modp2048 => 14,
            Group::Modp3072 => 15,
            Group::Modp4096 => 16,
            Group::Ecp256 => 19,
            Group::Ecp384 => 20,
            Group::Ecp521 => 21,
            Group::Curve25519 => 31,
            _ => return None,
        };
        entries.push(("DiffieHellmanGroup", Value::Integer(number)));
    }
    if !additional.is_none() {
        entries.push(("PostQuantumKeyExchangeMethods", post_quantum(additional)?));
    }
    Some(Value::Dictionary(entries))
}

/// The position in the array is the number of the additional key exchange (RFC 9370), and 0 skips one.
fn post_quantum(additional: AdditionalKe) -> Option<Value> {
    let mut methods = Vec::new();
    for (number, group) in additional.iter() {
        methods.resize_with(number - 1, || Value::Integer(0));
        methods.push(Value::Integer(match group {
            Group::MlKem768 => 36,
            Group::MlKem1024 => 37,
            _ => return None,
        }));
    }
    Some(Value::Array(methods))
}

fn text(value: impl ToString) -> Value {
    Value::Text(value.to_string())
}

impl Value {
    fn write(&self, xml: &mut String, depth: usize) {
        let indent = "  ".repeat(depth);
        // Writing to a string cannot fail.
        let _ = match self {
            Value::Text(text) => {
                let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                writeln!(xml, "{indent}<string>{escaped}</string>")
            }
            Value::Integer(number) => writeln!(xml, "{indent}<integer>{number}</integer>"),
            Value::Data(bytes) => writeln!(xml, "{indent}<data>{}</data>", STANDARD.encode(bytes)),
            Value::Array(values) => {
                let _ = writeln!(xml, "{indent}<array>");
                values.iter().for_each(|value| value.write(xml, depth + 1));
                writeln!(xml, "{indent}</array>")
            }
            Value::Dictionary(entries) => {
                let _ = writeln!(xml, "{indent}<dict>");
                for (key, value) in entries {
                    let _ = writeln!(xml, "{indent}  <key>{key}</key>");
                    value.write(xml, depth + 1);
                }
                writeln!(xml, "{indent}</dict>")
            }
        };
    }
}
