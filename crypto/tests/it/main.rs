//! Tests path validation through `TrustStore::verify`, which decides for IKE_AUTH and EAP-TLS.
#![allow(clippy::unwrap_used)]

mod builder;
mod crls;
mod openssl;
mod paths;
mod pkits;

use std::sync::Arc;

use crypto::certificate::{
    Certificate, ChainError, PathRules, PeerRules, RevocationList, RevocationPolicy, RevocationSources,
    Revocations, TrustStore,
};

/// 2026-06-01.
const NOW: u64 = 1_780_272_000;
const CLIENT: &[&[usize]] = &[&[1, 3, 6, 1, 5, 5, 7, 3, 2]];

type Outcome = Result<(), ChainError>;

/// A trust store as a configuration makes it.
struct Verifier {
    store: TrustStore,
    revocations: Revocations,
}

impl Verifier {
    fn new(cas: &[Certificate], rules: PathRules, policy: RevocationPolicy) -> Verifier {
        let revocations = Revocations::default();
        revocations.set_sources(RevocationSources {
            rules,
            requires_deltas: true,
            ..RevocationSources::default()
        });
        let mut store = TrustStore::with_revocations(revocations.clone()).with_policy(policy);
        store.add(builder::pem("CERTIFICATE", cas.iter().map(Certificate::as_der)).as_bytes()).unwrap();
        let store = store.with_rules(PeerRules { known_cas: Arc::new(cas.to_vec()), ..PeerRules::default() });
        Verifier { store, revocations }
    }

    fn strict(cas: &[Certificate]) -> Verifier {
        Verifier::new(cas, PathRules::Rfc5280, RevocationPolicy::Strict)
    }

    /// Offers a CRL that any of `signers` may have signed, trusted or not. Returns whether it is stored.
    fn put(&self, der: &[u8], signers: &[Certificate]) -> bool {
        let parsed = RevocationList::parse_all(der, signers);
        parsed.is_ok_and(|mut all| self.revocations.put(Arc::new(all.remove(0).received(NOW as i64, false))))
    }

    fn verify(&self, chain: &[Certificate]) -> Outcome {
        let path = self.store.verify(chain, CLIENT, NOW)?;
        assert_eq!(self.store.revalidate(&path, NOW), Ok(()), "the tunnel of an admitted peer must stay");
        Ok(())
    }
}
