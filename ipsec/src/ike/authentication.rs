//! Creates and verifies AUTH payloads, with a pre-shared key or a certificate. Each side has its own method (RFC 7296,
//! 2.15; RFC 7427; RFC 4945).
//!
//! ```text
//!   IDi + AUTH method ─> matching connections ─> key, or path + name + signature ─> PeerAuthenticated
//!   IDr + AUTH method ─> the initiated connection ─> the same checks
//! ```
//!
//! Failure reasons are for the administrator. The peer always gets AUTHENTICATION_FAILED.

use crypto::Secret;
use crypto::certificate::{Certificate, CertificationPath, Credential, TrustStore};
use crypto::hash::ct_eq;
use crypto::prf::Prf;
use crypto::signature::KeyType;

use crate::datagram::Datagram;
use crate::limits;
use crate::policy::selection::{Claimed, Claims};
use crate::policy::{Auth, Connection, Dialect, Gateway, IdKind, Identity, SecretKind};
use crate::record::{IkeKeys, UsedSecret};
use crate::wire::{self, AuthMethod, Cert, CertEncoding, HashId, Id, Notify, NotifyType, Payload, Payloads};

use super::diagnosis::{Cause, Failure, Reason, authentication as explain};
use super::eap::User;
use super::eap::radius::Authorization;
use super::keys::IntAuth;
use super::responder::half_open::HalfOpen;
use super::{Context, keys, ppk};

/// Accepted extended key usages: any, IKE, TLS client, TLS server, and the obsolete ones for IKE (RFC 4945, 5.1.3.12).
/// Gateways of other vendors initiate with their server certificate.
pub(super) const PURPOSES: &[&[usize]] = &[
    &[2, 5, 29, 37, 0],
    &[1, 3, 6, 1, 5, 5, 7, 3, 17],
    &[1, 3, 6, 1, 5, 5, 7, 3, 2],
    &[1, 3, 6, 1, 5, 5, 7, 3, 1],
    &[1, 3, 6, 1, 5, 5, 8, 2, 2],
    &[1, 3, 6, 1, 5, 5, 7, 3, 5],
    &[1, 3, 6, 1, 5, 5, 7, 3, 6],
    &[1, 3, 6, 1, 5, 5, 7, 3, 7],
];

pub(super) const UNSUPPORTED_ID: Reason = Cause::IdentityUnknown.because("unsupported identity type");
pub(super) const UNSUPPORTED_GATEWAY_ID: Reason = Cause::GatewayId.because("unsupported identity type");

/// Evidence that the peer's AUTH payload was verified.
pub(super) struct PeerAuthenticated {
    pub peer_id: Identity,
    /// The identity that the gateway has towards this peer.
    pub local_id: Identity,
    /// Set if the peer authenticated with a pre-shared key.
    pub psk: Option<UsedSecret>,
    /// Set if the peer is a managed user.
    pub managed: Option<UsedSecret>,
    /// Set if a RADIUS server authorized the peer.
    pub admitted: Option<Authorization>,
    /// Set if the peer authenticated with a certificate.
    pub certified: Option<CertificationPath>,
    /// The keys of the IKE SA, if a post-quantum pre-shared key was mixed into them.
    pub mixed: Option<Box<IkeKeys>>,
    /// The PPK_ID of that key.
    pub ppk_id: Option<Vec<u8>>,
    /// Only `authenticate_peer` and `after_eap` construct this type.
    _verified: (),
}

/// The inputs to one side's AUTH: its IKE_SA_INIT message, the other side's nonce, its SK_p, and IntAuth.
#[derive(Clone, Copy)]
pub(super) struct AuthInput<'a> {
    pub prf: Prf,
    pub message: &'a [u8],
    pub nonce: &'a [u8],
    pub sk_p: &'a Secret,
    pub int_auth: &'a IntAuth,
}

impl AuthInput<'_> {
    /// Computes the AUTH value for a shared key.
    fn shared_key_auth(&self, key: &Secret, id: &Id) -> Secret {
        keys::auth_psk(self.prf, key, self.message, self.nonce, self.sk_p, &id.body(), self.int_auth)
    }

    /// Returns the key of the AUTH that follows EAP: the session key, or SK_p for a method without one (RFC 7296, 2.16).
    fn eap_key<'k>(&'k self, user: &'k User) -> &'k Secret {
        if user.key.is_empty() { self.sk_p } else { &user.key }
    }

    /// Returns the octets to sign.
    fn signed_octets(&self, id: &Id) -> Vec<u8> {
        keys::signed_octets(self.prf, self.message, self.nonce, self.sk_p, &id.body(), self.int_auth)
    }

    /// Returns true if `auth` was computed with `key`.
    fn verify_shared_key(&self, key: &Secret, id: &Id, auth: &wire::Auth) -> bool {
        auth.method == AuthMethod::SHARED_KEY && ct_eq(self.shared_key_auth(key, id).as_bytes(), &auth.data)
    }
}

/// `mixed` holds the keys with a post-quantum pre-shared key mixed in.
impl HalfOpen {
    fn peer_auth_input<'a>(&'a self, mixed: Option<&'a IkeKeys>) -> AuthInput<'a> {
        let HalfOpen { suite, keys, request, nonce_r, int_auth, .. } = self;
        let sk_p = &mixed.unwrap_or(keys).pi;
        AuthInput { prf: suite.prf, message: request, nonce: nonce_r, sk_p, int_auth }
    }

    fn local_auth_input<'a>(&'a self, mixed: Option<&'a IkeKeys>) -> AuthInput<'a> {
        let HalfOpen { suite, keys, reply, nonce_i, int_auth, .. } = self;
        let sk_p = &mixed.unwrap_or(keys).pr;
        AuthInput { prf: suite.prf, message: reply, nonce: nonce_i, sk_p, int_auth }
    }
}

/// Finds the connection for the identities and the method, and verifies AUTH.
//= IK-42
//= IK-43
//= IK-47
//= IK-51
pub(super) fn authenticate_peer<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    payloads: &Payloads,
    ctx: &Context<'a>,
) -> Result<(&'a Connection, PeerAuthenticated), Failure> {
    let id_i = payloads.id_i().ok_or(Cause::Malformed.because("no IDi"))?;
    let peer_id = id_i.identity().ok_or_else(|| explain::of_request(UNSUPPORTED_ID, payloads))?;
    let requested_id = match payloads.id_r() {
        Some(id) => Some(id.identity().ok_or_else(|| explain::of_request(UNSUPPORTED_GATEWAY_ID, payloads))?),
        None => None,
    };
    let claims = Claims {
        address: half_open.path.peer.ip(),
        local: datagram.local.ip(),
        suite: half_open.suite.into(),
        id_i: &peer_id,
        id_r: requested_id.as_ref(),
        method: Claimed::Auth,
    };
    let mut tried = Vec::new();
    for connection in ctx.gateway.candidates(&claims) {
        let local_id = connection.own_identity(requested_id.clone(), datagram.local.ip());
        let chosen = ppk::choose(connection, (half_open.suite.prf, &half_open.keys), payloads, ctx);
        let verified = chosen.and_then(|(auth, mixed)| {
            let input = half_open.peer_auth_input(mixed.as_deref());
            let credential = verify(input, connection, (id_i, &peer_id, &local_id), (payloads, &auth), ctx);
            Ok((credential.map_err(|reason| explain::with_ppk(reason, mixed.is_some()))?, mixed))
        });
        match verified {
            Ok((PeerCredential { certified, psk }, mixed)) => {
                let (peer_id, ppk_id) =
                    (peer_id.clone(), ppk::peer_ppk_id(payloads).filter(|_| mixed.is_some()));
                let peer = PeerAuthenticated {
                    peer_id,
                    local_id,
                    psk,
                    managed: None,
                    admitted: None,
                    certified,
                    mixed,
                    ppk_id,
                    _verified: (),
                };
                return Ok((connection, peer));
            }
            Err(reason) => tried.push((connection, reason)),
        }
    }
    Err(explain::refused(&tried, &claims, payloads, ctx.gateway))
}

/// The credential with which a peer authenticated.
pub(super) struct PeerCredential {
    pub certified: Option<CertificationPath>,
    pub psk: Option<UsedSecret>,
}

/// Verifies the peer's AUTH with the connection's method.
//= IK-42
//= IK-43
pub(super) fn verify(
    input: AuthInput<'_>,
    connection: &Connection,
    (id, peer_id, local_id): (&Id, &Identity, &Identity),
    (payloads, auth): (&Payloads, &wire::Auth),
    ctx: &Context<'_>,
) -> Result<PeerCredential, Reason> {
    match (&connection.remote_auth, auth.method) {
        (Auth::Psk, AuthMethod::SHARED_KEY) => {
            let mut keys =
                ctx.gateway.peer_keys(local_id, peer_id, matches!(connection.local_auth, Auth::Psk));
            // A key that names only the gateway is for the peers that ask for its identity.
            keys.retain(|(found, _)| found.of_peer.is_some() || payloads.id_r().is_some());
            let failure = if keys.is_empty() {
                Cause::PskMissing.because("no secret for this identity")
            } else {
                Cause::PskWrong.because("wrong pre-shared key")
            };
            let (found, _) =
                keys.iter().find(|(_, key)| input.verify_shared_key(key, id, auth)).ok_or(failure)?;
            Ok(PeerCredential { certified: None, psk: Some(UsedSecret::new(SecretKind::Psk, &[], found)) })
        }
        (Auth::Certificate(authorities), method) if method != AuthMethod::SHARED_KEY => {
            let path = match verify_raw_key(input, (connection, authorities), (id, peer_id), auth)? {
                Some(path) => path,
                None => verify_signature(input, authorities, (id, peer_id), payloads, auth, ctx)?,
            };
            check_identity_type(connection, peer_id)
                .map(|()| PeerCredential { certified: Some(path), psk: None })
        }
        (Auth::Eap | Auth::Radius(_) | Auth::Tls(_), _) => {
            Err(Cause::AuthMethod.because("the connection requires EAP"))
        }
        _ => Err(Cause::AuthMethod.because("the authentication method does not match the configuration")),
    }
}

/// Verifies the peer's AUTH with the EAP session key of `user`, and builds ours. `request` is the first IKE_AUTH
/// request and `payloads` the last (RFC 7296, 2.16).
//= IK-48
//= PP-4
pub(super) fn after_eap(
    half_open: &HalfOpen,
    connection: &Connection,
    user: &User,
    request: &Payloads,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Result<(PeerAuthenticated, Payloads), Reason> {
    let id_i = request.id_i().ok_or(Cause::Malformed.because("no IDi"))?;
    let (auth, mixed) = ppk::choose(connection, (half_open.suite.prf, &half_open.keys), payloads, ctx)?;
    let theirs = half_open.peer_auth_input(mixed.as_deref());
    if !theirs.verify_shared_key(theirs.eap_key(user), id_i, &auth) {
        return Err(explain::with_ppk(
            Cause::EapKey.because("AUTH does not match the EAP session key"),
            mixed.is_some(),
        ));
    }
    let input = half_open.local_auth_input(mixed.as_deref());
    let ours = with_key(input, input.eap_key(user), &responder_id(&connection.local_id, request));
    let User { id, admitted, certified, managed, .. } = user.clone();
    let ppk_id = ppk::peer_ppk_id(payloads).filter(|_| mixed.is_some());
    let local_id = connection.local_id.clone();
    let peer = PeerAuthenticated {
        peer_id: id,
        local_id,
        psk: None,
        managed,
        admitted,
        certified,
        mixed,
        ppk_id,
        _verified: (),
    };
    let answer = [Payload::from(ours)].into_iter().chain(ppk_confirmation(&peer)).collect();
    Ok((peer, answer))
}

/// Returns the PPK_IDENTITY notify that confirms the peer's PPK, if one is used.
fn ppk_confirmation(peer: &PeerAuthenticated) -> Option<Payload> {
    peer.mixed.as_ref().map(|_| Notify::bare(NotifyType::PPK_IDENTITY).into())
}

/// Verifies AUTH with the raw public keys that may stand for `peer_id`. Returns `None` if only a certificate can
/// authenticate the peer.
fn verify_raw_key(
    input: AuthInput<'_>,
    (connection, authorities): (&Connection, &TrustStore),
    (id, peer_id): (&Id, &Identity),
    auth: &wire::Auth,
) -> Result<Option<CertificationPath>, Reason> {
    if authorities.raw_keys().is_empty() {
        return Ok(None);
    }
    let is_exclusive = authorities.binds_raw_keys();
    let is_named = is_exclusive
        && connection.remote_id.only().and_then(|it| connection.criteria.matching.identity(it)).is_some();
    let (scheme, signature) =
        auth.signature().ok_or(Cause::CertUnusable.because("unsupported signature scheme"))?;
    let (octets, keys) = (input.signed_octets(id), authorities.raw_keys().iter());
    let mut fitting = keys.filter(|it| is_named || peer_id.kind == IdKind::KeyId && it.has_id(&peer_id.data));
    match fitting.find(|it| it.key.verify(scheme, &octets, signature)) {
        Some(key) => authorities.verify_scheme(key.path(), scheme).map(Some).map_err(Reason::from),
        None if is_exclusive => {
            Err(Cause::CertUntrusted
                .because("no key of remote.pubkey verifies the signature of this identity"))
        }
        None => Ok(None),
    }
}

//= IK-44
//= IK-55
fn verify_signature(
    input: AuthInput<'_>,
    authorities: &TrustStore,
    (id, peer_id): (&Id, &Identity),
    payloads: &Payloads,
    auth: &wire::Auth,
    ctx: &Context<'_>,
) -> Result<CertificationPath, Reason> {
    let (mut chain, octets) = (chain(payloads)?, input.signed_octets(id));
    let (scheme, signature) =
        auth.signature().ok_or(Cause::CertUnusable.because("unsupported signature scheme"))?;
    if chain.is_empty() {
        // A peer need not send a certificate that is pinned.
        let has_signed =
            |it: &&Certificate| it.key.as_ref().is_some_and(|key| key.verify(scheme, &octets, signature));
        let named = || authorities.pinned().iter().filter(|it| peer_id.is_named_by(it));
        // A short key verifies no signature. The validation reports it.
        chain.extend(named().find(has_signed).or_else(|| named().find(|it| it.has_short_key())).cloned());
    }
    let own = chain.first().ok_or(Cause::CertMissing.because("no certificate"))?;
    let path = validate_chain(authorities, &chain, ctx)?;
    if !peer_id.is_named_by(own) {
        return Err(Cause::CertIdentity.because("the certificate does not match the identity"));
    }
    let key =
        own.key.as_ref().filter(|key| key.kind() != KeyType::P521 || ctx.gateway.dialect >= Dialect::V2);
    if !key
        .ok_or(Cause::CertUnusable.because("unsupported certificate key type"))?
        .verify(scheme, &octets, signature)
    {
        return Err(Cause::SignatureInvalid.because("invalid signature"));
    }
    authorities.verify_scheme(path, scheme).map_err(Reason::from)
}

/// Checks that a certified identity whose text matches `remote.id` also has the type of `remote.id`.
//= IK-46
pub(super) fn check_identity_type(connection: &Connection, id: &Identity) -> Result<(), Reason> {
    connection
        .admits_type(id)
        .then_some(())
        .ok_or(Cause::CertIdentity.because("the identity type does not match remote.id"))
}

/// Validates the first certificate against the trusted CAs at the current time, and returns its certification path.
//= EX-6
pub(super) fn validate_chain(
    authorities: &TrustStore,
    chain: &[Certificate],
    ctx: &Context<'_>,
) -> Result<CertificationPath, Reason> {
    authorities.verify(chain, PURPOSES, ctx.certificate_time().0 / 1_000).map_err(Reason::from)
}

/// Parses the certificates of a message: the sender's own first, then possible intermediates. Malformed intermediates
/// are skipped, because many peers send unrequested roots.
//= IK-44
pub(super) fn chain(payloads: &Payloads) -> Result<Vec<Certificate>, Reason> {
    let sent = payloads.certs().filter(|cert| cert.encoding == CertEncoding::X509_SIGNATURE);
    let mut chain = Vec::new();
    for cert in sent.take(limits::CERTIFICATES_MAX) {
        match Certificate::from_der(&cert.data) {
            Ok(certificate) => chain.push(certificate),
            Err(_) if chain.is_empty() => return Err(Cause::CertUnusable.because("malformed certificate")),
            Err(_) => {}
        }
    }
    Ok(chain)
}

/// Builds the payloads that identify and authenticate us as responder.
//= IK-42
//= IK-45
pub(super) fn responder_auth(
    half_open: &HalfOpen,
    connection: &Connection,
    peer: &PeerAuthenticated,
    request: &Payloads,
    ctx: &Context<'_>,
) -> Result<Payloads, Reason> {
    let id_r = responder_id(&peer.local_id, request);
    let input = half_open.local_auth_input(peer.mixed.as_deref());
    let hashes = &half_open.announced.hashes;
    let (certificates, auth) = match requested_credential(connection, request, ctx.gateway) {
        Some(credential) => with_certificate(input, credential, &id_r, hashes, ctx)?,
        None => local_auth(input, connection, (&id_r, &peer.peer_id), hashes, ctx)?,
    };
    Ok(response_payloads(id_r, certificates, auth).iter().cloned().chain(ppk_confirmation(peer)).collect())
}

/// Returns our IDr, in the letter case in which `request` names it. Android refuses any other.
pub(super) fn responder_id(own: &Identity, request: &Payloads) -> Id {
    let is_own_name = |id: &Identity| {
        matches!(own.kind, IdKind::Fqdn | IdKind::Rfc822)
            && id.kind == own.kind
            && id.data.eq_ignore_ascii_case(&own.data)
    };
    let requested = request.id_r().and_then(Id::identity).filter(is_own_name);
    Id::new(requested.as_ref().unwrap_or(own))
}

/// Returns a local credential under a CA that the peer's CERTREQ names (RFC 7296, 3.7): the connection's own, or else
/// that of another connection with the same local identity. The connection does not change, so CERTREQ cannot affect
/// authorization.
//= IK-45
pub(super) fn requested_credential<'a>(
    connection: &'a Connection,
    request: &Payloads,
    gateway: &'a Gateway,
) -> Option<&'a Credential> {
    let trusted = || {
        let requests = request.cert_reqs().filter(|it| it.encoding == CertEncoding::X509_SIGNATURE);
        requests.flat_map(|it| it.ca_hashes.as_chunks().0)
    };
    let mut ours =
        std::iter::once(connection.credential()?).chain(gateway.credentials_of(&connection.local_id));
    ours.find(|credential| trusted().any(|hash| credential.ca_key_hashes.contains(hash))).map(AsRef::as_ref)
}

/// Builds our CERT and AUTH payloads for `peer_id`. The certificates are sent whether requested or not.
//= IK-42
//= IK-45
pub(super) fn local_auth(
    input: AuthInput<'_>,
    connection: &Connection,
    (id, peer_id): (&Id, &Identity),
    hashes: &[HashId],
    ctx: &Context<'_>,
) -> Result<(Payloads, wire::Auth), Reason> {
    match &connection.local_auth {
        Auth::Psk => {
            let psk = id.identity().and_then(|own| ctx.gateway.psk_between(&own, peer_id));
            let psk = psk.ok_or(Cause::PskMissing.because("no secret for this identity"))?;
            Ok((Payloads::default(), with_key(input, psk, id)))
        }
        Auth::Certificate(credential) | Auth::Tls(credential) => {
            with_certificate(input, credential, id, hashes, ctx)
        }
        Auth::Eap | Auth::Radius(_) => {
            Err(Cause::GatewayCredential.because("the gateway cannot authenticate itself with EAP"))
        }
    }
}

/// Builds IDr, our certificate chain and a signed AUTH payload.
pub(super) fn by_certificate(
    half_open: &HalfOpen,
    id_r: Id,
    credential: &Credential,
    ctx: &Context<'_>,
) -> Result<Payloads, Reason> {
    let (input, hashes) = (half_open.local_auth_input(None), &half_open.announced.hashes);
    let (certificates, auth) = with_certificate(input, credential, &id_r, hashes, ctx)?;
    Ok(response_payloads(id_r, certificates, auth))
}

fn response_payloads(id_r: Id, certificates: Payloads, auth: wire::Auth) -> Payloads {
    let id_r = std::iter::once(Payload::IdR(id_r));
    id_r.chain(certificates.iter().cloned()).chain([auth.into()]).collect()
}

fn with_key(input: AuthInput<'_>, key: &Secret, id: &Id) -> wire::Auth {
    wire::Auth { method: AuthMethod::SHARED_KEY, data: input.shared_key_auth(key, id).as_bytes().to_vec() }
}

//= IK-44
fn with_certificate(
    input: AuthInput<'_>,
    credential: &Credential,
    id: &Id,
    hashes: &[HashId],
    ctx: &Context<'_>,
) -> Result<(Payloads, wire::Auth), Reason> {
    let auth = wire::Auth::sign(&credential.key, hashes, &input.signed_octets(id))
        .ok_or(Cause::GatewayCredential.because("the peer supports no signature scheme for our key"))?;
    let certificates = credential.chain_at(ctx.certificate_time_s()).map(|certificate| {
        let data = certificate.as_der().to_vec();
        Payload::Cert(Cert { encoding: CertEncoding::X509_SIGNATURE, data })
    });
    Ok((certificates.collect(), auth))
}
