//! Turns the half-open SA of an authenticated peer into an IKE SA (RFC 7296, 1.2).
//!
//! ```text
//!   admit ─> lease inner addresses ─> first Child SA ─> response ─> commit: Supersede older IKE SAs, Establish
//! ```
//!
//! A peer that is not admitted gets AUTHENTICATION_FAILED. A failure to create the Child SA leaves the IKE SA up, and is
//! reported with its own notify.

use std::net::IpAddr;

use crate::admission::secrets_for;
use crate::peer_address;
use crate::policy::{Childless, Connection, Dialect, SecretKind};
use crate::record::{Change, IkeRecord, Mobility, Path, PeerSupports, Phase, Reply, Sealed, Side, Step};
use crate::types::{Epoch, MessageId, Millis, Revision};
use crate::wire::{Notify, NotifyType, Payloads};

use super::auth::{exchange_event, seal};
use super::half_open::{HalfOpen, VerifiedAuth};
use super::lease::{Leases, lease};
use crate::ike::authentication::PeerAuthenticated;
use crate::ike::create_child::{AcceptedChild, ChildRequest};
use crate::ike::diagnosis::child::Requested;
use crate::ike::diagnosis::{self, Cause, Failure, Reason};
use crate::ike::follow_up::keyed_child;
use crate::ike::initiator::notice::NoticeKind;
use crate::ike::keys::Nonces;
use crate::ike::obsolete::login::Older;
use crate::ike::{
    Action, Context, Decision, DropReason, Endpoint, Event, ExchangeResult, managed_users, message_id_sync,
    mobike, reauth,
};

/// What admitting a peer has found.
struct Admission {
    older: Older,
    /// The fixed inner addresses of a managed user.
    fixed: Vec<IpAddr>,
}

impl Endpoint {
    /// Establishes the IKE SA of an authenticated peer, with its first Child SA if one can be negotiated.
    pub(in crate::ike) fn establish(
        &mut self,
        auth: VerifiedAuth,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let VerifiedAuth { header, datagram, payloads, peer, .. } = &auth;
        let spi = header.spi_r;
        let connection = ctx.gateway.connection(&auth.connection).ok_or(DropReason::NoConnection)?;
        let half_open = self.half_open.get(spi).ok_or(DropReason::UnknownSpi)?;

        let mut record = new_record(half_open, connection, &auth, ctx);
        let refuse = |endpoint: &mut Endpoint, record: &IkeRecord, reason: Reason| {
            let answer = Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED));
            endpoint.fail(header, datagram, answer, Failure::from(reason).of_sa(record))
        };
        let admission = admit(&mut record, half_open, connection, &auth, self.guard.epoch, ctx);
        let Admission { older, fixed } = match admission {
            Ok(admission) => admission,
            Err(reason) => return refuse(self, &record, reason),
        };
        let (auth_lifetime, lifetime_notify) = reauth::require(connection, ctx.utc).unzip();
        record.auth_lifetime = auth_lifetime;

        let granted = peer.admitted.as_ref().map(|it| &it.granted);
        let address_sources = (payloads.config(), &fixed[..], granted);
        let leases = lease(connection, &record.peer_id, address_sources, &older.releasing_addresses(), ctx);
        let offered = leases.as_ref().map(|leases| leases.addresses.clone()).unwrap_or_default();
        let mut response = auth.auth_payloads.clone();
        let child_event = self.add_first_child(&mut record, connection, &auth, leases, &mut response, ctx)?;
        let (mut steps, checked) = match older.conclude(&record, (connection, payloads, &offered), ctx) {
            Ok(conclusion) => conclusion,
            Err(reason) => return refuse(self, &record, reason),
        };

        if let Some(mobility) = &mut record.mobility {
            mobike::announcements(mobility, connection, ctx).into_iter().for_each(|it| response.push(it));
        }
        message_id_sync::announcements(payloads).chain(lifetime_notify).for_each(|it| response.push(it));
        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        let octets = seal(half_open, header, response).ok_or(DropReason::Internal)?;
        let replies = Sealed::new(datagram.replies(&octets));
        record.last_reply = Some(Reply { message_id: header.message_id, octets });

        let mut events = vec![exchange_event(header, ExchangeResult::Done), up_event(&record)];
        events.extend(child_event);
        checked.iter().for_each(|old| self.starts.notify(old, NoticeKind::Reclaim));
        steps.push(Step::Establish(Box::new(record)));
        let change = Change { guard: self.guard, spi, revision: Revision::default(), at: ctx.utc, steps };

        half_open.busy = true;
        // The decision is repeated from this if another segment takes the inner address first.
        half_open.verified = Some(Box::new(auth));
        Ok(Action::Commit(Decision { change, replies, events, may_wait: false }))
    }

    /// Adds the inner addresses and the first Child SA to `record` and `response`, or the notify that refuses both.
    /// Returns the event to report. There is none if the peer has asked for no Child SA.
    fn add_first_child(
        &mut self,
        record: &mut IkeRecord,
        connection: &Connection,
        auth: &VerifiedAuth,
        leases: Result<Leases, Notify>,
        response: &mut Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Option<Event>, DropReason> {
        let half_open = self.half_open.get(record.spi).ok_or(DropReason::UnknownSpi)?;
        let (nonce_i, nonce_r) = (half_open.nonce_i.clone(), half_open.nonce_r.clone());
        let request = ChildRequest {
            payloads: &auth.payloads,
            nonces: Nonces { initiator: &nonce_i, responder: &nonce_r },
            inner_addresses: leases.as_ref().map_or(&[][..], |leases| &leases.addresses),
            create_child_sa: false,
            replaces: None,
        };
        let negotiated = match &leases {
            Ok(leases) => {
                self.negotiate_first_child(connection, record, &request, ctx).map(|it| (leases, it))
            }
            Err(notify) => Err(notify.clone()),
        };
        let (leases, accepted) = match negotiated {
            Ok(negotiated) => negotiated,
            //= IK-52
            //= IK-82
            Err(notify) => {
                let requested = (Requested::FirstChild(request.inner_addresses), request.payloads);
                let failure = diagnosis::child::refused(record, requested, notify.kind, ctx);
                let event = failure.refused(auth.datagram.peer, notify.kind);
                response.push(notify);
                return Ok(Some(event));
            }
        };

        record.inner_addresses.clone_from(&leases.addresses);
        //= IK-62
        leases.reply.iter().for_each(|config| response.push(config.clone()));
        let Some(AcceptedChild { half_made, payloads }) = accepted else { return Ok(None) };
        let child = keyed_child(record, &half_made).ok_or(DropReason::Internal)?;
        let event = Event::ChildUp { ike: (&*record).into(), child: (&child).into(), suite: child.suite };
        record.children.push(child);
        payloads.iter().for_each(|payload| response.push(payload.clone()));
        Ok(Some(event))
    }

    /// Applies the connection's `childless` policy (RFC 6023). Returns `None` for an IKE SA without a Child SA.
    //= EX-16
    fn negotiate_first_child(
        &mut self,
        connection: &Connection,
        record: &IkeRecord,
        request: &ChildRequest<'_>,
        ctx: &mut Context<'_>,
    ) -> Result<Option<AcceptedChild>, Notify> {
        let payloads = request.payloads;
        let wants_none = payloads.sa().is_none() && payloads.ts_i().is_none() && payloads.ts_r().is_none();
        let allows_none = ctx.gateway.dialect >= Dialect::V2 && connection.childless != Childless::Never;
        if wants_none && allows_none {
            Ok(None)
        } else if connection.childless == Childless::Force {
            Err(Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN))
        } else {
            self.make_child(connection, record, request, ctx).map(Some)
        }
    }
}

/// Applies the checks that follow authentication, and adds the peer's credentials to `record`.
fn admit(
    record: &mut IkeRecord,
    half_open: &HalfOpen,
    connection: &Connection,
    auth: &VerifiedAuth,
    epoch: Epoch,
    ctx: &Context<'_>,
) -> Result<Admission, Reason> {
    // Only IKE_SA_INIT has shown that the peer receives packets at its address.
    let has_moved = record.path.peer.ip() != half_open.path.peer.ip();
    if has_moved && connection.selects_outer_addresses() {
        return Err(Cause::AddressChanged
            .because("the peer's address is a traffic selector, and changed after IKE_SA_INIT"));
    }
    if !peer_address::admits(connection, record, record.path.peer.ip()) {
        return Err(Cause::AddressChanged.because("the peer has left remote.address after IKE_SA_INIT"));
    }
    add_credentials(record, connection, &auth.peer, epoch, ctx);
    managed_users::check_active(record, ctx)?;
    let fixed = managed_users::fixed_addresses(record, connection, ctx).ok_or(
        Cause::Reconfigured.because("the user was added, removed or given another password during the login"),
    )?;
    let granted = auth.peer.admitted.as_ref().map_or(&[][..], |it| &it.granted.addresses);
    let older = Older::of(record, connection, (&auth.payloads, &fixed, granted), ctx);
    Ok(Admission { older, fixed })
}

/// Records what the login rests on, so that the IKE SA can be closed when that is withdrawn.
fn add_credentials(
    record: &mut IkeRecord,
    connection: &Connection,
    peer: &PeerAuthenticated,
    epoch: Epoch,
    ctx: &Context<'_>,
) {
    // A post-quantum pre-shared key has changed the keys of the half-open SA (RFC 8784).
    if let Some(keys) = &peer.mixed {
        record.keys = (**keys).clone();
    }
    record.session = peer.admitted.as_ref().map(|it| Box::new(it.session(record.spi, epoch, ctx)));
    record.certified.clone_from(&peer.certified);
    record.secrets = secrets_for(ctx.gateway, connection, record, peer.ppk_id.as_deref());
    // The peer may have used another pre-shared key than the one that matches its identity best.
    if let Some((best, used)) = record.secrets.first_mut().zip(peer.psk.as_ref()) {
        best.clone_from(used);
    }
    // The password of a managed user takes the place of one from the configuration.
    if let Some(managed) = &peer.managed {
        record.secrets.retain(|used| used.kind != SecretKind::Password);
        record.secrets.push(managed.clone());
    }
}

fn up_event(record: &IkeRecord) -> Event {
    Event::Up {
        ike: record.into(),
        address: record.path.peer,
        suite: record.suite,
        inner: record.inner_addresses.clone(),
        initiator: Side::Peer,
    }
}

fn new_record(
    half_open: &HalfOpen,
    connection: &Connection,
    auth: &VerifiedAuth,
    ctx: &Context<'_>,
) -> IkeRecord {
    let VerifiedAuth { datagram, payloads, peer, .. } = auth;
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
