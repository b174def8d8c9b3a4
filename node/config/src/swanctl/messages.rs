//! Turns the diagnostics of the translation and of the generated `gateway.toml` into one list about `swanctl.conf`.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use crate::diagnostic::{Code, Diagnostic};
use crate::gateway_toml::INLINE_SECRET;

/// More diagnostics than this that differ only in a quoted name are reported once.
const ALIKE_MAX: usize = 10;

/// `gateway.toml` terms in the compiler's messages, and their equivalents.
const TERMS: [(&str, &str); 9] = [
    ("remote.address", "remote_addrs"),
    ("remote.id", "remote id"),
    ("ppk.id", "ppk_id"),
    ("disables dpd", "has dpd_delay = 0"),
    ("eap_only requires auth = \"eap-tls\"", "local auth = eap-tls requires the same for the peer"),
    ("[secrets.", "[secret "),
    ("[authorities.", "[authority "),
    ("[pools.", "[pool "),
    (" has no crl", " has no CRL"),
];

/// Advice for the compiler's messages that contain the first text.
const ADVICE: [(&str, &str); 11] = [
    (
        "is not routed",
        "list the networks behind the peer in remote_ts, or add routes after `pontoon config import`",
    ),
    ("has dpd_delay = 0", "write  dpd_delay = 30s"),
    ("no secret matches", "add an ike section with the peer's id to  secrets { … }"),
    ("no password matches", "add an eap section for each user to  secrets { … }"),
    ("no post-quantum", "add a ppk section with this id to  secrets { … }"),
    ("no CA is configured", "put the CA certificate in the x509ca directory next to this file"),
    ("revocation cannot be checked", "name the CRL in crl_uris of  authorities { … }, or put it in x509crl"),
    (
        "cannot be initiated",
        "give the connection remote_addrs and an exact remote id, or remove start_action",
    ),
    ("certificate on both sides", "write  auth = pubkey  and  certs = gw.pem  in the local section"),
    ("require a gateway certificate", "write  auth = pubkey  and  certs = gw.pem  in the local section"),
    ("requires a DNS server", "add  dns = 10.10.0.53"),
];

/// Combines both lists. `source_map` holds consecutive pieces of the `gateway.toml` and the origin of each.
pub fn combine(
    mut all: Vec<Diagnostic>,
    compiled: Vec<Diagnostic>,
    source_map: &[(Range<usize>, Range<usize>)],
) -> Vec<Diagnostic> {
    // After a syntax error, what seems to be missing may be in the part that was skipped.
    if all.iter().any(|it| it.code == Code::Syntax) {
        all.retain(|it| it.code != Code::Missing);
    }
    let refused: HashSet<Range<usize>> =
        all.iter().filter(|it| it.is_error()).map(|it| it.span.clone()).collect();
    // Only the translation decides which secrets are inline.
    for diagnostic in compiled.into_iter().filter(|it| !it.text.starts_with(INLINE_SECRET)) {
        let piece =
            source_map.get(source_map.partition_point(|(piece, _)| piece.end <= diagnostic.span.start));
        let span = piece.map_or(0..0, |(_, origin)| origin.clone());
        // What could not be translated is absent from the `gateway.toml`, and has been reported.
        let follows = matches!(diagnostic.code, Code::Missing | Code::Reference) || refused.contains(&span);
        if refused.is_empty() || !follows {
            all.push(reworded(Diagnostic { span, ..diagnostic }));
        }
    }
    // Report a problem once even if several sections inherit it.
    let mut seen = HashSet::new();
    all.retain(|it| seen.insert((it.span.clone(), it.text.clone())));
    collapsed(all)
}

fn reworded(diagnostic: Diagnostic) -> Diagnostic {
    let replace = |text: String| TERMS.iter().fold(text, |text, (term, ours)| text.replace(term, ours));
    let text = replace(diagnostic.text);
    let advice =
        ADVICE.iter().find(|(about, _)| text.contains(about)).map(|(_, advice)| (*advice).to_owned());
    let is_toml =
        |help: &String| ["= \"", "= [", "= {", "[\"", ".NAME]"].iter().any(|syntax| help.contains(syntax));
    let help = advice.or(diagnostic.help.filter(|help| !is_toml(help)).map(replace));
    Diagnostic { text, help, ..diagnostic }
}

/// Keeps only the first of many diagnostics of one kind, with their number.
fn collapsed(all: Vec<Diagnostic>) -> Vec<Diagnostic> {
    let kind = |it: &Diagnostic| (it.is_error(), it.text.split('"').step_by(2).collect::<String>());
    let mut counts: HashMap<(bool, String), usize> = HashMap::new();
    all.iter().for_each(|it| *counts.entry(kind(it)).or_default() += 1);
    let keep = |it: Diagnostic| match counts.get_mut(&kind(&it))? {
        0 => None,
        1..=ALIKE_MAX => Some(it),
        count => Some(Diagnostic {
            text: format!("{} (and {} more like it)", it.text, std::mem::take(count) - 1),
            ..it
        }),
    };
    all.into_iter().filter_map(keep).collect()
}
