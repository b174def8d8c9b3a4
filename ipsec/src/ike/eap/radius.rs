//! EAP pass-through to a RADIUS server (RFC 3579; RFC 3748, 2.3). Messages of the admitted EAP methods are relayed in
//! both directions, and the server decides the result. The gateway itself declines any other method with a Nak.
//!
//! ```text
//!   peer: response ──> Action::QueryRadius ~~~> server ~~~> Endpoint::radius_response ──> peer: request
//!                                               Accept                                ──> success; AUTH uses the EAP key
//! ```
//!
//! The server's State attribute is stored in the half-open SA, so that a new owner can continue. If the owner fails
//! with a query pending, the peer's retransmission repeats the query. A server that rejects duplicates refuses it, and
//! the client has to start again.
//!
//! A server may take minutes while the user confirms a second factor, so the time of a query does not count towards the
//! lifetime of the half-open SA. Only the server can cause that delay: a prompt response leaves the peer no extra time.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crypto::Secret;

use crate::datagram::Datagram;
use crate::limits::{CLASSES_BEFORE_V3, CLASSES_LEN_MAX, RADIUS_UNATTENDED_TIMEOUT_MS_MAX};
use crate::policy::selection::{Claimed, Claims};
use crate::policy::{Auth, Connection, Dialect, Identity, LoginName, Network, Pool, Radius};
use crate::radius::{Accept, Access, AccessResponse, Attribute, Granted, SessionInfo, methods};
use crate::record::{IkeRecord, Session};
use crate::types::{Epoch, MessageId, Millis, Spi};
use crate::wire::{self, EapCode, EapType, Header, Payloads};

use super::{Eap, Stage, User, failure};
use crate::ike::diagnosis::{Cause, Failure, Reason, format};
use crate::ike::responder::half_open::HalfOpen;
use crate::ike::{Action, Context, DropReason, Endpoint, Event, ExchangeResult};

/// Maximum length of a name in one RADIUS attribute, in octets.
const NAME_LEN_MAX: usize = 253;

/// An Access-Request to send on behalf of a peer. Its outcome goes to `Endpoint::radius_response`.
#[derive(Clone, Debug, PartialEq)]
pub struct RadiusQuery {
    pub ticket: Ticket,
    pub radius: Arc<Radius>,
    /// The server that sent the last challenge and holds the conversation's state. `None` allows any server.
    pub server: Option<SocketAddr>,
    pub access: Access,
    /// The proven source of the peer, by which pending queries are limited.
    pub source: IpAddr,
}

/// Identifies the IKE request that is waiting for a RADIUS response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ticket {
    spi: Spi,
    message_id: MessageId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RadiusQueryError {
    /// No server responded in time.
    Timeout,
    /// Too many queries are pending. The peer will retransmit.
    Overload,
    /// The peer's EAP message does not fit into a RADIUS packet.
    TooLong,
}

/// The state of a peer's conversation with a RADIUS server.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::ike) struct RadiusState {
    /// `[radius.NAME]`
    pub radius: String,
    /// The peer's EAP identity.
    pub user: Vec<u8>,
    /// Set once a server has responded.
    pub server: Option<SocketAddr>,
    /// The State attribute to return to the server.
    pub state: Option<Vec<u8>>,
    /// The identifier of the EAP request that the peer must answer.
    pub identifier: u8,
    /// The method of the last request that was relayed to the peer.
    pub method: Option<EapType>,
}

/// An IKE request that is waiting for a RADIUS response.
#[derive(Debug)]
pub(in crate::ike) struct Pending {
    header: Header,
    /// The addresses of the request, without its content.
    datagram: Datagram,
    eap: Eap,
    conversation: RadiusState,
    sent: Millis,
    /// The extension of the half-open SA's lifetime before this query.
    extension_ms: u64,
    /// The query is a Nak, which names only admitted methods.
    is_nak: bool,
}

/// A user authorized by a RADIUS server, with the granted attributes.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::ike) struct Authorization {
    pub radius: String,
    pub user: Vec<u8>,
    pub granted: Granted,
}

/// An Access-Accept, matched to a connection.
struct Accepted<'a> {
    connection: &'a Connection,
    user: User,
    /// Restrictions that are neither enforced nor ignored.
    unenforced: Vec<Attribute>,
    warn_only: bool,
}

impl Endpoint {
    /// Forwards an EAP response to the RADIUS server: the peer's, or the gateway's own Nak.
    pub(in crate::ike) fn forward_to_radius(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, conversation): (Eap, RadiusState),
        response: &wire::Eap,
        ctx: &Context<'_>,
    ) -> Result<Action, DropReason> {
        let connection = ctx.gateway.connection(&eap.connection);
        let known = match connection.zip(ctx.gateway.radius(&conversation.radius)) {
            _ if !(1..=NAME_LEN_MAX).contains(&conversation.user.len()) => {
                Err(Cause::RadiusInvalid.because("the EAP identity is empty or too long for RADIUS"))
            }
            None => Err(Cause::Reconfigured.because("the connection or its RADIUS servers were removed")),
            Some(known) => Ok(known),
        };
        let (connection, radius) = match known {
            Ok((connection, radius)) => (connection, radius.clone()),
            Err(reason) => {
                let refused = Failure::from(reason).of(Some(conversation.name(ctx).into_id()));
                return self.fail(header, datagram, failure(conversation.identifier), refused);
            }
        };
        let nak = match response.method() {
            Some((EapType::NAK, wanted)) => {
                let admitted: Vec<u8> =
                    wanted.iter().copied().filter(|it| radius.admits(EapType(*it))).collect();
                if admitted.is_empty() {
                    let refused = Failure::from(no_admitted_method(&radius, wanted))
                        .of(Some(conversation.name(ctx).into_id()))
                        .offered(format::eap_methods(wanted))
                        .accepted(format::eap_methods(&radius.wanted_methods()));
                    return self.fail(header, datagram, failure(conversation.identifier), refused);
                }
                Some(wire::Eap::new(EapCode::RESPONSE, response.identifier, EapType::NAK, &admitted))
            }
            _ => None,
        };
        let half_open = self.half_open.get_mut(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let mut message = Vec::new();
        nak.as_ref().unwrap_or(response).emit(&mut message);
        let session = SessionInfo {
            session: half_open.spi,
            port: nas_port(half_open.spi, ctx),
            user: conversation.user.clone(),
            gateway: connection.local_id.to_string(),
            address: ctx.gateway.addresses.first().copied(),
            called: datagram.local.ip(),
            calling: half_open.path.peer.ip(),
        };
        let ticket = Ticket { spi: half_open.spi, message_id: header.message_id };
        //= RA-5
        let (server, access) =
            (conversation.server, Access { session, eap: message, state: conversation.state.clone() });
        let source = crate::rate::source_prefix(half_open.path.peer.ip());
        let datagram = datagram.reply(Vec::new());
        let (sent, extension_ms, is_nak) = (ctx.now, half_open.extension_ms, nak.is_some());
        half_open.pending = Some(Box::new(Pending {
            header: *header,
            datagram,
            eap,
            conversation,
            sent,
            extension_ms,
            is_nak,
        }));
        let servers = if server.is_some() { 1 } else { radius.servers.len() as u64 };
        self.half_open.extend(ticket.spi, extension_ms.saturating_add(servers * radius.timeout_ms));
        // The standby's copy would otherwise expire during the wait.
        if radius.timeout_ms > RADIUS_UNATTENDED_TIMEOUT_MS_MAX {
            self.half_open.changed(ticket.spi);
        }
        Ok(Action::QueryRadius(Box::new(RadiusQuery { ticket, radius, server, access, source })))
    }

    /// Resumes the exchange with the outcome of a `RadiusQuery`: the responding server and its response, or an error.
    pub fn radius_response(
        &mut self,
        ticket: Ticket,
        result: Result<(SocketAddr, AccessResponse), RadiusQueryError>,
        ctx: &Context<'_>,
    ) -> Action {
        self.handle_radius_response(ticket, result, ctx).unwrap_or_else(Action::Drop)
    }

    //= RA-6
    fn handle_radius_response(
        &mut self,
        ticket: Ticket,
        result: Result<(SocketAddr, AccessResponse), RadiusQueryError>,
        ctx: &Context<'_>,
    ) -> Result<Action, DropReason> {
        let half_open = self.half_open.get_mut(ticket.spi).ok_or(DropReason::UnknownSpi)?;
        let pending = half_open.pending.take_if(|pending| pending.header.message_id == ticket.message_id);
        let Pending { header, datagram, eap, conversation, sent, extension_ms, is_nak } =
            *pending.ok_or(DropReason::Unsolicited)?;
        if let (Ok((_, AccessResponse::Accept(_))), Some(method)) = (&result, conversation.method) {
            half_open.refund_guess(method, ctx);
        }
        self.half_open.extend(ticket.spi, extension_ms.saturating_add(ctx.now.since(sent)));
        let half_open = self.half_open.get(ticket.spi).ok_or(DropReason::UnknownSpi)?;
        let reason = match result {
            Ok((server, AccessResponse::Challenge { eap: request, state })) => {
                match wire::Eap::parse(&request) {
                    Ok(request) if request.code == EapCode::REQUEST => {
                        let conversation = RadiusState { server: Some(server), state, ..conversation };
                        return self.answer_challenge(
                            &header,
                            &datagram,
                            (eap, conversation),
                            request,
                            is_nak,
                            ctx,
                        );
                    }
                    _ => Cause::RadiusInvalid.because("the RADIUS challenge contains no EAP request"),
                }
            }
            Ok((_, AccessResponse::Accept(accept))) => {
                match admit(half_open, &datagram, &eap, &conversation, *accept, ctx) {
                    Ok(accepted) => {
                        return self.answer_accept(&header, &datagram, (eap, conversation), accepted);
                    }
                    Err(reason) => reason,
                }
            }
            Ok((_, AccessResponse::Reject)) => Cause::RadiusRejected.because("rejected by the RADIUS server"),
            Err(RadiusQueryError::Timeout) => {
                Cause::RadiusTimeout.because("no response from any RADIUS server")
            }
            Err(RadiusQueryError::TooLong) => {
                Cause::RadiusInvalid.because("the EAP message is too long for RADIUS")
            }
            Err(RadiusQueryError::Overload) => return Err(DropReason::Overload),
        };
        let mut refused = Failure::from(reason).of(Some(conversation.name(ctx).into_id()));
        if let Some(radius) = ctx.gateway.radius(&conversation.radius) {
            refused =
                refused.accepted(format!("auth eap-radius, servers {}", format::list(&radius.servers, " ")));
        }
        self.fail(&header, &datagram, failure(conversation.identifier), refused)
    }

    /// Relays the server's request to the peer, or declines its method. A server that ignores a Nak gets no second one.
    fn answer_challenge(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, conversation): (Eap, RadiusState),
        request: wire::Eap,
        follows_nak: bool,
        ctx: &Context<'_>,
    ) -> Result<Action, DropReason> {
        let method = request.method().map(|(kind, _)| kind).filter(|kind| methods::is_method(*kind));
        if let Some((method, radius)) = method.zip(ctx.gateway.radius(&conversation.radius))
            && !radius.admits(method)
        {
            let wanted = radius.wanted_methods();
            if follows_nak {
                let reason = Cause::RadiusInvalid.because("the RADIUS server offers no admitted EAP method");
                let refused = Failure::from(reason)
                    .of(Some(conversation.name(ctx).into_id()))
                    .accepted(format::eap_methods(&wanted));
                return self.fail(header, datagram, failure(conversation.identifier), refused);
            }
            let nak = wire::Eap::new(EapCode::RESPONSE, request.identifier, EapType::NAK, &wanted);
            return self.forward_to_radius(header, datagram, (eap, conversation), &nak, ctx);
        }
        let (identifier, method) = (request.identifier, method.or(conversation.method));
        let eap = Eap { stage: Stage::Radius(RadiusState { identifier, method, ..conversation }), ..eap };
        self.eap_step(header, datagram, Payloads::default().with(request), eap, ExchangeResult::Done)
    }

    /// Sends EAP-Success for an Access-Accept, or EAP-Failure if its restrictions cannot be enforced.
    //= RA-17
    fn answer_accept(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, conversation): (Eap, RadiusState),
        Accepted { connection, user, unenforced, warn_only }: Accepted<'_>,
    ) -> Result<Action, DropReason> {
        let peer = user.id.clone();
        let mut action = match unenforced.first() {
            Some(attribute) if !warn_only => {
                let refused = Failure::from(Cause::RadiusRestriction.because(attribute.rejection()));
                let refused = refused.of(Some(user.id)).on(connection);
                self.fail(header, datagram, failure(conversation.identifier), refused)?
            }
            _ => {
                let success = wire::Eap::result(EapCode::SUCCESS, conversation.identifier);
                let eap = Eap { connection: connection.name.clone(), stage: Stage::Auth(user), ..eap };
                self.eap_step(header, datagram, Payloads::default().with(success), eap, ExchangeResult::Done)?
            }
        };
        if let Action::Send { events, .. } = &mut action
            && !unenforced.is_empty()
        {
            let (radius, admitted) = (conversation.radius, warn_only);
            events.push(Event::Unenforced { peer, radius, attributes: unenforced, admitted });
        }
        Ok(action)
    }
}

impl RadiusState {
    /// Creates the state before the first query. `identifier` is that of our EAP identity request.
    pub fn new(radius: &Radius, name: &[u8], identifier: u8) -> RadiusState {
        // Data after a NUL is not part of the identity (RFC 3748, 5.1).
        let user = name.split(|octet| *octet == 0).next().unwrap_or_default().to_vec();
        RadiusState { radius: radius.name.clone(), user, server: None, state: None, identifier, method: None }
    }

    /// Returns the name that the peer claims.
    pub fn name(&self, ctx: &Context<'_>) -> LoginName {
        LoginName::of_eap(&self.user, ctx.gateway.matching)
    }
}

impl Authorization {
    /// Creates the session of an IKE SA that is established now.
    pub fn session(&self, id: Spi, epoch: Epoch, ctx: &Context<'_>) -> Session {
        let now = ctx.utc;
        let ms = |seconds: u32| u64::from(seconds) * 1_000;
        let Authorization { radius, user, granted } = self;
        Session {
            id,
            epoch,
            radius: radius.clone(),
            user: user.clone(),
            class: granted.class.clone(),
            groups: granted.groups.clone(),
            since: now,
            //= RA-9
            until: granted
                .session_timeout_s
                .filter(|&seconds| seconds > 0)
                .map(|seconds| now.after(ms(seconds))),
            idle_ms: granted.idle_s.map(ms),
            interim_ms: granted.interim_s.map(ms),
            latest_coas: Vec::new(),
            port: nas_port(id, ctx),
        }
    }
}

/// Returns the NAS-Port of a new session: 31 random bits of its SPI, because some servers store a signed number.
fn nas_port(session: Spi, ctx: &Context<'_>) -> Option<u32> {
    (ctx.gateway.dialect >= Dialect::V3).then_some(((session.0 ^ (session.0 >> 32)) & 0x7fff_ffff) as u32)
}

/// Returns the reason for refusing a peer whose Nak asks only for these methods.
fn no_admitted_method(radius: &Radius, wanted: &[u8]) -> Reason {
    if !radius.keyless_eap && wanted.iter().any(|method| methods::is_keyless(EapType(*method))) {
        Cause::EapKey.because("the peer asks for an EAP method that derives no key")
    } else {
        Cause::EapMethod.because("the peer asks for no EAP method that is admitted for RADIUS")
    }
}

/// Returns the EAP connections for a user, in the order in which they are tried. They have the local identity of
/// `presented`, the connection whose identity we sent.
pub(in crate::ike) fn connections<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    presented: &Connection,
    user: &Identity,
    ctx: &Context<'a>,
) -> impl Iterator<Item = &'a Connection> + use<'a> {
    let first_request = half_open.progress.eap.as_ref().map(|eap| &eap.first_request);
    let id_i = first_request.and_then(|request| request.id_i()?.identity()).unwrap_or(Identity::ANY);
    let claims = Claims {
        address: half_open.path.peer.ip(),
        local: datagram.local.ip(),
        suite: half_open.suite.into(),
        id_i: &id_i,
        id_r: Some(&presented.local_id),
        method: Claimed::EapUser(user),
    };
    ctx.gateway.candidates(&claims).into_iter()
}

/// Determines the user that an Access-Accept authorizes, and the connection for that user.
fn admit<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    eap: &Eap,
    conversation: &RadiusState,
    accept: Accept,
    ctx: &Context<'a>,
) -> Result<Accepted<'a>, Reason> {
    let Accept { key, user, mut granted, mut restrictions } = accept;
    let radius = ctx
        .gateway
        .radius(&conversation.radius)
        .ok_or(Cause::Reconfigured.because("the RADIUS servers were removed"))?;
    let (policy, is_v3) = (&radius.restrictions, ctx.gateway.dialect >= Dialect::V3);
    if !radius.methods.is_empty() && conversation.method.is_none_or(|method| !radius.admits(method)) {
        return Err(Cause::RadiusInvalid.because("the RADIUS server ran no admitted EAP method"));
    }
    if is_v3 {
        granted.pools = restrictions.named_pools(&policy.ignored);
        granted.idle_s = restrictions.take_idle_timeout(&policy.ignored);
    } else {
        granted.class.truncate(CLASSES_BEFORE_V3);
    }
    if granted.class.iter().map(|class| 2 + class.len()).sum::<usize>() > CLASSES_LEN_MAX {
        return Err(Cause::RadiusInvalid.because("the Class attributes are too long for accounting"));
    }
    let user = user.unwrap_or_else(|| conversation.user.clone());
    let name = LoginName::of_eap(&user, ctx.gateway.matching).into_id();
    let (id, no_connection) = if radius.verifies_name(conversation.method) {
        (name, "no connection for this user")
    } else {
        // The server may have looked up the addresses by the claimed name.
        granted.addresses.clear();
        (name.unverified(), "no connection for this user, whose name is unverified: see names_verified")
    };
    let presented = ctx
        .gateway
        .connection(&eap.connection)
        .ok_or(Cause::Reconfigured.because("the connection was removed"))?;
    let admitting = connections(half_open, datagram, presented, &id, ctx).filter(|connection| {
        matches!(&connection.remote_auth, Auth::Radius(radius) if radius.name == conversation.radius)
            && connection.admits_class(&granted.class)
    });
    let admitting: Vec<&Connection> = admitting.collect();
    let has_pools = |it: &&Connection| granted.pools.iter().flatten().all(|pool| it.pools.contains(pool));
    // If no connection has the pools, they are restrictions that the first one does not enforce.
    let place = admitting.iter().position(has_pools).unwrap_or(0);
    let key = key.filter(|key| !key.is_empty()).or(radius.keyless_eap.then(Secret::default));
    let key = key.ok_or(Cause::EapKey.because("the EAP method derived no key"))?;
    let connection = *admitting.get(place).ok_or(Cause::UserNotAdmitted.because(no_connection))?;
    let selects_pool = (place > 0 || connection.pools.len() > 1) && granted.pools.iter().any(Option::is_some);
    // Skipping the attributes instead would silently put the name's owner into another connection or pool.
    if (selects_pool || !connection.criteria.groups.is_empty())
        && !radius.verifies_groups(conversation.method)
    {
        let why = "the group or pool belongs to an unverified name: see names_verified";
        return Err(Cause::UserNotAdmitted.because(why));
    }
    granted.groups.verified = is_v3 && radius.verifies_groups(conversation.method);
    if connection.has_rules && granted.groups.verified {
        granted.groups.filter_ids = restrictions.take_groups(&ctx.gateway.access, &policy.ignored);
    }
    let admitted = Some(Authorization { radius: conversation.radius.clone(), user, granted });
    // Before version 3 a name selects no pool, so it is enforced only if there is no choice.
    let selectable: &[String] = if is_v3 || connection.pools.len() == 1 { &connection.pools } else { &[] };
    let unenforced = restrictions.unenforced(selectable, &policy.ignored);
    let user = User { id, key, admitted, certified: None, managed: None };
    Ok(Accepted { connection, user, unenforced, warn_only: policy.warn_only })
}

/// Returns the address that the RADIUS server assigned, if `connection` has a pool for it and it is free or leased to
/// an `older` IKE SA.
//= RA-8
pub(in crate::ike) fn assigned_address(
    connection: &Connection,
    peer: &Identity,
    chosen: &[IpAddr],
    older: &[Arc<IkeRecord>],
    v4: bool,
    ctx: &Context<'_>,
) -> Option<IpAddr> {
    let address = chosen.iter().copied().find(|ip| ip.is_ipv4() == v4)?;
    let pool = ctx.gateway.pool_with(connection, address)?;
    if older.iter().any(|old| old.inner_addresses.contains(&address)) {
        return Some(address);
    }
    let alone = Network { address, prefix: if v4 { 32 } else { 128 } };
    ctx.view.free_address(
        &Pool { addresses: vec![alone], ranges: Vec::new(), ..pool.clone() },
        peer,
        Some(address),
        v4,
    )
}
