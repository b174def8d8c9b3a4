//! IKE_AUTH, as initiator (RFC 7296, 1.2, 2.15): proofs both ways, and the first child.
//!
//! The request leaves once the half-made IKE SA is committed, with its keys and these very octets: a new owner repeats them,
//! and the peer has one IKE SA whoever gets its answer.

use crypto::certificate::CertificationPath;

use crate::admission::secrets_for;
use crate::datagram::Datagram;
use crate::limits::PROPOSALS_MAX;
use crate::policy::{AdditionalKe, Connection, Identity};
use crate::record::{
    Authentication, Change, IkeKeys, IkeRecord, IkeSuite, NewChild, Outstanding, Path, PeerSupports, Phase,
    Purpose, Sealed, Side, Step, Why,
};
use crate::types::{MessageId, Revision, Spi};
use crate::wire::{
    CertEncoding, CertReq, Delete, ExchangeType, Id, Message, Notify, NotifyType, Payload, Payloads,
    Proposal, Sa, Ts,
};

use crate::ike::authentication::Covered;
use crate::ike::create_child::{AskedChild, child_of_answer};
use crate::ike::exchange::{Ask, Conclusion};
use crate::ike::follow_up::keyed_child;
use crate::ike::keys::{IntAuth, Nonces};
use crate::ike::responder::auth::supports;
use crate::ike::responder::half_open::Announced;
use crate::ike::{
    Context, Decision, Endpoint, Event, Verdict, authentication, fragments, message_id_sync, negotiate, ppk,
    sa,
};

/// What IKE_SA_INIT has come to.
pub(in crate::ike) struct Agreed {
    pub spi: Spi,
    pub peer_spi: Spi,
    pub suite: IkeSuite,
    pub keys: IkeKeys,
    pub path: Path,
    /// Its two messages, which AUTH covers.
    pub request: Vec<u8>,
    pub answer: Vec<u8>,
    pub nonce_i: Vec<u8>,
    pub nonce_r: Vec<u8>,
    pub announced: Announced,
    /// The message ID of the next request.
    pub next: MessageId,
    /// What AUTH covers of additional key exchanges.
    pub int_auth: IntAuth,
}

impl Agreed {
    /// IKE_SA_INIT has the message ID 0.
    pub const FIRST: MessageId = MessageId(1);
}

impl Endpoint {
    //= IK-42
    //= CL-47
    pub(in crate::ike) fn ask_auth(
        &mut self,
        connection: &Connection,
        agreed: Agreed,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, &'static str> {
        let (_, callee) = connection.callee()?;
        let (header, answered) = (agreed.header(ExchangeType::IKE_AUTH), agreed.answered());
        let Agreed { spi, peer_spi, suite, keys, path, request, answer, nonce_i, nonce_r, announced, .. } =
            agreed;
        let (message_id, int_auth) = (agreed.next, agreed.int_auth);
        let next_request = message_id.next().ok_or("no message ID is left")?;
        // Until it has said who it is, it is whoever is there.
        let peer_id = callee.clone().unwrap_or_else(|| Identity::parse(&path.peer.ip().to_string()));
        let made = sa::keys(&keys, suite.protection, Side::Us, self.guard.epoch, ctx);
        let (mut seal, open) = made.ok_or("keys that do not fit the suite")?;
        let policy = connection.children.first().ok_or("it has no child")?;
        let spi_in = self.fresh_child_spi(ctx).ok_or("no SPI is free")?;

        let id_i = Id::new(&connection.local_id);
        let known = ppk::own(connection, (suite.prf, &keys), announced.ppk, ctx)?;
        let proof = |sk_p| {
            let (prf, message, nonce, int_auth) = (suite.prf, &request, &nonce_r, &int_auth);
            let covered = Covered { prf, message, nonce, sk_p, int_auth };
            authentication::proof(covered, connection, (&id_i, &peer_id), &announced.hashes, ctx)
        };
        let (certificates, auth) = proof(known.as_ref().map_or(&keys.pi, |(_, mixed)| &mixed.pi))?;
        //= PP-3
        let mut of_ppk: Vec<Notify> = known.iter().map(|(id, _)| Notify::ppk_identity(id)).collect();
        if known.is_some() && !connection.ppk.required {
            of_ppk.push(Notify::new(NotifyType::NO_PPK_AUTH, proof(&keys.pi)?.1.data));
        }
        let mut payloads = Payloads::default().with(Payload::IdI(id_i));
        certificates.iter().for_each(|certificate| payloads.push(certificate.clone()));
        //= IK-45
        let authorities = negotiate::authorities(ctx.gateway, path.peer.ip());
        if !authorities.is_empty() {
            payloads.push(CertReq { encoding: CertEncoding::X509_SIGNATURE, authorities });
        }
        if let Some(callee) = &callee {
            payloads.push(Payload::IdR(Id::new(callee)));
        }
        let offered = policy.esp.iter().take(PROPOSALS_MAX);
        let proposals = (1..).zip(offered).map(|(number, esp)| Proposal::esp(number, spi_in, esp, false));
        let mut payloads = payloads
            .with(auth)
            .with(Sa::new(proposals.collect()))
            .with(Payload::TsI(Ts::new(policy.local_ts.clone())))
            .with(Payload::TsR(Ts::new(policy.remote_ts.clone())));
        of_ppk.into_iter().chain(message_id_sync::offer()).for_each(|notify| payloads.push(notify));
        if callee.as_ref().is_some_and(|peer| self.starts.is_initial_contact(&connection.name, peer, ctx)) {
            payloads.push(Notify::bare(NotifyType::INITIAL_CONTACT));
        }
        let message = Message { header, payloads, encrypted: None };
        let octets = fragments::seal(&message, path.local, announced.fragmentation, None, &mut seal);
        let octets = octets.ok_or("the request could not be sealed")?;

        let (name, additional) = (policy.name.clone(), AdditionalKe::NONE);
        let child = NewChild { name, spi_in, nonce: nonce_i, private: None, additional };
        let ours = Authentication { answer, nonce_r, int_auth: int_auth.0, child };
        let purpose = Purpose::Authenticate(Box::new(ours));
        let datagrams = Datagram::each(path.local, path.peer, &octets);
        let record = IkeRecord {
            spi,
            peer_spi,
            initiator: Side::Us,
            connection: connection.name.clone(),
            local_id: connection.local_id.clone(),
            peer_id,
            path,
            suite,
            keys,
            established_at: ctx.utc,
            revision: Revision::default(),
            phase: Phase::Connecting,
            next_request,
            outstanding: Some(Outstanding { message_id, octets, purpose }),
            expected: MessageId(0),
            last_reply: None,
            synchronised: None,
            children: Vec::new(),
            inner_addresses: Vec::new(),
            peer_supports: PeerSupports { fragmentation: announced.fragmentation, ..PeerSupports::default() },
            mobility: None,
            session: None,
            follow_up: None,
            certified: None,
            secrets: Vec::new(),
        };
        self.starts.await_commit(&connection.name, spi, (seal, open));
        let steps = vec![Step::Establish(Box::new(record))];
        let change = Change { guard: self.guard, spi, revision: Revision::default(), at: ctx.utc, steps };
        let replies = Sealed::new(datagrams);
        Ok(Verdict::Commit(Decision { change, replies, events: vec![answered] }))
    }

    /// The answer: the peer proves who it is, or says no.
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
        let Some(connection) = ctx.gateway.connection(name) else { return over(Why::Unconfigured) };
        let error = payloads.error().map(|notify| notify.kind);
        if payloads.auth().is_none() {
            let failure = ("the peer refuses IKE_AUTH", error);
            return Conclusion {
                steps: vec![Step::Remove { why: Why::Refused }],
                events: vec![self.start_failed(name, failure, ctx)],
                refused: true,
                ..Conclusion::default()
            };
        }
        let Proven { told, certified, mixed } = match proven(record, ours, connection, payloads, ctx) {
            Ok(proven) => proven,
            Err(reason) => {
                let events = vec![self.start_failed(name, (reason, None), ctx)];
                return Conclusion { events, ..over(Why::NotAuthentic) };
            }
        };
        let mut steps = Vec::new();
        let mut record = record.clone();
        if connection.remote_id.identity().is_none() {
            record.peer_id = told.clone();
            steps.push(Step::Identified(told));
        }
        let ppk_id = connection.ppk.named().filter(|_| mixed.is_some());
        let secrets = secrets_for(ctx.gateway, connection, &record, ppk_id);
        if let Some(keys) = mixed {
            record.keys = keys;
        }
        if !secrets.is_empty() {
            steps.push(Step::Mixed(Box::new(record.keys.clone()), secrets));
        }
        let record = &record;
        steps.push(Step::Authenticated(supports(payloads, record.peer_supports.fragmentation)));
        steps.extend(certified.map(|path| Step::Certified(Box::new(path))));
        let mut events = vec![Event::Up {
            ike: record.into(),
            address: record.path.peer,
            suite: record.suite,
            inner: Vec::new(),
            initiator: Side::Us,
        }];
        if error.is_some() {
            events.push(self.start_failed(name, ("the peer refuses the child", error), ctx));
            return Conclusion { steps, events, ..Conclusion::default() };
        }
        let policy = connection.children.iter().find(|policy| policy.name == ours.child.name);
        let nonces = Nonces { initiator: &ours.child.nonce, responder: &ours.nonce_r };
        let made = policy.and_then(|policy| {
            let asked = AskedChild::new(&ours.child, policy);
            keyed_child(record, &child_of_answer(record, &asked, nonces, payloads, ctx)?)
        });
        match made {
            Some(child) => {
                let (ike, suite) = (record.into(), child.suite);
                events.push(Event::ChildUp { ike, child: (&child).into(), suite });
                steps.push(Step::AddChild(Box::new(child)));
                Conclusion { steps, events, ..Conclusion::default() }
            }
            // The peer may believe in a child that we cannot agree to: only the end of the IKE SA is sure to end it.
            //= IK-39
            None => {
                events.push(self.start_failed(name, ("the peer answers with another child", None), ctx));
                steps.push(Step::SetPhase(Phase::Closing { why: Why::Misbehaved }));
                Conclusion { steps, events, refused: true, ..Conclusion::default() }
            }
        }
    }
}

/// A peer that is whom we have called.
struct Proven {
    /// As it calls itself.
    told: Identity,
    /// By a certificate: which.
    certified: Option<CertificationPath>,
    /// The keys with a post-quantum pre-shared key in them, where it has that.
    mixed: Option<IkeKeys>,
}

//= PP-2
fn proven(
    record: &IkeRecord,
    ours: &Authentication,
    connection: &Connection,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Result<Proven, &'static str> {
    let (id, auth) = (payloads.id_r(), payloads.auth().ok_or("no AUTH")?);
    let id = id.ok_or("no IDr")?;
    let told = id.identity().ok_or("an identity type that we do not know")?;
    if !connection.remote_id.matches(&told) {
        return Err("somebody else has answered");
    }
    let (prf, message, nonce) = (record.suite.prf, &ours.answer, &ours.child.nonce);
    let has_ppk = payloads.has_notify(NotifyType::PPK_IDENTITY);
    let mixed = ppk::own(connection, (prf, &record.keys), has_ppk, ctx)?.map(|(_, mixed)| mixed);
    let (sk_p, int_auth) = (&mixed.as_ref().unwrap_or(&record.keys).pr, &IntAuth(ours.int_auth.clone()));
    let covered = Covered { prf, message, nonce, sk_p, int_auth };
    let certified = authentication::verify(covered, connection, (id, &told), (payloads, auth), ctx)?;
    Ok(Proven { told, certified, mixed })
}

/// Tells the peer that there will be no IKE SA.
//= IK-53
fn over(why: Why) -> Conclusion {
    let failed = Notify::bare(NotifyType::AUTHENTICATION_FAILED);
    Conclusion {
        steps: vec![Step::SetPhase(Phase::Closing { why })],
        ask: Some(Ask {
            exchange: ExchangeType::INFORMATIONAL,
            payloads: Payloads::default().with(failed).with(Delete::Ike),
            purpose: Purpose::DeleteIke,
        }),
        refused: true,
        ..Conclusion::default()
    }
}
