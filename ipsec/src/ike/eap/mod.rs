//! EAP within IKE_AUTH, as responder (RFC 7296, 2.16; RFC 3748), and the EAP-MSCHAPv2 password method.
//!
//! ```text
//!   1  IDi [IDr] [CP] SAi2 TSi TSr  ──>  IDr CERT AUTH, identity request
//!   2  identity                     ──>  challenge
//!   3  challenge response           ──>  success, with the authenticator response  (or failure, then EAP-Failure)
//!   4  success                      ──>  EAP-Success
//!   5  AUTH, from the session key   ──>  AUTH [CP] SAr2 TSi TSr, once the IKE SA is committed
//! ```
//!
//! With RADIUS, steps 3 and 4 are passed through to the server (`radius`). With a user certificate they are a TLS
//! handshake (`tls`). TLS also authenticates the gateway, so step 1 may omit CERT and AUTH if both sides agree (RFC
//! 5998).
//!
//! Nothing is written to the log before step 5 (I11), but every step is sent to the standby. Each response, including
//! the challenge, is a function of the half-open SA and the request, so a new owner sends the same one and the peer
//! continues.

pub(super) mod guess;
pub(super) mod radius;
pub(super) mod tls;

use crypto::Secret;
use crypto::certificate::{CertificationPath, Credential};
use crypto::hash::ct_eq;
use crypto::mschapv2::{CHALLENGE_LEN, Challenges, PasswordHash, session_key};

use crate::datagram::Datagram;
use crate::limits::{EAP_ROUNDS_MAX, EAP_STORED_REQUEST_LEN_MAX, SELECTOR_LEN_MAX, work};
use crate::policy::selection::{Claimed, Claims};
use crate::policy::{Auth, Connection, IdKind, Identity, LoginName};
use crate::record::UsedSecret;
use crate::types::MessageId;
use crate::wire::mschapv2::{ChallengeResponse, Request, Response};
use crate::wire::{self, EapCode, EapType, Header, Id, Notify, NotifyType, Payload, Payloads};

use self::radius::{Authorization, RadiusState};
use self::tls::TlsSession;
use super::authentication::UNSUPPORTED_GATEWAY_ID;
use super::diagnosis::{Cause, Failure, authentication as explain, format};
use super::managed_users::{Login, login};
use super::responder::half_open::{HalfOpen, VerifiedAuth};
use super::{Action, Context, DropReason, Endpoint, ExchangeResult, authentication};

/// The Windows code for a wrong name or password, ERROR_AUTHENTICATION_FAILURE. R=0 forbids a retry.
const AUTHENTICATION_FAILURE: &str = "E=691 R=0";

/// The EAP state of a half-open SA.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Eap {
    /// The payloads of the first IKE_AUTH request, which are processed after the last one.
    pub first_request: Payloads,
    /// The connection whose identity we presented, and later the user's connection.
    pub connection: String,
    /// EAP-only authentication: we sent no AUTH, so the method must also authenticate the gateway.
    pub eap_only: bool,
    pub stage: Stage,
}

/// The message expected next from the peer.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Stage {
    Identity,
    /// The MS-CHAPv2 response. Holds the EAP identity if the peer may ask for EAP-TLS instead.
    ChallengeResponse(Option<Vec<u8>>),
    /// The response to a request from the RADIUS server.
    Radius(RadiusState),
    /// The next EAP-TLS message.
    Tls(TlsSession),
    /// The acknowledgement of the MS-CHAPv2 result. `None` means that the password check failed.
    ResultAck(Option<User>),
    /// The final AUTH payload.
    Auth(User),
}

/// A user authenticated by EAP, with the resulting session key.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct User {
    pub id: Identity,
    /// Empty if the method derives none and `Radius::keyless_eap` allows that.
    pub key: Secret,
    /// Set if a RADIUS server authorized the user.
    pub admitted: Option<Authorization>,
    /// Set if the user authenticated with a certificate.
    pub certified: Option<CertificationPath>,
    /// Set for a managed user.
    pub managed: Option<UsedSecret>,
}

impl Endpoint {
    /// Handles a first IKE_AUTH request without AUTH. The gateway authenticates before the peer uses its password.
    //= IK-48
    //= EX-8
    pub(super) fn begin_eap(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &Context<'_>,
    ) -> Result<Action, DropReason> {
        let half_open = self.half_open.get_mut(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let (eap, connection, credential) = match initial_state(half_open, datagram, payloads, ctx) {
            Ok(selected) => selected,
            Err(refused) => return self.fail(header, datagram, unauthenticated(), refused),
        };
        let id_r = authentication::responder_id(&connection.local_id, payloads);
        let surcharge_us = signature_surcharge_us(half_open, credential);
        let own_auth = if eap.eap_only {
            Ok(Payloads::default().with(Payload::IdR(id_r)))
        } else if half_open.permit.admit_surcharge(surcharge_us) {
            authentication::by_certificate(half_open, id_r, credential, ctx)
        } else {
            return Err(DropReason::Quota);
        };
        match own_auth.map_err(|reason| explain::of_request(reason, payloads).on(connection)) {
            // Windows sends its address in IDi, so always request the EAP identity.
            Ok(own_auth) => {
                let identity = request(header, EapType::IDENTITY, &[]);
                self.eap_step(header, datagram, own_auth.with(identity), eap, ExchangeResult::Done)
            }
            Err(refused) => self.fail(header, datagram, unauthenticated(), refused),
        }
    }

    /// Handles the subsequent IKE_AUTH requests.
    //= IK-48
    //= IK-50
    pub(super) fn continue_eap(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let half_open = self.half_open.get(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let eap = half_open.progress.eap.clone().ok_or(DropReason::Internal)?;
        let gateway = ctx.gateway;
        let request_id = match &eap.stage {
            Stage::Radius(radius_state) => radius_state.identifier,
            _ => identifier(header).wrapping_sub(1),
        };
        let Some(connection) = gateway.connection(&eap.connection) else {
            return self.fail(
                header,
                datagram,
                failure(request_id),
                Cause::Reconfigured.because("the connection was removed"),
            );
        };
        if header.message_id.0 > EAP_ROUNDS_MAX {
            return self.fail(
                header,
                datagram,
                failure(request_id),
                Cause::Malformed.because("too many EAP rounds"),
            );
        }
        let response =
            payloads.eap().filter(|it| it.code == EapCode::RESPONSE && it.identifier == request_id);
        match (eap.stage.clone(), response.and_then(wire::Eap::method)) {
            (Stage::Identity, Some((EapType::IDENTITY, name))) => {
                let user_of = |name: &[u8]| LoginName::of_eap(name, gateway.matching).into_id();
                // The user's connection determines the method.
                let connection_of = |name: &[u8]| {
                    let user = user_of(name);
                    radius::connections(half_open, datagram, connection, &user, ctx)
                        .next()
                        .unwrap_or(connection)
                };
                // Only RADIUS needs a name now. A password comes with one, and so does a certificate.
                let claimed = claimed_name(name, &eap.first_request);
                let is_for_radius = |name: &[u8]| matches!(connection_of(name).remote_auth, Auth::Radius(_));
                let is_replaced = name.is_empty() && (is_for_radius(&claimed) || is_for_radius(name));
                let name = if is_replaced { &claimed[..] } else { name };
                let (user, own) = (user_of(name), connection_of(name));
                let for_tls =
                    tls_connection(half_open, datagram, connection, name, ctx).map(|_| name.to_vec());
                self.half_open.get_mut(header.spi_r).ok_or(DropReason::UnknownSpi)?.trace.user = Some(user);
                match &own.remote_auth {
                    _ if eap.eap_only && !own.allows_eap_only() => {
                        let refused = Failure::from(
                            Cause::EapMethod
                                .because("the user's EAP method does not allow EAP-only authentication"),
                        )
                        .on(own);
                        self.fail(header, datagram, failure(request_id), refused)
                    }
                    Auth::Radius(radius) => self.forward_to_radius(
                        header,
                        datagram,
                        (eap, RadiusState::new(radius, name, request_id)),
                        &wire::Eap::new(EapCode::RESPONSE, request_id, EapType::IDENTITY, name),
                        ctx,
                    ),
                    Auth::Tls(_) => self.begin_tls(header, datagram, (eap, own), name),
                    _ => self.challenge(header, datagram, eap, connection, for_tls),
                }
            }
            (Stage::Radius(radius_state), Some((kind, _))) if let Some(message) = response => {
                let half_open = self.half_open.get_mut(header.spi_r).ok_or(DropReason::UnknownSpi)?;
                if let Some(method) = radius_state.method.filter(|_| kind != EapType::NAK)
                    && let Some(delayed) = half_open.delay_guess(method, &radius_state.name(ctx), ctx)
                {
                    return Ok(delayed);
                }
                self.forward_to_radius(header, datagram, (eap, radius_state), message, ctx)
            }
            (Stage::Tls(session), Some((EapType::TLS, content))) => {
                self.continue_tls((header, datagram, payloads), (eap, session), (content, request_id), ctx)
            }
            // The peer has no certificate; another connection may accept its password.
            (Stage::Tls(session), Some((EapType::NAK, wanted)))
                if session.is_fresh()
                    && !eap.eap_only
                    && wanted.contains(&EapType::MSCHAPV2.0)
                    && accepts_password(half_open, datagram, connection, &session.name, ctx) =>
            {
                self.challenge(header, datagram, eap, connection, None)
            }
            // The peer has no password; another connection may accept its certificate.
            (Stage::ChallengeResponse(Some(name)), Some((EapType::NAK, wanted)))
                if wanted.contains(&EapType::TLS.0)
                    && let Some(own) = tls_connection(half_open, datagram, connection, &name, ctx) =>
            {
                self.begin_tls(header, datagram, (eap, own), &name)
            }
            (Stage::ChallengeResponse(_), Some((EapType::MSCHAPV2, content)))
                if let Ok(Response::Challenge(answer)) = Response::parse(content) =>
            {
                let half_open = self.half_open.get_mut(header.spi_r).ok_or(DropReason::UnknownSpi)?;
                let login = login(&answer.name, &connection.local_id, ctx);
                if let Some(delayed) = half_open.delay_guess(EapType::MSCHAPV2, &login.name, ctx) {
                    return Ok(delayed);
                }
                let checked = verify_password(half_open, datagram, connection, &answer, login, ctx);
                if checked.is_ok() {
                    half_open.refund_guess(EapType::MSCHAPV2, ctx);
                }
                self.send_password_result(header, datagram, (eap, answer.id), checked)
            }
            (Stage::ResultAck(Some(user)), Some((EapType::MSCHAPV2, content)))
                if Response::parse(content) == Ok(Response::Success) =>
            {
                let answer = Payloads::default().with(wire::Eap::result(EapCode::SUCCESS, request_id));
                let eap = Eap { stage: Stage::Auth(user), ..eap };
                self.eap_step(header, datagram, answer, eap, ExchangeResult::Done)
            }
            // The failure was already reported when the password was checked.
            (Stage::ResultAck(None), _) => self.end_attempt(header, datagram, failure(request_id)),
            (Stage::Auth(user), _) => {
                let ended = authentication::after_eap(
                    half_open,
                    connection,
                    &user,
                    &eap.first_request,
                    payloads,
                    ctx,
                );
                match ended {
                    Ok((peer, own_auth)) => {
                        let message = (connection.name.clone(), own_auth);
                        self.establish(
                            VerifiedAuth::new(header, datagram, eap.first_request, message, peer),
                            ctx,
                        )
                    }
                    Err(reason) => self.fail(
                        header,
                        datagram,
                        unauthenticated(),
                        Failure::from(reason).of(Some(user.id)).on(connection),
                    ),
                }
            }
            (_, Some((EapType::NAK, wanted))) => {
                let refused =
                    Failure::from(Cause::EapMethod.because("the peer rejected the configured EAP method"));
                let refused = refused.offered(format::eap_methods(wanted)).on(connection);
                self.fail(header, datagram, failure(request_id), refused)
            }
            _ => self.fail(
                header,
                datagram,
                failure(request_id),
                Cause::Malformed.because("missing or unexpected EAP response"),
            ),
        }
    }

    /// Sends the MS-CHAPv2 challenge.
    fn challenge(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        eap: Eap,
        connection: &Connection,
        name_for_tls: Option<Vec<u8>>,
    ) -> Result<Action, DropReason> {
        let half_open = self.half_open.get(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let (id, name) = (identifier(header), connection.local_id.to_string().into_bytes());
        let content = Request::Challenge { id, challenge: challenge(half_open), name }.emit();
        let answer = Payloads::default().with(request(header, EapType::MSCHAPV2, &content));
        let eap = Eap { stage: Stage::ChallengeResponse(name_for_tls), ..eap };
        self.eap_step(header, datagram, answer, eap, ExchangeResult::Done)
    }

    /// Sends MS-CHAPv2 Success, with the authenticator response, or Failure.
    fn send_password_result(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, id): (Eap, u8),
        checked: Result<VerifiedUser<'_>, Failure>,
    ) -> Result<Action, DropReason> {
        let half_open = self.half_open.get(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let (message, eap, result, refused) = match checked {
            Ok(VerifiedUser { connection, user, authenticator_response }) => {
                let text = format!("{authenticator_response} M=Welcome").into_bytes();
                let (connection, stage) = (connection.name.clone(), Stage::ResultAck(Some(user)));
                let eap = Eap { connection, stage, ..eap };
                (Request::Success { id, text }, eap, ExchangeResult::Done, None)
            }
            //= IK-51
            Err(refused) => {
                let text = format!(
                    "{AUTHENTICATION_FAILURE} C={} V=3 M=Wrong name or password",
                    "0".repeat(2 * CHALLENGE_LEN)
                );
                let (eap, notify) =
                    (Eap { stage: Stage::ResultAck(None), ..eap }, NotifyType::AUTHENTICATION_FAILED);
                let refused = half_open.describe(refused).refused(half_open.reported_peer(datagram), notify);
                let message = Request::Failure { id, text: text.into_bytes() };
                (message, eap, ExchangeResult::AuthenticationFailed, Some(refused))
            }
        };
        let answer = Payloads::default().with(request(header, EapType::MSCHAPV2, &message.emit()));
        Ok(self.eap_step(header, datagram, answer, eap, result)?.with_event(refused))
    }

    /// Sends the response and stores `eap` as the state for the next request.
    pub(super) fn eap_step(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
        eap: Eap,
        result: ExchangeResult,
    ) -> Result<Action, DropReason> {
        let action = self.respond_half_open(header, datagram, answer, result)?;
        if let Some(half_open) = self.half_open.get_mut(header.spi_r) {
            half_open.progress.eap = Some(eap);
        }
        self.half_open.changed(header.spi_r);
        Ok(action)
    }
}

/// Returns the EAP identity or, if that is empty as Android's is, the name in IDi. Neither is verified yet.
fn claimed_name(eap_identity: &[u8], first_request: &Payloads) -> Vec<u8> {
    let is_name = |id: &Identity| matches!(id.kind, IdKind::Fqdn | IdKind::Rfc822 | IdKind::KeyId);
    match first_request.id_i().and_then(Id::identity).filter(is_name) {
        Some(id) if eap_identity.is_empty() => id.data,
        _ => eap_identity.to_vec(),
    }
}

/// Selects the connection whose identity we present to this peer, and our credential. The user is not known yet.
fn initial_state<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    payloads: &Payloads,
    ctx: &Context<'a>,
) -> Result<(Eap, &'a Connection, &'a Credential), Failure> {
    let id_i = payloads.id_i().ok_or(Cause::Malformed.because("no IDi"))?;
    let refused = |reason| explain::of_request(reason, payloads);
    let requested_id = match payloads.id_r() {
        Some(id) => Some(id.identity().ok_or_else(|| refused(UNSUPPORTED_GATEWAY_ID))?),
        None => None,
    };
    let claimed_id = id_i.identity().unwrap_or(Identity::ANY);
    let claims = Claims {
        address: half_open.path.peer.ip(),
        local: datagram.local.ip(),
        suite: half_open.suite.into(),
        id_i: &claimed_id,
        id_r: requested_id.as_ref(),
        method: Claimed::EapStart,
    };
    let with_credential = |connection: &'a Connection| Some(connection).zip(connection.credential());
    let chosen = ctx.gateway.candidates(&claims).into_iter().find_map(with_credential);
    let has_method = |it: &Connection| it.remote_auth.is_eap() && it.credential().is_some();
    let (connection, credential) =
        chosen.ok_or_else(|| explain::no_candidate(&claims, payloads, ctx.gateway, has_method))?;
    //= EX-15
    //= TL-5
    let eap_only = payloads.has_notify(NotifyType::EAP_ONLY_AUTHENTICATION)
        && ctx
            .gateway
            .candidates(&Claims { id_r: Some(&connection.local_id), ..claims })
            .into_iter()
            .all(Connection::allows_eap_only);
    let needed = |payload: &&Payload| {
        !matches!(payload, Payload::Cert(_) | Payload::CertReq(_) | Payload::Vendor(_) | Payload::Eap(_))
    };
    let first_request: Payloads = payloads.iter().filter(needed).cloned().collect();
    let mut octets = Vec::new();
    first_request.emit(&mut octets);
    let listed = |it: &Connection| {
        it.children.iter().map(|child| child.local_ts.len() + child.remote_ts.len()).sum::<usize>()
    };
    let selectors = ctx
        .gateway
        .candidates(&claims)
        .into_iter()
        .map(listed)
        .max()
        .unwrap_or(0)
        .min(2 * usize::from(u8::MAX));
    if octets.len() > EAP_STORED_REQUEST_LEN_MAX + selectors * SELECTOR_LEN_MAX {
        return Err(refused(
            Cause::Malformed.because("first IKE_AUTH request is too large to keep during EAP"),
        ));
    }
    let credential =
        authentication::requested_credential(connection, payloads, ctx.gateway).unwrap_or(credential);
    let eap = Eap { first_request, connection: connection.name.clone(), eap_only, stage: Stage::Identity };
    Ok((eap, connection, credential))
}

/// Returns the extra work of our signature if it must use RSA with SHA-1, as for Windows, and otherwise zero.
fn signature_surcharge_us(half_open: &HalfOpen, credential: &Credential) -> u64 {
    match wire::Auth::announced_scheme(&credential.key, &half_open.announced.hashes) {
        Some(_) => 0,
        None => credential.key.modulus_len().map_or(0, work::sha1_surcharge),
    }
}

/// Returns true if a connection for the EAP identity `name` uses passwords.
fn accepts_password(
    half_open: &HalfOpen,
    datagram: &Datagram,
    presented: &Connection,
    name: &[u8],
    ctx: &Context<'_>,
) -> bool {
    radius::connections(half_open, datagram, presented, login(name, &presented.local_id, ctx).name.id(), ctx)
        .any(|connection| matches!(connection.remote_auth, Auth::Eap))
}

/// Returns the first connection with EAP-TLS for the EAP identity `name`.
fn tls_connection<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    presented: &Connection,
    name: &[u8],
    ctx: &Context<'a>,
) -> Option<&'a Connection> {
    radius::connections(
        half_open,
        datagram,
        presented,
        LoginName::of_eap(name, ctx.gateway.matching).id(),
        ctx,
    )
    .find(|connection| matches!(connection.remote_auth, Auth::Tls(_)))
}

/// A user whose password is correct.
struct VerifiedUser<'a> {
    connection: &'a Connection,
    user: User,
    /// The authenticator response, which shows that we also know the password.
    authenticator_response: String,
}

/// Verifies the MS-CHAPv2 response. An unknown user costs the same work and gets the same reply as a wrong password.
/// `presented` is the connection whose identity we sent; the user's connection must have the same local identity.
//= IK-51
fn verify_password<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    presented: &Connection,
    answer: &ChallengeResponse,
    Login { name, password, managed }: Login,
    ctx: &Context<'a>,
) -> Result<VerifiedUser<'a>, Failure> {
    let id = name.into_id();
    let dummy = PasswordHash::of("");
    let known = password.as_ref();
    let password = known.unwrap_or(&dummy);
    let authenticator = &challenge(half_open);
    let challenges = Challenges { authenticator, peer: &answer.peer_challenge, user: answer.user() };
    let is_correct = ct_eq(&challenges.nt_response(password), &answer.nt_response);

    let connection = radius::connections(half_open, datagram, presented, &id, ctx)
        .find(|connection| matches!(connection.remote_auth, Auth::Eap));
    let reason = match (known, connection) {
        (None, _) => Cause::UserUnknown.because("no password for this user"),
        _ if !is_correct => Cause::PasswordWrong.because("wrong password"),
        (_, None) => Cause::UserNotAdmitted.because("no connection for this user"),
        (Some(password), Some(connection)) => {
            let key = session_key(password, &answer.nt_response);
            let authenticator_response = challenges.authenticator_response(password, &answer.nt_response);
            return Ok(VerifiedUser {
                connection,
                user: User { id, key, admitted: None, certified: None, managed },
                authenticator_response,
            });
        }
    };
    let failure = Failure::from(reason).offered(format!("auth eap-mschapv2, id {id}"));
    Err(failure.of(Some(id)).on(connection.unwrap_or(presented)))
}

/// Derives the challenge from SK_d, so that it is fresh and every node with the half-open SA computes the same one.
fn challenge(half_open: &HalfOpen) -> [u8; CHALLENGE_LEN] {
    let value = half_open.suite.prf.prf(half_open.keys.d.as_bytes(), &[b"challenge of EAP-MSCHAPv2"]);
    std::array::from_fn(|at| value.as_bytes()[at])
}

/// Returns the identifier for the EAP request in the response to this message. It differs for each message.
fn identifier(header: &Header) -> u8 {
    let MessageId(id) = header.message_id;
    id as u8
}

pub(super) fn request(header: &Header, method: EapType, content: &[u8]) -> wire::Eap {
    wire::Eap::new(EapCode::REQUEST, identifier(header), method, content)
}

fn unauthenticated() -> Payloads {
    Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED))
}

/// Builds the EAP-Failure that ends the attempt. `request_id` is the identifier of the last EAP request.
pub(super) fn failure(request_id: u8) -> Payloads {
    let failure = wire::Eap::result(EapCode::FAILURE, request_id);
    Payloads::default().with(failure).with(Notify::bare(NotifyType::AUTHENTICATION_FAILED))
}
