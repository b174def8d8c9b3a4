//! Raises health codes for configured certificates that have expired or expire soon.

use std::collections::BTreeSet;

use crypto::certificate::Certificate;
use ipsec::policy::{Gateway, Identity};
use node_config::EXPIRY_WARNING_S;
use node_observe::{HealthCode, Observe};

use crate::revocation::health::format_time;

/// Checks the gateway's own certificate chains and the CAs that connections trust.
pub(super) fn check(observe: &Observe, gateway: &Gateway, now_s: i64) {
    let connections = gateway.connections.iter();
    let own = connections.clone().filter_map(|it| it.credential()).flat_map(|it| &it.chain);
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
        for certificate in certificates {
            let (from, until) = certificate.valid;
            let (list, verb, date) = if now_s > until {
                (&mut findings.invalid, "expired on", until)
            } else if now_s < from {
                (&mut findings.invalid, "is not valid before", from)
            } else if until - now_s < EXPIRY_WARNING_S {
                (&mut findings.expiring, "expires on", until)
            } else {
                continue;
            };
            list.insert(format!(
                "the certificate of {} {verb} {}",
                Identity::subject_of(certificate),
                format_time(date)
            ));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::Ca;

    #[test]
    fn validity_boundaries() {
        let certificates = Certificate::from_pem(Ca::root("corp").certificate.as_bytes()).unwrap();
        let (from, until) = certificates[0].valid;
        for (now_s, expected) in [
            (from - 1, (1, 0)),
            (from, (0, 0)),
            (until - EXPIRY_WARNING_S, (0, 0)),
            (until - EXPIRY_WARNING_S + 1, (0, 1)),
            (until, (0, 1)),
            (until + 1, (1, 0)),
        ] {
            let findings = Findings::of(certificates.iter().chain(&certificates), now_s);
            assert_eq!((findings.invalid.len(), findings.expiring.len()), expected, "{now_s}");
        }
    }
}
