//! EAP where a RADIUS server knows the users (RFC 3579; RFC 3748, 2.3): each message goes to it and back, whatever method it
//! and the peer agree on, and its last word counts.
//!
//! ```text
//!   peer: response ──> Verdict::Ask ~~~> server ~~~> Endpoint::told ──> peer: request
//!                                         Accept                    ──> success; AUTH follows from the key of EAP
//! ```
//!
//! What the server wants to have back with the next message is with the half-open SA, so that a new owner goes on. Where an
//! owner dies with a question under way, the peer's retransmission asks it again; a server that takes nothing twice refuses
//! that, and the client has to begin anew.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::datagram::Datagram;
use crate::policy::{Auth, Connection, Identity, Network, Pool, Radius};
use crate::radius::{Accept, Access, Answer, Attribute, Caller, Granted};
use crate::record::{IkeRecord, Session};
use crate::types::{Epoch, MessageId, Millis, Spi};
use crate::wire::{self, EapCode, Header, Payloads};

use super::{Eap, Stage, User, failure};
use crate::ike::responder::half_open::HalfOpen;
use crate::ike::{Context, DropReason, Endpoint, Event, ExchangeResult, Verdict, negotiate};

/// Octets of a name that one attribute of RADIUS carries.
const NAME_LEN_MAX: usize = 253;

/// What is to be asked for a peer that waits, and told by `Endpoint::told`.
#[derive(Clone, Debug, PartialEq)]
pub struct Question {
    pub ticket: Ticket,
    pub radius: Arc<Radius>,
    /// Who has asked the peer for more: nobody else knows how far it has come. `None`: any that answers.
    pub server: Option<SocketAddr>,
    pub access: Access,
}

/// The message that waits for an answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ticket {
    spi: Spi,
    message_id: MessageId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoAnswer {
    /// No server has answered in time.
    Silent,
    /// Too many questions are under way. The peer will ask again.
    Overload,
    /// The peer says more than RADIUS can carry.
    TooLong,
}

/// How far a peer has come with its server.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::ike) struct Course {
    /// `[radius.NAME]`
    pub radius: String,
    /// As the peer calls itself.
    pub user: Vec<u8>,
    /// Once it has said something.
    pub server: Option<SocketAddr>,
    /// What it wants to have back.
    pub state: Option<Vec<u8>>,
    /// Of the request that the peer is to answer.
    pub identifier: u8,
}

/// A message of a peer whose answer is a RADIUS server's.
#[derive(Debug)]
pub(in crate::ike) struct Pending {
    header: Header,
    /// Where it came from; its octets are not needed any more.
    datagram: Datagram,
    eap: Eap,
    course: Course,
}

/// Whom a server has let in, and with what.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::ike) struct Admitted {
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
    /// Has the server asked what it makes of `said`.
    pub(in crate::ike) fn pass_on(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, course): (Eap, Course),
        said: &wire::Eap,
        ctx: &Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let connection = ctx.gateway.connection(&eap.connection);
        let known = match connection.zip(ctx.gateway.radius(&course.radius)) {
            _ if !(1..=NAME_LEN_MAX).contains(&course.user.len()) => Err("no name that RADIUS can carry"),
            None => Err("its RADIUS servers are configured no more"),
            Some(known) => Ok(known),
        };
        let (connection, radius) = match known {
            Ok((connection, radius)) => (connection, radius.clone()),
            Err(reason) => {
                let refused = (Some(named(&course.user)), reason);
                return self.fail(header, datagram, failure(said.identifier), refused);
            }
        };
        let half_open = self.half_open.get_mut(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let mut message = Vec::new();
        said.emit(&mut message);
        let caller = Caller {
            session: half_open.spi,
            user: course.user.clone(),
            gateway: connection.local_id.to_string(),
            address: ctx.gateway.addresses.first().copied(),
            called: datagram.local.ip(),
            calling: datagram.peer.ip(),
        };
        let ticket = Ticket { spi: half_open.spi, message_id: header.message_id };
        //= RA-5
        let (server, access) = (course.server, Access { caller, eap: message, state: course.state.clone() });
        let datagram = datagram.reply(Vec::new());
        half_open.pending = Some(Box::new(Pending { header: *header, datagram, eap, course }));
        Ok(Verdict::Ask(Box::new(Question { ticket, radius, server, access })))
    }

    /// What became of a question: which server has said what. The peer has waited for it.
    pub fn told(
        &mut self,
        ticket: Ticket,
        told: Result<(SocketAddr, Answer), NoAnswer>,
        ctx: &Context<'_>,
    ) -> Verdict {
        self.hear(ticket, told, ctx).unwrap_or_else(Verdict::Drop)
    }

    //= RA-6
    fn hear(
        &mut self,
        ticket: Ticket,
        told: Result<(SocketAddr, Answer), NoAnswer>,
        ctx: &Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let half_open = self.half_open.get_mut(ticket.spi).ok_or(DropReason::UnknownSpi)?;
        let pending = half_open.pending.take_if(|pending| pending.header.message_id == ticket.message_id);
        let Pending { header, datagram, eap, course } = *pending.ok_or(DropReason::Unsolicited)?;
        let reason = match told {
            Ok((server, Answer::Challenge { eap: asked, state })) => match wire::Eap::parse(&asked) {
                Ok(asked) if asked.code == EapCode::REQUEST => {
                    let identifier = asked.identifier;
                    let course = Course { server: Some(server), state, identifier, ..course };
                    let eap = Eap { stage: Stage::Passed(course), ..eap };
                    let answer = Payloads::default().with(asked);
                    return self.step(&header, &datagram, answer, eap, ExchangeResult::Done);
                }
                _ => "the RADIUS server asks for nothing that is EAP",
            },
            Ok((_, Answer::Accept(accept))) => match admit(half_open, &datagram, &eap, &course, *accept, ctx)
            {
                Ok(accepted) => return self.answer_accept(&header, &datagram, (eap, course), accepted),
                Err(reason) => reason,
            },
            Ok((_, Answer::Reject)) => "the RADIUS server refuses",
            Err(NoAnswer::Silent) => "no RADIUS server answers",
            Err(NoAnswer::TooLong) => "more EAP than RADIUS can carry",
            Err(NoAnswer::Overload) => return Err(DropReason::Overload),
        };
        let refused = (Some(named(&course.user)), reason);
        self.fail(&header, &datagram, failure(course.identifier), refused)
    }

    /// Sends EAP-Success for an Access-Accept, or EAP-Failure if its restrictions cannot be enforced.
    //= RA-17
    fn answer_accept(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, course): (Eap, Course),
        Accepted { connection, user, unenforced, warn_only }: Accepted<'_>,
    ) -> Result<Verdict, DropReason> {
        let peer = user.id.clone();
        let mut verdict = match unenforced.first() {
            Some(attribute) if !warn_only => {
                let refused = (Some(user.id), attribute.rejection());
                self.fail(header, datagram, failure(course.identifier), refused)?
            }
            _ => {
                let success = wire::Eap::result(EapCode::SUCCESS, course.identifier);
                let eap = Eap { connection: connection.name.clone(), stage: Stage::Auth(user), ..eap };
                self.step(header, datagram, Payloads::default().with(success), eap, ExchangeResult::Done)?
            }
        };
        if let Verdict::Send { events, .. } = &mut verdict
            && !unenforced.is_empty()
        {
            let (radius, admitted) = (course.radius, warn_only);
            events.push(Event::Unenforced { peer, radius, attributes: unenforced, admitted });
        }
        Ok(verdict)
    }
}

impl Course {
    /// Nobody has been asked yet. `identifier`: of our question who the peer is.
    pub fn new(radius: &Radius, name: &[u8], identifier: u8) -> Course {
        // What follows a zero is for others (RFC 3748, 5.1).
        let user = name.split(|octet| *octet == 0).next().unwrap_or_default().to_vec();
        Course { radius: radius.name.clone(), user, server: None, state: None, identifier }
    }
}

impl Admitted {
    /// Of an IKE SA that is established now.
    pub fn session(&self, id: Spi, epoch: Epoch, now: Millis) -> Session {
        let ms = |seconds: u32| u64::from(seconds) * 1_000;
        let Admitted { radius, user, granted } = self;
        Session {
            id,
            epoch,
            radius: radius.clone(),
            user: user.clone(),
            class: granted.class.clone(),
            since: now,
            //= RA-9
            until: granted.lasts_s.filter(|&seconds| seconds > 0).map(|seconds| now.after(ms(seconds))),
            interim_ms: granted.interim_s.map(ms),
        }
    }
}

/// The connection of who calls itself `name`, which says how it is to prove itself. `shown`: the one whose identity it has seen.
pub(in crate::ike) fn of_user<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    shown: &'a Connection,
    name: &[u8],
    ctx: &Context<'a>,
) -> &'a Connection {
    let id = named(name);
    let own =
        connections(half_open, datagram, shown, &id, ctx).find(|connection| connection.remote_auth.is_eap());
    own.unwrap_or(shown)
}

pub(in crate::ike) fn connections<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    shown: &Connection,
    id: &Identity,
    ctx: &Context<'a>,
) -> impl Iterator<Item = &'a Connection> {
    let address = datagram.peer.ip();
    negotiate::connections(ctx.gateway, &half_open.suite, address, Some(id), Some(&shown.local_id))
}

/// People write their names in any case, and are one peer all the same.
pub(in crate::ike) fn named(name: &[u8]) -> Identity {
    Identity::parse(&String::from_utf8_lossy(name).to_lowercase())
}

/// Who it is that the server has let in, and which connection is for that one.
fn admit<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    eap: &Eap,
    course: &Course,
    accept: Accept,
    ctx: &Context<'a>,
) -> Result<Accepted<'a>, &'static str> {
    let Accept { key, user, granted, restrictions } = accept;
    let user = user.unwrap_or_else(|| course.user.clone());
    let id = named(&user);
    let shown = ctx.gateway.connection(&eap.connection).ok_or("its connection is gone")?;
    let own = connections(half_open, datagram, shown, &id, ctx).find(
        |connection| matches!(&connection.remote_auth, Auth::Radius(radius) if radius.name == course.radius),
    );
    let key = key.ok_or("an EAP method that makes no key")?;
    let admitted = Some(Admitted { radius: course.radius.clone(), user, granted });
    let connection = own.ok_or("no connection for this user")?;
    let policy =
        &ctx.gateway.radius(&course.radius).ok_or("its RADIUS servers are not configured")?.restrictions;
    let unenforced = restrictions.unenforced(connection.pool.as_deref(), &policy.ignored);
    let user = User { id, key, admitted, certified: None };
    Ok(Accepted { connection, user, unenforced, warn_only: policy.warn_only })
}

/// The address of `pool` that a server has chosen for this peer, if it is free or that of an `older` IKE SA.
//= RA-8
pub(in crate::ike) fn chosen_address(
    pool: &Pool,
    peer: &Identity,
    chosen: &[IpAddr],
    older: &[Arc<IkeRecord>],
    v4: bool,
    ctx: &Context<'_>,
) -> Option<IpAddr> {
    let in_pool = |ip: &IpAddr| pool.addresses.iter().any(|network| network.contains(*ip));
    let address = chosen.iter().copied().find(|ip| ip.is_ipv4() == v4 && in_pool(ip))?;
    if older.iter().any(|old| old.inner_addresses.contains(&address)) {
        return Some(address);
    }
    let alone = Network { address, prefix: if v4 { 32 } else { 128 } };
    ctx.view.free_address(&Pool { addresses: vec![alone], ..pool.clone() }, peer, Some(address), v4)
}
