//! The handling of every key that swanctl.conf(5) documents (strongSwan 6.0), one per line.
//!
//! The second column lists values that request pontoon's fixed behaviour; they are accepted silently. Other values get
//! the key's `KeyHandling`. A setting that affects what is protected or which peers are admitted is never ignored
//! silently.

use std::ops::Range;

use super::grammar::Section;
use super::unused::Locations;
use crate::diagnostic::{Code, Diagnostic};
use crate::notes::{Format, Notes};
use crate::reader::nearest;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyHandling {
    /// Translated to the named `gateway.toml` key.
    Mapped(&'static str),
    /// Ignored, with a warning that gives the reason.
    Ignored(&'static str),
    /// Rejected, because ignoring it would weaken a tunnel, admit other peers or prevent the tunnel from coming up.
    Refused(&'static str),
}

use KeyHandling::{Ignored, Mapped, Refused};

const IKEV1: KeyHandling = Refused("IKEv1 is not supported");
const TOKEN: KeyHandling = Refused("keys and certificates on tokens are not supported: use a file");
const KERNEL: KeyHandling = Ignored("pontoon uses a TUN device, not kernel IPsec policies");
const REKEY: KeyHandling = Ignored(
    "rekeys are spread over the last tenth of the rekey time, and hard lifetimes are derived from it",
);
const MEDIATION: KeyHandling = Refused("the mediation extension is not supported");
const COPIED: KeyHandling = Ignored("ECN and DSCP are always handled as RFC 4301 specifies");

/// (path, silently accepted values, handling). `*` matches a user-chosen name; `local*` matches names with that prefix.
#[rustfmt::skip]
pub const KEYS: &[(&str, &[&str], KeyHandling)] = &[
    ("connections.*.version", &["0", "2"], IKEV1),
    ("connections.*.local_addrs", &["%any", "%any4", "%any6", "0.0.0.0", "::", "0.0.0.0/0", "::/0", "0.0.0.0/0,::/0"], Mapped("local.address")),
    ("connections.*.remote_addrs", &[], Mapped("remote.address")),
    ("connections.*.local_port", &["500"], Refused("the gateway always listens on ports 500 and 4500")),
    ("connections.*.remote_port", &["500", "4500"], Refused("connections are always initiated to port 500")),
    ("connections.*.proposals", &[], Mapped("ike")),
    ("connections.*.vips", &[], Refused("the gateway does not request virtual IP addresses")),
    ("connections.*.aggressive", &["no"], IKEV1),
    ("connections.*.pull", &["yes"], IKEV1),
    ("connections.*.dscp", &["000000"], Ignored("IKE packets carry no DSCP")),
    ("connections.*.encap", &["no"], Mapped("encap")),
    ("connections.*.mobike", &["yes"], Ignored("MOBIKE is always enabled")),
    ("connections.*.dpd_delay", &[], Mapped("dpd")),
    ("connections.*.dpd_timeout", &["0"], Ignored("it applies only to IKEv1")),
    ("connections.*.fragmentation", &["yes", "force"], Ignored("long IKE messages are always fragmented if the peer supports it")),
    ("connections.*.childless", &[], Mapped("childless")),
    ("connections.*.send_certreq", &["yes"], Ignored("certificate requests are always sent to peers that use certificates")),
    ("connections.*.send_cert", &["ifasked", "always"], Ignored("the gateway always sends its certificate")),
    ("connections.*.ocsp", &["never"], Ignored("OCSP responses are not exchanged in IKE: each side must ask a responder itself")),
    ("connections.*.ppk_id", &[], Mapped("ppk.id")),
    ("connections.*.ppk_required", &[], Mapped("ppk.required")),
    ("connections.*.keyingtries", &[], Ignored("an initiated connection is retried until it is established")),
    ("connections.*.unique", &[], Mapped("unique")),
    ("connections.*.reauth_time", &[], Mapped("reauth")),
    ("connections.*.rekey_time", &[], Mapped("rekey")),
    ("connections.*.over_time", &[], REKEY),
    ("connections.*.rand_time", &[], REKEY),
    ("connections.*.pools", &[], Mapped("pool")),
    ("connections.*.if_id_in", &["0"], KERNEL),
    ("connections.*.if_id_out", &["0"], KERNEL),
    ("connections.*.mediation", &["no"], MEDIATION),
    ("connections.*.mediated_by", &[], MEDIATION),
    ("connections.*.mediation_peer", &[], MEDIATION),

    ("connections.*.local*.round", &[], Mapped("one round")),
    ("connections.*.local*.certs", &[], Mapped("local.cert")),
    ("connections.*.local*.cert*.file", &[], Mapped("local.cert")),
    ("connections.*.local*.cert*.handle", &[], TOKEN),
    ("connections.*.local*.cert*.slot", &[], TOKEN),
    ("connections.*.local*.cert*.module", &[], TOKEN),
    ("connections.*.local*.pubkeys", &[], Mapped("local.key")),
    ("connections.*.local*.auth", &[], Mapped("local.auth, eap_only")),
    ("connections.*.local*.id", &[], Mapped("local.id")),
    ("connections.*.local*.eap_id", &[], Refused("the gateway does not act as an EAP client")),
    ("connections.*.local*.aaa_id", &[], Refused("the gateway does not act as an EAP client")),
    ("connections.*.local*.xauth_id", &[], IKEV1),

    ("connections.*.remote*.round", &[], Mapped("one round")),
    ("connections.*.remote*.id", &[], Mapped("remote.id")),
    ("connections.*.remote*.eap_id", &[], Mapped("remote.eap_id")),
    ("connections.*.remote*.groups", &[], Mapped("remote.groups")),
    ("connections.*.remote*.cert_policy", &[], Mapped("remote.cert_policy")),
    ("connections.*.remote*.certs", &[], Mapped("remote.cert")),
    ("connections.*.remote*.cert*.file", &[], Mapped("remote.cert")),
    ("connections.*.remote*.cert*.handle", &[], TOKEN),
    ("connections.*.remote*.cert*.slot", &[], TOKEN),
    ("connections.*.remote*.cert*.module", &[], TOKEN),
    ("connections.*.remote*.cacerts", &[], Mapped("remote.authority")),
    ("connections.*.remote*.cacert*.file", &[], Mapped("remote.authority")),
    ("connections.*.remote*.cacert*.handle", &[], TOKEN),
    ("connections.*.remote*.cacert*.slot", &[], TOKEN),
    ("connections.*.remote*.cacert*.module", &[], TOKEN),
    ("connections.*.remote*.ca_id", &[], Mapped("remote.ca_id")),
    ("connections.*.remote*.pubkeys", &[], Mapped("remote.pubkey")),
    ("connections.*.remote*.revocation", &[], Mapped("remote.revocation")),
    ("connections.*.remote*.auth", &[], Mapped("remote.auth, remote.signatures")),

    ("connections.*.children.*.ah_proposals", &[], Refused("AH is not supported")),
    ("connections.*.children.*.esp_proposals", &[], Mapped("esp")),
    ("connections.*.children.*.sha256_96", &["no"], Refused("SHA-256 is always truncated to 128 bits, as RFC 4868 specifies")),
    ("connections.*.children.*.local_ts", &[], Mapped("local_ts")),
    ("connections.*.children.*.remote_ts", &[], Mapped("remote_ts")),
    ("connections.*.children.*.rekey_time", &[], Mapped("rekey.after")),
    ("connections.*.children.*.life_time", &[], Mapped("rekey.after")),
    ("connections.*.children.*.rand_time", &[], REKEY),
    ("connections.*.children.*.rekey_bytes", &[], Mapped("rekey.bytes")),
    ("connections.*.children.*.life_bytes", &[], Mapped("rekey.bytes")),
    ("connections.*.children.*.rand_bytes", &[], REKEY),
    ("connections.*.children.*.rekey_packets", &["0"], Ignored("a Child SA is rekeyed by time and bytes, and long before its sequence numbers run out")),
    ("connections.*.children.*.life_packets", &["0"], REKEY),
    ("connections.*.children.*.rand_packets", &["0"], REKEY),
    ("connections.*.children.*.updown", &[], Ignored("no script is run: set firewall rules on the host, and follow events with `pontoon events -f`")),
    ("connections.*.children.*.hostaccess", &["no"], Ignored("no script is run")),
    ("connections.*.children.*.mode", &["tunnel", "pass", "drop"], Refused("only tunnel mode is supported")),
    ("connections.*.children.*.policies", &["yes"], Ignored("routes are always installed, and traffic is always checked against the traffic selectors")),
    ("connections.*.children.*.policies_fwd_out", &["no"], KERNEL),
    ("connections.*.children.*.dpd_action", &[], Mapped("start")),
    ("connections.*.children.*.ipcomp", &["no"], Ignored("packets are not compressed")),
    ("connections.*.children.*.inactivity", &["0"], Ignored("idle Child SAs are not closed; in a gateway.toml, `idle` closes idle tunnels")),
    ("connections.*.children.*.reqid", &["0"], KERNEL),
    ("connections.*.children.*.priority", &["0"], KERNEL),
    ("connections.*.children.*.interface", &[], KERNEL),
    ("connections.*.children.*.mark_in", &["0", "0/0x00000000"], KERNEL),
    ("connections.*.children.*.mark_in_sa", &["no"], KERNEL),
    ("connections.*.children.*.mark_out", &["0", "0/0x00000000"], KERNEL),
    ("connections.*.children.*.set_mark_in", &["0", "0/0x00000000"], KERNEL),
    ("connections.*.children.*.set_mark_out", &["0", "0/0x00000000"], KERNEL),
    ("connections.*.children.*.if_id_in", &["0"], KERNEL),
    ("connections.*.children.*.if_id_out", &["0"], KERNEL),
    ("connections.*.children.*.label", &[], Refused("security labels are not supported")),
    ("connections.*.children.*.label_mode", &["system", "simple"], Refused("security labels are not supported")),
    ("connections.*.children.*.tfc_padding", &["0"], Refused("TFC padding is not supported")),
    ("connections.*.children.*.replay_window", &[], Ignored("the replay window is large and cannot be disabled")),
    ("connections.*.children.*.per_cpu_sas", &["no"], KERNEL),
    ("connections.*.children.*.hw_offload", &["no", "auto"], KERNEL),
    ("connections.*.children.*.copy_df", &[], Mapped("copy_df")),
    ("connections.*.children.*.copy_ecn", &["yes"], COPIED),
    ("connections.*.children.*.copy_dscp", &["out"], COPIED),
    ("connections.*.children.*.icmp", &["no"], KERNEL),
    ("connections.*.children.*.start_action", &[], Mapped("start")),
    ("connections.*.children.*.close_action", &[], Mapped("start")),

    ("secrets.eap*.secret", &[], Mapped("secrets.NAME.eap")),
    ("secrets.eap*.id*", &[], Mapped("secrets.NAME.ids")),
    ("secrets.xauth*.secret", &[], Mapped("secrets.NAME.eap")),
    ("secrets.xauth*.id*", &[], Mapped("secrets.NAME.ids")),
    ("secrets.ntlm*.secret", &[], Mapped("secrets.NAME.ntlm")),
    ("secrets.ntlm*.id*", &[], Mapped("secrets.NAME.ids")),
    ("secrets.ike*.secret", &[], Mapped("secrets.NAME.psk")),
    ("secrets.ike*.id*", &[], Mapped("secrets.NAME.ids")),
    ("secrets.ppk*.secret", &[], Mapped("secrets.NAME.ppk")),
    ("secrets.ppk*.id*", &[], Mapped("secrets.NAME.ids")),
    ("secrets.private*.file", &[], Mapped("local.key")),
    ("secrets.private*.secret", &[], Mapped("local.key")),
    ("secrets.rsa*.file", &[], Mapped("local.key")),
    ("secrets.rsa*.secret", &[], Mapped("local.key")),
    ("secrets.ecdsa*.file", &[], Mapped("local.key")),
    ("secrets.ecdsa*.secret", &[], Mapped("local.key")),
    ("secrets.pkcs8*.file", &[], Mapped("local.key")),
    ("secrets.pkcs8*.secret", &[], Mapped("local.key")),
    ("secrets.pkcs12*.file", &[], Mapped("local.cert, local.key")),
    ("secrets.pkcs12*.secret", &[], Mapped("local.cert, local.key")),
    ("secrets.token*.handle", &[], TOKEN),
    ("secrets.token*.slot", &[], TOKEN),
    ("secrets.token*.module", &[], TOKEN),
    ("secrets.token*.pin", &[], TOKEN),

    ("pools.*.addrs", &[], Mapped("pools.NAME.addresses")),
    ("pools.*.dns", &[], Mapped("pools.NAME.dns")),
    ("pools.*.25", &[], Mapped("pools.NAME.domains")),
    ("pools.*.subnet", &[], Ignored("clients that request subnets receive their connection's local_ts")),
    ("pools.*.*", &[], Ignored("clients receive only their address, DNS servers and domains")),

    ("authorities.*.cacert", &[], Mapped("authorities.NAME.file")),
    ("authorities.*.file", &[], Mapped("authorities.NAME.file")),
    ("authorities.*.handle", &[], TOKEN),
    ("authorities.*.slot", &[], TOKEN),
    ("authorities.*.module", &[], TOKEN),
    ("authorities.*.crl_uris", &[], Mapped("authorities.NAME.crl")),
    ("authorities.*.ocsp_uris", &[], Mapped("authorities.NAME.ocsp.url")),
    ("authorities.*.cert_uri_base", &[], Ignored("certificates are always sent in full, not as URLs")),
];

/// The top-level sections that swanctl reads. Others are allowed as templates for inheritance.
pub const READ: [&str; 4] = ["connections", "secrets", "pools", "authorities"];

/// A row of `KEYS` whose path is split into names, without those of the sections entered so far.
type Row<'r> = (&'r [&'static str], &'static [&'static str], KeyHandling);

/// Checks every key of a file. Also returns the settings that are accepted silently.
pub fn check(whole: &Section, format: Format) -> (Vec<Diagnostic>, Locations) {
    let mut accepted = Locations::new();
    let notes = &Notes::new(format);
    let paths: Vec<Vec<&'static str>> = KEYS.iter().map(|(path, ..)| path.split('.').collect()).collect();
    let rows: Vec<Row<'_>> = paths
        .iter()
        .zip(KEYS)
        .map(|(path, (_, quiet, handling))| (path.as_slice(), *quiet, *handling))
        .collect();
    for (name, section) in &whole.sections {
        if READ.contains(&name.as_str()) {
            check_section(section, &enter(&rows, name), notes, &mut accepted);
        } else if let Some(near) = nearest(name, READ.into_iter()) {
            let help = format!("did you mean {near}?");
            notes.advice(&section.span, format!("section {name} is not used")).help(help);
        }
    }
    (notes.take(), accepted)
}

/// Returns the rows that apply inside the named section.
fn enter<'r>(rows: &[Row<'r>], name: &str) -> Vec<Row<'r>> {
    let inside = rows.iter().filter(|(path, ..)| path.len() > 1 && matches_name(path[0], name));
    inside.map(|&(path, quiet, handling)| (&path[1..], quiet, handling)).collect()
}

fn check_section(section: &Section, rows: &[Row<'_>], notes: &Notes, accepted: &mut Locations) {
    for (key, value) in section.values.iter().filter(|(_, value)| !value.text.is_empty()) {
        match rows.iter().find(|(path, ..)| path.len() == 1 && matches_name(path[0], key)) {
            Some((_, quiet, _)) if quiet.iter().any(|word| is_equivalent(word, &value.text)) => {
                accepted.insert(value.span.clone());
            }
            Some((.., Mapped(_))) => {}
            Some((.., Ignored(why))) => notes.ignored(&value.span, key).help(*why),
            Some((.., Refused(why))) => notes.unsupported(&value.span, key).help(*why),
            None => unknown("key", key, &value.span, rows, notes),
        }
    }
    for (name, inner) in &section.sections {
        match enter(rows, name).as_slice() {
            [] => unknown("section", name, &inner.span, rows, notes),
            rows => check_section(inner, rows, notes, accepted),
        }
    }
}

fn unknown(what: &str, name: &str, span: &Range<usize>, rows: &[Row<'_>], notes: &Notes) {
    let siblings =
        rows.iter().map(|(path, ..)| path[0].trim_end_matches('*')).filter(|name| !name.is_empty());
    let holds_secret = rows.iter().any(|(path, ..)| path[0] == "secret");
    let near = nearest(name, siblings);
    // Next to a secret, an unrecognizable name may be a part of it.
    let shown = if holds_secret && near.is_none() { "in this secret" } else { name };
    let error = notes.error(Code::UnknownKey, span, format!("unknown swanctl.conf {what} {shown}"));
    if let Some(near) = near {
        error.help(format!("did you mean {near}?"));
    }
}

/// strongSwan ignores the letter case of the sections of a connection, and of no other name.
fn matches_name(pattern: &str, name: &str) -> bool {
    let (word, given) = match pattern.strip_suffix('*') {
        Some(prefix) => (prefix, name.get(..prefix.len()).unwrap_or(name)),
        None => (pattern, name),
    };
    word == given || matches!(word, "children" | "local" | "remote") && word.eq_ignore_ascii_case(given)
}

/// Compares values, treating all spellings of a boolean or of a zero duration as equal.
fn is_equivalent(word: &str, text: &str) -> bool {
    let known = |text: &str| match text.to_ascii_lowercase().replace(' ', "").as_str() {
        "yes" | "true" | "enabled" => "yes".to_owned(),
        "no" | "false" | "disabled" => "no".to_owned(),
        "0s" | "0m" | "0h" | "0d" => "0".to_owned(),
        other => other.to_owned(),
    };
    let (word, text) = (known(word), known(text));
    word == text || matches!((word.as_str(), text.as_str()), ("yes", "1") | ("no", "0"))
}

/// Generates the reference table in `docs/reference/swanctl.md`.
pub fn table() -> String {
    let mut text = String::from(HEAD);
    for (path, harmless, handling) in KEYS {
        let handling = match handling {
            KeyHandling::Mapped(name) => format!("`{name}`"),
            KeyHandling::Ignored(why) => format!("ignored, with a warning: {why}"),
            KeyHandling::Refused(why) => format!("**rejected**: {why}"),
        };
        let quiet = harmless.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(" ");
        text.push_str(&format!("| `{path}` | {quiet} | {handling} |\n"));
    }
    text
}

const HEAD: &str = "\
# How swanctl.conf keys are translated

`pontoon check swanctl.conf` and `pontoon config apply swanctl.conf` read strongSwan's file unchanged, with its includes and
the directories next to it (`x509`, `x509ca`, `x509crl`, `private` and so on). `pontoon config show` prints the generated gateway.toml.
A key that is not listed is an error. Values in the second column match pontoon's behaviour and cause no warning.

| swanctl.conf key | accepted silently | result |
|---|---|---|
";
