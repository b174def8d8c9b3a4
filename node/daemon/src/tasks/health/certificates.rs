//! Raises health codes for configured certificates that have expired or expire soon.

use std::collections::BTreeSet;

use crypto::certificate::Certificate;
use ipsec::policy::Gateway;
use node_config::expiry::Expiry;
use node_observe::{HealthCode, Observe};
use node_pki::record::format_time;

/// Checks the gateway's own certificate chains and the CAs that connections trust.
pub(super) fn check(observe: &Observe, gateway: &Gateway, now_s: i64) {
    let connections = gateway.connections.iter();
    let own = connections.clone().filter_map(|it| it.credential()).flat_map(|it| it.needed_at(now_s));
    let trusted = connections.filter_map(|it| it.remote_auth.trust_store()).flat_map(|it| it.certificates());
    let (own, trusted) = (Findings::of(own, now_s), Findings::of(trusted, now_s));
    for (code, findings) in [
        (HealthCode::CertificateExpired, own.invalid),
        (HealthCode::CertificateExpiring, own.expiring),
        (HealthCode::CaExpired, trusted.invalid),
        (HealthCode::CaExpiring, trusted.expiring),
    ] {
        observe.check(code, !findings.is_empty(), || Vec::from_iter(findings).join("; "));
    }
}

/// One sentence per certificate; several connections may share a certificate.
#[derive(Default)]
struct Findings {
    invalid: BTreeSet<String>,
    expiring: BTreeSet<String>,
}

impl Findings {
    fn of<'a>(certificates: impl Iterator<Item = &'a Certificate>, now_s: i64) -> Findings {
        let mut findings = Findings::default();
        let certificates = Vec::from_iter(certificates);
        let valid = BTreeSet::from_iter(
            certificates.iter().filter(|it| it.is_ca && it.is_valid_at(now_s)).map(|it| &it.subject),
        );
        for certificate in &certificates {
            let Some(mut expiry) = Expiry::of(certificate, now_s, format_time) else { continue };
            if certificate.valid.1 < now_s && valid.contains(&certificate.subject) {
                expiry.text += " (a valid one has the same name; remove the other)";
            }
            let list = if expiry.is_valid { &mut findings.expiring } else { &mut findings.invalid };
            list.insert(expiry.text);
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::{Ca, Key};

    const HOUR: i64 = 3_600;
    const DAY: i64 = 24 * HOUR;

    #[test]
    fn warning_follows_the_lifetime_and_names_a_certificate_without_subject() {
        for (lifetime, warning) in [(160 * HOUR, 40 * HOUR), (40 * DAY, 10 * DAY), (90 * DAY, 14 * DAY)] {
            let issued = Ca::root("corp").issue_with("", &["vpn.example.org"], Key::P256, |params| {
                params.distinguished_name = Default::default();
                params.not_after = params.not_before + std::time::Duration::from_secs(lifetime as u64);
            });
            let certificates = Certificate::from_pem(issued.certificate.as_bytes()).unwrap();
            let until = certificates[0].valid.1;
            let expiring = |now_s| Vec::from_iter(Findings::of(certificates.iter(), now_s).expiring);
            assert!(expiring(until - warning).is_empty(), "{lifetime}");
            let text = format!("the certificate of vpn.example.org expires on {}", format_time(until));
            assert_eq!(expiring(until - warning + 1), [text]);
        }
    }

    #[test]
    fn validity_boundaries() {
        let certificates = Certificate::from_pem(Ca::root("corp").certificate.as_bytes()).unwrap();
        let (from, until) = certificates[0].valid;
        for (now_s, expected) in [
            (from - 1, (1, 0)),
            (from, (0, 0)),
            (until - 14 * DAY, (0, 0)),
            (until - 14 * DAY + 1, (0, 1)),
            (until, (0, 1)),
            (until + 1, (1, 0)),
        ] {
            let findings = Findings::of(certificates.iter().chain(&certificates), now_s);
            assert_eq!((findings.invalid.len(), findings.expiring.len()), expected, "{now_s}");
        }
    }
}
