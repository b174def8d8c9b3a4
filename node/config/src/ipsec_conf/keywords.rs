//! The handling of every keyword that strongSwan's starter knows.
//!
//! `left` is the gateway and `right` the peer: a `conn` that has them the other way round is swapped first. A setting
//! that affects what is protected or which peers are admitted is never ignored.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::LazyLock;

use super::grammar::{Resolved, Setting};
use super::values::is_any;
use crate::diagnostic::Code;
use crate::notes::Notes;
use crate::reader::nearest;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    Setup,
    Conn,
    Ca,
}

#[derive(Clone, Copy)]
enum Handling {
    /// Translated. If any values are listed, no other is valid.
    Read(&'static [&'static str]),
    /// Translated if the value is one of those listed. Any other is ignored with a warning, as in earlier releases.
    Lenient(&'static [&'static str], &'static str),
    /// Ignored, with a warning that gives the reason, unless the value is one of those listed.
    Ignored(&'static [&'static str], &'static str),
    /// Refused, unless the value is one of those listed.
    Refused(&'static [&'static str], &'static str),
}

use Handling::{Ignored, Lenient, Read, Refused};

const ANY: Handling = Read(&[]);
const FLAG: Handling = Read(&["yes", "no"]);
const AUTO: Handling = Read(&["ignore", "add", "route", "start"]);
const ACTION: Handling = Read(&["none", "clear", "hold", "restart"]);
const OBSOLETE: Handling = Ignored(&[], "strongSwan ignores it too, since version 5");
const IKEV1: &str = "IKEv1 is not supported";
const ONLY_IKEV1: &str = "it applies only to IKEv1";
const SCRIPT: &str =
    "no script is run: set firewall rules on the host, and follow events with `pontoon events -f`";
const PACKETS: &str = "a Child SA is rekeyed by time and bytes, and long before its sequence numbers run out";

/// Keywords separated by spaces, where `*` stands for `left` or `right`. The first entry that matches applies.
type Table = &'static [(&'static str, Handling)];

#[rustfmt::skip]
const SETUP: Table = &[
    ("uniqueids", Read(&["yes", "no", "never", "replace", "keep"])),
    ("strictcrlpolicy", Read(&["yes", "no", "ifuri"])),
    ("cachecrls", Ignored(&["yes", "no"], "fetched CRLs are always kept")),
    ("charondebug", Ignored(&[], "the log level is an option of `pontoon run`")),
    ("interfaces dumpdir charonstart plutostart klipsdebug plutodebug prepluto postpluto plutostderrlog fragicmp \
      packetdefault hidetos overridemtu crlcheckinterval nocrsend nat_traversal keep_alive force_keepalive \
      virtual_private pkcs11module pkcs11initargs pkcs11keepstate pkcs11proxy", OBSOLETE),
];

#[rustfmt::skip]
const CA: Table = &[
    ("auto", AUTO),
    ("also cacert crluri crluri2 ocspuri ocspuri2", ANY),
    ("certuribase", Ignored(&[], "certificates are always sent in full, not as URLs")),
    ("ldaphost ldapbase", OBSOLETE),
];

#[rustfmt::skip]
const CONN: Table = &[
    ("auto", AUTO),
    ("also ike esp eap_identity ikelifetime lifetime margintime lifebytes marginbytes dpddelay mark mark_in mark_out \
      * *id *auth *cert *ca *subnet *protoport *sourceip rightdns", ANY),
    ("rekey reauth installpolicy *allowany", FLAG),
    ("dpdaction closeaction", ACTION),
    ("authby", Read(&["psk", "secret", "pubkey", "rsa", "rsasig", "ecdsa", "ecdsasig", "xauthpsk", "xauthrsasig", "never"])),
    ("keyexchange", Read(&["ike", "ikev1", "ikev2"])),
    ("type", Refused(&["tunnel", "passthrough", "pass", "drop", "reject"], "only tunnel mode is supported")),
    ("aggressive", Refused(&["no"], IKEV1)),
    ("ah", Refused(&[], "AH is not supported")),
    ("sha256_96", Refused(&["no"], "SHA-256 is always truncated to 128 bits, as RFC 4868 specifies")),
    ("tfc", Refused(&["0"], "TFC padding is not supported")),
    ("mediation mediated_by me_peerid", Refused(&["no"], "the mediation extension is not supported")),
    ("aaa_identity", Refused(&[], "the gateway's identity is also that of its EAP server")),
    ("*ikeport", Refused(&["500"], "the gateway always uses ports 500 and 4500")),
    ("*auth2 *id2 *cert2 *ca2 *groups2", Refused(&[], "each side authenticates once; XAuth belongs to IKEv1, which is not supported")),
    ("*groups", Refused(&[], "group membership is not checked, so any user would be admitted")),
    ("*certpolicy", Refused(&[], "certificate policies are not checked")),
    ("*sigkey", Refused(&["%cert"], "raw public keys are not supported: use a certificate")),
    ("leftsendcert", Ignored(&["always", "yes", "ifasked"], "the gateway always sends the certificate with which it authenticates")),
    ("rightsendcert", Ignored(&["always", "yes", "ifasked"], "certificates are requested from exactly those peers that use them")),
    ("leftdns", Ignored(&[], "the gateway does not request name servers")),
    ("*firewall *hostaccess *updown", Ignored(&["no"], SCRIPT)),
    ("compress", Ignored(&["no"], "packets are not compressed")),
    ("forceencaps", Lenient(&["yes", "no"], "write forceencaps=yes to encapsulate ESP in UDP without a NAT")),
    ("mobike", Ignored(&["yes"], "MOBIKE is always enabled")),
    ("fragmentation", Ignored(&["yes", "force"], "long IKE messages are always fragmented if the peer supports it")),
    ("ikedscp", Ignored(&["000000"], "IKE packets carry no DSCP")),
    ("keyingtries", Ignored(&["%forever", "0"], "an initiated connection is retried until it is established")),
    ("rekeyfuzz", Ignored(&["100%"], "rekeys are spread over the last tenth of their interval")),
    ("lifepackets marginpackets", Ignored(&["0"], PACKETS)),
    ("inactivity", Ignored(&["0"], "idle Child SAs are not closed; in a gateway.toml, `idle` closes idle tunnels")),
    ("replay_window", Ignored(&["-1"], "the replay window is large and cannot be disabled")),
    ("reqid", Ignored(&["0"], "pontoon uses a TUN device, not kernel IPsec policies")),
    ("dpdtimeout modeconfig xauth xauth_identity", Ignored(&["pull"], ONLY_IKEV1)),
    ("pfs pfsgroup", Ignored(&[], "strongSwan ignores it too: a group in esp enables PFS")),
    ("eap *nexthop", OBSOLETE),
];

/// Keywords of Libreswan and Openswan, whose files look the same but have other defaults.
const FOREIGN: &str = "protostack ikev2 phase2 phase2alg salifetime narrowing encapsulation ike-frag modecfgdns \
                       modecfgpull vti-interface vti-routing leftsubnets rightsubnets rightaddresspool logfile oe \
                       ikev1-policy retransmit-timeout retransmit-interval virtual-private leftaddresspool \
                       modecfgdomains sha2-truncbug ipsec-interface ipsec-lifetime leftvti rightvti \
                       leftxauthserver rightxauthclient leftmodecfgserver rightmodecfgclient xauthby leftckaid";

/// Keywords that only strongSwan has.
const NATIVE: &str = "charondebug eap_identity closeaction rightdns leftfirewall rightfirewall";

/// Keywords that only select or modify other settings, and so have no location of their own in the translation.
const MODIFIERS: &str = "auto keyexchange rekey reauth margintime dpdaction closeaction leftallowany rightallowany \
                         leftprotoport rightprotoport crluri2 ocspuri2";

/// Returns true for a keyword that only Libreswan and Openswan have.
pub fn is_foreign(keyword: &str) -> bool {
    FOREIGN.split(' ').any(|it| it == keyword)
}

/// Returns true for a setting that only strongSwan has.
pub fn is_native(keyword: &str, value: &str) -> bool {
    NATIVE.split(' ').any(|it| it == keyword) || matches!(keyword, "ike" | "esp") && value.ends_with('!')
}

/// Returns the spelling under which a keyword with several is stored.
pub fn main_spelling(keyword: &str) -> &str {
    match keyword {
        "keylife" => "lifetime",
        "rekeymargin" => "margintime",
        "crluri1" => "crluri",
        "ocspuri1" => "ocspuri",
        "leftsubnetwithin" => "leftsubnet",
        "rightsubnetwithin" => "rightsubnet",
        "leftrsasigkey" => "leftsigkey",
        "rightrsasigkey" => "rightsigkey",
        other => other,
    }
}

fn table(kind: Kind) -> Table {
    match kind {
        Kind::Setup => SETUP,
        Kind::Conn => CONN,
        Kind::Ca => CA,
    }
}

/// Every keyword of each kind of section, with its handling.
static KEYWORDS: LazyLock<HashMap<Kind, BTreeMap<String, Handling>>> = LazyLock::new(|| {
    let expand = |kind: Kind| {
        let mut all = BTreeMap::new();
        for (names, handling) in table(kind) {
            for name in
                names.split(' ').flat_map(|name| ["left", "right"].map(|side| name.replace('*', side)))
            {
                all.entry(name).or_insert(*handling);
            }
        }
        (kind, all)
    };
    [Kind::Setup, Kind::Conn, Kind::Ca].map(expand).into()
});

/// Returns `rightid` for `leftid` and the reverse. Other keywords stay as they are.
pub fn of_other_side(keyword: &str) -> &str {
    let other = match (keyword.strip_prefix("left"), keyword.strip_prefix("right")) {
        (Some(rest), _) => format!("right{rest}"),
        (_, Some(rest)) => format!("left{rest}"),
        _ => return keyword,
    };
    KEYWORDS[&Kind::Conn].get_key_value(&other).map_or(keyword, |(known, _)| known.as_str())
}

/// Reports a keyword that a section of this kind cannot have, and returns true for it.
pub fn refuse_unknown(kind: Kind, keyword: &str, span: &Range<usize>, notes: &Notes) -> bool {
    if KEYWORDS[&kind].contains_key(keyword) {
        return false;
    }
    let sections =
        [(Kind::Conn, "a conn section"), (Kind::Setup, "config setup"), (Kind::Ca, "a ca section")];
    let help = match sections.iter().find(|(other, _)| KEYWORDS[other].contains_key(keyword)) {
        Some((_, section)) => format!("it belongs in {section}"),
        None if is_foreign(keyword) => {
            "it is a keyword of Libreswan or Openswan; only strongSwan's ipsec.conf is read".to_owned()
        }
        None => match nearest(keyword, KEYWORDS[&kind].keys().map(String::as_str)) {
            Some(near) => format!("did you mean {near}?"),
            None => "strongSwan ignores it; remove it".to_owned(),
        },
    };
    notes.error(Code::UnknownKey, span, format!("unknown ipsec.conf keyword {keyword}")).help(help);
    true
}

/// Reports the settings of a section that are invalid, ignored or refused. Returns those that must be translated.
pub fn check<'a>(kind: Kind, section: &Resolved<'a>, notes: &Notes) -> Vec<&'a Setting> {
    let mut expected = Vec::new();
    for (name, &setting) in &section.settings {
        let Setting { keyword, text, span } = setting;
        let is_default = is_any(text) || matches!(text.as_str(), "no" | "0");
        let is_in = |values: &[&str]| values.contains(&text.as_str());
        match KEYWORDS[&kind].get(*name) {
            Some(Read(valid)) if !valid.is_empty() && !is_in(valid) => {
                let text = format!("{text:?} is not a valid value for {keyword}");
                notes.error(Code::Value, span, text).help(valid.join(", "));
            }
            Some(Ignored(quiet, why) | Lenient(quiet, why)) if !is_in(quiet) => {
                notes.ignored(span, keyword).help(*why)
            }
            Some(Refused(quiet, why)) if !is_in(quiet) => {
                notes.unsupported(span, &format!("{keyword}={}", text.escape_debug())).help(*why);
            }
            Some(Read(_) | Lenient(..)) if !is_default && !MODIFIERS.split(' ').any(|it| it == *name) => {
                expected.push(setting)
            }
            _ => {}
        }
    }
    expected
}

/// Reports a `conn` that needs IKEv1, and returns true for it.
pub fn refuse_ikev1(conn: &Resolved<'_>, notes: &Notes) -> bool {
    let mut all =
        ["keyexchange", "leftauth", "rightauth", "authby"].into_iter().filter_map(|name| conn.get(name));
    let found = all.find(|it| it.text == "ikev1" || it.text.starts_with("xauth"));
    let Some(Setting { keyword, text, span }) = found else { return false };
    let help = format!("{IKEV1}: move the peer to IKEv2, or set  auto=ignore");
    notes.unsupported(span, &format!("{keyword}={text}")).help(help);
    true
}
