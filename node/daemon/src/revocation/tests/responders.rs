//! Tests how the failures of OCSP responders are recorded, retried and reported.

use crypto::certificate::{OcspStatus, PathLink, Responders, RevocationSources};

use super::*;
use crate::revocation::ocsp::{answer, ask, record, refresh};
use crate::revocation::sources::{Failure, Key};

const UNAVAILABLE: &str = "ocsp-unavailable";
const UNAUTHORIZED: &[u8] = &[0x30, 3, 0x0a, 1, 6];
const CLOSED_PORT: &str = "http://127.0.0.1:1/";

/// Returns an updater whose CAs all have these responders.
fn asking(cas: &[&Ca], urls: &[&str]) -> Updater {
    let configuration = following(cas[0]);
    let responders = |ca: &&Ca| {
        let (ca, urls) = (certificates(ca).remove(0), urls.iter().map(|&url| url.to_owned()).collect());
        (IssuerId::of(&ca), Responders { ca, urls, signers: Vec::new() })
    };
    let ocsp = cas.iter().map(responders).collect();
    configuration.revocations.set_sources(RevocationSources { ocsp, ..RevocationSources::default() });
    alone(&configuration)
}

fn link(ca: &Ca) -> PathLink {
    PathLink { issuer: IssuerId::of(&certificates(ca)[0]), serial: vec![7] }
}

impl Updater {
    /// Asks about a certificate of `ca` in vain, and returns the health codes.
    async fn health_after_question(&mut self, ca: &Ca) -> String {
        assert!(ask(&self.shared, &[], &certificates(ca)[0], &link(ca)).await.is_none());
        self.health()
    }

    fn responder(&self, ca: &Ca, url: &str, change: impl FnOnce(&mut Requests)) {
        let key = Key::Responder(link(ca).issuer, url.to_owned());
        change(&mut self.shared.sources.lock().rows.get_mut(&key).unwrap().requests);
    }
}

#[tokio::test]
async fn unknown_certificate_is_reported_only_if_the_responder_lacks_data() {
    let root = Ca::root("corp");
    let (url, _) = server(ok_response(UNAUTHORIZED), false).await;
    let mut updater = asking(&[&root], &[&url]);
    assert!(updater.health_after_question(&root).await.contains(UNAVAILABLE), "after a restart");
    updater.responder(&root, &url, |it| it.on_answer(Instant::now()));
    assert_eq!(updater.health_after_question(&root).await, "", "another certificate has a status");

    updater.responder(&root, &url, |it| it.answered_at = None);
    updater.put_file(&root, &root.revoke(&[], (1_000, VALID_PERIOD.1)));
    assert_eq!(updater.health_after_question(&root).await, "", "a CRL stands in");

    let good = OcspStatus { is_revoked: false, this_update: 0, next_update: 1, has_configured_signer: false };
    record(&updater.shared, &link(&root), Some(good));
    record(&updater.shared, &link(&root), None);
    assert!(updater.health_after_question(&root).await.contains(UNAVAILABLE), "a lost status");
}

#[tokio::test]
async fn failure_is_reported_only_while_the_ca_has_no_other_source() {
    let root = Ca::root("corp");
    let (broken, _) = server(ok_response(b"<html>"), false).await;
    let mut updater = asking(&[&root], &[CLOSED_PORT, &broken]);
    let health = updater.health_after_question(&root).await;
    let (shown, query) = broken.split_once('?').unwrap();
    assert!(!health.contains(query), "{health}");
    assert!([UNAVAILABLE, "revocations-missing", CLOSED_PORT, shown].iter().all(|it| health.contains(it)));
    updater.reconfigure(true);
    assert_eq!(updater.health(), health, "a new configuration");

    updater.responder(&root, &broken, |it| it.on_answer(Instant::now()));
    assert_eq!(updater.health(), "", "the second responder works");
}

#[tokio::test]
async fn responder_of_other_certificates_hides_no_failure() {
    let root = Ca::root("corp");
    let other = "http://127.0.0.1:1/other";
    let (refusing, _) = server(ok_response(UNAUTHORIZED), false).await;
    for own in [CLOSED_PORT, &refusing] {
        let mut updater = asking(&[&root], &[own, other]);
        let missing = MissingCrl { responders: vec![own.to_owned()], ..missing(&root, &[]) };
        let (settled, _login) = tokio::sync::oneshot::channel();
        answer(updater.shared.clone(), Request { missing, settled }, Arc::new(Semaphore::new(1))).await;
        updater.responder(&root, other, |it| it.on_answer(Instant::now()));
        assert!(updater.health().contains(UNAVAILABLE), "{own}");

        let second = PathLink { serial: vec![8], ..link(&root) };
        let failure = Failure::new(Instant::now(), "refused".into(), Some(second.clone()));
        updater.responder(&root, own, |it| it.failure = Some(failure));
        let good =
            OcspStatus { is_revoked: false, this_update: 0, next_update: 1, has_configured_signer: false };
        record(&updater.shared, &second, Some(good));
        assert!(updater.health().contains(UNAVAILABLE), "{own}: another certificate has a status");
        let later = Instant::now() + Duration::from_secs(601);
        updater.shared.sources.lock().on_question(&second, true, later);
        assert_eq!(updater.health(), "", "{own}: the first certificate is no longer asked about");
    }
}

#[tokio::test]
async fn current_crl_stands_in_only_for_a_learned_responder() {
    let root = Ca::root("corp");
    let (ca, configuration) = (certificates(&root).remove(0), following(&root));
    let sources = RevocationSources { follows_ocsp_urls: true, ..Default::default() };
    configuration.revocations.set_sources(sources);
    let learned = alone(&configuration);
    learned.cache().responders().learn(CLOSED_PORT, &ca, IssuerId::of(&ca));
    for (mut updater, is_configured) in [(learned, false), (asking(&[&root], &[CLOSED_PORT]), true)] {
        updater.update_sources();
        let failure = Failure::new(Instant::now(), "refused".into(), None);
        updater.responder(&root, CLOSED_PORT, |it| it.failure = Some(failure));
        updater.put_file(&root, &root.revoke(&[], VALID_PERIOD));
        assert_eq!(updater.health().contains(UNAVAILABLE), is_configured);
        assert!(
            updater.health_at(VALID_PERIOD.1 as i64 + 86_400).contains(UNAVAILABLE),
            "the CRL has expired"
        );
    }
}

#[tokio::test]
async fn learned_responder_hides_no_needed_or_expired_crl() {
    let root = Ca::root("corp");
    let (ca, configuration) = (certificates(&root).remove(0), following(&root));
    configuration
        .revocations
        .set_sources(RevocationSources { follows_ocsp_urls: true, ..Default::default() });
    let mut updater = alone(&configuration);
    updater.cache().responders().learn(CLOSED_PORT, &ca, IssuerId::of(&ca));
    let url = "http://pki.example.org/corp.crl";
    updater.cache().learned().learn(url, &ca, IssuerId::of(&ca));
    updater.fail(url, Duration::ZERO);
    assert_eq!(updater.health(), "");
    record(&updater.shared, &link(&root), None);
    assert!(updater.health().contains(url), "a tunnel gets no status from the responder");
    let good = OcspStatus { is_revoked: false, this_update: 0, next_update: 1, has_configured_signer: false };
    record(&updater.shared, &link(&root), Some(good));
    assert_eq!(updater.health(), "", "the responder answers again");
    updater.put_file(&root, &root.revoke(&[], (1_000, 2_000)));
    assert!(updater.health().contains("expired on"));
}

#[tokio::test]
async fn failed_responder_is_asked_again_without_a_login() {
    let root = Ca::root("corp");
    let (broken, requests) = server(ok_response(b"<html>"), false).await;
    let mut updater = asking(&[&root], &[&broken]);
    updater.health_after_question(&root).await;
    refresh(updater.shared.clone()).await;
    assert_eq!(requests.lock().len(), 1, "before the delay");
    updater.responder(&root, &broken, |it| it.next = Instant::now());
    refresh(updater.shared.clone()).await;
    assert_eq!(requests.lock().len(), 2);
    record(&updater.shared, &link(&root), None);
    updater.responder(&root, &broken, |it| it.on_answer(Instant::now()));
    refresh(updater.shared.clone()).await;
    assert_eq!(requests.lock().len(), 3, "once it has answered another login");
}

#[tokio::test]
async fn only_an_unreachable_url_is_skipped_and_then_for_all_cas() {
    let (root, issuing) = (Ca::root("root"), Ca::root("issuing"));
    let not_found = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n".to_vec();
    for (response, is_skipped) in [(Vec::new(), true), (not_found, false), (ok_response(b"<html>"), false)] {
        let (url, requests) = server(response, false).await;
        let mut updater = asking(&[&root, &issuing], &[&url]);
        assert!(!updater.health_after_question(&root).await.contains("issuing"));
        requests.lock().clear();
        assert!(updater.health_after_question(&issuing).await.contains("issuing"));
        assert_eq!(requests.lock().is_empty(), is_skipped);

        updater.reconfigure(true);
        updater.health_after_question(&issuing).await;
        assert!(!requests.lock().is_empty(), "a new configuration ends the pause");
    }
}
