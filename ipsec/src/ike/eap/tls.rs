//! EAP-TLS server (RFC 5216; RFC 9190 for TLS 1.3): authenticates the peer by certificate and derives the session key.
//!
//! ```text
//!   identity                         ──>  Start
//!   ClientHello                      ──>  our flight, in fragments that the peer acknowledges
//!   peer's certificate, in fragments ──>  our final flight     (on any error: EAP-Failure, without a reason)
//!   acknowledgement                  ──>  EAP-Success; AUTH with the session key follows, as with any method
//! ```
//!
//! The owner may fail between any two messages. A `TlsSession` is plain data that is sent to the standby with the
//! half-open SA, and any node produces the same messages from it (`crypto::tls`), so the peer does not notice a
//! takeover.

use std::ops::ControlFlow;

use crypto::certificate::{AlternativeName, Certificate, name_text};
use crypto::signature::VerifyingKey;
use crypto::tls::{Established, FlightOutput, Server};

use crate::datagram::Datagram;
use crate::limits::{CERTIFICATES_MAX, EAP_TLS_FRAGMENT_LEN, EAP_TLS_LEN_MAX, work};
use crate::policy::{Auth, Connection, IdKind, Identity, LoginName};
use crate::wire::eap_tls::Fragment;
use crate::wire::{self, EapCode, EapType, Header, Payloads};

use super::radius::connections;
use super::{Eap, Stage, User, failure, request};
use crate::ike::crl_wait::Received;
use crate::ike::diagnosis::{Cause, Failure, Reason, format};
use crate::ike::responder::half_open::HalfOpen;
use crate::ike::{Action, Context, DropReason, Endpoint, ExchangeResult, authentication};

/// The state of an EAP-TLS handshake.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::ike) struct TlsSession {
    /// The peer's EAP identity.
    pub name: Vec<u8>,
    /// Present from the peer's first flight until it is authenticated.
    pub server: Option<Server>,
    /// The fragments received so far of the peer's next flight.
    pub received: Vec<u8>,
    /// The unsent remainder of our flight.
    pub unsent: Vec<u8>,
    /// The authenticated user, until EAP-Success is sent.
    pub user: Option<User>,
}

impl TlsSession {
    /// Returns the bytes of TLS data held.
    pub fn len(&self) -> usize {
        self.received_len() + self.unsent.len()
    }

    fn received_len(&self) -> usize {
        self.received.len() + self.server.as_ref().map_or(0, Server::len)
    }

    /// Returns true if the peer has sent no TLS data yet.
    pub fn is_fresh(&self) -> bool {
        self.received_len() == 0
    }
}

impl Endpoint {
    /// Sends EAP-TLS Start to the peer with the EAP identity `name`.
    //= TL-1
    pub(in crate::ike) fn begin_tls(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, connection): (Eap, &Connection),
        name: &[u8],
    ) -> Result<Action, DropReason> {
        let start = Fragment { start: true, ..Fragment::default() };
        let session = TlsSession { name: name.to_vec(), ..TlsSession::default() };
        self.send_tls_fragment(
            header,
            datagram,
            (Eap { connection: connection.name.clone(), ..eap }, session),
            &start,
        )
    }

    /// Handles an EAP-TLS message. `identifier` is that of the request that it responds to.
    //= TL-1
    //= TL-2
    pub(in crate::ike) fn continue_tls(
        &mut self,
        (header, datagram, payloads): Received<'_>,
        (eap, mut session): (Eap, TlsSession),
        (content, identifier): (&[u8], u8),
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let name = LoginName::of_eap(&session.name, ctx.gateway.matching).into_id();
        let refused = |reason: Reason| Failure::from(reason).of(Some(name.clone()));
        let fragment = match Fragment::parse(content) {
            Ok(fragment) if !fragment.start => fragment,
            _ => {
                return self.fail(
                    header,
                    datagram,
                    failure(identifier),
                    refused(Cause::EapTls.because("malformed EAP-TLS message")),
                );
            }
        };
        if !session.unsent.is_empty() || session.user.is_some() {
            if !fragment.is_empty() {
                return self.fail(
                    header,
                    datagram,
                    failure(identifier),
                    refused(Cause::EapTls.because("the peer did not acknowledge our TLS message")),
                );
            }
            return match session.user.take_if(|_| session.unsent.is_empty()) {
                Some(user) => {
                    let answer = Payloads::default().with(wire::Eap::result(EapCode::SUCCESS, identifier));
                    let eap = Eap { stage: Stage::Auth(user), ..eap };
                    self.eap_step(header, datagram, answer, eap, ExchangeResult::Done)
                }
                None => self.send_next_tls_fragment(header, datagram, (eap, session), None),
            };
        }
        let claimed = fragment.length.and_then(|length| usize::try_from(length).ok()).unwrap_or_default();
        session.received.extend(fragment.data);
        if claimed.max(session.received_len()) > EAP_TLS_LEN_MAX {
            return self.fail(
                header,
                datagram,
                failure(identifier),
                refused(Cause::EapTls.because("EAP-TLS handshake is too large")),
            );
        }
        if fragment.more {
            return self.send_tls_fragment(header, datagram, (eap, session), &Fragment::default());
        }
        match self.process_flight((header, datagram, payloads), &eap, &mut session, ctx) {
            Ok(ControlFlow::Break(held)) => Ok(held),
            Ok(ControlFlow::Continue(connection)) => {
                let eap = Eap { connection: connection.unwrap_or(eap.connection), ..eap };
                let length = u32::try_from(session.unsent.len()).ok().filter(|length| *length > 0);
                self.send_next_tls_fragment(header, datagram, (eap, session), length)
            }
            Err(refused) => self.fail(header, datagram, failure(identifier), refused.of(Some(name))),
        }
    }

    /// Processes a complete TLS flight. After the last one, returns the name of the user's connection, unless the
    /// message has to wait for a CRL.
    fn process_flight(
        &mut self,
        (header, datagram, payloads): Received<'_>,
        eap: &Eap,
        session: &mut TlsSession,
        ctx: &mut Context<'_>,
    ) -> Result<ControlFlow<Action, Option<String>>, Failure> {
        let gateway = ctx.gateway;
        let presented = gateway
            .connection(&eap.connection)
            .ok_or(Cause::Reconfigured.because("the connection was removed"))?;
        let (Some(credential), Auth::Tls(authorities)) = (presented.credential(), &presented.remote_auth)
        else {
            return Err(Cause::Reconfigured.because("the connection no longer uses EAP-TLS").into());
        };
        let flight = std::mem::take(&mut session.received);
        if flight.is_empty() {
            return Err(Cause::EapTls.because("empty EAP-TLS message").into());
        }
        if session.server.is_none()
            && let Some(half_open) = self.half_open.get_mut(header.spi_r)
        {
            let key = credential.chain.first().and_then(|own| VerifyingKey::from_spki(&own.spki));
            half_open.permit.charge(work::of_signature(key.map_or(0, |key| usize::from(key.bits()) / 8)));
        }
        let server = session.server.get_or_insert_with(|| Server::new(ctx.rng));
        let heard = server.process(flight, credential, authorities, ctx.certificate_time_s());
        let FlightOutput { response, established } =
            heard.map_err(|error| Failure::from(Reason::from(error)).on(presented))?;
        // Each flight replays the earlier ones, so a peer must not send one in pieces without the flag for that.
        if response.is_empty() && established.is_none() {
            return Err(Cause::EapTls.because("incomplete TLS flight").into());
        }
        session.unsent = response;
        let Some(established) = established else { return Ok(ControlFlow::Continue(None)) };
        let chain = &established.chain[..established.chain.len().min(CERTIFICATES_MAX)];
        if let Some(held) = self.await_crls(std::iter::once(chain), (header, datagram, payloads), ctx) {
            return Ok(ControlFlow::Break(held));
        }
        let half_open = self
            .half_open
            .get(header.spi_r)
            .ok_or(Cause::Internal.because("the half-open SA no longer exists"))?;
        let (connection, user) =
            admit(half_open, datagram, presented, (eap, &session.name), established, ctx)?;
        (session.server, session.user) = (None, Some(user));
        Ok(ControlFlow::Continue(Some(connection.name.clone())))
    }

    /// Sends the next fragment of our flight. `length` is the total length, given with the first fragment.
    fn send_next_tls_fragment(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, mut session): (Eap, TlsSession),
        length: Option<u32>,
    ) -> Result<Action, DropReason> {
        let rest = session.unsent.split_off(session.unsent.len().min(EAP_TLS_FRAGMENT_LEN));
        let data = std::mem::replace(&mut session.unsent, rest);
        let fragment = Fragment { start: false, more: !session.unsent.is_empty(), length, data };
        self.send_tls_fragment(header, datagram, (eap, session), &fragment)
    }

    fn send_tls_fragment(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, session): (Eap, TlsSession),
        fragment: &Fragment,
    ) -> Result<Action, DropReason> {
        let answer = Payloads::default().with(request(header, EapType::TLS, &fragment.emit()));
        let eap = Eap { stage: Stage::Tls(session), ..eap };
        let action = self.eap_step(header, datagram, answer, eap, ExchangeResult::Done)?;
        self.half_open.enforce_tls_limit(header.spi_r);
        Ok(action)
    }
}

/// Determines the identity of the certificate's holder and the connection that admits it.
//= TL-3
fn admit<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    presented: &Connection,
    (eap, name): (&Eap, &[u8]),
    established: Established,
    ctx: &Context<'a>,
) -> Result<(&'a Connection, User), Failure> {
    let Established { mut chain, key } = established;
    chain.truncate(CERTIFICATES_MAX);
    let own = chain.first().ok_or(Cause::CertMissing.because("no certificate"))?;
    let names = candidate_identities(own, name, eap.first_request.id_i().and_then(|id| id.identity()));
    let mut reason = match names.is_empty() {
        true => Cause::CertIdentity.because("the certificate does not match the identity"),
        false => Cause::UserNotAdmitted.because("no connection for this user"),
    };
    let mut nearest = None;
    for id in names {
        for connection in connections(half_open, datagram, presented, &id, ctx) {
            let Auth::Tls(authorities) = &connection.remote_auth else { continue };
            if eap.eap_only && !connection.allows_eap_only() {
                continue;
            }
            match authentication::check_identity_type(connection, &id)
                .and_then(|()| authentication::validate_chain(authorities, &chain, ctx))
            {
                Ok(path) => {
                    let user =
                        User { id: id.clone(), key, admitted: None, certified: Some(path), managed: None };
                    return Ok((connection, user));
                }
                // A connection that trusts the CA is nearer than one that does not.
                Err(why) if nearest.is_none() || reason.cause == Cause::CertUntrusted => {
                    (reason, nearest) = (why, Some(connection))
                }
                Err(_) => {}
            }
        }
    }
    let offered = format!("auth eap-tls, {}", format::certificate(own));
    Err(Failure::from(reason).offered(offered).on(nearest.unwrap_or(presented)))
}

/// Returns the candidate identities: the EAP identity and IDi, if the certificate contains them. For an anonymous EAP
/// identity, returns all identities of the certificate (RFC 9190, 2.1.7).
//= TL-3
fn candidate_identities(
    certificate: &Certificate,
    eap_identity: &[u8],
    id_i: Option<Identity>,
) -> Vec<Identity> {
    let users = certificate.names.iter().filter_map(|name| match name {
        AlternativeName::Principal(name) => {
            Some(Identity { kind: IdKind::Rfc822, data: name.to_lowercase().into_bytes() })
        }
        _ => None,
    });
    let users: Vec<Identity> = users.collect();
    let text = String::from_utf8_lossy(eap_identity).to_lowercase();
    if text.is_empty() || text.starts_with('@') {
        return users.into_iter().chain(Identity::all_of(certificate)).collect();
    }
    let claimed = match name_text(eap_identity) {
        Some(_) => Identity { kind: IdKind::Dn, data: eap_identity.to_vec() },
        // Windows prefixes machine identities with `host/`.
        None => Identity::parse(text.strip_prefix("host/").unwrap_or(&text)),
    };
    let is_certified = |id: &Identity| id.is_named_by(certificate) || users.contains(id);
    [Some(claimed), id_i].into_iter().flatten().filter(is_certified).collect()
}
