//! Finds the revocations that a new revision would undo. A CRL file is part of its revision, so a rollback or an old
//! export brings back an earlier CRL.

use crypto::certificate::{Certificate, IssuerId, RevocationList, Revocations};
use ipsec::policy::Gateway;

use crate::gateway_toml::compile_committed;
use crate::path_rules::trusted_cas;
use crate::source::GatewaySource;

/// Whether a revision may go on trusting a CA without one of its CRL files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrlRemoval {
    /// In `apply`, which may replace the files with a URL or the CA's key.
    Allowed,
    /// In a rollback, whose target may precede the first CRL.
    Refused,
}

/// The effect of a revision on the revocations in CRL files.
#[derive(Debug, Default)]
pub struct CrlReview {
    pub conflicts: Vec<String>,
    pub notices: Vec<String>,
}

/// Compares the CRL files of `current` with `next`. `kept` has the revocations that `next` gets from other sources than
/// its files, which this function adds to it.
pub fn review(current: &GatewaySource, next: &Gateway, kept: Revocations, removal: CrlRemoval) -> CrlReview {
    let mut review = CrlReview::default();
    let cas = next.crl_sources.iter().flat_map(|source| &source.certificates);
    let files: Vec<_> = cas.flat_map(|ca| next.revocations.lists_of(IssuerId::of(ca))).collect();
    let had_files = current.files.values().any(|file| RevocationList::issuers_of(file.as_bytes()).is_ok());
    if !had_files && files.is_empty() {
        return review;
    }
    // The active policy cannot serve here, because it also holds the downloaded CRLs.
    let Ok((current, _)) = compile_committed(current, 0) else { return review };
    for list in &files {
        kept.put(list.clone());
    }
    for source in &current.crl_sources {
        let authority = &source.authority;
        match source.certificates.iter().filter_map(|ca| loss(ca, &current, next, &kept, removal)).max() {
            Some(Loss::Refused) => review.conflicts.push(format!(
                "for authority {authority}: an older or missing CRL file would undo a revocation; apply the \
                 configuration with the current CRL"
            )),
            Some(Loss::Reported) => review.notices.push(format!(
                "authority {authority} loses revocations of a CRL file; those certificates can log in again \
                 unless a CRL URL or OCSP revokes them"
            )),
            None => {}
        }
    }
    let adds_revocation = |ca: &Certificate| {
        !next.revocations.undone_by(&current.revocations, IssuerId::of(ca)).is_empty()
            && is_trusted(ca, &current)
    };
    if next.crl_sources.iter().any(|source| source.certificates.iter().any(adds_revocation)) {
        review
            .notices
            .push("a CRL file adds revocations; a rollback is refused if it would undo them".to_owned());
    }
    review
}

/// The response to lost revocations, in order of severity.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    Reported,
    Refused,
}

/// Returns `None` if `next` admits no certificate of `ca` that the files of `current` revoke.
fn loss(
    ca: &Certificate,
    current: &Gateway,
    next: &Gateway,
    kept: &Revocations,
    removal: CrlRemoval,
) -> Option<Loss> {
    let id = IssuerId::of(ca);
    let undone = current.revocations.undone_by(kept, id);
    let files = next.revocations.lists_of(id);
    if undone.is_empty() || files.is_empty() && !is_trusted(ca, next) {
        return None;
    }
    // What these sources revoke is unknown until they are asked.
    let has_new_url = urls_of(id, next).any(|url| urls_of(id, current).all(|known| known != url));
    let has_responder = next.revocations.sources().ocsp.get(&id).is_some_and(|it| !it.urls.is_empty());
    if has_new_url || has_responder {
        return Some(Loss::Reported);
    }
    let has_older_file = undone
        .iter()
        .any(|old| files.iter().any(|new| old.is_same_series(new) && old.is_delta() == new.is_delta()));
    Some(if has_older_file || removal == CrlRemoval::Refused { Loss::Refused } else { Loss::Reported })
}

/// Returns the configured CRL URLs of a CA.
fn urls_of(ca: IssuerId, gateway: &Gateway) -> impl Iterator<Item = &String> {
    let sources = gateway.crl_sources.iter();
    sources
        .filter(move |source| source.certificates.iter().any(|it| IssuerId::of(it) == ca))
        .flat_map(|source| &source.urls)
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
    use crate::active::CurrentGateway;
    use crate::gateway_toml::compile;
    use crate::gateway_toml::tests::certificates::ca::Ca;
    use crate::gateway_toml::tests::certificates::with_all_files;

    const URL: &str = "http://pki.example.org/ca.crl";

    /// The numbers of conflicts and notices.
    type Outcome = (usize, usize);
    const SILENT: Outcome = (0, 0);
    const NOTICE: Outcome = (0, 1);
    const REFUSED: Outcome = (1, 0);

    fn crl(ca: &Ca, serials: &[u64], day: u64) -> Vec<u8> {
        ca.revoke(serials, (day * 86_400, 4_000_000_000))
    }

    fn source(ca: &Ca, file: Option<Vec<u8>>, urls: &[&str]) -> GatewaySource {
        let mut source = with_all_files(
            "version = 1\n[connections.a]\nremote.auth = 'cert'\nchildren.net.local_ts = '10.0.0.0/8'\n\
             local = { id = 'gw.example.org', auth = 'cert', cert = 'gw.pem', key = 'gw.key' }\n\
             [authorities.corp]\nfile = 'ca.pem'\n",
        );
        source.files.insert("ca.pem".to_owned(), Secret::from_slice(ca.certificate.as_bytes()));
        let mut entries = urls.to_vec();
        if let Some(list) = file {
            source.files.insert("ca.crl".to_owned(), Secret::from(list));
            entries.push("ca.crl");
        }
        if !entries.is_empty() {
            source.toml.push_str(&format!("crl = {entries:?}\n"));
        }
        source.with_dialect(ipsec::policy::Dialect::V3)
    }

    /// Returns the outcomes of `apply` and of a rollback.
    fn outcomes(
        current: &GatewaySource,
        next: &GatewaySource,
        kept: impl Fn(&Gateway) -> Revocations,
    ) -> [Outcome; 2] {
        let next = compile(next, 2).unwrap();
        [CrlRemoval::Allowed, CrlRemoval::Refused].map(|removal| {
            let found = review(current, &next, kept(&next), removal);
            (found.conflicts.len(), found.notices.len())
        })
    }

    #[test]
    fn only_a_later_crl_may_omit_a_revocation() {
        let ca = Ca::root("corp");
        let with_file = |serials: &[u64], day: u64| source(&ca, Some(crl(&ca, serials, day)), &[]);
        let current = with_file(&[7, 8], 2);
        // An issuing distribution point with onlyContainsUserCerts.
        let partition = ca.with_extensions(&crl(&ca, &[8], 3), &[(28, true, vec![0x30, 3, 0x81, 1, 0xff])]);
        for (case, next, expected) in [
            ("unchanged", current.clone(), [SILENT; 2]),
            ("older", with_file(&[7], 1), [REFUSED; 2]),
            ("older with the same entries", with_file(&[7, 8], 1), [SILENT; 2]),
            ("later", with_file(&[8], 3), [SILENT; 2]),
            ("later with a new entry", with_file(&[7, 8, 9], 3), [NOTICE; 2]),
            ("another series", source(&ca, Some(partition), &[]), [NOTICE, REFUSED]),
            ("no file", source(&ca, None, &[]), [NOTICE, REFUSED]),
            ("a new URL", source(&ca, None, &[URL]), [NOTICE; 2]),
            ("another CA", source(&Ca::root("other"), None, &[]), [SILENT; 2]),
        ] {
            assert_eq!(outcomes(&current, &next, |_| Revocations::default()), expected, "{case}");
        }
        let postdated = with_file(&[7, 8], 46_000);
        assert_eq!(outcomes(&postdated, &with_file(&[7], 1), |_| Revocations::default()), [REFUSED; 2]);
    }

    #[test]
    fn delta_crl_excuses_only_what_it_releases() {
        let ca = Ca::root("corp");
        let valid = |day: u8| (u64::from(day) * 86_400, 4_000_000_000);
        let with_base =
            |number, serials| source(&ca, Some(ca.base_crl(number, serials, valid(number), URL)), &[]);
        let current = with_base(20, &[7]);
        let older = with_base(10, &[]);
        for (next, released, expected) in [(&older, 8, REFUSED), (&current, 8, SILENT), (&current, 7, SILENT)]
        {
            let delta = ca.delta_crl((21, 20), &[], &[released], valid(21));
            let downloaded = |next: &Gateway| {
                let kept = Revocations::default();
                let mut lists = RevocationList::parse_all(&delta, &next.crl_sources[0].certificates).unwrap();
                kept.put(std::sync::Arc::new(lists.remove(0)));
                kept
            };
            assert_eq!(outcomes(&current, next, downloaded), [expected; 2], "{released}");
        }
    }

    #[test]
    fn records_and_downloaded_crls_keep_a_revocation() {
        let ca = Ca::root("corp");
        let current = source(&ca, Some(crl(&ca, &[7], 2)), &[URL]);
        let cas = compile(&current, 1).unwrap().crl_sources[0].certificates.clone();
        let [with_url, without_url] = [source(&ca, None, &[URL]), source(&ca, None, &[])];
        let node = CurrentGateway::default();
        let downloaded = |next: &Gateway| node.other_revocations(next, &raft_state::State::default());
        assert_eq!(outcomes(&current, &with_url, downloaded), [NOTICE, REFUSED], "the URL has failed");
        node.crl_cache().store(URL, &crl(&ca, &[7], 2), &cas).unwrap();
        assert_eq!(outcomes(&current, &with_url, downloaded), [SILENT; 2]);
        assert_eq!(outcomes(&current, &without_url, downloaded), [NOTICE, REFUSED]);

        let records = Revocations::default();
        records.revoke(IssuerId::of(&cas[0]), &[7]);
        assert_eq!(outcomes(&current, &without_url, |_| records.clone()), [SILENT; 2]);
    }
}
