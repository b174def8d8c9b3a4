//! Describes proposals (in swanctl's words), selectors, identities and certificates.
//!
//! A peer may offer algorithms that pontoon does not implement, so the names are looked up by transform ID.

use crypto::certificate::Certificate;

use super::Cause;
use crate::ike::{authentication, negotiate, ppk};
use crate::policy::{Auth, Child, Connection, IdKind, Identity, IkeProposal, PeerAddress, Selector};
use crate::radius::methods::NAMED;
use crate::types::ChildSpi;
use crate::wire::{
    Attribute, AuthMethod, EapType, Id, Payloads, Proposal, ProtocolId, Transform, TransformType,
};

/// Maximum items of one list that are described. The others are counted.
const ITEMS_MAX: usize = 8;

type Names = &'static [(u16, &'static str)];

/// `*` stands for the key length.
#[rustfmt::skip]
const CIPHERS: Names = &[
    (2, "des"), (3, "3des"), (6, "cast128"), (7, "blowfish*"), (11, "null"), (12, "aes*"), (13, "aes*ctr"),
    (14, "aes*ccm8"), (15, "aes*ccm12"), (16, "aes*ccm16"), (18, "aes*gcm8"), (19, "aes*gcm12"),
    (20, "aes*gcm16"), (21, "aes*gmac"), (23, "camellia*"), (24, "camellia*ctr"), (28, "chacha20poly1305"),
];
const INTEGS: Names = &[
    (1, "md5"),
    (2, "sha1"),
    (5, "aesxcbc"),
    (8, "aescmac"),
    (12, "sha256"),
    (13, "sha384"),
    (14, "sha512"),
];
#[rustfmt::skip]
const PRFS: Names = &[
    (1, "prfmd5"), (2, "prfsha1"), (4, "prfaesxcbc"), (5, "prfsha256"), (6, "prfsha384"), (7, "prfsha512"),
    (8, "prfaescmac"),
];
#[rustfmt::skip]
const GROUPS: Names = &[
    (0, "none"), (1, "modp768"), (2, "modp1024"), (5, "modp1536"), (14, "modp2048"), (15, "modp3072"),
    (16, "modp4096"), (17, "modp6144"), (18, "modp8192"), (19, "ecp256"), (20, "ecp384"), (21, "ecp521"),
    (22, "modp1024s160"), (23, "modp2048s224"), (24, "modp2048s256"), (25, "ecp192"), (26, "ecp224"),
    (27, "ecp224bp"), (28, "ecp256bp"), (29, "ecp384bp"), (30, "ecp512bp"), (31, "x25519"), (32, "x448"),
    (35, "mlkem512"), (36, "mlkem768"), (37, "mlkem1024"),
];

/// Describes the settings of a connection that concern `cause`, if any.
pub fn settings(connection: &Connection, cause: Cause) -> Option<String> {
    Some(match cause {
        Cause::IkeProposal => proposals(&ike_proposals(&connection.ike)),
        Cause::LocalAddress => format!("gateway address {}", list(&connection.criteria.local_addresses, " ")),
        Cause::EspProposal => list(connection.children.iter().map(esp), ", "),
        Cause::Selectors => {
            let describe = |child: &Child| child_selectors(child, &child.local_ts, &child.remote_ts);
            list(connection.children.iter().map(describe), "; ")
        }
        Cause::GatewayRejected | Cause::GatewayCredential | Cause::EapSilent => credential(connection),
        Cause::PeerSilent | Cause::Unresolved => addresses(connection),
        Cause::Malformed
        | Cause::Internal
        | Cause::Overload
        | Cause::Reconfigured
        | Cause::UserDisabled
        | Cause::UserExpired
        | Cause::PeerRefused
        | Cause::ChildLimit
        | Cause::Childless
        | Cause::FragmentsLost
        | Cause::Superseded => return None,
        _ => requirements(connection),
    })
}

pub fn proposals(proposals: &[Proposal]) -> String {
    proposals.iter().map(proposal).collect::<Vec<_>>().join(", ")
}

/// Merges suites into few proposals, in which an optional additional key exchange has the alternative NONE.
pub fn ike_proposals(suites: &[IkeProposal]) -> Vec<Proposal> {
    let mut all: Vec<Proposal> = suites.iter().map(|suite| Proposal::ike(0, None, suite)).collect();
    if all.iter().any(Proposal::has_additional) {
        for proposal in all.iter_mut().filter(|proposal| !proposal.has_additional()) {
            proposal.transforms.push(Transform::new(TransformType::ADDKE1, 0));
        }
    }
    negotiate::merged(all)
}

pub fn esp(child: &Child) -> String {
    let all = child.esp.iter().map(|suite| Proposal::esp(0, ChildSpi(ChildSpi::FIRST), suite, true));
    proposals(&negotiate::merged(all.collect()))
}

fn proposal(proposal: &Proposal) -> String {
    // As in swanctl, 32-bit sequence numbers need no word.
    let allows_no_esn = proposal.of(TransformType::SN).any(|it| it.as_esn() == Some(false));
    let is_default = |it: &&Transform| match it.kind {
        TransformType::SN => allows_no_esn,
        TransformType::INTEG => it.is_none(),
        TransformType::ADDKE1 => !proposal.has_additional(),
        _ => false,
    };
    let mut transforms: Vec<&Transform> = proposal.transforms.iter().filter(|it| !is_default(it)).collect();
    transforms.sort_by_key(|it| (it.kind != TransformType::ENCR, it.kind != TransformType::INTEG, it.kind));
    let words = transforms.into_iter().map(transform).collect::<Vec<_>>().join("-");
    match proposal.protocol {
        ProtocolId::IKE | ProtocolId::ESP => words,
        other => format!("{other}:{words}"),
    }
}

fn transform(transform: &Transform) -> String {
    let (kind, id) = (transform.kind, transform.id);
    let name = |names: Names| {
        let known = names.iter().find(|(number, _)| *number == id);
        known.map_or_else(|| format!("{kind}#{id}"), |(_, name)| (*name).to_owned())
    };
    match kind {
        TransformType::ENCR => match transform.attributes.first() {
            Some(Attribute::KeyLength(bits)) => name(CIPHERS).replace('*', &bits.to_string()),
            _ => name(CIPHERS).replace('*', ""),
        },
        TransformType::INTEG => name(INTEGS),
        TransformType::PRF => name(PRFS),
        TransformType::KE => name(GROUPS),
        TransformType::SN => name(&[(1, "esn")]),
        _ => kind.additional().map_or_else(|| name(&[]), |number| format!("ke{number}_{}", name(GROUPS))),
    }
}

/// Describes a Child SA from the peer's side to the gateway's. A side without selectors is determined by the addresses in use.
pub fn selectors(gateway: &[Selector], peer: &[Selector]) -> String {
    let side = |all: &[Selector]| if all.is_empty() { "dynamic".to_owned() } else { list(all, " ") };
    format!("from {} to {}", side(peer), side(gateway))
}

pub fn child_selectors(child: &Child, gateway: &[Selector], peer: &[Selector]) -> String {
    format!("{} (child {})", selectors(gateway, peer), child.name)
}

/// Describes how a peer authenticates in an IKE_AUTH message. `gateway` is the identity that it asks for.
pub fn claim(payloads: &Payloads, peer: Option<&Id>, gateway: Option<&Id>) -> String {
    let method = match payloads.auth().map(|auth| auth.method) {
        None => "eap",
        Some(AuthMethod::SHARED_KEY) => "psk",
        Some(AuthMethod::NULL) => "null",
        Some(_) => "cert",
    };
    let id = |id: &Id| id.identity().map_or_else(|| format!("of type {}", id.kind), |it| typed(&it));
    let mut parts = vec![format!("auth {method}")];
    parts.extend(peer.map(|peer| format!("id {}", id(peer))));
    parts.extend(gateway.map(|gateway| format!("gateway id {}", id(gateway))));
    parts.extend(
        ppk::peer_ppk_id(payloads).map(|data| format!("ppk {}", Identity { kind: IdKind::KeyId, data })),
    );
    parts.extend(authentication::chain(payloads).unwrap_or_default().first().map(certificate));
    parts.join(", ")
}

/// Writes an identity as the pattern that matches it. That names its type, unless the text shows it.
fn typed(id: &Identity) -> String {
    let text = id.to_string();
    match id.kind {
        kind if kind == Identity::parse(&text).kind => text,
        IdKind::Fqdn => format!("@{text}"),
        IdKind::Rfc822 => format!("email:{text}"),
        IdKind::KeyId => format!("keyid:{text}"),
        IdKind::Ipv4 | IdKind::Ipv6 | IdKind::Dn => text,
    }
}

/// Describes the EAP methods that a Nak proposes.
pub fn eap_methods(methods: &[u8]) -> String {
    let name = |method: &u8| match NAMED.iter().find(|(_, named)| *named == EapType(*method)) {
        Some((name, _)) => (*name).to_owned(),
        None if *method == 0 => "none".to_owned(),
        None => format!("eap-{method}"),
    };
    format!("auth {}", list(methods.iter().map(name), " "))
}

/// Describes what a connection requires of a peer, in the order of `claim`.
fn requirements(connection: &Connection) -> String {
    let mut parts = vec![format!(
        "auth {}, id {}",
        method(&connection.remote_auth),
        list(&connection.remote_id.0, " or ")
    )];
    parts.extend(connection.criteria.eap_id.iter().map(|ids| format!("eap_id {}", list(&ids.0, " or "))));
    if connection.local_id != Identity::ANY {
        parts.push(format!("gateway id {}", typed(&connection.local_id)));
    }
    if !connection.remote_address.is_any() {
        parts.push(addresses(connection));
    }
    if connection.ppk.required {
        parts.push(format!("ppk {}", connection.ppk.id));
    }
    if let Some(store) = connection.remote_auth.trust_store() {
        let kinds = [("CA", store.certificates()), ("only certificate", store.pinned())];
        for (label, all) in kinds.into_iter().filter(|(_, all)| !all.is_empty()) {
            parts.push(format!("{label} {}", list(all.iter().map(|it| name(&it.subject)), " ")));
        }
    }
    if let Auth::Radius(radius) = &connection.remote_auth {
        parts.push(format!("servers {}", list(&radius.servers, " ")));
    }
    parts.join(", ")
}

fn addresses(connection: &Connection) -> String {
    let describe = |entry: &PeerAddress| match entry {
        PeerAddress::Name(name) if name.is_outdated() => format!("{entry} (does not resolve now)"),
        _ => entry.to_string(),
    };
    format!("address {}", list(connection.remote_address.0.iter().map(describe), " "))
}

/// Describes how the gateway authenticates itself.
fn credential(connection: &Connection) -> String {
    let own = connection.credential().and_then(|credential| credential.chain.first());
    let id =
        if connection.local_id == Identity::ANY { "*".to_owned() } else { connection.local_id.to_string() };
    let key =
        if matches!(connection.local_auth, Auth::Psk) { "a pre-shared key" } else { "a raw public key" };
    format!("gateway id {id}, {}", own.map_or_else(|| key.to_owned(), certificate))
}

fn method<C>(auth: &Auth<C>) -> &'static str {
    match auth {
        Auth::Psk => "psk",
        Auth::Certificate(_) => "cert",
        Auth::Eap => "eap-mschapv2",
        Auth::Radius(_) => "eap-radius",
        Auth::Tls(_) => "eap-tls",
    }
}

pub fn certificate(certificate: &Certificate) -> String {
    let (subject, issuer) = (name(&certificate.subject), name(&certificate.issuer));
    let (from, until) = (date(certificate.valid.0), date(certificate.valid.1));
    let mut names = Identity::all_of(certificate);
    names.retain(|it| it.kind != IdKind::Dn);
    let names = if names.is_empty() { String::new() } else { format!(", names {}", list(names, " ")) };
    format!("certificate {subject} from CA {issuer}, valid {from} to {until}{names}")
}

fn name(der: &[u8]) -> String {
    format!("\"{}\"", Identity { kind: IdKind::Dn, data: der.to_vec() })
}

/// Formats Unix seconds as a UTC date. Years are counted from March, so that a leap day is the last of its year.
fn date(seconds: i64) -> String {
    let days = seconds.div_euclid(86_400) + 719_468;
    let (era, day) = (days.div_euclid(146_097), days.rem_euclid(146_097));
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    format!("{:04}-{:02}-{day:02}", era * 400 + year + i64::from(month >= 10), (month + 2) % 12 + 1)
}

/// Joins up to `ITEMS_MAX` items, and counts the others.
pub fn list(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    let mut items = items.into_iter();
    let first: Vec<String> = items.by_ref().take(ITEMS_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => first.join(separator),
        more => format!("{} and {more} more", first.join(separator)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::suites::modern_ike;

    #[test]
    fn modern_suites_are_two_proposals() {
        let rest = "prfsha256-prfsha384-prfsha512-x25519-ecp256-ecp384-modp2048-modp3072-modp4096-ke1_mlkem768-ke1_none";
        assert_eq!(
            proposals(&ike_proposals(&modern_ike())),
            format!(
                "aes256gcm16-aes128gcm16-chacha20poly1305-{rest}, aes256-aes128-sha256-sha384-sha512-{rest}"
            )
        );
    }

    #[test]
    fn unsupported_and_unknown_transforms_are_named() {
        let transforms = [(4, 5), (3, 1), (1, 3), (1, 999), (77, 1)];
        let transforms = transforms.map(|(kind, id)| Transform::new(TransformType(kind), id)).to_vec();
        let offer = Proposal { number: 1, protocol: ProtocolId::IKE, spi: Vec::new(), transforms };
        assert_eq!(proposal(&offer), "3des-ENCR#999-md5-modp1536-77#1");
    }

    #[test]
    fn identity_shows_its_type_if_its_text_suggests_another() {
        for (kind, data, expected) in [
            (IdKind::Fqdn, "gw.example.org", "gw.example.org"),
            (IdKind::Fqdn, "192.0.2.101", "@192.0.2.101"),
            (IdKind::Fqdn, "anna@example.org", "@anna@example.org"),
            (IdKind::Rfc822, "anna", "email:anna"),
            (IdKind::KeyId, "branch", "keyid:branch"),
        ] {
            assert_eq!(typed(&Identity { kind, data: data.into() }), expected);
        }
    }

    #[test]
    fn dates_are_utc() {
        let dates = [0, -1, 951_782_400, 1_709_251_200, 253_402_300_799].map(date);
        assert_eq!(dates, ["1970-01-01", "1969-12-31", "2000-02-29", "2024-03-01", "9999-12-31"]);
    }
}
