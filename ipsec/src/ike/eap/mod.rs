//! EAP inside IKE_AUTH, as responder (RFC 7296, 2.16; RFC 3748), and in it a user name and a password, by MS-CHAPv2.
//!
//! ```text
//!   1  IDi [IDr] [CP] SAi2 TSi TSr  ──>  IDr CERT AUTH, identity?
//!   2  identity                     ──>  challenge
//!   3  answer                       ──>  success, with our own proof    (wrong: failure, and EAP failure next)
//!   4  success                      ──>  EAP success
//!   5  AUTH, with the session key   ──>  AUTH [CP] SAr2 TSi TSr, once the IKE SA is committed
//! ```
//!
//! Where a RADIUS server knows the user, 3 and 4 are between the two of them: `pass_through`. With a certificate of the user they
//! are TLS: `eap_tls`. That proves us as well, so CERT and AUTH may be left out of 1 where both sides want it (RFC 5998).
//!
//! Nothing of it is in the log before the fifth (I11). The standby is told of every step. What we say follows from the
//! half-open SA and the request, the challenge too: a node that takes over says the same, and the peer goes on.

pub(super) mod radius;
pub(super) mod tls;

use crypto::Secret;
use crypto::certificate::CertificationPath;
use crypto::hash::ct_eq;
use crypto::mschapv2::{CHALLENGE_LEN, Challenges, PasswordHash, session_key};

use crate::datagram::Datagram;
use crate::limits::{EAP_ROUNDS_MAX, KEPT_FOR_EAP_LEN_MAX};
use crate::policy::{Auth, Connection, Identity};
use crate::types::MessageId;
use crate::wire::mschapv2::{Answer, Request, Response};
use crate::wire::{self, EapCode, EapType, Header, Id, Notify, NotifyType, Payload, Payloads};

use self::radius::{Admitted, Course, named};
use self::tls::Talk;
use super::authentication::Refused;
use super::responder::half_open::{Decided, HalfOpen};
use super::{Context, DropReason, Endpoint, Event, ExchangeResult, Verdict, authentication, negotiate};

/// What the code for a wrong name or password is on Windows, ERROR_AUTHENTICATION_FAILURE; R=0: no second try.
const WRONG: &str = "E=691 R=0";

/// How far a peer has come that has no AUTH yet.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Eap {
    /// Its first IKE_AUTH: what it asks for is done after the last.
    pub asked: Payloads,
    /// The connection whose identity we have shown, and then the one that is the user's.
    pub connection: String,
    /// We have not proved ourselves yet: only a method that does so will do.
    pub alone: bool,
    pub stage: Stage,
}

/// What the peer is to say next.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Stage {
    Identity,
    Answer,
    /// What a RADIUS server has asked.
    Passed(Course),
    /// More of TLS.
    Tls(Talk),
    /// That it has heard whether the password is right; `None`: it is not.
    Judged(Option<User>),
    /// The AUTH that ends it.
    Auth(User),
}

/// Somebody who has proved himself, and the key that followed from it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct User {
    pub id: Identity,
    pub key: Secret,
    /// By a RADIUS server.
    pub admitted: Option<Admitted>,
    /// By a certificate.
    pub certified: Option<CertificationPath>,
}

impl Endpoint {
    /// The first IKE_AUTH without AUTH. We prove ourselves first: a password is not for strangers.
    //= IK-48
    //= EX-8
    pub(super) fn begin_eap(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let half_open = self.half_open.get(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        match begin(half_open, datagram, payloads, ctx) {
            // Windows tells its address in IDi, so everybody is asked.
            Ok((eap, proof)) => {
                let identity = request(header, EapType::IDENTITY, &[]);
                self.step(header, datagram, proof.with(identity), eap, ExchangeResult::Done)
            }
            Err(refused) => self.fail(header, datagram, unauthenticated(), refused),
        }
    }

    /// All after the first.
    //= IK-48
    //= IK-50
    pub(super) fn go_on_with_eap(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let half_open = self.half_open.get(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let eap = half_open.progress.eap.clone().ok_or(DropReason::Internal)?;
        let gateway = ctx.gateway;
        let asked = match &eap.stage {
            Stage::Passed(course) => course.identifier,
            _ => identifier(header).wrapping_sub(1),
        };
        let Some(connection) = gateway.connection(&eap.connection) else {
            return self.fail(header, datagram, failure(asked), (None, "its connection is gone"));
        };
        if header.message_id.0 > EAP_ROUNDS_MAX {
            return self.fail(header, datagram, failure(asked), (None, "more messages than EAP needs"));
        }
        let response = payloads.eap().filter(|it| it.code == EapCode::RESPONSE && it.identifier == asked);
        match (eap.stage.clone(), response.and_then(wire::Eap::method)) {
            (Stage::Identity, Some((EapType::IDENTITY, name))) if let Some(said) = response => {
                let own = radius::of_user(half_open, datagram, connection, name, ctx);
                match &own.remote_auth {
                    _ if eap.alone && !own.proves_itself_in_eap() => {
                        let refused =
                            (None, "we have not proved ourselves, and this user's method would not");
                        self.fail(header, datagram, failure(asked), refused)
                    }
                    Auth::Radius(radius) => {
                        self.pass_on(header, datagram, (eap, Course::new(radius, name, asked)), said, ctx)
                    }
                    Auth::Tls(_) => self.begin_tls(header, datagram, (eap, own), name),
                    _ => self.challenge(header, datagram, eap, connection),
                }
            }
            (Stage::Passed(course), Some(_)) if let Some(said) = response => {
                self.pass_on(header, datagram, (eap, course), said, ctx)
            }
            (Stage::Tls(talk), Some((EapType::TLS, content))) => {
                self.talk(header, datagram, (eap, talk), (content, asked), ctx)
            }
            // It has no certificate; another connection may take its password.
            (Stage::Tls(talk), Some((EapType::NAK, wanted)))
                if talk.is_fresh()
                    && !eap.alone
                    && wanted.contains(&EapType::MSCHAPV2.0)
                    && takes_password(half_open, datagram, connection, &talk.name, ctx) =>
            {
                self.challenge(header, datagram, eap, connection)
            }
            (Stage::Answer, Some((EapType::MSCHAPV2, content)))
                if let Ok(Response::Answer(answer)) = Response::parse(content) =>
            {
                let judged = judge(half_open, datagram, connection, &answer, ctx);
                self.tell(header, datagram, (eap, answer.id), judged)
            }
            (Stage::Judged(Some(user)), Some((EapType::MSCHAPV2, content)))
                if Response::parse(content) == Ok(Response::Success) =>
            {
                let answer = Payloads::default().with(wire::Eap::result(EapCode::SUCCESS, asked));
                let eap = Eap { stage: Stage::Auth(user), ..eap };
                self.step(header, datagram, answer, eap, ExchangeResult::Done)
            }
            // The administrator has heard of it with the judgement.
            (Stage::Judged(None), _) => self.end(header, datagram, failure(asked)),
            (Stage::Auth(user), _) => {
                let ended =
                    authentication::after_eap(half_open, connection, &user, &eap.asked, payloads, ctx);
                match ended {
                    Ok((peer, proof)) => {
                        let said = (connection.name.clone(), proof);
                        self.establish(Decided::new(header, datagram, eap.asked, said, peer), ctx)
                    }
                    Err(reason) => self.fail(header, datagram, unauthenticated(), (Some(user.id), reason)),
                }
            }
            (_, Some((EapType::NAK, _))) => {
                let refused = (None, "the peer wants another EAP method than is configured");
                self.fail(header, datagram, failure(asked), refused)
            }
            _ => self.fail(header, datagram, failure(asked), (None, "no EAP response to what was asked")),
        }
    }

    /// Asks for a password.
    fn challenge(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        eap: Eap,
        connection: &Connection,
    ) -> Result<Verdict, DropReason> {
        let half_open = self.half_open.get(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let (id, name) = (identifier(header), connection.local_id.to_string().into_bytes());
        let content = Request::Challenge { id, challenge: challenge(half_open), name }.emit();
        let answer = Payloads::default().with(request(header, EapType::MSCHAPV2, &content));
        let eap = Eap { stage: Stage::Answer, ..eap };
        self.step(header, datagram, answer, eap, ExchangeResult::Done)
    }

    /// Whether the password is right, and if so, that we know it too.
    fn tell(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, id): (Eap, u8),
        judged: Result<Judged<'_>, Refused>,
    ) -> Result<Verdict, DropReason> {
        let address = datagram.peer;
        let (said, eap, result, refused) = match judged {
            Ok(Judged { connection, user, proof }) => {
                let text = format!("{proof} M=Welcome").into_bytes();
                let (connection, stage) = (connection.name.clone(), Stage::Judged(Some(user)));
                let eap = Eap { connection, stage, ..eap };
                (Request::Success { id, text }, eap, ExchangeResult::Done, None)
            }
            //= IK-51
            Err((peer, reason)) => {
                let text =
                    format!("{WRONG} C={} V=3 M=Wrong name or password", "0".repeat(2 * CHALLENGE_LEN));
                let (eap, notify) =
                    (Eap { stage: Stage::Judged(None), ..eap }, NotifyType::AUTHENTICATION_FAILED);
                let refused = Event::Refused { address, peer, notify, reason };
                let said = Request::Failure { id, text: text.into_bytes() };
                (said, eap, ExchangeResult::AuthenticationFailed, Some(refused))
            }
        };
        let answer = Payloads::default().with(request(header, EapType::MSCHAPV2, &said.emit()));
        let mut verdict = self.step(header, datagram, answer, eap, result)?;
        if let Verdict::Send { events, .. } = &mut verdict {
            events.extend(refused);
        }
        Ok(verdict)
    }

    /// Answers, and waits for what `eap` says is next.
    pub(super) fn step(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
        eap: Eap,
        result: ExchangeResult,
    ) -> Result<Verdict, DropReason> {
        let verdict = self.answer(header, datagram, answer, result)?;
        if let Some(half_open) = self.half_open.get_mut(header.spi_r) {
            half_open.progress.eap = Some(eap);
        }
        self.half_open.changed(header.spi_r);
        Ok(verdict)
    }
}

/// Chooses whom we are for this peer, and proves it. Who it is itself shows later.
fn begin<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    payloads: &Payloads,
    ctx: &Context<'a>,
) -> Result<(Eap, Payloads), Refused> {
    let id_i = payloads.id_i().ok_or((None, "no IDi"))?;
    let refused = |reason| (id_i.identity(), reason);
    let asked_for = match payloads.id_r() {
        Some(id) => Some(id.identity().ok_or(refused("an identity type that we do not know"))?),
        None => None,
    };
    let (suite, address) = (&half_open.suite, datagram.peer.ip());
    let of_users = |connection: &&Connection| connection.remote_auth.is_eap();
    let proven_by = |connection: &'a Connection| Some(connection).zip(connection.credential());
    let chosen = negotiate::connections(ctx.gateway, suite, address, None, asked_for.as_ref())
        .filter(of_users)
        .find_map(proven_by);
    let (connection, credential) =
        chosen.ok_or(refused("no AUTH, and no connection that takes users by EAP"))?;
    //= EX-15
    //= TL-5
    let alone = payloads.has_notify(NotifyType::EAP_ONLY_AUTHENTICATION)
        && negotiate::connections(ctx.gateway, suite, address, None, Some(&connection.local_id))
            .filter(of_users)
            .all(Connection::proves_itself_in_eap);
    let needed = |payload: &&Payload| {
        !matches!(payload, Payload::Cert(_) | Payload::CertReq(_) | Payload::Vendor(_) | Payload::Eap(_))
    };
    let asked: Payloads = payloads.iter().filter(needed).cloned().collect();
    let mut octets = Vec::new();
    asked.emit(&mut octets);
    if octets.len() > KEPT_FOR_EAP_LEN_MAX {
        return Err(refused("it asks for more than is kept during EAP"));
    }
    let credential = authentication::requested(connection, payloads, ctx.gateway).unwrap_or(credential);
    let proof = match alone {
        true => Payloads::default().with(Payload::IdR(Id::new(&connection.local_id))),
        false => authentication::by_certificate(half_open, connection, credential).map_err(refused)?,
    };
    Ok((Eap { asked, connection: connection.name.clone(), alone, stage: Stage::Identity }, proof))
}

/// Whether some connection for who calls itself `name` wants a password.
fn takes_password(
    half_open: &HalfOpen,
    datagram: &Datagram,
    shown: &Connection,
    name: &[u8],
    ctx: &Context<'_>,
) -> bool {
    radius::connections(half_open, datagram, shown, &named(name), ctx)
        .any(|connection| matches!(connection.remote_auth, Auth::Eap))
}

/// A user with the right password.
struct Judged<'a> {
    connection: &'a Connection,
    user: User,
    /// That we know the password, too.
    proof: String,
}

/// Whose password the answer was made with. The work is the same for a user that nobody knows, and so is what the peer
/// hears of it. `shown`: the connection whose identity the peer has seen; the user's own has the same.
//= IK-51
fn judge<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    shown: &Connection,
    answer: &Answer,
    ctx: &Context<'a>,
) -> Result<Judged<'a>, Refused> {
    // People write their names in any case, and are one peer all the same.
    let id = Identity::parse(&String::from_utf8_lossy(answer.user()).to_lowercase());
    let nobodys = PasswordHash::of("");
    let known = ctx.gateway.password(&id).filter(|_| !id.data.is_empty());
    let password = known.unwrap_or(&nobodys);
    let authenticator = &challenge(half_open);
    let challenges = Challenges { authenticator, peer: &answer.peer_challenge, user: answer.user() };
    let right = ct_eq(&challenges.nt_response(password), &answer.nt_response);

    let (suite, address) = (&half_open.suite, datagram.peer.ip());
    let connection = negotiate::connections(ctx.gateway, suite, address, Some(&id), Some(&shown.local_id))
        .find(|connection| matches!(connection.remote_auth, Auth::Eap));
    let reason = match (known, connection) {
        (None, _) => "no password for this user",
        _ if !right => "wrong password",
        (_, None) => "no connection for this user",
        (Some(password), Some(connection)) => {
            let key = session_key(password, &answer.nt_response);
            let proof = challenges.authenticator_response(password, &answer.nt_response);
            return Ok(Judged { connection, user: User { id, key, admitted: None, certified: None }, proof });
        }
    };
    Err((Some(id), reason))
}

/// As fresh as our nonce, and no secret from the peer; any node with the half-open SA finds the same.
fn challenge(half_open: &HalfOpen) -> [u8; CHALLENGE_LEN] {
    let value = half_open.suite.prf.prf(half_open.keys.d.as_bytes(), &[b"challenge of EAP-MSCHAPv2"]);
    std::array::from_fn(|at| value.as_bytes()[at])
}

/// The identifier of the EAP request in the answer to this message: each has another.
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

/// The end of EAP without success, and of this attempt. `asked`: the identifier of what the peer has answered.
pub(super) fn failure(asked: u8) -> Payloads {
    let failure = wire::Eap::result(EapCode::FAILURE, asked);
    Payloads::default().with(failure).with(Notify::bare(NotifyType::AUTHENTICATION_FAILED))
}
