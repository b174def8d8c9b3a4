//! Writes a `.sswan` file, the JSON profile of the strongSwan VPN Client for Android.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crypto::cipher::{Cipher, Protection};
use crypto::prf::Prf;
use ipsec::policy::{IdKind, Identity};
use node_api::profile::ClientAuth;
use serde_json::json;

use super::algorithms::{esp_text, hash_of, ike_text};
use super::swanctl::identity;
use super::{Profile, text_of};

/// The first characters of every such file.
pub(super) const OPENING: &str = "{\n  \"uuid\": \"";

pub(super) fn write(profile: &Profile) -> String {
    let (server, tunnel) = (&profile.server, &profile.tunnels[0]);
    let routes: Vec<String> = tunnel.routes().iter().map(ToString::to_string).collect();
    let kind = match profile.auth {
        ClientAuth::Cert => "ikev2-cert",
        ClientAuth::EapTls => "ikev2-eap-tls",
        _ => "ikev2-eap",
    };
    let mut document = json!({
        "uuid": profile.uuid("android"),
        "name": profile.title(),
        "type": kind,
        "remote": { "addr": server.address, "id": identity(&server.id) },
        "local": {},
        "ike-proposal": ike_text(&profile.ike),
        "esp-proposal": esp_text(&tunnel.esp),
        "split-tunneling": { "subnets": routes },
    });
    // The app sends a family without routes past the VPN.
    if routes.iter().any(|route| route == "0.0.0.0/0") {
        document["split-tunneling"]["block-ipv6"] = true.into();
    }
    if let Some(root) = &server.root {
        document["remote"]["cert"] = STANDARD.encode(root.as_der()).into();
    }
    if server.address.contains(':') {
        document["ipv6-transport"] = true.into();
    }
    if !profile.dns.is_empty() {
        document["dns-servers"] = json!(profile.dns);
    }
    let local = &mut document["local"];
    // The identity defaults to the user name, or to the certificate's subject.
    let is_default = match profile.auth.uses_password() {
        true => profile.id == Identity::parse(profile.login_name().unwrap_or(super::select::SHARED_IDENTITY)),
        false => profile.id.kind == IdKind::Dn,
    };
    if !is_default {
        local["id"] = identity(&profile.id).into();
    }
    if let Some(name) = profile.login_name() {
        local["eap_id"] = name.into();
    }
    if let Some(password) = &profile.password {
        local["shared_secret"] = text_of(password).into();
    }
    if let Some(credential) = &profile.credential {
        local["p12"] = STANDARD.encode(&credential.pkcs12).into();
    }
    format!("{document:#}\n")
}

/// Returns whether every release of the app has these algorithms.
pub(super) fn supports(protection: Protection, prf: Option<Prf>) -> bool {
    use Cipher::{AesCbc128, AesCbc192, AesCbc256, AesGcm128, AesGcm192, AesGcm256, ChaCha20Poly1305};
    let ciphers = [AesCbc128, AesCbc192, AesCbc256, AesGcm128, AesGcm192, AesGcm256, ChaCha20Poly1305];
    let is_hmac = |hash: Prf| !matches!(hash, Prf::AesXcbc | Prf::AesCmac);
    ciphers.contains(&protection.cipher()) && hash_of(protection).into_iter().chain(prf).all(is_hmac)
}
