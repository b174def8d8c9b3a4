//! IKE_SA_INIT, as initiator (RFC 7296, 1.2 and 2.6): again with a cookie, again with another group, in any order.
//!
//! Nothing proves who answers. All that it brings about in the log is one half-made IKE SA for each request of ours (I11).

use std::net::{IpAddr, SocketAddr};

use crypto::kex::{Group, PrivateKey};

use crate::datagram::Datagram;
use crate::limits;
use crate::policy::Connection;
use crate::record::{IkeSuite, Path};
use crate::spec::{COOKIE_LEN_MAX, COOKIE_LEN_MIN, PORT_IKE, PORT_NAT_T};
use crate::types::{MessageId, Spi};
use crate::wire::{Auth, ExchangeType, Header, Ke, Message, Nonce, Notify, NotifyType, Payload, Payloads};

use super::UnderWay;
use super::auth::Agreed;
use crate::ike::keys::{IntAuth, Nonces};
use crate::ike::responder::half_open::Announced;
use crate::ike::{Context, DropReason, Endpoint, ExchangeResult, Verdict, keys, nat, negotiate};

/// A request that waits for its answer.
pub(in crate::ike) struct Init {
    pub spi: Spi,
    nonce: Nonce,
    private: PrivateKey,
    cookie: Option<Notify>,
    rounds: u32,
    pub request: Datagram,
}

impl Endpoint {
    pub(in crate::ike) fn begin_init(
        &mut self,
        connection: &Connection,
        peer: IpAddr,
        ctx: &mut Context<'_>,
    ) -> Option<Verdict> {
        // What is there for old peers comes last, as in the offer.
        let first = connection.ike.iter().min_by_key(|suite| suite.is_legacy())?;
        let Some(&local) = ctx.gateway.addresses.iter().find(|local| local.is_ipv4() == peer.is_ipv4())
        else {
            let reason = "the gateway has no address of that family";
            return Some(self.init_failed(connection, (reason, None), ExchangeResult::Refused, ctx));
        };
        let ends = [local, peer].map(|ip| SocketAddr::new(ip, PORT_IKE));
        let init = Init {
            spi: self.fresh_spi(ctx)?,
            nonce: Nonce::random(ctx.rng),
            private: PrivateKey::generate(first.group, ctx.rng),
            cookie: None,
            rounds: 0,
            request: Datagram::new(ends[0], ends[1], Vec::new()),
        };
        Some(self.ask_init(connection, init, ctx))
    }

    /// Sends the request, the first time or once more with what the peer has asked for. Everything else stays as it was,
    /// all proposals included: else somebody between us could choose for us.
    //= IK-21
    //= IK-23
    fn ask_init(&mut self, connection: &Connection, mut init: Init, ctx: &mut Context<'_>) -> Verdict {
        if init.rounds > limits::START_ROUNDS_MAX {
            let reason = "the peer asks for cookies and groups without end";
            return self.init_failed(connection, (reason, None), ExchangeResult::PeerRefused, ctx);
        }
        let header = Header {
            spi_i: init.spi,
            spi_r: Spi(0),
            exchange: ExchangeType::IKE_SA_INIT,
            initiator: true,
            response: false,
            message_id: MessageId(0),
        };
        let (local, peer) = (init.request.local, init.request.peer);
        let mut payloads: Payloads = init.cookie.iter().cloned().map(Payload::from).collect();
        payloads.push(negotiate::ike_offer(&connection.ike));
        payloads.push(Ke::new(init.private.group(), init.private.public()));
        payloads.push(init.nonce.clone());
        //= IK-27
        nat::notifies(init.spi, Spi(0), local, peer).into_iter().for_each(|it| payloads.push(it));
        //= IK-29
        payloads.push(Notify::bare(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED));
        payloads.push(Notify::signature_hashes(&Auth::HASHES));
        //= KE-1
        if connection.ike.iter().any(|suite| !suite.additional.is_none()) {
            payloads.push(Notify::bare(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED));
        }
        //= PP-1
        if connection.ppk.named().is_some_and(|id| ctx.gateway.ppk(id).is_some()) {
            payloads.push(Notify::bare(NotifyType::USE_PPK));
        }
        init.request.octets = Message { header, payloads, encrypted: None }.emit();
        let datagrams = vec![init.request.clone()];
        self.starts.await_answer(&connection.name, UnderWay::Init(Box::new(init)), ctx.now);
        Verdict::Send { datagrams, events: Vec::new() }
    }

    /// The answer to an IKE_SA_INIT of ours.
    pub(in crate::ike) fn init_answer(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let (name, init) = self.starts.asked(header.spi_i).ok_or(DropReason::Unsolicited)?;
        if header.initiator || header.message_id != MessageId(0) || datagram.peer != init.request.peer {
            return Err(DropReason::Unsolicited);
        }
        let connection = ctx.gateway.connection(name).ok_or(DropReason::NoConnection)?;
        let message = Message::parse(&datagram.octets).map_err(|_| DropReason::Malformed)?;
        let payloads = &message.payloads;
        if payloads.sa().is_none() {
            return self.init_refused(connection, payloads, ctx);
        }
        let init = self.starts.take_init(&connection.name).ok_or(DropReason::Internal)?;
        let agreed = agree(connection, init, (header, datagram), payloads);
        let asked = agreed.and_then(|agreed| self.ask_next(connection, agreed, ctx));
        Ok(asked.unwrap_or_else(|reason| {
            self.init_failed(connection, (reason, None), ExchangeResult::Refused, ctx)
        }))
    }

    /// The peer wants a proof that we are there, or another group, or nothing of us.
    //= IK-21
    //= IK-23
    fn init_refused(
        &mut self,
        connection: &Connection,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let name = &connection.name;
        if let Some(cookie) = payloads.notify(NotifyType::COOKIE) {
            if !(COOKIE_LEN_MIN..=COOKIE_LEN_MAX).contains(&cookie.data.len()) {
                return Err(DropReason::Malformed);
            }
            let init = self.starts.take_init(name).ok_or(DropReason::Internal)?;
            let init = Init { cookie: Some(cookie.clone()), rounds: init.rounds + 1, ..init };
            return Ok(self.ask_init(connection, init, ctx));
        }
        let error = payloads.error().ok_or(DropReason::Malformed)?;
        let init = self.starts.take_init(name).ok_or(DropReason::Internal)?;
        if error.kind != NotifyType::INVALID_KE_PAYLOAD {
            let failure = ("the peer refuses IKE_SA_INIT", Some(error.kind));
            return Ok(self.init_failed(connection, failure, ExchangeResult::PeerRefused, ctx));
        }
        // One that we did not offer, or the same again, is somebody's try to weaken us or to keep us busy.
        let offered = |group: &Group| connection.ike.iter().any(|suite| suite.group == *group);
        let group = error.group().and_then(|id| id.group()).filter(offered);
        let Some(group) = group.filter(|group| *group != init.private.group()) else {
            let failure = ("the peer asks for a group that makes no sense", Some(error.kind));
            return Ok(self.init_failed(connection, failure, ExchangeResult::PeerRefused, ctx));
        };
        let private = PrivateKey::generate(group, ctx.rng);
        Ok(self.ask_init(connection, Init { private, rounds: init.rounds + 1, ..init }, ctx))
    }

    fn init_failed(
        &mut self,
        connection: &Connection,
        failure: (&'static str, Option<NotifyType>),
        result: ExchangeResult,
        ctx: &mut Context<'_>,
    ) -> Verdict {
        self.attempt_failed(connection, failure, (ExchangeType::IKE_SA_INIT, result), ctx)
    }
}

/// The answer proper: keys, and where to go on.
//= IK-28
//= IK-39
fn agree(
    connection: &Connection,
    init: Init,
    (header, datagram): (&Header, &Datagram),
    payloads: &Payloads,
) -> Result<Agreed, &'static str> {
    let group = init.private.group();
    let (ke, nonce) = payloads.ke().zip(payloads.nonce()).ok_or("KE or Nr is missing")?;
    let answer = payloads.sa().filter(|answer| answer.accepted().is_some());
    let taken = answer.and_then(|answer| negotiate::ike_of(connection, answer, Some(group)));
    let fits = taken.filter(|(taken, _)| taken.group == group && ke.group.group() == Some(group));
    let (taken, _) = fits.ok_or("the peer took what we did not offer")?;
    if header.spi_r.is_zero() || !nonce.fits(taken.prf) {
        return Err("the peer has no SPI, or a nonce that is too short");
    }
    let shared = init.private.agree(&ke.data).map_err(|_| "a public value that is none of its group")?;
    let (suite, announced) = (IkeSuite::from(taken), Announced::of(payloads));
    //= KE-1
    if !suite.additional.is_none() && !announced.intermediate {
        return Err("the peer took additional key exchanges, and does not know IKE_INTERMEDIATE");
    }
    let nonces = Nonces { initiator: &init.nonce.0, responder: &nonce.0 };
    let keys = keys::initial(suite, &shared, nonces, init.spi, header.spi_r);
    let (local, peer) = (datagram.local, datagram.peer);
    let (peer_behind_nat, we_behind_nat) = nat::detect(header, payloads, local, peer);
    let port = if peer_behind_nat || we_behind_nat { PORT_NAT_T } else { PORT_IKE };
    let [local, peer] = [local, peer].map(|end| SocketAddr::new(end.ip(), port));
    Ok(Agreed {
        spi: init.spi,
        peer_spi: header.spi_r,
        suite,
        keys,
        path: Path { local, peer, peer_behind_nat, we_behind_nat },
        request: init.request.octets,
        answer: datagram.octets.clone(),
        nonce_i: init.nonce.0,
        nonce_r: nonce.0.clone(),
        announced,
        next: Agreed::FIRST,
        int_auth: IntAuth::default(),
    })
}
