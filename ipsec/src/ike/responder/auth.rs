//! IKE_AUTH, as responder (RFC 7296, 1.2, 2.15, 2.16, 2.19).
//!
//! ```text
//!   IDi [CERT] [IDr] AUTH [CP] SAi2 TSi TSr  ──>  choose connection ─> prove ─> lease ─> first child ─> Establish
//!   without AUTH                             ──>  `eap`, which comes back here with the proof
//!   before it, where that was agreed on      ──>  `intermediate`
//! ```
//!
//! Until AUTH is right, every failure is the same AUTHENTICATION_FAILED; a failed attempt ends its half-open SA.
//! Afterwards a failure of the child alone leaves the IKE SA up and is told by its own notify.

use std::net::IpAddr;
use std::sync::Arc;

use crate::admission::secrets_for;
use crate::datagram::Datagram;
use crate::limits;
use crate::policy::{Connection, Identity, Unique};
use crate::record::{IkeRecord, Mobility, Path, PeerSupports, Phase, Reply, Side, Step};
use crate::types::{MessageId, Millis, Revision, Spi};
use crate::wire::{
    Config, ConfigAttribute, ConfigType, ExchangeType, Header, Message, Notify, NotifyType, Payloads,
};

use super::configuration;
use super::half_open::{Decided, HalfOpen, Progress};
use crate::ike::authentication::{PeerAuthenticated, Refused};
use crate::ike::create_child::{ChildRequest, Made};
use crate::ike::eap::radius::chosen_address;
use crate::ike::exchange::again;
use crate::ike::follow_up::keyed_child;
use crate::ike::initiator::may_cross;
use crate::ike::keys::Nonces;
use crate::ike::{
    Context, Decision, DropReason, Endpoint, Event, ExchangeResult, Verdict, authentication, fragments,
    message_id_sync, mobike,
};

impl Endpoint {
    /// A request for a half-open SA. The first thing that is encrypted.
    pub(in crate::ike) fn auth(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let spi = header.spi_r;
        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        if half_open.peer_spi != header.spi_i || header.response || !header.initiator {
            return Err(DropReason::UnknownSpi);
        }
        let Progress { expected, answer, over, eap } = &half_open.progress;
        let repeated = answer.as_ref().filter(|_| header.message_id.next() == Some(*expected));
        // Who does not believe our certificate says so, and keeps its password.
        let gives_up =
            header.exchange == ExchangeType::INFORMATIONAL && (eap.is_some() || repeated.is_some());
        let due = match half_open.next_group() {
            Some(_) => ExchangeType::IKE_INTERMEDIATE,
            None => ExchangeType::IKE_AUTH,
        };
        let known = [ExchangeType::IKE_INTERMEDIATE, ExchangeType::IKE_AUTH].contains(&header.exchange);
        //= IK-19
        let fits = gives_up || header.exchange == due || known && repeated.is_some();
        if !fits || repeated.is_none() && (*over || header.message_id != *expected) {
            return Err(DropReason::Window);
        }
        if half_open.busy {
            return Err(DropReason::Busy);
        }
        if let Some(answer) = repeated {
            return again(header, datagram, answer);
        }
        // Its answer is a RADIUS server's.
        if half_open.pending.is_some() {
            return Err(DropReason::Busy);
        }
        let inside = self.fragments.open(header, &datagram.octets, &half_open.open, ctx.now)?;
        let Some(inside) = inside else { return Ok(Verdict::Wait) };
        half_open.longest = inside.longest.or(half_open.longest);
        if due == ExchangeType::IKE_INTERMEDIATE && !gives_up {
            return self.intermediate(header, datagram, &inside, ctx);
        }
        match inside.payloads {
            _ if gives_up => self.end(header, datagram, Payloads::default()),
            Ok(payloads) => self.decide_auth(header, datagram, &payloads, ctx),
            Err(error) => {
                let notify = error.notify().unwrap_or(Notify::bare(NotifyType::INVALID_SYNTAX));
                let answer = Payloads::default().with(notify);
                self.fail(header, datagram, answer, (None, "malformed IKE_AUTH"))
            }
        }
    }

    /// What is to be done about an IKE_AUTH that was opened.
    fn decide_auth(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let half_open = self.half_open.get(header.spi_r);
        if half_open.is_some_and(|half_open| half_open.progress.eap.is_some()) {
            self.go_on_with_eap(header, datagram, payloads, ctx)
        } else if mobike::translated(payloads, datagram) {
            let answer = Payloads::default().with(Notify::bare(NotifyType::UNEXPECTED_NAT_DETECTED));
            self.fail(header, datagram, answer, (None, "a NAT on the way, which the peer forbids"))
        } else if payloads.auth().is_none() {
            self.begin_eap(header, datagram, payloads, ctx)
        } else {
            self.authenticate(header, datagram, payloads, ctx)
        }
    }

    /// The decision for `spi` counts for nothing, since what it gives away was taken meanwhile: an inner address, which other
    /// segments offer, too. A client that waits for it would ask again in a second or more; so it is decided anew at once, by
    /// what is left. All else is as `refused`.
    pub fn taken(&mut self, spi: Spi, ctx: &mut Context<'_>) -> Option<Verdict> {
        let decided = self.refuse(spi, ctx).filter(|decided| decided.anew < limits::ANEW_MAX)?;
        let again = Decided { anew: decided.anew + 1, ..*decided };
        Some(self.establish(again, ctx).unwrap_or_else(Verdict::Drop))
    }

    fn authenticate(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let spi = header.spi_r;
        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        let proven =
            authentication::peer(half_open, datagram, payloads, ctx).and_then(|(connection, peer)| {
                match authentication::ourselves(half_open, connection, &peer, payloads, ctx) {
                    Ok(proof) => Ok((connection.name.clone(), peer, proof)),
                    Err(reason) => Err((Some(peer.peer_id), reason)),
                }
            });
        let (connection, peer, proof) = match proven {
            Ok(proven) => proven,
            //= IK-51
            Err(refused) => {
                let answer = Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED));
                return self.fail(header, datagram, answer, refused);
            }
        };
        self.establish(Decided::new(header, datagram, payloads.clone(), (connection, proof), peer), ctx)
    }

    /// The peer is who it says: the IKE SA comes up, with its first child where that can be agreed.
    pub(in crate::ike) fn establish(
        &mut self,
        decided: Decided,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let Decided { header, datagram, payloads, proof, peer, .. } = &decided;
        let PeerAuthenticated { peer_id, admitted, certified, mixed, ppk_id, .. } = peer;
        let (spi, gateway) = (header.spi_r, ctx.gateway);
        let connection = gateway.connection(&decided.connection).ok_or(DropReason::NoConnection)?;
        let older = superseded(connection, peer_id, payloads, ctx);
        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        let mut record = record_of(half_open, connection, peer_id.clone(), datagram, payloads, ctx);
        if older.iter().any(|other| has_overtaken(other, &record, ctx)) {
            let answer = Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED));
            let refused = (Some(record.peer_id), "the peer has connected anew since this attempt began");
            return self.fail(header, datagram, answer, refused);
        }
        if let Some(keys) = mixed {
            record.keys = (**keys).clone();
        }
        record.session = admitted.as_ref().map(|it| it.session(spi, self.guard.epoch, ctx.utc));
        record.certified.clone_from(certified);
        record.secrets = secrets_for(gateway, connection, &record, ppk_id.as_deref());
        let chosen = admitted.as_ref().map_or(&[][..], |it| &it.granted.addresses);
        let mut reply = proof.clone();

        let nonces = (half_open.nonce_i.clone(), half_open.nonce_r.clone());
        let leases = lease(connection, &record.peer_id, (payloads.config(), chosen), &older, ctx);
        let request = ChildRequest {
            payloads,
            nonces: Nonces { initiator: &nonces.0, responder: &nonces.1 },
            inner_addresses: leases.as_ref().map_or(&[][..], |leases| &leases.addresses),
            create_child_sa: false,
            replaces: None,
        };
        let child = match &leases {
            Ok(_) => self.make_child(connection, &record, &request, ctx),
            Err(notify) => Err(notify.clone()),
        };
        let mut events = vec![exchange(header, ExchangeResult::Done)];
        match child {
            Ok(Made { half_made, payloads: child_payloads }) => {
                let child = keyed_child(&record, &half_made).ok_or(DropReason::Internal)?;
                if let Ok(leases) = &leases {
                    record.inner_addresses.clone_from(&leases.addresses);
                    //= IK-62
                    leases.reply.iter().for_each(|config| reply.push(config.clone()));
                }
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
                events.push(Event::Refused {
                    address: datagram.peer,
                    peer: Some(record.peer_id.clone()),
                    notify: notify.kind,
                    reason: "no child SA",
                });
                reply.push(notify);
            }
        }
        if record.mobility.is_some() {
            let announced = mobike::announcements(datagram.local.ip(), &ctx.gateway.addresses);
            announced.into_iter().for_each(|notify| reply.push(notify));
        }
        message_id_sync::announcements(payloads).for_each(|notify| reply.push(notify));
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
        // One that we have begun may be there all the same: it came up after the peer had written this.
        let forgotten =
            |old: &IkeRecord| old.initiator == Side::Peer && payloads.has_notify(NotifyType::INITIAL_CONTACT);
        let supersede = |old: &Arc<IkeRecord>| Step::Supersede { spi: old.spi, silently: forgotten(old) };
        let mut steps: Vec<Step> = older.iter().map(supersede).collect();
        for old in &older {
            events.push(Event::Down { ike: (&**old).into(), why: crate::record::Why::Superseded });
        }
        steps.push(Step::Establish(Box::new(record)));
        let change = crate::record::Change {
            guard: self.guard,
            spi,
            revision: Revision::default(),
            at: ctx.utc,
            steps,
        };
        let replies = crate::record::Sealed::new(datagram.replies(&octets));
        half_open.decided = Some(Box::new(decided));
        Ok(Verdict::Commit(Decision { change, replies, events }))
    }

    /// This attempt is over: the same octets answer its retransmissions until the half-open SA expires.
    pub(in crate::ike) fn fail(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
        (peer, reason): Refused,
    ) -> Result<Verdict, DropReason> {
        let notify = answer.error().map_or(NotifyType::AUTHENTICATION_FAILED, |notify| notify.kind);
        let mut verdict = self.end(header, datagram, answer)?;
        if let Verdict::Send { events, .. } = &mut verdict {
            events.push(Event::Refused { address: datagram.peer, peer, notify, reason });
        }
        Ok(verdict)
    }

    /// The same where the reason is known already.
    pub(in crate::ike) fn end(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
    ) -> Result<Verdict, DropReason> {
        let verdict = self.answer(header, datagram, answer, ExchangeResult::AuthenticationFailed)?;
        if let Some(half_open) = self.half_open.get_mut(header.spi_r) {
            (half_open.progress.over, half_open.progress.eap) = (true, None);
        }
        Ok(verdict)
    }

    /// Answers a request that is not the last, or has failed. Nothing is committed.
    pub(in crate::ike) fn answer(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
        result: ExchangeResult,
    ) -> Result<Verdict, DropReason> {
        let half_open = self.half_open.get_mut(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let octets = seal(half_open, header, answer).ok_or(DropReason::Internal)?;
        half_open.progress.expected = header.message_id.next().ok_or(DropReason::Internal)?;
        half_open.progress.answer = Some(octets.clone());
        Ok(Verdict::Send { datagrams: datagram.replies(&octets), events: vec![exchange(header, result)] })
    }
}

fn record_of(
    half_open: &HalfOpen,
    connection: &Connection,
    peer_id: Identity,
    datagram: &Datagram,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> IkeRecord {
    //= IK-12
    //= IK-28
    let path = Path { local: datagram.local, peer: datagram.peer, ..half_open.path };
    IkeRecord {
        spi: half_open.spi,
        peer_spi: half_open.peer_spi,
        initiator: Side::Peer,
        connection: connection.name.clone(),
        local_id: connection.local_id.clone(),
        peer_id,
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
        peer_supports: supports(payloads, half_open.announced.fragmentation),
        //= IK-101
        mobility: payloads
            .has_notify(NotifyType::MOBIKE_SUPPORTED)
            .then_some(Mobility { path, unproven: None }),
        session: None,
        follow_up: None,
        certified: None,
        secrets: Vec::new(),
    }
}

/// What the peer says of itself in IKE_AUTH, and what it has said before.
//= IK-91
pub(in crate::ike) fn supports(payloads: &Payloads, fragmentation: bool) -> PeerSupports {
    PeerSupports {
        tfc_padding: !payloads.has_notify(NotifyType::ESP_TFC_PADDING_NOT_SUPPORTED),
        non_first_fragments: payloads.has_notify(NotifyType::NON_FIRST_FRAGMENTS_ALSO),
        fragmentation,
        message_id_sync: payloads.has_notify(NotifyType::IKEV2_MESSAGE_ID_SYNC_SUPPORTED),
    }
}

/// The older IKE SAs of this peer that give way: all of them when it says INITIAL_CONTACT or the connection wants
/// one at a time. Not one of ours that has crossed this one: `start` chooses between the two.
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
    if !replaces {
        return Vec::new();
    }
    let mut older = ctx.view.of_peer(&connection.name, peer);
    older.retain(|record| record.phase == Phase::Established && !may_cross(record, ctx));
    older
}

/// The IKE_AUTH of an attempt that was given up may still come: late, or from who has recorded it. It must not put out the
/// tunnel that its peer has by now. A time that has not come yet is of a wrong clock, and keeps nobody out.
fn has_overtaken(other: &IkeRecord, attempt: &IkeRecord, ctx: &Context<'_>) -> bool {
    attempt.established_at < other.established_at && other.established_at <= ctx.utc
}

struct Leases {
    addresses: Vec<IpAddr>,
    reply: Option<Config>,
}

/// Inner addresses for what the peer asked, or the notify that its child is refused with. `chosen`: by a RADIUS server.
//= IK-56
//= IK-57
//= IK-58
//= IK-59
fn lease(
    connection: &Connection,
    peer: &Identity,
    (request, chosen): (Option<&Config>, &[IpAddr]),
    older: &[Arc<IkeRecord>],
    ctx: &Context<'_>,
) -> Result<Leases, Notify> {
    let pool = connection.pool.as_deref().and_then(|name| ctx.gateway.pool(name));
    let Some(pool) = pool else {
        return Ok(Leases { addresses: Vec::new(), reply: configuration::of_peer(request) });
    };
    let request = request
        .filter(|config| config.kind == ConfigType::CFG_REQUEST)
        .ok_or(Notify::bare(NotifyType::FAILED_CP_REQUIRED))?;
    let mut addresses = Vec::new();
    for v4 in [true, false] {
        for wish in wishes(request, v4).into_iter().take(limits::ADDRESSES_PER_FAMILY) {
            let kept = older
                .iter()
                .flat_map(|old| &old.inner_addresses)
                .find(|ip| ip.is_ipv4() == v4 && pool.addresses.iter().any(|network| network.contains(**ip)));
            let leased = chosen_address(pool, peer, chosen, older, v4, ctx)
                .or_else(|| kept.copied())
                .or_else(|| ctx.view.free_address(pool, peer, wish, v4));
            addresses.extend(leased);
        }
    }
    if addresses.is_empty() {
        return Err(Notify::bare(NotifyType::INTERNAL_ADDRESS_FAILURE));
    }
    let reply = Some(configuration::of_client(request, &addresses, pool, connection));
    Ok(Leases { addresses, reply })
}

/// The addresses of one family that the request asks for; `None` is "any" (RFC 7296, 3.15.1).
fn wishes(request: &Config, v4: bool) -> Vec<Option<IpAddr>> {
    let wish = |attribute: &ConfigAttribute| match attribute {
        ConfigAttribute::Ip4Address(wish) if v4 => Some(wish.map(IpAddr::from)),
        ConfigAttribute::Ip6Address(wish) if !v4 => Some(wish.map(|(ip, _)| ip.into())),
        _ => None,
    };
    request.attributes.iter().filter_map(wish).collect()
}

/// The reply to the half-open SA's IKE_AUTH.
fn seal(half_open: &mut HalfOpen, request: &Header, payloads: Payloads) -> Option<Vec<u8>> {
    let message = Message { header: request.reply(), payloads, encrypted: None };
    let HalfOpen { path, announced, longest, seal, .. } = half_open;
    fragments::seal(&message, path.local, announced.fragmentation, *longest, seal)
}

/// Who gives up says so in another exchange than it was in.
fn exchange(request: &Header, result: ExchangeResult) -> Event {
    let exchange = match request.exchange {
        ExchangeType::IKE_INTERMEDIATE => ExchangeType::IKE_INTERMEDIATE,
        _ => ExchangeType::IKE_AUTH,
    };
    Event::Exchange { exchange, result }
}
