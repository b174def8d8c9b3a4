//! Finds the revocations that a new revision would undo. A CRL file is part of its revision, so a rollback or an old
//! export brings back an earlier CRL.

use crypto::certificate::{Certificate, IssuerId, RevocationList};
use ipsec::policy::Gateway;

use crate::gateway_toml::compile_committed;
use crate::path_rules::trusted_cas;
use crate::source::GatewaySource;

/// Whether a revision may go on trusting a CA without any of its CRL files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrlRemoval {
    /// In `apply`, which may replace the files with a URL or the CA's key.
    Allowed,
    /// In a rollback, whose target may precede the first CRL.
    Refused,
}

/// Returns a conflict for each authority of `current` whose CRL files revoke a certificate that `next` would accept.
pub fn conflicts(current: &GatewaySource, next: &Gateway, removal: CrlRemoval) -> Vec<String> {
    if !current.files.values().any(|file| RevocationList::issuers_of(file.as_bytes()).is_ok()) {
        return Vec::new();
    }
    // The active policy cannot serve here, because it also holds the downloaded CRLs.
    let Ok((current, _)) = compile_committed(current, 0) else { return Vec::new() };
    let is_undone = |ca: &Certificate| {
        let id = IssuerId::of(ca);
        let has_file = !next.revocations.lists_of(id).is_empty();
        let needs_file = removal == CrlRemoval::Refused && is_trusted(ca, next);
        (has_file || needs_file) && current.revocations.is_undone_by(&next.revocations, id)
    };
    let affected = current.crl_sources.iter().filter(|source| source.certificates.iter().any(is_undone));
    affected
        .map(|source| {
            format!(
                "for authority {}: an older or missing CRL file would undo a revocation; apply the configuration \
                 with the current CRL",
                source.authority
            )
        })
        .collect()
}

/// Returns whether a connection trusts `ca` or its issuer.
fn is_trusted(ca: &Certificate, gateway: &Gateway) -> bool {
    trusted_cas(gateway)
        .any(|it| IssuerId::of(it) == IssuerId::of(ca) || !ca.is_self_issued() && ca.names_issuer(it))
}

#[cfg(test)]
mod tests {
    use crypto::Secret;

    use super::*;
    use crate::gateway_toml::compile;
    use crate::gateway_toml::tests::certificates::ca::Ca;
    use crate::gateway_toml::tests::certificates::with_all_files;

    /// `crl` has the revoked serial numbers and the day of issue.
    fn source(ca: &Ca, crl: Option<(&[u64], u64)>) -> GatewaySource {
        let mut source = with_all_files(
            "version = 1\n[connections.a]\nremote.auth = 'cert'\nchildren.net.local_ts = '10.0.0.0/8'\n\
             local = { id = 'gw.example.org', auth = 'cert', cert = 'gw.pem', key = 'gw.key' }\n\
             [authorities.corp]\nfile = 'ca.pem'\n",
        );
        source.files.insert("ca.pem".to_owned(), Secret::from_slice(ca.certificate.as_bytes()));
        if let Some((serials, day)) = crl {
            let list = ca.revoke(serials, (day * 86_400, 4_000_000_000));
            source.files.insert("ca.crl".to_owned(), Secret::from(list));
            source.toml.push_str("crl = 'ca.crl'\n");
        }
        source.with_dialect(ipsec::policy::Dialect::V2)
    }

    #[test]
    fn only_a_later_crl_may_omit_a_revocation() {
        let ca = Ca::root("corp");
        let current = source(&ca, Some((&[7, 8], 2)));
        for (case, next, expected) in [
            ("unchanged", current.clone(), [0, 0]),
            ("older", source(&ca, Some((&[7], 1))), [1, 1]),
            ("older with the same entries", source(&ca, Some((&[7, 8], 1))), [0, 0]),
            ("later", source(&ca, Some((&[8], 3))), [0, 0]),
            ("no file", source(&ca, None), [0, 1]),
            ("another CA", source(&Ca::root("other"), None), [0, 0]),
        ] {
            let next = compile(&next, 2).unwrap();
            let found =
                [CrlRemoval::Allowed, CrlRemoval::Refused].map(|it| conflicts(&current, &next, it).len());
            assert_eq!(found, expected, "{case}");
        }
    }
}
