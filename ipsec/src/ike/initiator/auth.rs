//! IKE_AUTH, as initiator (RFC 7296, 1.2, 2.15): mutual authentication and the first Child SA.
//!
//! The request is sent once the `Connecting` IKE SA is committed with its keys and the sealed request. A new owner
//! retransmits the same octets, so the peer has one IKE SA whichever node receives the response.

use crypto::certificate::CertificationPath;

use crate::admission::secrets_for;
use crate::datagram::Datagram;
use crate::limits::PROPOSALS_MAX;
use crate::policy::{AdditionalKe, Child, Childless, Connection, Identity, Selector, Start};
use crate::record::{
    Authentication, Change, CloseReason, IkeKeys, IkeRecord, IkeSuite, NewChild, Outstanding, Path,
    PeerSupports, Phase, Purpose, Sealed, Side, Step,
};
use crate::types::{MessageId, Revision, Spi};
use crate::wire::{
    CertEncoding, CertReq, Delete, ExchangeType, Id, Message, Notify, NotifyType, Payload, Payloads,
    Proposal, Sa, Ts,
};

use super::child::ADDRESS_LEFT_OUT;
use super::gap::Origin;
use crate::ike::authentication::AuthInput;
use crate::ike::create_child::{RequestedChild, child_from_response, remote_ts_to_request};
use crate::ike::diagnosis::authentication::with_ppk;
use crate::ike::diagnosis::{Cause, Failure, Reason, format, peer_error};
use crate::ike::exchange::{Conclusion, OutgoingRequest};
use crate::ike::follow_up::keyed_child;
use crate::ike::keys::{IntAuth, Nonces};
use crate::ike::managed_users::check_active;
use crate::ike::port_selectors::announce_fragments;
use crate::ike::responder::establish::peer_capabilities;
use crate::ike::responder::half_open::Announced;
use crate::ike::{
    Action, Context, Decision, Endpoint, Event, authentication, fragments, message_id_sync, negotiate, ppk,
    reauth, sa,
};

/// The result of IKE_SA_INIT and of any IKE_INTERMEDIATE exchanges.
pub(in crate::ike) struct Negotiated {
    pub spi: Spi,
    pub peer_spi: Spi,
    pub suite: IkeSuite,
    pub keys: IkeKeys,
    pub path: Path,
    /// The two IKE_SA_INIT messages, which AUTH covers.
    pub request: Vec<u8>,
    pub response: Vec<u8>,
    pub nonce_i: Vec<u8>,
    pub nonce_r: Vec<u8>,
    pub announced: Announced,
    /// The message ID of the next request.
    pub next: MessageId,
    /// The contribution of additional key exchanges to AUTH.
    pub int_auth: IntAuth,
}

impl Negotiated {
    /// IKE_SA_INIT has the message ID 0.
    pub const FIRST: MessageId = MessageId(1);
}

impl Endpoint {
    //= IK-42
    //= CL-47
    pub(in crate::ike) fn send_auth(
        &mut self,
        connection: &Connection,
        negotiated: Negotiated,
        ctx: &mut Context<'_>,
    ) -> Result<Action, Reason> {
        let (_, responder_id) =
            connection.initiation_target().map_err(|why| Cause::Reconfigured.because(why))?;
        let (header, answered) = (negotiated.header(ExchangeType::IKE_AUTH), negotiated.completed_event());
        let Negotiated {
            spi,
            peer_spi,
            suite,
            keys,
            path,
            request,
            response,
            nonce_i,
            nonce_r,
            announced,
            ..
        } = negotiated;
        let (message_id, int_auth) = (negotiated.next, negotiated.int_auth);
        let next_request = message_id.next().ok_or(Cause::Internal.because("message IDs exhausted"))?;
        // Use the responder's address as its identity until it sends IDr.
        let peer_id = responder_id.clone().unwrap_or_else(|| path.peer.ip().into());
        let local_id = connection.own_identity(None, path.local.ip());
        let made = sa::keys(&keys, suite.protection, Side::Us, self.guard.epoch, ctx);
        let (mut seal, open) = made.ok_or(Cause::Internal.because("the keys do not fit the suite"))?;
        let (trapped, packet) = self.starts.trapped(connection, path, ctx).unzip();
        let (policy, mut remote_ts) = self.first_child(connection, trapped, path, ctx)?;
        let mut local_ts = policy.local_selectors(&[path.local.ip()]).into_owned();
        if let Some(packet) = packet {
            packet.prepend_to(&mut local_ts, &mut remote_ts, Origin::Packet);
        }
        let spi_in = self.fresh_child_spi(ctx).ok_or(Cause::Internal.because("no free SPI"))?;

        let id_i = Id::new(&local_id);
        let known = ppk::initiator_keys(connection, (suite.prf, &keys), announced.ppk, ctx)?;
        let build_auth = |sk_p| {
            let (prf, message, nonce, int_auth) = (suite.prf, &request, &nonce_r, &int_auth);
            let input = AuthInput { prf, message, nonce, sk_p, int_auth };
            authentication::local_auth(input, connection, (&id_i, &peer_id), &announced.hashes, ctx)
        };
        let (certificates, auth) = build_auth(known.as_ref().map_or(&keys.pi, |(_, mixed)| &mixed.pi))?;
        //= PP-3
        let mut ppk_notifies: Vec<Notify> = known.iter().map(|(id, _)| Notify::ppk_identity(id)).collect();
        if known.is_some() && !connection.ppk.required {
            ppk_notifies.push(Notify::new(NotifyType::NO_PPK_AUTH, build_auth(&keys.pi)?.1.data));
        }
        let mut payloads = Payloads::default().with(Payload::IdI(id_i));
        certificates.iter().for_each(|certificate| payloads.push(certificate.clone()));
        let redirect_target = self.starts.redirected_from(&connection.name).is_some();
        let configured = connection.remote_address.targets().pop().filter(|_| redirect_target);
        //= IK-45
        let ca_hashes = negotiate::trusted_ca_hashes(ctx.gateway, configured.unwrap_or(path.peer.ip()));
        if !ca_hashes.is_empty() {
            payloads.push(CertReq { encoding: CertEncoding::X509_SIGNATURE, ca_hashes });
        }
        if let Some(responder_id) = &responder_id {
            payloads.push(Payload::IdR(Id::new(responder_id)));
        }
        let offered = policy.esp.iter().take(PROPOSALS_MAX);
        let proposals = (1..).zip(offered).map(|(number, esp)| Proposal::esp(number, spi_in, esp, false));
        payloads.push(auth);
        if connection.childless != Childless::Force {
            payloads.push(Sa::new(proposals.collect()));
            payloads.push(Payload::TsI(Ts::new(local_ts)));
            payloads.push(Payload::TsR(Ts::new(remote_ts)));
        }
        announce_fragments(&mut payloads);
        ppk_notifies.into_iter().chain(message_id_sync::offer()).for_each(|notify| payloads.push(notify));
        if responder_id
            .as_ref()
            .is_some_and(|peer| self.starts.is_initial_contact(&connection.name, peer, ctx))
        {
            payloads.push(Notify::bare(NotifyType::INITIAL_CONTACT));
        }
        let message = Message { header, payloads, encrypted: None };
        let octets = fragments::seal(&message, path.local, announced.fragmentation, None, &mut seal);
        let octets = octets.ok_or(Cause::Internal.because("the request could not be sealed"))?;

        let (name, additional) = (policy.name.clone(), AdditionalKe::NONE);
        let child = NewChild { name, spi_in, nonce: nonce_i, private: None, additional };
        let ours = Authentication { init_response: response, nonce_r, int_auth: int_auth.0, child };
        let purpose = Purpose::Authenticate(Box::new(ours));
        let datagrams = Datagram::split(path.local, path.peer, &octets);
        let record = IkeRecord {
            spi,
            peer_spi,
            initiator: Side::Us,
            connection: connection.name.clone(),
            local_id,
            peer_id,
            path,
            suite,
            keys,
            established_at: ctx.utc,
            revision: Revision::default(),
            phase: Phase::Connecting,
            next_request,
            outstanding: Some(Box::new(Outstanding { message_id, octets, purpose })),
            expected: MessageId(0),
            last_reply: None,
            synchronised: None,
            children: Vec::new(),
            inner_addresses: Vec::new(),
            peer_supports: PeerSupports {
                fragmentation: announced.fragmentation,
                redirect_target,
                ..PeerSupports::default()
            },
            mobility: None,
            session: None,
            auth_lifetime: None,
            follow_up: None,
            certified: None,
            secrets: Vec::new(),
        };
        self.starts.await_commit(&connection.name, spi, (seal, open));
        let steps = vec![Step::Establish(Box::new(record))];
        let change = Change { guard: self.guard, spi, revision: Revision::default(), at: ctx.utc, steps };
        let replies = Sealed::new(datagrams);
        Ok(Action::Commit(Decision { change, replies, events: vec![answered], may_wait: false }))
    }

    /// Returns the child to request in IKE_AUTH, and its remote selectors. A child without any must not keep the others
    /// down; `maintain` reports it.
    fn first_child<'c>(
        &self,
        connection: &'c Connection,
        trapped: Option<&'c Child>,
        path: Path,
        ctx: &Context<'_>,
    ) -> Result<(&'c Child, Vec<Selector>), Reason> {
        let wanted: Vec<&Child> = self.starts.wanted(connection).collect();
        let turn = self.starts.connections.get(&connection.name).map_or(0, |start| start.child_turn);
        let in_turn = turn.checked_rem(wanted.len()).map(|at| wanted[at]);
        let preferred = trapped.or(in_turn).or(connection.children.first());
        let preferred = preferred.ok_or(Cause::Reconfigured.because("the connection has no child"))?;
        let automatic = connection.children.iter().filter(|child| connection.start_of(child) != Start::None);
        let candidates = [preferred].into_iter().chain(wanted).chain(automatic);
        candidates
            .map(|child| (child, remote_ts_to_request(ctx.gateway, connection, child, path).into_owned()))
            .find(|(_, remote_ts)| !remote_ts.is_empty())
            .ok_or(ADDRESS_LEFT_OUT)
    }

    /// Handles the IKE_AUTH response, which authenticates the responder or refuses the IKE SA.
    //= IK-42
    //= IK-52
    //= IK-53
    pub(in crate::ike) fn conclude_auth(
        &mut self,
        record: &IkeRecord,
        ours: &Authentication,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        let name = &record.connection;
        let Some(connection) = ctx.gateway.connection(name) else {
            return abort_auth(CloseReason::Unconfigured);
        };
        let error = payloads.error().map(|notify| notify.kind);
        // Some peers refuse the child without authenticating themselves.
        let is_child_refused = match error {
            Some(NotifyType::TS_UNACCEPTABLE | NotifyType::NO_PROPOSAL_CHOSEN) => true,
            other => other.is_some() && payloads.auth().is_some(),
        };
        if let Some(start) = self.starts.connections.get_mut(name).filter(|_| is_child_refused) {
            start.child_turn = start.child_turn.wrapping_add(1);
        }
        let refusal = |text, proposal| {
            let (reason, notify) = peer_error(text, error, proposal);
            (Failure::from(reason).of_child(is_child_refused.then_some(&ours.child.name)), notify)
        };
        if payloads.auth().is_none() {
            let failure = refusal("the peer refused IKE_AUTH", Cause::IkeProposal);
            return Conclusion {
                steps: vec![Step::Remove { why: CloseReason::Refused }],
                events: vec![self.start_failed(name, failure, ctx)],
                refused: true,
                ..Conclusion::default()
            };
        }
        let verified = verify_responder(record, ours, connection, payloads, ctx).and_then(|verified| {
            let peer = IkeRecord { certified: verified.certified.clone(), ..record.clone() };
            check_active(&peer, ctx).map(|()| verified)
        });
        let VerifiedResponder { identity: claimed_id, certified, mixed } = match verified {
            Ok(verified) => verified,
            Err(reason) => {
                let failure = Failure::from(reason).offered(format::claim(payloads, payloads.id_r(), None));
                let events = vec![self.start_failed(name, (failure, None), ctx)];
                return Conclusion { events, ..abort_auth(CloseReason::NotAuthentic) };
            }
        };
        if let Some((steps, event)) = self.follow_redirect(record, payloads, ctx) {
            let invalid = (Cause::PeerRefused.because("invalid REDIRECT, or too many redirects"), None);
            let events = vec![if steps.is_empty() { self.start_failed(name, invalid, ctx) } else { event }];
            let steps = vec![Step::SetPhase(Phase::Closing { why: CloseReason::Redirected })];
            return Conclusion { steps, events, ..Conclusion::default() };
        }
        let mut steps = Vec::new();
        let mut record = record.clone();
        if connection.peer_identity().is_none() {
            record.peer_id = claimed_id.clone();
            steps.push(Step::Identified(claimed_id));
        }
        let ppk_id = connection.ppk.initiator_id().filter(|_| mixed.is_some());
        let secrets = secrets_for(ctx.gateway, connection, &record, ppk_id);
        if let Some(keys) = mixed {
            record.keys = keys;
        }
        if !secrets.is_empty() {
            steps.push(Step::SetKeys(Box::new(record.keys.clone()), secrets));
        }
        let record = &record;
        steps.push(Step::Authenticated(peer_capabilities(payloads, record.peer_supports)));
        steps.extend(reauth::schedule(record, connection.reauth_ms, payloads, ctx));
        steps.extend(certified.map(|path| Step::Certified(Box::new(path))));
        let mut events = vec![Event::Up {
            ike: record.into(),
            address: record.path.peer,
            suite: record.suite,
            inner: Vec::new(),
            initiator: Side::Us,
        }];
        if error.is_some() {
            events.push(self.start_failed(
                name,
                refusal("the peer refused the child SA", Cause::EspProposal),
                ctx,
            ));
            return Conclusion { steps, events, ..Conclusion::default() };
        }
        // The wanted children are requested like any that are missing.
        if connection.childless == Childless::Force && payloads.sa().is_none() {
            return Conclusion { steps, events, ..Conclusion::default() };
        }
        let policy = connection.children.iter().find(|policy| policy.name == ours.child.name);
        let nonces = Nonces { initiator: &ours.child.nonce, responder: &ours.nonce_r };
        let made = policy.and_then(|policy| {
            let requested = RequestedChild::new(&ours.child, policy, record, ctx.gateway);
            keyed_child(record, &child_from_response(record, &requested, nonces, payloads, ctx)?)
        });
        match made {
            Some(child) => {
                let (ike, suite) = (record.into(), child.suite);
                events.push(Event::ChildUp { ike, child: (&child).into(), suite });
                steps.push(Step::AddChild(Box::new(child)));
                Conclusion { steps, events, ..Conclusion::default() }
            }
            // The peer may have created a Child SA that we cannot accept. Only closing the IKE SA removes it reliably.
            //= IK-39
            None => {
                events.push(self.start_failed(
                    name,
                    (Cause::Malformed.because("the peer's child SA does not match our offer"), None),
                    ctx,
                ));
                steps.push(Step::SetPhase(Phase::Closing { why: CloseReason::Misbehaved }));
                Conclusion { steps, events, refused: true, ..Conclusion::default() }
            }
        }
    }
}

/// An authenticated responder.
struct VerifiedResponder {
    /// The identity in IDr.
    identity: Identity,
    /// Set if it authenticated with a certificate.
    certified: Option<CertificationPath>,
    /// The keys with the post-quantum pre-shared key mixed in, if the responder uses it.
    mixed: Option<IkeKeys>,
}

//= PP-2
fn verify_responder(
    record: &IkeRecord,
    ours: &Authentication,
    connection: &Connection,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Result<VerifiedResponder, Reason> {
    let (id, auth) = (payloads.id_r(), payloads.auth().ok_or(Cause::Malformed.because("no AUTH"))?);
    let id = id.ok_or(Cause::Malformed.because("no IDr"))?;
    let claimed_id = id.identity().ok_or(authentication::UNSUPPORTED_ID)?;
    if !connection.admits(&claimed_id) {
        return Err(Cause::IdentityUnknown.because("the responder's identity does not match remote.id"));
    }
    let (prf, message, nonce) = (record.suite.prf, &ours.init_response, &ours.child.nonce);
    let has_ppk = payloads.has_notify(NotifyType::PPK_IDENTITY);
    let mixed = ppk::initiator_keys(connection, (prf, &record.keys), has_ppk, ctx)?.map(|(_, mixed)| mixed);
    let (sk_p, int_auth) = (&mixed.as_ref().unwrap_or(&record.keys).pr, &IntAuth(ours.int_auth.clone()));
    let input = AuthInput { prf, message, nonce, sk_p, int_auth };
    let identities = (id, &claimed_id, &record.local_id);
    let credential = authentication::verify(input, connection, identities, (payloads, auth), ctx);
    let certified = credential.map_err(|reason| with_ppk(reason, mixed.is_some()))?.certified;
    Ok(VerifiedResponder { identity: claimed_id, certified, mixed })
}

/// Closes the IKE SA, and sends the peer AUTHENTICATION_FAILED and a Delete.
//= IK-53
fn abort_auth(why: CloseReason) -> Conclusion {
    let failed = Notify::bare(NotifyType::AUTHENTICATION_FAILED);
    Conclusion {
        steps: vec![Step::SetPhase(Phase::Closing { why })],
        next_request: Some(OutgoingRequest {
            exchange: ExchangeType::INFORMATIONAL,
            payloads: Payloads::default().with(failed).with(Delete::Ike),
            purpose: Purpose::DeleteIke,
        }),
        refused: true,
        ..Conclusion::default()
    }
}
