//! IKE_AUTH as initiator: mutual authentication, the inner address request and the first Child SA (RFC 7296, 1.2, 2.15,
//! 2.19).

use std::net::IpAddr;

use crypto::rng::Rng;

use crate::ike::keys::{self, IntAuth, Nonces};
use crate::policy::Selector;
use crate::record::{SharedSecrets, Side};
use crate::types::{ChildSpi, Millis};
use crate::wire::{
    Config, ConfigAttribute, ConfigType, ExchangeType, HashId, Id, Notify, NotifyType, Payload, Payloads,
    Proposal, Sa, Ts,
};

use super::eap::{EapCredentials, EapState};
use super::mobike::Mobility;
use super::sa::{IkeSa, QueuedRequest, RequestState};
use super::{Child, ChildPhase, Client, EndReason, Event, Tunnel, dialect, offer};

/// The encoded IKE_SA_INIT messages and their nonces, which AUTH covers.
pub(super) struct InitTranscript {
    pub request: Vec<u8>,
    pub response: Vec<u8>,
    pub nonce_i: Vec<u8>,
    pub nonce_r: Vec<u8>,
    /// The hashes that the gateway accepts in digital signatures.
    pub hashes: Vec<HashId>,
    /// The IntAuth value of the IKE_INTERMEDIATE exchanges, which AUTH covers.
    pub int_auth: IntAuth,
    /// Whether the gateway supports post-quantum pre-shared keys.
    pub ppk: bool,
}

/// The state needed to process the IKE_AUTH response.
pub(super) struct PendingAuth {
    pub first: InitTranscript,
    spi_in: ChildSpi,
    offer: Sa,
    local_ts: Vec<Selector>,
}

impl Client {
    //= IK-42
    //= IK-43
    //= IK-62
    pub(super) fn send_auth(&mut self, mut sa: IkeSa, first: InitTranscript, now: Millis, rng: &mut dyn Rng) {
        let id_i = Id::new(&self.config.local_id);
        let Some(auth) = self.auth_payloads(&sa, &first, &id_i) else {
            return self.finish(EndReason::BadResponse("the gateway accepts no signature scheme of our key"));
        };
        let spi_in = self.fresh_child_spi(rng);
        let offer = self.esp_offer(spi_in, false);
        let local_ts = self.own_selectors();

        let mut payloads = Payloads::default().with(Payload::IdI(id_i));
        //= IK-54
        if self.config.initial_contact {
            payloads.push(Notify::bare(NotifyType::INITIAL_CONTACT));
        }
        if let Some(id) = &self.config.gateway_id {
            payloads.push(Payload::IdR(Id::new(id)));
        }
        auth.iter().for_each(|payload| payloads.push(payload.clone()));
        let eap_only = self.user.as_ref().is_some_and(EapCredentials::is_eap_only);
        if eap_only {
            payloads.push(Notify::bare(NotifyType::EAP_ONLY_AUTHENTICATION));
        }
        if let Some(config) = self.address_request() {
            payloads.push(config);
        }
        payloads.push(Notify::bare(NotifyType::ESP_TFC_PADDING_NOT_SUPPORTED));
        payloads.push(offer.clone());
        payloads.push(Payload::TsI(Ts::new(local_ts.clone())));
        payloads.push(Payload::TsR(Ts::new(self.config.remote_ts.clone())));
        if self.mobility != Mobility::Disabled {
            payloads.push(Notify::bare(NotifyType::MOBIKE_SUPPORTED));
        }
        let payloads = dialect::arrange(&self.config.dialect.auth, payloads);
        let requested =
            RequestState::Authentication(Box::new(PendingAuth { first, spi_in, offer, local_ts }));
        match sa.request(ExchangeType::IKE_AUTH, payloads, requested, (&self.config.retransmit, now)) {
            Some(octets) => {
                self.send(&octets);
                self.sas.push(sa);
            }
            None => self.finish(EndReason::BadResponse("the request could not be sealed")),
        }
    }

    /// Processes the IKE_AUTH response on the IKE SA at index `at`.
    //= IK-42
    //= IK-51
    //= IK-53
    pub(super) fn handle_auth_response(
        &mut self,
        at: usize,
        requested: PendingAuth,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        let sa = &self.sas[at];
        let eap_only =
            self.user.as_ref().is_some_and(EapCredentials::is_eap_only) && payloads.auth().is_none();
        if let Some(id_r) = payloads.id_r().filter(|_| eap_only && payloads.eap().is_some()) {
            return self.handle_eap(at, EapState::new(requested, id_r.clone()), payloads, now, rng);
        }
        if payloads.id_r().is_none() || payloads.auth().is_none() {
            let refused = payloads.error().map(|notify| EndReason::Refused(notify.kind));
            return self.finish(refused.unwrap_or(EndReason::BadResponse("IDr or AUTH is missing")));
        }
        let Some(keys) = self.verify_gateway(sa, &requested.first, payloads, now) else {
            self.sas[at].queue.push_front(QueuedRequest::Reject);
            return;
        };
        self.sas[at].keys = keys;
        match payloads.id_r().filter(|_| self.user.is_some()) {
            Some(id_r) => self.handle_eap(at, EapState::new(requested, id_r.clone()), payloads, now, rng),
            None => self.complete_auth(at, &requested, payloads, now, rng),
        }
    }

    /// Completes IKE_AUTH once both sides are authenticated: applies the leased addresses and installs the first Child
    /// SA.
    pub(super) fn complete_auth(
        &mut self,
        at: usize,
        requested: &PendingAuth,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        let sa = &self.sas[at];
        (self.up, self.last_received) = (true, now);
        if self.mobility == Mobility::Announced && payloads.has_notify(NotifyType::MOBIKE_SUPPORTED) {
            self.mobility = Mobility::Agreed;
        }
        let (spi, gateway_spi) = (sa.spi, sa.peer_spi);
        let (addresses, dns) = leased(payloads);
        self.addresses.clone_from(&addresses);
        self.out.events.push(Event::Up { spi, gateway_spi, addresses, dns });
        //= IK-52
        if let Some(error) = payloads.error() {
            self.out.events.push(Event::Refused { request: "child", notify: error.kind });
            return;
        }
        match self.first_child(at, requested, payloads, rng) {
            Ok(child) => self.add_child(child, None),
            Err(what) => {
                //= IK-39
                self.sas[at].enqueue(QueuedRequest::DeleteIke);
                self.out.events.push(Event::Refused { request: what, notify: NotifyType::INVALID_SYNTAX });
            }
        }
    }

    fn first_child(
        &self,
        at: usize,
        requested: &PendingAuth,
        payloads: &Payloads,
        rng: &mut dyn Rng,
    ) -> Result<Child, &'static str> {
        let sa = &self.sas[at];
        let response = payloads.sa().ok_or("no SA payload for the Child SA")?;
        if !response.matches_offer(&requested.offer) {
            return Err("the gateway selected an ESP proposal that was not offered");
        }
        let (suite, spi_out) = offer::esp_suite(response).ok_or("unsupported ESP proposal")?;
        let (local_ts, remote_ts) = narrowed(payloads, &requested.local_ts, &self.config.remote_ts)?;
        let nonces = Nonces { initiator: &requested.first.nonce_i, responder: &requested.first.nonce_r };
        let keys = keys::child(sa.suite.prf, &sa.keys.d, suite, &SharedSecrets::default(), nonces, Side::Us);
        let tunnel = Tunnel::new(spi_out, suite, &keys, rng).ok_or("keys do not match the suite")?;
        Ok(Child {
            spi_in: requested.spi_in,
            spi_out,
            suite,
            keys,
            local_ts,
            remote_ts,
            tunnel,
            phase: ChildPhase::Live,
            waits_for_peer: false,
            unconfirmed: None,
        })
    }

    /// Builds the offer for a Child SA. Groups are included only with `with_group`.
    pub(super) fn esp_offer(&self, spi_in: ChildSpi, with_group: bool) -> Sa {
        self.config.dialect.esp_offer(spi_in, with_group).unwrap_or_else(|| {
            let proposals = (1..).zip(&self.config.esp);
            Sa::new(proposals.map(|(number, it)| Proposal::esp(number, spi_in, it, with_group)).collect())
        })
    }

    pub(super) fn own_selectors(&self) -> Vec<Selector> {
        if !self.config.local_ts.is_empty() {
            return self.config.local_ts.clone();
        }
        let any = [("0.0.0.0", "255.255.255.255"), ("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff")];
        let requested = [self.config.ask_ip4, self.config.ask_ip6];
        let everything =
            any.iter().zip(requested).filter(|(_, requested)| *requested).filter_map(|((start, end), _)| {
                Some(Selector::addresses(start.parse().ok()?, end.parse().ok()?))
            });
        let everything: Vec<Selector> = everything.collect();
        if everything.is_empty() { vec![Selector::host(self.local.ip())] } else { everything }
    }

    fn address_request(&self) -> Option<Config> {
        let mut attributes = Vec::new();
        if self.config.ask_ip4 {
            attributes.extend([
                ConfigAttribute::Ip4Address(self.config.dialect.wanted_address),
                ConfigAttribute::Ip4Dns(None),
            ]);
        }
        if self.config.ask_ip6 {
            attributes.extend([ConfigAttribute::Ip6Address(None), ConfigAttribute::Ip6Dns(None)]);
        }
        (!attributes.is_empty()).then(|| Config::new(ConfigType::CFG_REQUEST, attributes))
    }
}

/// Returns the local and remote selectors of a response, which must lie within the requested ones.
pub(super) fn narrowed(
    payloads: &Payloads,
    local: &[Selector],
    remote: &[Selector],
) -> Result<(Vec<Selector>, Vec<Selector>), &'static str> {
    let (ts_i, ts_r) = payloads.ts_i().zip(payloads.ts_r()).ok_or("TSi or TSr is missing")?;
    let within = |granted: &Ts, requested: &[Selector]| {
        !granted.selectors.is_empty()
            && granted.selectors.iter().all(|selector| requested.iter().any(|wide| wide.covers(selector)))
    };
    if !within(ts_i, local) || !within(ts_r, remote) {
        return Err("the gateway widened the traffic selectors");
    }
    Ok((ts_i.selectors.clone(), ts_r.selectors.clone()))
}

/// Returns the addresses and DNS servers in a CFG_REPLY.
fn leased(payloads: &Payloads) -> (Vec<IpAddr>, Vec<IpAddr>) {
    let (mut addresses, mut dns) = (Vec::new(), Vec::new());
    let reply = payloads.config().filter(|config| config.kind == ConfigType::CFG_REPLY);
    for attribute in reply.iter().flat_map(|config| &config.attributes) {
        match attribute {
            ConfigAttribute::Ip4Address(Some(ip)) => addresses.push((*ip).into()),
            ConfigAttribute::Ip6Address(Some((ip, _))) => addresses.push((*ip).into()),
            ConfigAttribute::Ip4Dns(Some(ip)) => dns.push((*ip).into()),
            ConfigAttribute::Ip6Dns(Some(ip)) => dns.push((*ip).into()),
            _ => {}
        }
    }
    (addresses, dns)
}
