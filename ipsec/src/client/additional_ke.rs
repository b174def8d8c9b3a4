//! More than one key exchange (RFC 9242, RFC 9370): IKE_INTERMEDIATE before IKE_AUTH, IKE_FOLLOWUP_KE behind a rekey of ours or
//! of the gateway's.
//!
//! ```text
//!   IKE_SA_INIT ─> IKE_INTERMEDIATE, once for each ─> IKE_AUTH
//!   rekey ─> agreed: `HalfMade` ─> IKE_FOLLOWUP_KE, once for each ─> `finish`
//! ```

use crypto::kex::{Group, PrivateKey};
use crypto::rng::Rng;

use crate::ike::keys::{self, Nonces};
use crate::policy::Selector;
use crate::record::{EspSuite, IkeSuite, SharedSecrets, Side};
use crate::types::{ChildSpi, MessageId, Millis, Spi};
use crate::wire::{ExchangeType, Ke, Message, Notify, NotifyType, Payloads};

use super::auth::FirstMessages;
use super::sa::{Asked, IkeSa, Outstanding, Wish};
use super::{Child, ChildPhase, Client, End, Event, Tunnel};

/// Our part of a key exchange before IKE_AUTH.
pub(super) struct Exchanging {
    first: FirstMessages,
    private: PrivateKey,
    request: Message,
}

/// An SA that is agreed on, without keys.
pub(super) struct HalfMade {
    pub sa: NewSa,
    pub nonce_i: Vec<u8>,
    pub nonce_r: Vec<u8>,
    pub secrets: SharedSecrets,
    pub done: usize,
    /// Who has asked for it.
    pub side: Side,
    /// The gateway has asked for the same, and its one stays.
    pub loses: bool,
}

pub(super) enum NewSa {
    Child {
        old: ChildSpi,
        spi_in: ChildSpi,
        spi_out: ChildSpi,
        suite: EspSuite,
        local_ts: Vec<Selector>,
        remote_ts: Vec<Selector>,
    },
    /// `crossed`: what the gateway's own exchange has made.
    Ike { spi: Spi, peer_spi: Spi, suite: IkeSuite, crossed: Option<Spi> },
}

/// Our part of a key exchange behind a rekey.
pub(super) struct Following {
    pub half_made: HalfMade,
    private: PrivateKey,
}

impl HalfMade {
    pub fn next(&self) -> Option<Group> {
        let additional = match &self.sa {
            NewSa::Child { suite, .. } => suite.additional,
            NewSa::Ike { suite, .. } => suite.additional,
        };
        additional.groups().nth(self.done)
    }

    pub fn wants_ike(&self) -> bool {
        matches!(self.sa, NewSa::Ike { .. })
    }
}

impl Following {
    pub fn takes_place_of(&self, child: ChildSpi) -> bool {
        matches!(self.half_made.sa, NewSa::Child { old, .. } if old == child)
    }
}

impl Client {
    /// The next key exchange of a first IKE SA, or IKE_AUTH when there is none left.
    //= KE-4
    pub(super) fn ask_next(&mut self, mut sa: IkeSa, first: FirstMessages, now: Millis, rng: &mut dyn Rng) {
        let done = usize::try_from(sa.next_request().0 - 1).unwrap_or(usize::MAX);
        let Some(group) = sa.suite.additional.groups().nth(done) else {
            return self.ask_auth(sa, first, now, rng);
        };
        let private = PrivateKey::generate(group, rng);
        let payloads = Payloads::default().with(Ke::new(group, private.public()));
        let header = sa.header(ExchangeType::IKE_INTERMEDIATE, sa.next_request(), false);
        let request = Message { header, payloads: payloads.clone(), encrypted: None };
        let asked = Asked::Exchange(Box::new(Exchanging { first, private, request }));
        match sa.request(header.exchange, payloads, asked, (&self.config.retransmit, now)) {
            Some(octets) => {
                self.send(&octets);
                self.sas.push(sa);
            }
            None => self.finish(End::BadAnswer("the request could not be sealed")),
        }
    }

    /// The answer on the IKE SA `at`, which goes on under new keys.
    //= KE-4
    pub(super) fn exchanged(
        &mut self,
        at: usize,
        ours: Exchanging,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        let Exchanging { mut first, private, request } = ours;
        if let Some(error) = payloads.error() {
            return self.finish(End::Refused(error.kind));
        }
        let ke = payloads.ke().filter(|ke| ke.group.group() == Some(private.group()));
        let Some(shared) = ke.and_then(|ke| private.agree(&ke.data).ok()) else {
            return self.finish(End::BadAnswer("no key exchange in IKE_INTERMEDIATE"));
        };
        let old = self.sas.remove(at);
        let header = request.header;
        let response = Message { header: header.reply(), payloads: payloads.clone(), encrypted: None };
        let (asked, answered) = (request.in_clear(), response.in_clear());
        first.int_auth = first.int_auth.and(old.suite.prf, &old.keys, header.message_id, &asked, &answered);
        let nonces = Nonces { initiator: &first.nonce_i, responder: &first.nonce_r };
        let keys = keys::updated(&old.keys, old.suite, &shared, nonces, old.spi, old.peer_spi);
        let next = old.next_request();
        match IkeSa::new((old.spi, old.peer_spi), true, old.suite, keys, next, rng) {
            Some(mut sa) => {
                sa.len_max = old.len_max;
                self.ask_next(sa, first, now, rng);
            }
            None => self.finish(End::BadAnswer("keys that do not fit the suite")),
        }
    }

    /// The gateway has agreed on an SA of ours, or has made one more key exchange for it.
    //= KE-6
    //= KE-8
    pub(super) fn go_on(
        &mut self,
        at: usize,
        half_made: HalfMade,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        let Some(group) = half_made.next() else { return self.make(at, half_made, now, rng) };
        if half_made.loses {
            return Ok(());
        }
        self.sas[at].awaited = None;
        let link =
            payloads.notify(NotifyType::ADDITIONAL_KEY_EXCHANGE).ok_or("nothing links the exchanges")?;
        let private = PrivateKey::generate(group, rng);
        let payloads = Payloads::default().with(Ke::new(group, private.public())).with(link.clone());
        let asked = Asked::FollowUp(Box::new(Following { half_made, private }));
        let retransmit = (&self.config.retransmit, now);
        let octets = self.sas[at].request(ExchangeType::IKE_FOLLOWUP_KE, payloads, asked, retransmit);
        self.send(&octets.ok_or("an IKE SA is used up")?);
        Ok(())
    }

    pub(super) fn followed(
        &mut self,
        at: usize,
        ours: Following,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        let Following { mut half_made, private } = ours;
        if let Some(error) = payloads.error() {
            self.out.events.push(Event::Refused { request: "further key exchange", notify: error.kind });
            return Ok(());
        }
        let ke =
            payloads.ke().filter(|ke| ke.group.group() == Some(private.group())).ok_or("KE is missing")?;
        let shared = private.agree(&ke.data).map_err(|_| "bad public value")?;
        half_made.secrets = half_made.secrets.and(&shared);
        half_made.done += 1;
        self.go_on(at, half_made, payloads, now, rng)
    }

    /// We have agreed on an SA of the gateway's: it is made, or waits for one more key exchange.
    //= KE-6
    pub(super) fn give(
        &mut self,
        at: usize,
        half_made: HalfMade,
        mut answer: Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<Payloads, Notify> {
        if half_made.next().is_none() {
            let made = self.make(at, half_made, now, rng);
            return made.map(|()| answer).map_err(|_| Notify::bare(NotifyType::INVALID_SYNTAX));
        }
        let mut link = vec![0; 4];
        rng.fill(&mut link);
        answer.push(Notify::new(NotifyType::ADDITIONAL_KEY_EXCHANGE, link.clone()));
        self.sas[at].awaited = Some((link, half_made));
        Ok(answer)
    }

    /// The gateway's next key exchange.
    //= KE-7
    pub(super) fn give_follow_up(
        &mut self,
        at: usize,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<Payloads, Notify> {
        let told = payloads.notify(NotifyType::ADDITIONAL_KEY_EXCHANGE);
        let awaited = self.sas[at].awaited.take_if(|(link, _)| told.is_some_and(|told| told.data == *link));
        let (_, mut half_made) = awaited.ok_or(Notify::bare(NotifyType::STATE_NOT_FOUND))?;
        let invalid = || Notify::bare(NotifyType::INVALID_SYNTAX);
        let group = half_made.next().ok_or_else(invalid)?;
        let ke = payloads.ke().filter(|ke| ke.group.group() == Some(group)).ok_or_else(invalid)?;
        let (public, shared) = group.respond(&ke.data, rng).map_err(|_| invalid())?;
        half_made.secrets = half_made.secrets.and(&shared);
        half_made.done += 1;
        self.give(at, half_made, Payloads::default().with(Ke::new(group, public)), now, rng)
    }

    /// All keys are exchanged: the SA is there.
    pub(super) fn make(
        &mut self,
        at: usize,
        half_made: HalfMade,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        match half_made.sa {
            NewSa::Child { .. } => self.make_child(at, half_made, rng),
            NewSa::Ike { .. } => self.make_ike(at, half_made, now, rng),
        }
    }

    fn make_child(&mut self, at: usize, it: HalfMade, rng: &mut dyn Rng) -> Result<(), &'static str> {
        let (sa, ours) = (&self.sas[at], it.side == Side::Us);
        let nonces = Nonces { initiator: &it.nonce_i, responder: &it.nonce_r };
        let NewSa::Child { old, spi_in, spi_out, suite, local_ts, remote_ts } = it.sa else { return Ok(()) };
        let keys = keys::child(sa.suite.prf, &sa.keys.d, suite, &it.secrets, nonces, it.side);
        let tunnel = Tunnel::new(spi_out, suite, &keys, rng).ok_or("keys that do not fit the suite")?;
        let child = Child {
            spi_in,
            spi_out,
            suite,
            keys,
            local_ts,
            remote_ts,
            tunnel,
            phase: if it.loses { ChildPhase::Closing } else { ChildPhase::Live },
            waits_for_peer: !ours,
            unconfirmed: (!ours).then_some(sa.spi),
        };
        self.add_child(child, Some(old));
        let goes = if it.loses { spi_in } else { old };
        if let Some(child) = self.child_mut(goes) {
            child.phase = if ours { ChildPhase::Closing } else { ChildPhase::Replaced };
            if ours {
                self.sas[at].wish(Wish::DeleteChild(goes));
            }
        }
        Ok(())
    }

    fn make_ike(
        &mut self,
        at: usize,
        it: HalfMade,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        let (old, ours) = (&self.sas[at], it.side == Side::Us);
        let NewSa::Ike { spi, peer_spi, suite, crossed } = it.sa else { return Ok(()) };
        let nonces = Nonces { initiator: &it.nonce_i, responder: &it.nonce_r };
        let (spi_i, spi_r) = if ours { (spi, peer_spi) } else { (peer_spi, spi) };
        let keys = keys::rekeyed((old.suite.prf, &old.keys.d), suite, &it.secrets, nonces, spi_i, spi_r);
        let mut new = IkeSa::new((spi, peer_spi), ours, suite, keys, MessageId(0), rng)
            .ok_or("keys that do not fit the suite")?;
        new.len_max = old.len_max;
        let rekeying = matches!(&old.outstanding, Some(Outstanding { asked: Asked::RekeyIke(_), .. }));
        if it.loses {
            // Ours goes again; the gateway, whose SA stays, deletes the old one.
            new.replaced(now);
            new.wish(Wish::DeleteIke);
        } else if ours {
            // The gateway deletes its own.
            self.sas.iter_mut().filter(|sa| Some(sa.spi) == crossed).for_each(|sa| sa.replaced(now));
            new.wishes = self.replace(at, spi, now);
            //= IK-73
            self.sas[at].wish(Wish::DeleteIke);
        } else if it.done > 0 || !rekeying {
            new.wishes = self.replace(at, spi, now);
        }
        self.sas.push(new);
        Ok(())
    }
}
