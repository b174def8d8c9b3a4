//! Explains a refused IKE_AUTH request in terms of the connection that came nearest to admitting the peer.

use super::{Cause, Failure, Reason, format};
use crate::policy::nearest::Mismatch;
use crate::policy::selection::{Claimed, Claims};
use crate::policy::{Auth, Connection, Gateway};
use crate::wire::{AuthMethod, Id, Payloads, Proposal};

const NO_CONNECTION: &str = "no connection for these identities";

/// Describes the peer of a first IKE_AUTH request.
pub fn of_request(reason: Reason, request: &Payloads) -> Failure {
    let claim = format::claim(request, request.id_i(), request.id_r());
    Failure::from(reason).of(request.id_i().and_then(Id::identity)).offered(claim)
}

/// Explains why a request with an AUTH payload is refused. `tried` holds each candidate with the reason that it failed.
///
/// A candidate with another method failed only for that reason, so it is no nearer than any other connection. Of the
/// others, the one whose checks the peer passed furthest is the nearest.
pub fn refused(
    tried: &[(&Connection, Reason)],
    claims: &Claims<'_>,
    request: &Payloads,
    gateway: &Gateway,
) -> Failure {
    let is_psk = request.auth().is_some_and(|auth| auth.method == AuthMethod::SHARED_KEY);
    let has_method = |connection: &Connection| match connection.remote_auth {
        Auth::Psk => is_psk,
        Auth::Certificate(_) => !is_psk,
        _ => false,
    };
    let failed_early = |reason: &Reason| matches!(reason.cause, Cause::PskMissing | Cause::CertUntrusted);
    let candidates = tried.iter().filter(|(connection, _)| has_method(connection));
    match candidates.min_by_key(|(_, reason)| failed_early(reason)) {
        Some((connection, reason)) => of_request(*reason, request).on(connection),
        None => no_candidate(claims, request, gateway, has_method),
    }
}

/// Explains why no connection with the peer's method matches a request.
pub fn no_candidate(
    claims: &Claims<'_>,
    request: &Payloads,
    gateway: &Gateway,
    has_method: impl Fn(&Connection) -> bool,
) -> Failure {
    let Some((connection, mismatch)) = gateway.nearest(claims, has_method) else {
        return of_request(Cause::IdentityUnknown.because(NO_CONNECTION), request);
    };
    let reason = match mismatch {
        Mismatch::Method => Cause::AuthMethod.because(match claims.method {
            Claimed::Auth if connection.remote_auth.is_eap() => "the connection requires EAP",
            Claimed::Auth => "the authentication method does not match the configuration",
            _ => "no AUTH payload, and no matching connection uses EAP",
        }),
        Mismatch::Identity => Cause::IdentityUnknown.because(NO_CONNECTION),
        Mismatch::GatewayId => Cause::GatewayId.because("the peer asks for another gateway identity"),
        Mismatch::Address => Cause::AddressUnknown.because("the peer's connection is for another address"),
        Mismatch::LocalAddress => {
            Cause::LocalAddress.because("the peer's connection is for another service address")
        }
        Mismatch::Suite => {
            Cause::IkeProposal.because("the negotiated IKE proposal is that of another connection")
        }
    };
    let failure = of_request(reason, request).on(connection);
    match mismatch {
        Mismatch::Suite => failure.offered(format::proposals(&[Proposal::ike(0, None, &claims.suite)])),
        Mismatch::LocalAddress => failure.offered(format!("gateway address {}", claims.local)),
        _ => failure,
    }
}

/// Corrects the reason for an invalid AUTH payload whose keys include a post-quantum pre-shared key.
pub fn with_ppk(reason: Reason, uses_ppk: bool) -> Reason {
    match reason.cause {
        _ if !uses_ppk => reason,
        Cause::PskWrong => {
            Cause::PskWrong.because("wrong pre-shared key, or wrong post-quantum pre-shared key")
        }
        Cause::SignatureInvalid | Cause::EapKey => {
            Cause::PpkWrong.because("wrong post-quantum pre-shared key")
        }
        _ => reason,
    }
}
