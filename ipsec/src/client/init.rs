//! IKE_SA_INIT as initiator (RFC 7296, 1.2 and 2.6), with retries for a cookie or another group, in any order.

use crypto::kex::PrivateKey;
use crypto::rng::Rng;

use crate::datagram::Datagram;
use crate::ike::keys::{self, IntAuth, Nonces};
use crate::ike::nat;
use crate::policy::IkeProposal;
use crate::spec::{COOKIE_LEN_MAX, COOKIE_LEN_MIN};
use crate::types::{MessageId, Millis, Spi};
use crate::wire::{Auth, Header, Ke, Message, Nonce, Notify, NotifyType, Payloads, Proposal, Sa};

use super::auth::InitTranscript;
use super::mobike::Mobility;
use super::sa::{IkeSa, Retransmission};
use super::{Client, EndReason, Ignored, dialect, offer};

/// The maximum number of retries with a cookie or another group.
const ROUNDS_MAX: u32 = 6;

pub(super) struct Init {
    spi: Spi,
    nonce: Nonce,
    private: PrivateKey,
    cookie: Option<Notify>,
    rounds: u32,
    request: Vec<u8>,
    pub repeat: Retransmission,
}

impl Client {
    pub(super) fn start(&mut self, now: Millis, rng: &mut dyn Rng) {
        let Some(first) = self.config.ike.first() else {
            return self.finish(EndReason::BadResponse("no IKE proposal is configured"));
        };
        let private = PrivateKey::generate(first.group, rng);
        let spi = loop {
            let spi = Spi(rng.u64());
            if !spi.is_zero() {
                break spi;
            }
        };
        let nonce = Nonce::random(rng);
        self.send_init(spi, nonce, private, None, 0, now);
    }

    /// Sends the request, initially or with the cookie or group that the gateway requested. Everything else stays
    /// unchanged, including all proposals, to prevent a downgrade attack.
    //= IK-21
    //= IK-23
    fn send_init(
        &mut self,
        spi: Spi,
        nonce: Nonce,
        private: PrivateKey,
        cookie: Option<Notify>,
        rounds: u32,
        now: Millis,
    ) {
        if rounds > ROUNDS_MAX {
            return self.finish(EndReason::TooManyRounds);
        }
        let header = Header::ike_sa_init(spi);
        let mut payloads: Payloads = cookie.iter().cloned().map(Into::into).collect();
        payloads.push(self.ike_offer(None));
        payloads.push(Ke::new(private.group(), private.public()));
        payloads.push(nonce.clone());
        let detection = nat::notifies(spi, Spi(0), self.nat_detection_address(), self.gateway);
        detection.into_iter().for_each(|it| payloads.push(it));
        //= IK-29
        payloads.push(Notify::bare(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED));
        payloads.push(Notify::signature_hashes(&Auth::HASHES));
        //= KE-1
        if self.config.ike.iter().any(|suite| !suite.additional.is_none()) {
            payloads.push(Notify::bare(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED));
        }
        //= PP-1
        if self.config.ppk.is_some() {
            payloads.push(Notify::bare(NotifyType::USE_PPK));
        }
        if self.config.follows_redirects {
            payloads.push(Notify::redirect_support(self.redirects.last().map(|(_, from)| *from)));
        }
        let payloads = dialect::arrange(&self.config.dialect.init, payloads);
        let request = Message { header, payloads, encrypted: None }.emit();
        let repeat = Retransmission::new(request.clone(), &self.config.retransmit, now);
        self.send(&request);
        self.init = Some(Box::new(Init { spi, nonce, private, cookie, rounds, request, repeat }));
    }

    pub(super) fn ike_offer(&self, spi: Option<Spi>) -> Sa {
        let octets = spi.map(|spi| spi.0.to_be_bytes().to_vec()).unwrap_or_default();
        self.config.dialect.ike_offer(&octets).unwrap_or_else(|| {
            let proposals = (1..).zip(&self.config.ike);
            Sa::new(proposals.map(|(number, suite)| Proposal::ike(number, spi, suite)).collect())
        })
    }

    pub(super) fn handle_init_response(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), Ignored> {
        let ours = self.init.as_ref().is_some_and(|init| init.spi == header.spi_i);
        if !ours || !header.response || header.initiator || header.message_id != MessageId(0) {
            return Err(Ignored::Unsolicited);
        }
        let message = Message::parse(&datagram.octets).map_err(|_| Ignored::Malformed)?;
        let payloads = &message.payloads;
        if let Some(to) = self.init.as_ref().and_then(|init| self.redirect_target(payloads, &init.nonce.0)) {
            self.follow_redirect(to, now, rng);
            return Ok(());
        }
        let cookie = payloads.notify(NotifyType::COOKIE);
        if payloads.sa().is_none() {
            if let Some(cookie) = cookie {
                if !(COOKIE_LEN_MIN..=COOKIE_LEN_MAX).contains(&cookie.data.len()) {
                    return Err(Ignored::Malformed);
                }
                let Some(init) = self.init.take() else { return Err(Ignored::Unsolicited) };
                let Init { spi, nonce, private, rounds, .. } = *init;
                self.send_init(spi, nonce, private, Some(cookie.clone()), rounds + 1, now);
                return Ok(());
            }
            let Some(error) = payloads.error() else { return Err(Ignored::Malformed) };
            if error.kind == NotifyType::INVALID_KE_PAYLOAD {
                return self.retry_with_group(error, now, rng);
            }
            self.finish(EndReason::Refused(error.kind));
            return Ok(());
        }
        match self.complete_init(header, datagram, payloads, now, rng) {
            Ok(()) => {}
            Err(what) => self.finish(EndReason::BadResponse(what)),
        }
        Ok(())
    }

    /// Retries with the group that the gateway requested. A group that was not offered is ignored as a possible
    /// downgrade attack.
    //= IK-23
    fn retry_with_group(&mut self, error: &Notify, now: Millis, rng: &mut dyn Rng) -> Result<(), Ignored> {
        let group = error.group().and_then(|id| id.group());
        let Some(init) = self.init.as_ref() else { return Err(Ignored::Unsolicited) };
        let offered = |suite: &IkeProposal| Some(suite.group) == group;
        let Some(suite) = self.config.ike.iter().find(|suite| offered(suite)) else {
            return Err(Ignored::Malformed);
        };
        if suite.group == init.private.group() {
            return Err(Ignored::Malformed);
        }
        let private = PrivateKey::generate(suite.group, rng);
        let Some(init) = self.init.take() else { return Err(Ignored::Unsolicited) };
        let Init { spi, nonce, cookie, rounds, .. } = *init;
        self.send_init(spi, nonce, private, cookie, rounds + 1, now);
        Ok(())
    }

    /// Processes a successful response: derives the keys, switches to the NAT traversal port if needed, and sends the
    /// next request.
    //= IK-28
    //= IK-39
    fn complete_init(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        let init = self.init.take().ok_or("no request is outstanding")?;
        let response = payloads.sa().ok_or("no SA payload")?;
        let (Some(ke), Some(nonce)) = (payloads.ke(), payloads.nonce()) else {
            return Err("KE or Nr is missing");
        };
        if header.spi_r.is_zero() {
            return Err("the gateway's SPI is zero");
        }
        if !response.matches_offer(&self.ike_offer(None)) {
            return Err("the gateway selected a proposal that was not offered");
        }
        let suite = offer::ike_suite(response).ok_or("the gateway selected an unsupported proposal")?;
        let supports_intermediate = payloads.has_notify(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED);
        if !suite.additional.is_none() && !supports_intermediate {
            return Err("the gateway selected additional key exchanges without IKE_INTERMEDIATE support");
        }
        if ke.group.group() != Some(suite.group) || init.private.group() != suite.group {
            return Err("the KE group differs from the proposal's");
        }
        if !nonce.fits(suite.prf) {
            return Err("nonce too short for the PRF");
        }
        let shared = init.private.agree(&ke.data).map_err(|_| "bad public value")?;
        let nonces = Nonces { initiator: &init.nonce.0, responder: &nonce.0 };
        let keys = keys::initial(suite, &shared, nonces, init.spi, header.spi_r);
        let (gateway_behind_nat, we_behind_nat) =
            nat::detect(header, payloads, datagram.local, datagram.peer);
        self.nat_t = gateway_behind_nat || we_behind_nat || self.config.encapsulate;
        //= IK-101
        if self.nat_t || self.mobility != Mobility::Disabled {
            (self.local, self.gateway) = (self.config.local_nat_t, self.config.gateway_nat_t);
        }
        let hashes = payloads.notify(NotifyType::SIGNATURE_HASH_ALGORITHMS);
        let first = InitTranscript {
            request: init.request,
            response: datagram.octets.clone(),
            nonce_i: init.nonce.0,
            nonce_r: nonce.0.clone(),
            hashes: hashes.map(|notify| notify.hashes().collect()).unwrap_or_default(),
            int_auth: IntAuth::default(),
            ppk: payloads.has_notify(NotifyType::USE_PPK),
        };
        let mut sa = IkeSa::new((init.spi, header.spi_r), true, suite, keys, MessageId(1), rng)
            .ok_or("keys do not match the suite")?;
        //= IK-106
        sa.len_max = payloads.has_notify(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED).then_some(self.len_max);
        self.send_intermediate_or_auth(sa, first, now, rng);
        Ok(())
    }
}

/// Omits secrets.
impl std::fmt::Debug for Init {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Init({}, {:?}, round {})", self.spi, self.private.group(), self.rounds)
    }
}
