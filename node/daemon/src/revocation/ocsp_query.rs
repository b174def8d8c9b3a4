//! Asks one OCSP responder about one certificate: with a nonce, and again without one if the responder refuses that.
//!
//! A forged refusal gains nothing, because a response without a nonce is also accepted for a request with one.

use std::time::Duration;

use crypto::certificate::{Certificate, OcspError, OcspRequest, OcspStatus, Revocations};
use crypto::rng::{OsRng, Rng as _};
use node_config::url::HttpUrl;

use super::fetch::{self, FetchError, Limits};

const LIMITS: Limits = Limits { octets: 64 << 10, time: Duration::from_secs(3) };

/// Returns the verified status. The outer error means that no OCSP response has arrived.
pub(super) async fn query(
    address: &HttpUrl,
    (issuer, serial): (&Certificate, &[u8]),
    revocations: &Revocations,
    now_s: i64,
) -> Result<Result<OcspStatus, OcspError>, FetchError> {
    let mut nonce = [0; 16];
    OsRng.fill(&mut nonce);
    let mut request = OcspRequest { issuer, serial, nonce: Some(nonce) };
    loop {
        let response = fetch::post(address, request.to_der(), LIMITS).await;
        let result = response.map(|der| request.verify(&der, revocations, now_s));
        // No status is defined for an unwanted nonce, so any refusal may mean it.
        let is_refused = matches!(result, Ok(Err(OcspError::Refused(_))) | Err(FetchError::Status(_)));
        if !is_refused || request.nonce.take().is_none() {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::revocation::fetch::tests::{ok_response, server};

    const CA: &[u8] = include_bytes!("../../../../crypto/tests/ocsp/ca.pem");
    const RESPONSE: &[u8] = include_bytes!("../../../../crypto/tests/ocsp/by-ca.der");
    const PLAIN_REQUEST: &[u8] = include_bytes!("../../../../crypto/tests/ocsp/request-without-nonce.der");

    fn refusal(status: u8) -> Vec<u8> {
        ok_response(&[0x30, 3, 0x0a, 1, status])
    }

    async fn is_revoked(url: &str) -> Result<bool, OcspError> {
        let (ca, address) = (Certificate::from_pem(CA).unwrap().remove(0), HttpUrl::parse(url).unwrap());
        let result = query(&address, (&ca, &[0x81][..]), &Revocations::default(), ca.valid.0 + 60).await;
        result.unwrap().map(|status| status.is_revoked)
    }

    #[tokio::test]
    async fn responder_that_refuses_a_nonce_is_asked_without() {
        for refusal in [refusal(1), refusal(6), b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec()] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}/", listener.local_addr().unwrap());
            let responder = tokio::spawn(async move {
                for (is_plain, response) in [(false, refusal), (true, ok_response(RESPONSE))] {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    let mut request = vec![0; 4_096];
                    let len = stream.read(&mut request).await.unwrap();
                    assert_eq!(request[..len].ends_with(PLAIN_REQUEST), is_plain);
                    stream.write_all(&response).await.unwrap();
                }
            });
            assert_eq!(is_revoked(&url).await, Ok(false));
            responder.await.unwrap();
        }
    }

    #[tokio::test]
    async fn only_a_refused_request_is_repeated_and_only_once() {
        for (response, expected, count) in [
            (ok_response(RESPONSE), Ok(false), 1),
            (ok_response(b"<html>"), Err(OcspError::Malformed), 1),
            (refusal(6), Err(OcspError::Refused(6)), 2),
        ] {
            let (url, requests) = server(response, false).await;
            assert_eq!(is_revoked(&url).await, expected);
            assert_eq!(requests.lock().len(), count, "{expected:?}");
        }
    }
}
