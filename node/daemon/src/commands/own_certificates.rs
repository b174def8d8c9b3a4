//! Finds the gateway's certificates in a new revision that peers would reject. Established tunnels would hide that for hours.

use std::collections::BTreeSet;

use crypto::certificate::{Certificate, Credential, SERVER_AUTH, name_text, same_name};
use ipsec::policy::Gateway;
use node_config::expiry::Expiry;
use node_pki::record::format_time;

/// Describes the gateway's expired certificates that `new` would bring back, as after a rollback. No client accepts them.
pub(super) fn newly_expired(old: &Gateway, new: &Gateway, now_s: i64) -> BTreeSet<String> {
    let expired = |gateway: &Gateway| -> BTreeSet<String> {
        let own =
            gateway.connections.iter().filter_map(|it| it.credential()).flat_map(|it| it.chain_at(now_s));
        let expiries =
            own.filter(|it| it.valid.1 < now_s).filter_map(|it| Expiry::of(it, now_s, format_time));
        expiries.map(|expiry| expiry.text).collect()
    };
    &expired(new) - &expired(old)
}

/// Describes the certificates that `new` brings in, and that peers may reject although they are valid.
pub(super) fn newly_unacceptable(old: &Gateway, new: &Gateway) -> BTreeSet<String> {
    let mut notices = BTreeSet::new();
    for connection in &new.connections {
        let Some(own) = connection.credential() else { continue };
        let before = old.connection(&connection.name).and_then(|it| it.credential());
        let Some(leaf) = own.chain.first().filter(|_| before.is_none_or(|it| it.chain != own.chain)) else {
            continue;
        };
        if !connection.pools.is_empty() && leaf.excludes_purpose(SERVER_AUTH) {
            notices.insert(format!(
                "Windows and Apple clients reject the certificate of {}, which is not for server authentication; \
                 pontoon pki issue needs --gateway",
                connection.local_id
            ));
        }
        let Some(top) = before.and_then(|it| top_of_chain(it)) else { continue };
        let lost = name_text(&top.issuer).unwrap_or_default();
        let namesakes = Vec::from_iter(own.chain.iter().filter(|it| same_name(&it.issuer, &top.issuer)));
        let has_other_key = |it: &&Certificate| {
            it.issuer_key_id.as_ref().zip(top.issuer_key_id.as_ref()).is_some_and(|(a, b)| a != b)
        };
        if namesakes.is_empty() {
            let now = top_of_chain(own).and_then(|it| name_text(&it.issuer)).unwrap_or_default();
            notices.insert(format!(
                "peers that trust only {lost:?} can no longer log in: the chain of {} now ends at {now:?}; \
                 if its file lacks an intermediate CA, add that",
                connection.local_id
            ));
        } else if namesakes.iter().all(has_other_key) {
            notices.insert(format!(
                "the certificate of {} comes from another key of {lost:?}; peers need that CA's new certificate to log in",
                connection.local_id
            ));
        }
    }
    notices
}

/// Returns the certificate whose issuer is not in the chain. Peers must have that CA.
fn top_of_chain(own: &Credential) -> Option<&Certificate> {
    let has_issuer = |it: &Certificate| own.chain[1..].iter().any(|ca| it.names_issuer(ca));
    own.chain.iter().find(|it| !has_issuer(it))
}

#[cfg(test)]
mod tests {
    use node_config::GatewaySource;
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    use super::*;
    use crate::ca::{Ca, Issued, Key};

    const NAMES: &[&str] = &["gw.example.org"];

    fn gateway(own: &Issued, chain: &str) -> Gateway {
        let toml = "version = 1\npools.p.addresses = ['10.9.0.0/24']\n[connections.a]\nremote.auth = 'psk'\n\
                    pool = 'p'\nchildren.net.local_ts = '10.0.0.0/16'\n\
                    local = { id = 'gw.example.org', auth = 'cert', cert = 'pem', key = 'key' }";
        let files = [("pem", own.certificate.clone() + chain), ("key", own.key.clone())];
        let files = files.map(|(name, text)| (name.to_owned(), text.into_bytes().into())).into();
        node_config::compile_committed(&GatewaySource { toml: toml.to_owned(), files }, 1).unwrap().0
    }

    #[test]
    fn expired_certificate_is_a_conflict_unless_it_is_in_force() {
        let certified = gateway(&Ca::root("corp").issue("gateway", NAMES, Key::P256), "");
        let until = certified.connections[0].credential().unwrap().certificate().valid.1;
        let other = Gateway::default();
        for (old, now_s, count) in [(&other, until, 0), (&other, until + 1, 1), (&certified, until + 1, 0)] {
            assert_eq!(newly_expired(old, &certified, now_s).len(), count);
        }
    }

    #[test]
    fn renewal_that_peers_may_reject_gets_a_notice() {
        let root = Ca::root("corp");
        let issuing = root.intermediate("issuing", |_| {});
        let issue = |ca: &Ca, purpose| {
            ca.issue_with("gateway", NAMES, Key::P256, |it| it.extended_key_usages = vec![purpose])
        };
        let old = gateway(&issue(&issuing, ServerAuth), &issuing.certificate);
        for (new, expected) in [
            (gateway(&issue(&issuing, ServerAuth), &issuing.certificate), None),
            (gateway(&issue(&root, ServerAuth), ""), None),
            (gateway(&issue(&issuing, ServerAuth), ""), Some("now ends at \"O=Example, CN=issuing")),
            (gateway(&issue(&Ca::root("other"), ServerAuth), ""), Some("now ends at \"O=Example, CN=other")),
            (gateway(&issue(&Ca::root("corp"), ServerAuth), ""), Some("another key of")),
            (gateway(&issue(&root, ClientAuth), ""), Some("not for server authentication")),
        ] {
            let notices = Vec::from_iter(newly_unacceptable(&old, &new));
            assert_eq!(notices.len(), expected.iter().count(), "{notices:?}");
            assert!(expected.is_none_or(|it| notices[0].contains(it)), "{notices:?}");
            assert!(newly_unacceptable(&new, &new).is_empty());
        }
    }
}
