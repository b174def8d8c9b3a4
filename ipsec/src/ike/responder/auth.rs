//! IKE_AUTH, as responder (RFC 7296, 1.2, 2.15, 2.16, 2.19).
//!
//! ```text
//!   IDi [CERT] [IDr] AUTH [CP] SAi2 TSi TSr  ──>  select connection ─> authenticate ─> lease ─> Child SA ─> Establish
//!   without AUTH                             ──>  `eap`, which returns here once the peer is authenticated
//!   before IKE_AUTH, if negotiated           ──>  `intermediate`
//! ```
//!
//! Until AUTH is verified, every failure is reported as AUTHENTICATION_FAILED and ends the half-open SA. After that, a
//! failure to create the Child SA leaves the IKE SA up and is reported with its own notify.

use std::net::IpAddr;
use std::sync::Arc;

use crate::admission::secrets_for;
use crate::datagram::Datagram;
use crate::limits;
use crate::policy::{Childless, Connection, Dialect, Identity, SecretKind, Unique, pool};
use crate::radius::Granted;
use crate::record::{IkeRecord, Mobility, Path, PeerSupports, Phase, Reply, Side, Step};
use crate::types::{MessageId, Millis, Revision, Spi};
use crate::wire::{
    Config, ConfigAttribute, ConfigType, ExchangeType, Header, Message, Notify, NotifyType, Payloads,
};

use super::configuration;
use super::half_open::{HalfOpen, Progress, VerifiedAuth};
use crate::ike::authentication::PeerAuthenticated;
use crate::ike::create_child::{AcceptedChild, ChildRequest};
use crate::ike::diagnosis::abandoned::Arrived;
use crate::ike::diagnosis::child::Requested;
use crate::ike::diagnosis::{self, Cause, Failure, authentication as explain};
use crate::ike::eap::radius::assigned_address;
use crate::ike::follow_up::keyed_child;
use crate::ike::initiator::duplicates::{may_be_simultaneous, spare_reopened};
use crate::ike::keys::Nonces;
use crate::ike::nodes::{NodeState, Nodes};
use crate::ike::tunnel_limit::Ended;
use crate::ike::{
    Action, Context, Decision, DropReason, Endpoint, Event, ExchangeResult, authentication, fragments,
    managed_users, message_id_sync, mobike, reauth,
};

impl Endpoint {
    /// Handles an encrypted request for a half-open SA.
    pub(in crate::ike) fn auth(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let spi = header.spi_r;
        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        if half_open.peer_spi != header.spi_i || header.response || !header.initiator {
            return Err(DropReason::UnknownSpi);
        }
        let Progress { expected, last_response, failed, eap } = &half_open.progress;
        let repeated = last_response.as_ref().filter(|_| header.message_id.next() == Some(*expected));
        // A peer that rejects our certificate aborts with an INFORMATIONAL request instead of sending its password.
        let aborts = header.exchange == ExchangeType::INFORMATIONAL && (eap.is_some() || repeated.is_some());
        let due = match half_open.next_group() {
            Some(_) => ExchangeType::IKE_INTERMEDIATE,
            None => ExchangeType::IKE_AUTH,
        };
        let known = [ExchangeType::IKE_INTERMEDIATE, ExchangeType::IKE_AUTH].contains(&header.exchange);
        //= IK-19
        let fits = aborts || header.exchange == due || known && repeated.is_some();
        if !fits || repeated.is_none() && (*failed || header.message_id != *expected) {
            return Err(DropReason::Window);
        }
        if half_open.busy {
            return Err(DropReason::Busy);
        }
        if repeated.is_some() {
            return half_open.resend(header, datagram, ctx.now);
        }
        // The response is waiting for a RADIUS server.
        if half_open.pending.is_some() {
            return Err(DropReason::Busy);
        }
        let decrypted = self.fragments.open(header, &datagram.octets, &half_open.open, ctx.now)?;
        half_open.trace.unanswered = if decrypted.is_some() { Arrived::Request } else { Arrived::Fragments };
        let Some(decrypted) = decrypted else { return Ok(Action::Wait) };
        if !half_open.permit.continue_with(half_open.path.peer.ip(), decrypted.work_us(), ctx.now) {
            return Err(DropReason::Quota);
        }
        half_open.longest = decrypted.longest.or(half_open.longest);
        if due == ExchangeType::IKE_INTERMEDIATE && !aborts {
            return self.intermediate(header, datagram, &decrypted, ctx);
        }
        match decrypted.payloads {
            _ if aborts => {
                let aborted = half_open.aborted(ctx.gateway);
                Ok(self.end_attempt(header, datagram, Payloads::default())?.with_event(aborted))
            }
            Ok(payloads) => self.decide_auth(header, datagram, &payloads, ctx),
            Err(error) => {
                let notify = error.notify().unwrap_or(Notify::bare(NotifyType::INVALID_SYNTAX));
                let last_response = Payloads::default().with(notify);
                let failure = Failure::from(Cause::Malformed.because("malformed IKE_AUTH"));
                self.fail(header, datagram, last_response, failure.offered(error.to_string()))
            }
        }
    }

    /// Dispatches a decrypted IKE_AUTH request.
    pub(in crate::ike) fn decide_auth(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let half_open = self.half_open.get(header.spi_r);
        if half_open.is_some_and(|half_open| half_open.progress.eap.is_some()) {
            self.continue_eap(header, datagram, payloads, ctx)
        } else if mobike::has_forbidden_nat(payloads, datagram) {
            let answer = Payloads::default().with(Notify::bare(NotifyType::UNEXPECTED_NAT_DETECTED));
            self.fail(header, datagram, answer, explain::of_request(mobike::FORBIDDEN_NAT, payloads))
        } else if payloads.auth().is_none() {
            self.begin_eap(header, datagram, payloads, ctx)
        } else if let Some(held) = self.await_signer_crls(payloads.id_i(), (header, datagram, payloads), ctx)
        {
            Ok(held)
        } else {
            self.authenticate(header, datagram, payloads, ctx)
        }
    }

    /// Like `refused`, for a change that lost its inner address to another segment. Decides the IKE_AUTH again at once
    /// with the remaining addresses, because the client would retransmit only after a second or more.
    pub fn retry_after_conflict(&mut self, spi: Spi, ctx: &mut Context<'_>) -> Option<Action> {
        let auth = self.refuse(spi, ctx).filter(|auth| auth.retries < limits::AUTH_RETRIES_MAX)?;
        let again = VerifiedAuth { retries: auth.retries + 1, ..*auth };
        Some(self.establish(again, ctx).unwrap_or_else(Action::Drop))
    }

    fn authenticate(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let spi = header.spi_r;
        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        let authenticated = authentication::authenticate_peer(half_open, datagram, payloads, ctx).and_then(
            |(connection, peer)| match authentication::responder_auth(
                half_open, connection, &peer, payloads, ctx,
            ) {
                Ok(own_auth) => Ok((connection.name.clone(), peer, own_auth)),
                Err(reason) => Err(explain::of_request(reason, payloads).on(connection)),
            },
        );
        let (connection, peer, own_auth) = match authenticated {
            Ok(authenticated) => authenticated,
            //= IK-51
            Err(refused) => {
                let answer = Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED));
                return self.fail(header, datagram, answer, refused);
            }
        };
        self.establish(
            VerifiedAuth::new(header, datagram, payloads.clone(), (connection, own_auth), peer),
            ctx,
        )
    }

    /// Establishes the IKE SA of an authenticated peer, with its first Child SA if one can be negotiated.
    pub(in crate::ike) fn establish(
        &mut self,
        auth: VerifiedAuth,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let VerifiedAuth { header, datagram, payloads, auth_payloads, peer, .. } = &auth;
        let PeerAuthenticated { peer_id, admitted, certified, mixed, ppk_id, .. } = peer;
        let (spi, gateway) = (header.spi_r, ctx.gateway);
        let connection = gateway.connection(&auth.connection).ok_or(DropReason::NoConnection)?;
        let mut older = superseded(connection, peer_id, payloads, ctx);
        let by_policy = !older.is_empty();
        if !by_policy {
            older.extend(reauthenticated(connection, peer_id, payloads, datagram, ctx));
        }
        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        let mut record = new_record(half_open, connection, peer, datagram, payloads, ctx);
        // Only IKE_SA_INIT has shown that the peer receives packets at its address.
        if connection.routes_unknown_peers(gateway.dialect)
            && record.path.peer.ip() != half_open.path.peer.ip()
        {
            let answer = Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED));
            let refused = Cause::AddressChanged
                .because("the peer's address is a traffic selector, and changed after IKE_SA_INIT");
            return self.fail(header, datagram, answer, Failure::from(refused).of_sa(&record));
        }
        if older.iter().any(|other| has_overtaken(other, &record, ctx)) {
            let answer = Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED));
            let refused = Cause::Superseded
                .because("the peer has established a newer IKE SA since this attempt started");
            return self.fail(header, datagram, answer, Failure::from(refused).of_sa(&record));
        }
        if !payloads.has_notify(NotifyType::INITIAL_CONTACT) {
            spare_reopened(&mut older, &record, ctx);
        }
        if let Some(keys) = mixed {
            record.keys = (**keys).clone();
        }
        record.session = admitted.as_ref().map(|it| Box::new(it.session(spi, self.guard.epoch, ctx)));
        record.certified.clone_from(certified);
        record.secrets = secrets_for(gateway, connection, &record, ppk_id.as_deref());
        if let Some((best, used)) = record.secrets.first_mut().zip(peer.psk.as_ref()) {
            best.clone_from(used);
        }
        if let Some(managed) = &peer.managed {
            record.secrets.retain(|used| used.kind != SecretKind::Password);
            record.secrets.push(managed.clone());
        }
        if let Err(refused) = managed_users::check_active(&record, ctx) {
            let answer = Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED));
            return self.fail(header, datagram, answer, Failure::from(refused).of_sa(&record));
        }
        let Some(fixed) = managed_users::fixed_addresses(&record, connection, ctx) else {
            let answer = Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED));
            let refused = Cause::Reconfigured
                .because("the user was added, removed or given another password during the login");
            return self.fail(header, datagram, answer, Failure::from(refused).of_sa(&record));
        };
        let granted = admitted.as_ref().map(|it| &it.granted);
        let mut reply = auth_payloads.clone();
        let (auth_lifetime, lifetime_notify) = reauth::require(connection, ctx.utc).unzip();
        record.auth_lifetime = auth_lifetime;

        let nonces = (half_open.nonce_i.clone(), half_open.nonce_r.clone());
        let ended = Ended::of(connection, peer_id, ctx);
        let released = [&older[..], &ended.holders].concat();
        let leases = lease(connection, &record.peer_id, (payloads.config(), &fixed, granted), &released, ctx);
        let request = ChildRequest {
            payloads,
            nonces: Nonces { initiator: &nonces.0, responder: &nonces.1 },
            inner_addresses: leases.as_ref().map_or(&[][..], |leases| &leases.addresses),
            create_child_sa: false,
            replaces: None,
        };
        // RFC 6023.
        //= EX-16
        let is_childless = payloads.sa().is_none() && payloads.ts_i().is_none() && payloads.ts_r().is_none();
        let child = match &leases {
            Ok(_)
                if is_childless
                    && gateway.dialect >= Dialect::V2
                    && connection.childless != Childless::Never =>
            {
                Ok(None)
            }
            Ok(_) if connection.childless == Childless::Force => {
                Err(Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN))
            }
            Ok(_) => self.make_child(connection, &record, &request, ctx).map(Some),
            Err(notify) => Err(notify.clone()),
        };
        let mut events = vec![exchange_event(header, ExchangeResult::Done)];
        if let (Ok(_), Ok(leases)) = (&child, &leases) {
            record.inner_addresses.clone_from(&leases.addresses);
            //= IK-62
            leases.reply.iter().for_each(|config| reply.push(config.clone()));
        }
        match child {
            Ok(None) => {}
            Ok(Some(AcceptedChild { half_made, payloads: child_payloads })) => {
                let child = keyed_child(&record, &half_made).ok_or(DropReason::Internal)?;
                events.push(Event::ChildUp {
                    ike: (&record).into(),
                    child: (&child).into(),
                    suite: child.suite,
                });
                record.children.push(child);
                child_payloads.iter().for_each(|payload| reply.push(payload.clone()));
            }
            //= IK-52
            //= IK-82
            Err(notify) => {
                let requested = (Requested::FirstChild(request.inner_addresses), payloads);
                let failure = diagnosis::child::refused(&record, requested, notify.kind, gateway);
                events.push(failure.refused(datagram.peer, notify.kind));
                reply.push(notify);
            }
        }
        // A reauthentication that yields no tunnel leaves the old one in place.
        if !by_policy && record.inner_addresses.is_empty() {
            older.clear();
        }
        if let Some(mobility) = &mut record.mobility {
            let announced = mobike::announcements(mobility, connection, ctx);
            announced.into_iter().for_each(|notify| reply.push(notify));
        }
        message_id_sync::announcements(payloads).chain(lifetime_notify).for_each(|notify| reply.push(notify));
        events.insert(
            1,
            Event::Up {
                ike: (&record).into(),
                address: datagram.peer,
                suite: record.suite,
                inner: record.inner_addresses.clone(),
                initiator: Side::Peer,
            },
        );

        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        let octets = seal(half_open, header, reply).ok_or(DropReason::Internal)?;
        half_open.busy = true;
        record.last_reply = Some(Reply { message_id: header.message_id, octets: octets.clone() });
        // INITIAL_CONTACT does not cover an IKE SA that we initiated: it may have come up after the peer sent this
        // request.
        let forgotten =
            |old: &IkeRecord| old.initiator == Side::Peer && payloads.has_notify(NotifyType::INITIAL_CONTACT);
        let supersede = |old: &Arc<IkeRecord>| Step::Supersede { spi: old.spi, silently: forgotten(old) };
        let mut steps: Vec<Step> = older.iter().map(supersede).chain(ended.steps).collect();
        let taken: Vec<IpAddr> = fixed.into_iter().filter(|ip| record.inner_addresses.contains(ip)).collect();
        let holders = managed_users::other_holders(&taken, &older, ctx);
        steps.extend(holders.iter().map(|holder| Step::Supersede { spi: holder.spi, silently: false }));
        steps.push(Step::Establish(Box::new(record)));
        let change = crate::record::Change {
            guard: self.guard,
            spi,
            revision: Revision::default(),
            at: ctx.utc,
            steps,
        };
        let replies = crate::record::Sealed::new(datagram.replies(&octets));
        half_open.verified = Some(Box::new(auth));
        Ok(Action::Commit(Decision { change, replies, events }))
    }

    /// Fails the attempt and reports the reason. Retransmissions get the same response until the half-open SA expires.
    pub(in crate::ike) fn fail(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
        failure: impl Into<Failure>,
    ) -> Result<Action, DropReason> {
        let notify = answer.error().map_or(NotifyType::AUTHENTICATION_FAILED, |notify| notify.kind);
        let half_open = self.half_open.get(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let refused = half_open.describe(failure.into()).refused(half_open.reported_peer(datagram), notify);
        Ok(self.end_attempt(header, datagram, answer)?.with_event(Some(refused)))
    }

    /// Like `fail`, but without a `Refused` event.
    pub(in crate::ike) fn end_attempt(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
    ) -> Result<Action, DropReason> {
        let action =
            self.respond_half_open(header, datagram, answer, ExchangeResult::AuthenticationFailed)?;
        if let Some(half_open) = self.half_open.get_mut(header.spi_r) {
            (half_open.progress.failed, half_open.progress.eap) = (true, None);
        }
        // After a takeover, the standby would otherwise report the attempt as abandoned.
        self.half_open.changed(header.spi_r);
        Ok(action)
    }

    /// Responds to a non-final or failed request. Nothing is committed.
    pub(in crate::ike) fn respond_half_open(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
        result: ExchangeResult,
    ) -> Result<Action, DropReason> {
        let half_open = self.half_open.get_mut(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        // The length of an EAP request stands for the TLS handshake that has produced it.
        let tls_us = answer.eap().map_or(0, |eap| eap.data.len() as u64);
        half_open
            .permit
            .charge(tls_us + answer.auth().map_or(0, |auth| limits::work::of_signature(auth.data.len())));
        let octets = seal(half_open, header, answer).ok_or(DropReason::Internal)?;
        half_open.progress.expected = header.message_id.next().ok_or(DropReason::Internal)?;
        half_open.progress.last_response = Some(octets.clone());
        half_open.trace.unanswered = Arrived::Nothing;
        Ok(Action::Send {
            datagrams: datagram.replies(&octets),
            events: vec![exchange_event(header, result)],
        })
    }
}

fn new_record(
    half_open: &HalfOpen,
    connection: &Connection,
    peer: &PeerAuthenticated,
    datagram: &Datagram,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> IkeRecord {
    //= IK-12
    //= IK-28
    let path = Path { local: datagram.local, peer: datagram.peer, ..half_open.path };
    let redirect = half_open.announced.redirect && ctx.gateway.dialect >= Dialect::V3;
    let known = PeerSupports {
        fragmentation: half_open.announced.fragmentation,
        redirect,
        ..PeerSupports::default()
    };
    IkeRecord {
        spi: half_open.spi,
        peer_spi: half_open.peer_spi,
        initiator: Side::Peer,
        connection: connection.name.clone(),
        local_id: peer.local_id.clone(),
        peer_id: peer.peer_id.clone(),
        path,
        suite: half_open.suite,
        keys: half_open.keys.clone(),
        established_at: Millis(ctx.utc.0.saturating_sub(ctx.now.since(half_open.created))),
        revision: Revision::default(),
        phase: Phase::Established,
        next_request: MessageId(0),
        outstanding: None,
        expected: half_open.progress.expected.next().unwrap_or_default(),
        last_reply: None,
        synchronised: None,
        children: Vec::new(),
        inner_addresses: Vec::new(),
        peer_supports: peer_capabilities(payloads, known),
        //= IK-101
        mobility: payloads.has_notify(NotifyType::MOBIKE_SUPPORTED).then_some(Mobility {
            path,
            unverified: None,
            announced: 0,
        }),
        session: None,
        auth_lifetime: None,
        follow_up: None,
        certified: None,
        secrets: Vec::new(),
    }
}

/// Returns the peer's capabilities from its IKE_AUTH message. `known` comes from IKE_SA_INIT.
//= IK-91
pub(in crate::ike) fn peer_capabilities(payloads: &Payloads, known: PeerSupports) -> PeerSupports {
    PeerSupports {
        tfc_padding: !payloads.has_notify(NotifyType::ESP_TFC_PADDING_NOT_SUPPORTED),
        non_first_fragments: payloads.has_notify(NotifyType::NON_FIRST_FRAGMENTS_ALSO),
        message_id_sync: payloads.has_notify(NotifyType::IKEV2_MESSAGE_ID_SYNC_SUPPORTED),
        ..known
    }
}

/// Returns the older IKE SAs of this peer that the new one replaces, on INITIAL_CONTACT or by the `unique` policy.
/// Excludes one that we initiated simultaneously: `initiator` resolves that collision.
//= IK-54
fn superseded(
    connection: &Connection,
    peer: &Identity,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Vec<Arc<IkeRecord>> {
    let replaces = match connection.unique {
        Unique::Replace => true,
        Unique::Keep => payloads.has_notify(NotifyType::INITIAL_CONTACT),
        Unique::Never => false,
    };
    if !replaces || connection.is_unverified(peer) {
        return Vec::new();
    }
    let mut older = ctx.view.of_peer(&connection.name, peer);
    older.retain(|record| record.phase == Phase::Established && !may_be_simultaneous(record, ctx));
    older
}

/// Returns the IKE SA that the peer replaces in a make-before-break reauthentication: one from the same outer address
/// and port whose inner address it requests. Another device of that user may request the address too, because it had it
/// before, but not from that port. An address has one holder (I9), so the old IKE SA ends at once.
fn reauthenticated(
    connection: &Connection,
    peer: &Identity,
    payloads: &Payloads,
    datagram: &Datagram,
    ctx: &Context<'_>,
) -> Option<Arc<IkeRecord>> {
    let request = payloads.config()?;
    let requested = [true, false].into_iter().flat_map(|v4| requested_addresses(request, v4)).flatten();
    let requested: Vec<IpAddr> = requested.filter(|ip| !ip.is_unspecified()).collect();
    if requested.is_empty() || connection.is_unverified(peer) {
        return None;
    }
    let nodes = Nodes::of(ctx);
    ctx.view.of_peer(&connection.name, peer).into_iter().find(|old| {
        // A NAT may choose another port towards another node.
        let left_node = old.path.peer.ip() == datagram.peer.ip()
            && nodes.state(old.path.local.ip()) != NodeState::Serving;
        old.phase == Phase::Established
            && (left_node || [old.path.peer, old.ike_path().peer].contains(&datagram.peer))
            && old.inner_addresses.iter().any(|ip| requested.contains(ip))
    })
}

/// Returns true if `other` was established after `attempt` started. The delayed or replayed IKE_AUTH of an abandoned
/// attempt must not replace the peer's current tunnel. A timestamp in the future is a clock error and is ignored.
fn has_overtaken(other: &IkeRecord, attempt: &IkeRecord, ctx: &Context<'_>) -> bool {
    attempt.established_at < other.established_at && other.established_at <= ctx.utc
}

struct Leases {
    addresses: Vec<IpAddr>,
    reply: Option<Config>,
}

/// Leases the requested inner addresses, or returns the notify that refuses the Child SA. `fixed` holds the addresses of
/// a managed user, and `granted` the addresses and pools from a RADIUS server.
//= IK-56
//= IK-57
//= IK-58
//= IK-59
fn lease(
    connection: &Connection,
    peer: &Identity,
    (request, fixed, granted): (Option<&Config>, &[IpAddr], Option<&Granted>),
    older: &[Arc<IkeRecord>],
    ctx: &Context<'_>,
) -> Result<Leases, Notify> {
    let pools = || ctx.gateway.pools_of(connection);
    if pools().next().is_none() {
        return Ok(Leases { addresses: Vec::new(), reply: configuration::query_reply(request) });
    }
    let chosen = granted.map_or(&[][..], |granted| &granted.addresses);
    let request = request
        .filter(|config| config.kind == ConfigType::CFG_REQUEST)
        .ok_or(Notify::bare(NotifyType::FAILED_CP_REQUIRED))?;
    let mut addresses = Vec::new();
    for v4 in [true, false] {
        let named = granted.and_then(|granted| granted.pools[usize::from(!v4)].as_ref());
        let own =
            pool::joined(pools().filter(|it| !it.from_radius && named.is_none_or(|name| *name == it.name)));
        let pool = own.as_deref();
        for requested in requested_addresses(request, v4).into_iter().take(limits::ADDRESSES_PER_FAMILY) {
            let kept = older
                .iter()
                .flat_map(|old| &old.inner_addresses)
                .find(|ip| ip.is_ipv4() == v4 && pool.is_some_and(|pool| pool.contains(**ip)));
            let leased = (fixed.iter().copied().find(|ip| ip.is_ipv4() == v4))
                .or_else(|| assigned_address(connection, peer, chosen, older, v4, ctx))
                .or_else(|| kept.copied())
                .or_else(|| ctx.view.free_address(pool?, peer, requested, v4));
            addresses.extend(leased);
        }
    }
    if addresses.is_empty() {
        return Err(Notify::bare(NotifyType::INTERNAL_ADDRESS_FAILURE));
    }
    let sources: Vec<_> = addresses.iter().filter_map(|ip| ctx.gateway.pool_with(connection, *ip)).collect();
    let used = pools().filter(|pool| sources.iter().any(|source| source.name == pool.name));
    let reply =
        pool::joined(used).map(|used| configuration::lease_reply(request, &addresses, &used, connection));
    Ok(Leases { addresses, reply })
}

/// Returns the requested addresses of one family; `None` means any address (RFC 7296, 3.15.1).
fn requested_addresses(request: &Config, v4: bool) -> Vec<Option<IpAddr>> {
    let requested = |attribute: &ConfigAttribute| match attribute {
        ConfigAttribute::Ip4Address(requested) if v4 => Some(requested.map(IpAddr::from)),
        ConfigAttribute::Ip6Address(requested) if !v4 => Some(requested.map(|(ip, _)| ip.into())),
        _ => None,
    };
    request.attributes.iter().filter_map(requested).collect()
}

/// Seals a response with the keys of the half-open SA.
fn seal(half_open: &mut HalfOpen, request: &Header, payloads: Payloads) -> Option<Vec<u8>> {
    let message = Message { header: request.reply(), payloads, encrypted: None };
    let HalfOpen { path, announced, longest, seal, .. } = half_open;
    fragments::seal(&message, path.local, announced.fragmentation, *longest, seal)
}

/// Builds the exchange event. An INFORMATIONAL request that aborts the attempt is counted as IKE_AUTH.
fn exchange_event(request: &Header, result: ExchangeResult) -> Event {
    let exchange = match request.exchange {
        ExchangeType::IKE_INTERMEDIATE => ExchangeType::IKE_INTERMEDIATE,
        _ => ExchangeType::IKE_AUTH,
    };
    Event::Exchange { exchange, result }
}
