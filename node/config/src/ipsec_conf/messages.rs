//! Rewords the diagnostics of the `swanctl.conf` translator for the file that was given.

use crate::diagnostic::Diagnostic;

/// Terms and advice of `swanctl.conf`, and their equivalents if `left` is the gateway. They are replaced in this order.
const TERMS: &[(&str, &str)] = &[
    ("check the spelling of  connections { … }  and", "check that a conn section has  auto=add  and"),
    (
        "add an ike section with the peer's id to  secrets { … }",
        "add  IDENTITY : PSK \"…\"  to ipsec.secrets",
    ),
    (
        "add an eap section for each user to  secrets { … }",
        "add  USER : EAP \"…\"  to ipsec.secrets for each user",
    ),
    (
        "write  auth = pubkey  and  certs = gw.pem  in the local section",
        "write  leftauth=pubkey  and  leftcert=gw.pem",
    ),
    ("crl_uris of  authorities { … }", "crluri of a ca section"),
    ("the local section has no certificate", "the gateway has no certificate"),
    ("a local section without id", "a conn without leftid"),
    ("add  certs = gw.pem", "add  leftcert=gw.pem, or  authby=secret  for a pre-shared key"),
    ("add  id = NAME", "put the user name before the colon"),
    ("add  dns = ", "add  rightdns="),
    ("write  unique = replace  or  unique = no", "write  uniqueids=yes  or  uniqueids=no"),
    ("write  dpd_delay = 30s", "write  dpddelay=30s"),
    ("dpd_delay = 0", "dpddelay=0"),
    ("local auth = ", "leftauth="),
    ("auth = ", "rightauth="),
    ("remote id", "rightid"),
    ("a peer's certs", "rightcert"),
    ("passwords in secrets", "passwords in ipsec.secrets"),
    ("with pools,", "with rightsourceip,"),
    ("remove start_action", "write  auto=add"),
    ("without start_action", "without auto=route"),
    ("proposals and esp_proposals", "ike and esp"),
    ("mark_in is", "the mark is"),
    ("mark_out is", "the mark is"),
    ("local_ts", "leftsubnet"),
    ("remote_ts", "rightsubnet"),
    ("local_addrs", "left"),
    ("remote_addrs", "right"),
    ("start_action", "auto"),
    ("dpd_action", "dpdaction"),
    ("close_action", "closeaction"),
    ("reauth_time", "reauthentication"),
    ("eap_id", "eap_identity"),
    ("crl_uris", "crluri"),
    ("ocsp_uris", "ocspuri"),
    ("x509ca", "ipsec.d/cacerts"),
    ("x509crl", "ipsec.d/crls"),
];

/// `is_swapped` says that `right` is the gateway at the diagnostic's location.
pub fn reword(diagnostic: &mut Diagnostic, is_swapped: bool) {
    for text in std::iter::once(&mut diagnostic.text).chain(&mut diagnostic.help) {
        for (theirs, ours) in TERMS {
            let Some(at) = text.find(theirs) else { continue };
            // Quoted text is the user's own, and `eap_identity` already has the right form.
            if text[..at].matches('"').count() % 2 == 1
                || text[at..].starts_with(ours)
                || is_inside_word(text, at)
            {
                continue;
            }
            let ours = match is_swapped {
                true => ours
                    .split("left")
                    .map(|part| part.replace("right", "left"))
                    .collect::<Vec<_>>()
                    .join("right"),
                false => (*ours).to_owned(),
            };
            *text = text.replace(theirs, &ours);
        }
    }
}

fn is_inside_word(text: &str, at: usize) -> bool {
    text[..at].ends_with(|c: char| c.is_ascii_alphanumeric())
}
