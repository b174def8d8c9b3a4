//! Writes a `swanctl.conf` for a strongSwan client. Certificates are inline, in base64 after `0s`; only a private key
//! needs a file of its own.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crypto::Secret;
use crypto::certificate::Certificate;
use ipsec::policy::{IdKind, Identity};
use node_api::profile::ClientAuth;

use super::algorithms::{esp_text, ike_text};
use super::{MARK, Profile, Tunnel};

/// These settings are global, so a connection cannot contain them.
const RETRANSMISSION_ADVICE: &str = "\
# To give up on a failed gateway node after 6 s instead of 165 s, set in the section charon of strongswan.conf:
#   retransmit_timeout = 1
#   retransmit_tries = 2";

/// No setting of a connection changes this.
pub(super) const ALWAYS_ON_LIMIT: &str = "strongSwan does not try again after a refused login; run `swanctl --initiate` then. \
    After a failed name lookup it needs retry_initiate_interval = 10 in the section charon of strongswan.conf";

pub(super) fn write(profile: &Profile) -> String {
    let name = &profile.name;
    let vips = [(profile.families.0, "0.0.0.0"), (profile.families.1, "::")];
    let vips: Vec<&str> = vips.into_iter().filter_map(|(is_leased, any)| is_leased.then_some(any)).collect();
    let proposals: Vec<String> = profile.preferred_ike.iter().chain([&profile.ike]).map(ike_text).collect();
    let mut connection = vec![
        "version = 2".to_owned(),
        format!("remote_addrs = {}", profile.server.address),
        format!("vips = {}", vips.join(", ")),
        format!("proposals = {}", proposals.join(", ")),
        format!("dpd_delay = {}s", if profile.server.has_own_addresses { 5 } else { 30 }),
        "keyingtries = 0".to_owned(),
    ];
    if let Some((id, _)) = &profile.ppk {
        connection
            .extend([format!("ppk_id = {}", quote(&ppk_identity(id))), "ppk_required = yes".to_owned()]);
    }
    connection.extend(section("local", local(profile)));
    connection.extend(section("remote", remote(profile)));
    connection.extend(section(
        "children",
        profile.tunnels.iter().flat_map(|it| child(it, profile.always_on)).collect(),
    ));

    let mut lines = vec![
        format!("# {MARK}. Copy it to /etc/swanctl/conf.d/, then run:"),
        "#   swanctl --load-all".to_owned(),
    ];
    lines.extend(
        profile
            .tunnels
            .iter()
            .filter(|_| !profile.always_on)
            .map(|it| format!("#   swanctl --initiate --ike {name} --child {}", it.name)),
    );
    if profile.always_on {
        lines.extend(
            ALWAYS_ON_LIMIT.split_inclusive(". ").map(|sentence| format!("# {}", sentence.trim_end())),
        );
    }
    if profile.server.has_own_addresses {
        lines.push(RETRANSMISSION_ADVICE.to_owned());
    }
    if !profile.dns.is_empty() {
        let servers: Vec<String> = profile.dns.iter().map(ToString::to_string).collect();
        lines.push(format!(
            "# The gateway assigns the DNS servers {}; the plugin `resolve` installs them.",
            servers.join(", ")
        ));
    }
    lines.extend(section("connections", section(name, connection)));
    let secrets = secrets(profile);
    if !secrets.is_empty() {
        lines.extend(section("secrets", secrets));
    }
    lines.join("\n") + "\n"
}

fn local(profile: &Profile) -> Vec<String> {
    let method = match profile.auth {
        ClientAuth::EapMschapv2 => "eap-mschapv2",
        // The RADIUS server chooses the method.
        ClientAuth::EapRadius => "eap",
        ClientAuth::EapTls => "eap-tls",
        ClientAuth::Cert => "pubkey",
        ClientAuth::Psk => "psk",
    };
    // The subject as the certificate encodes it.
    let subject = profile.certificate().filter(|_| profile.id.kind == IdKind::Dn).map(Identity::subject_of);
    let id = subject.as_ref().unwrap_or(&profile.id);
    let mut lines = vec![format!("auth = {method}"), format!("id = {}", quote(&identity(id)))];
    if !matches!(profile.auth, ClientAuth::Cert | ClientAuth::Psk) {
        lines.push(format!("eap_id = {}", quote(&identity(&user(profile)))));
    }
    lines.extend(profile.certificate().map(|own| format!("certs = {}", inline(own))));
    // EAP-only authentication cannot meet a CA constraint of the remote side, but TLS needs the CA loaded.
    lines.extend(trusted(profile).filter(|line| profile.server.eap_only && line.starts_with("cacerts")));
    lines
}

fn remote(profile: &Profile) -> Vec<String> {
    let server = &profile.server;
    let mut lines = vec![format!("id = {}", quote(&identity(&server.id)))];
    // Without `auth`, the gateway may use either EAP-TLS alone or a signature.
    if !server.eap_only {
        lines.push(format!("auth = {}", if server.certificate.is_some() { "pubkey" } else { "psk" }));
    }
    lines.extend(trusted(profile).filter(|line| !server.eap_only || line.starts_with("certs")));
    lines
}

/// Returns the line with the gateway's CA. strongSwan has no system CAs, so without one it names the certificate.
fn trusted(profile: &Profile) -> Option<String> {
    match profile.server.root.as_ref().filter(|root| root.is_ca) {
        Some(root) => Some(format!("cacerts = {}", inline(root))),
        None => profile.server.certificate.as_ref().map(|own| format!("certs = {}", inline(own))),
    }
}

fn child(tunnel: &Tunnel, always_on: bool) -> Vec<String> {
    let selectors: Vec<String> = tunnel.selectors.iter().map(ToString::to_string).collect();
    let mut lines = vec![
        format!("remote_ts = {}", selectors.join(", ")),
        format!("esp_proposals = {}", esp_text(&tunnel.esp)),
        "dpd_action = restart".to_owned(),
    ];
    if always_on {
        lines.extend(["start_action = start", "close_action = start"].map(String::from));
    }
    section(&tunnel.name, lines)
}

fn secrets(profile: &Profile) -> Vec<String> {
    let entry = |kind: &str, owners: Vec<String>, secret: String| {
        let owners = owners.iter().enumerate().map(|(at, owner)| format!("id{at} = {}", quote(owner)));
        section(&format!("{kind}-{}", profile.name), owners.chain([secret]).collect())
    };
    let mut lines = Vec::new();
    if profile.auth.uses_password() {
        let missing = "# secret = \"PASSWORD\"    <- remove the first # and enter the password".to_owned();
        let password = profile.password.as_ref().map_or(missing, secret);
        lines.extend(entry("eap", vec![identity(&user(profile))], password));
    }
    if let Some(key) = &profile.psk {
        lines.extend(entry("ike", vec![identity(&profile.id), identity(&profile.server.id)], secret(key)));
    }
    if let Some((id, key)) = &profile.ppk {
        lines.extend(entry("ppk", vec![ppk_identity(id)], secret(key)));
    }
    lines
}

/// Returns the identity whose bytes are the user name, as EAP sends them.
fn user(profile: &Profile) -> Identity {
    let kind = if profile.user.contains('@') { IdKind::Rfc822 } else { IdKind::Fqdn };
    Identity { kind, data: profile.user.clone().into_bytes() }
}

fn ppk_identity(id: &str) -> String {
    identity(&Identity { kind: IdKind::KeyId, data: id.as_bytes().to_vec() })
}

/// Returns the text from which strongSwan reads exactly this identity. Where it would guess another type, or read a
/// wildcard, the text has a prefix.
pub(super) fn identity(id: &Identity) -> String {
    let text = id.to_string();
    let is_plain = |others: &str| {
        text.starts_with(|c: char| c.is_ascii_alphabetic())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
    };
    let prefix = match id.kind {
        IdKind::Ipv4 | IdKind::Ipv6 if text.parse::<IpAddr>().is_ok() => return text,
        IdKind::Fqdn if is_plain("-_.") => return text,
        IdKind::Rfc822 if is_plain("-_.+@") && text.contains('@') => return text,
        IdKind::Ipv4 => "ipv4",
        IdKind::Ipv6 => "ipv6",
        IdKind::Fqdn => "fqdn",
        IdKind::Rfc822 => "email",
        IdKind::Dn => "asn1dn",
        IdKind::KeyId => "keyid",
    };
    // After a prefix, `#` starts hexadecimal digits and `^` a regular expression. charon accepts only ASCII text.
    match text.is_ascii() && text.as_bytes() == id.data && !text.starts_with(['#', '^']) {
        true => format!("{prefix}:{text}"),
        false => format!("{prefix}:#{}", hex::encode(&id.data)),
    }
}

/// swanctl decodes a secret that starts with `0x` or `0s`, also in quotes, so such a one is encoded.
fn secret(secret: &Secret) -> String {
    let is_literal = |text: &&str| {
        !text.contains(char::is_control) && !matches!(text.as_bytes(), [b'0', b'x' | b'X' | b's' | b'S', ..])
    };
    match str::from_utf8(secret.as_bytes()).ok().filter(is_literal) {
        Some(text) => format!("secret = {}", quote(text)),
        None => format!("secret = 0s{}", STANDARD.encode(secret.as_bytes())),
    }
}

fn inline(certificate: &Certificate) -> String {
    format!("0s{}", STANDARD.encode(certificate.as_der()))
}

fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

fn section(name: &str, lines: Vec<String>) -> Vec<String> {
    let body = lines.into_iter().map(|line| format!("  {line}"));
    std::iter::once(format!("{name} {{")).chain(body).chain(["}".to_owned()]).collect()
}
