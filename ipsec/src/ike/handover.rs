//! Transfer of half-open IKE SAs, which are not in the log, to the next owner of the segment.
//!
//! ```text
//!   planned move   export ────────────────────> import   all half-open SAs
//!   at any time    export_changed ─> standby ─> import   new and changed half-open SAs, best effort
//! ```
//!
//! The next owner seals under its own epoch, so its IVs differ from ours even under the same keys. The data is never
//! written to the log (I11). It contains keys, so it stays in memory and travels only over the links between nodes.

use crypto::Secret;
use crypto::hash::sha256;
use crypto::tls::Server;
use prost::Message;

use crate::policy::Identity;
use crate::proto::handover as pb;
use crate::radius::Granted;
use crate::record::codec::{ike_keys, need, read_ike_keys, secret};
use crate::record::{DecodeError, IkeSuite, Path, RadiusGroups, Side};
use crate::types::{MessageId, Millis, Spi};
use crate::wire;

use super::eap::radius::{Authorization, RadiusState};
use super::eap::tls::TlsSession;
use super::eap::{Eap, Stage, User};
use super::keys::IntAuth;
use super::responder::half_open::{Announced, HalfOpen, Progress, lifetime_ms};
use super::{Context, Endpoint, sa};

// The values of `pb::Eap::stage`.
const STAGE_IDENTITY: u32 = 1;
const STAGE_CHALLENGE_RESPONSE: u32 = 2;
const STAGE_RESULT_ACK: u32 = 3;
const STAGE_AUTH: u32 = 4;
const STAGE_RADIUS: u32 = 5;
const STAGE_TLS: u32 = 6;

impl Endpoint {
    /// Exports all half-open SAs, except those that wait for a commit: the log carries these.
    pub fn export(&self, ctx: &Context<'_>) -> Secret {
        let half_open =
            self.half_open.iter().filter(|it| !it.busy).map(|it| encode_half_open(it, ctx)).collect();
        Secret::from(pb::Handover { half_open }.encode_to_vec())
    }

    /// Exports the half-open SAs created or changed since the last call, as far as the shares of their sources allow.
    pub fn export_changed(&mut self, ctx: &Context<'_>) -> Option<Secret> {
        let fresh = self.half_open.take_unsynced();
        let half_open: Vec<_> = fresh
            .into_iter()
            .filter_map(|spi| self.half_open.get(spi))
            .map(|it| (it, encode_half_open(it, ctx)))
            .filter_map(|(it, encoded)| {
                it.permit.may_mirror(encoded.encoded_len(), ctx.now).then_some(encoded)
            })
            .collect();
        let any = !half_open.is_empty();
        any.then(|| Secret::from(pb::Handover { half_open }.encode_to_vec()))
    }

    /// Imports what an earlier engine exported `ago_ms` ago. Skips SAs that belong to another segment, have expired, or
    /// are already established.
    pub fn import(
        &mut self,
        handover: &Secret,
        ago_ms: u64,
        ctx: &mut Context<'_>,
    ) -> Result<(), DecodeError> {
        let handover =
            pb::Handover::decode(handover.as_bytes()).map_err(|_| DecodeError("an IKE handover"))?;
        let aged = |it: pb::HalfOpen| pb::HalfOpen { age_ms: it.age_ms.saturating_add(ago_ms), ..it };
        handover.half_open.into_iter().try_for_each(|it| self.import_half_open(aged(it), ctx))
    }

    fn import_half_open(&mut self, it: pb::HalfOpen, ctx: &mut Context<'_>) -> Result<(), DecodeError> {
        let spi = Spi(it.spi);
        let established = ctx.view.ike_spi_taken(spi);
        if spi.segment() != self.guard.segment || established || it.age_ms >= lifetime_ms(it.extension_ms) {
            return Ok(());
        }
        let progress = read_progress(it.expected, it.failure, it.last_response, it.eap)?;
        let (keys, int_auth) = (read_ike_keys(it.keys)?, IntAuth(it.int_auth));
        let length_error = DecodeError("keys of the suite's lengths");
        // Updates may be duplicated or reordered. Keep the sealer if the keys are unchanged: a second counter would
        // repeat IVs.
        if let Some(known) = self.half_open.get_mut(spi) {
            let is_current = known.progress.expected <= progress.expected;
            if known.progress.expected < progress.expected {
                (known.progress, known.int_auth) = (progress, int_auth);
                if known.keys != keys {
                    known.set_keys(keys, self.guard.epoch, ctx).ok_or(length_error)?;
                }
            }
            if is_current {
                self.half_open.extend(spi, it.extension_ms);
            }
            return Ok(());
        }
        let path: Path = need(it.path, "a path")?.try_into()?;
        let suite: IkeSuite = need(it.suite, "a suite")?.try_into()?;
        let made = sa::keys(&keys, suite.protection, Side::Peer, self.guard.epoch, ctx);
        let (seal, open) = made.ok_or(length_error)?;
        let request = wire::Message::parse(&it.request).map_err(|_| DecodeError("an IKE_SA_INIT"))?;
        let key = (path.peer, sha256(&[&it.request]));
        let half_open = HalfOpen {
            spi,
            peer_spi: Spi(it.peer_spi),
            path,
            suite,
            keys,
            seal,
            open,
            request: it.request,
            reply: it.reply,
            nonce_i: it.nonce_i,
            nonce_r: it.nonce_r,
            int_auth,
            created: Millis(ctx.now.0.saturating_sub(it.age_ms)),
            extension_ms: it.extension_ms,
            announced: Announced::of(&request.payloads),
            longest: None,
            busy: false,
            pending: None,
            verified: None,
            progress,
            trace: Default::default(),
            guess: Default::default(),
            permit: ctx.view.quotas().map(|quotas| quotas.adopt(ctx.now)).unwrap_or_default(),
            resent: Default::default(),
            resent_to_unproven: 0,
        };
        // This also marks it for our own standby.
        self.half_open.create(key, half_open);
        Ok(())
    }
}

fn encode_half_open(it: &HalfOpen, ctx: &Context<'_>) -> pb::HalfOpen {
    let Progress { expected, last_response, failed, eap } = &it.progress;
    pb::HalfOpen {
        spi: it.spi.0,
        peer_spi: it.peer_spi.0,
        path: Some((&it.path).into()),
        suite: Some((&it.suite).into()),
        keys: ike_keys(&it.keys),
        request: it.request.clone(),
        reply: it.reply.clone(),
        nonce_i: it.nonce_i.clone(),
        nonce_r: it.nonce_r.clone(),
        age_ms: ctx.now.since(it.created),
        extension_ms: it.extension_ms,
        failure: last_response.clone().filter(|_| *failed),
        expected: expected.0,
        last_response: last_response.clone().filter(|_| !*failed),
        eap: eap.as_ref().map(encode_eap),
        int_auth: it.int_auth.0.clone(),
    }
}

fn encode_eap(eap: &Eap) -> pb::Eap {
    let (mut radius, mut tls) = (None, None);
    let (stage, user) = match &eap.stage {
        Stage::Identity => (STAGE_IDENTITY, None),
        Stage::ChallengeResponse(name) => {
            // Earlier releases ignore the session in this stage.
            tls = name.clone().map(|name| pb::TlsSession { name, ..pb::TlsSession::default() });
            (STAGE_CHALLENGE_RESPONSE, None)
        }
        Stage::Radius(it) => {
            radius = Some(it.into());
            (STAGE_RADIUS, None)
        }
        Stage::Tls(it) => {
            tls = Some(it.into());
            (STAGE_TLS, it.user.as_ref())
        }
        Stage::ResultAck(user) => (STAGE_RESULT_ACK, user.as_ref()),
        Stage::Auth(user) => (STAGE_AUTH, Some(user)),
    };
    let mut first_request = Vec::new();
    eap.first_request.emit(&mut first_request);
    pb::Eap {
        first_payload_type: eap.first_request.first_type().0.into(),
        first_request,
        connection: eap.connection.clone(),
        stage,
        user: user.map(|user| pb::User {
            id: Some((&user.id).into()),
            key: secret(&user.key),
            admitted: user.admitted.as_ref().map(Into::into),
            certified: user.certified.as_ref().map(Into::into),
            managed: user.managed.as_ref().map(Into::into),
        }),
        radius,
        tls,
        eap_only: eap.eap_only,
    }
}

/// Decodes `Progress`. Versions without EAP leave `expected` at 0: they have a single IKE_AUTH, and store only a
/// failure response.
fn read_progress(
    expected: u32,
    failure: Option<Vec<u8>>,
    last_response: Option<Vec<u8>>,
    eap: Option<pb::Eap>,
) -> Result<Progress, DecodeError> {
    let failed = failure.is_some();
    let expected = match expected {
        0 => MessageId(Progress::FIRST.0 + u32::from(failed)),
        expected => MessageId(expected),
    };
    Ok(Progress {
        expected,
        last_response: failure.or(last_response),
        failed,
        eap: eap.map(read_eap).transpose()?,
    })
}

fn read_eap(it: pb::Eap) -> Result<Eap, DecodeError> {
    let first = u8::try_from(it.first_payload_type).map_err(|_| DecodeError("a payload type"))?;
    let first_request = wire::Payloads::parse(wire::PayloadType(first), &it.first_request);
    let stage = match (it.stage, it.user.map(read_user).transpose()?) {
        (STAGE_IDENTITY, _) => Stage::Identity,
        (STAGE_CHALLENGE_RESPONSE, _) => Stage::ChallengeResponse(it.tls.map(|session| session.name)),
        (STAGE_RADIUS, _) => Stage::Radius(need(it.radius, "the RADIUS state")?.try_into()?),
        (STAGE_TLS, user) => Stage::Tls(TlsSession { user, ..need(it.tls, "the EAP-TLS state")?.into() }),
        (STAGE_RESULT_ACK, user) => Stage::ResultAck(user),
        (STAGE_AUTH, Some(user)) => Stage::Auth(user),
        _ => return Err(DecodeError("an EAP stage")),
    };
    let first_request = first_request.map_err(|_| DecodeError("an IKE_AUTH"))?;
    Ok(Eap { first_request, connection: it.connection, eap_only: it.eap_only, stage })
}

fn read_user(it: pb::User) -> Result<User, DecodeError> {
    let id: Identity = need(it.id, "a user")?.try_into()?;
    let admitted = it.admitted.map(TryInto::try_into).transpose()?;
    let certified = it.certified.map(TryInto::try_into).transpose()?;
    let managed = it.managed.map(TryInto::try_into).transpose()?;
    Ok(User { id, key: Secret::from(it.key), admitted, certified, managed })
}

impl From<&RadiusState> for pb::RadiusState {
    fn from(it: &RadiusState) -> Self {
        pb::RadiusState {
            radius: it.radius.clone(),
            user: it.user.clone(),
            server: it.server.map(|server| server.to_string()),
            state: it.state.clone(),
            identifier: it.identifier.into(),
            method: it.method.map(|method| method.0.into()),
        }
    }
}

impl TryFrom<pb::RadiusState> for RadiusState {
    type Error = DecodeError;
    fn try_from(it: pb::RadiusState) -> Result<Self, DecodeError> {
        let server = it.server.map(|server| server.parse().map_err(|_| DecodeError("a RADIUS server")));
        let method = it.method.map(|method| u8::try_from(method).map_err(|_| DecodeError("an EAP method")));
        Ok(RadiusState {
            radius: it.radius,
            user: it.user,
            server: server.transpose()?,
            state: it.state,
            identifier: u8::try_from(it.identifier).map_err(|_| DecodeError("an EAP identifier"))?,
            method: method.transpose()?.map(wire::EapType),
        })
    }
}

impl From<&TlsSession> for pb::TlsSession {
    fn from(it: &TlsSession) -> Self {
        let (name, received, unsent) = (it.name.clone(), it.received.clone(), it.unsent.clone());
        let server = it.server.as_ref().map(|server| pb::TlsServer {
            seed: secret(&server.seed),
            flights: server.flights.clone(),
            signature: server.signature.clone(),
        });
        pb::TlsSession { name, server, received, unsent }
    }
}

impl From<pb::TlsSession> for TlsSession {
    fn from(it: pb::TlsSession) -> Self {
        let server = it.server.map(|server| Server {
            seed: Secret::from(server.seed),
            flights: server.flights,
            signature: server.signature,
        });
        TlsSession { name: it.name, server, received: it.received, unsent: it.unsent, user: None }
    }
}

impl From<&Authorization> for pb::Authorization {
    fn from(it: &Authorization) -> Self {
        let [ipv4_pool, ipv6_pool] = it.granted.pools.clone();
        pb::Authorization {
            radius: it.radius.clone(),
            user: it.user.clone(),
            addresses: it.granted.addresses.iter().map(ToString::to_string).collect(),
            class: it.granted.class.clone(),
            groups_verified: it.granted.groups.verified,
            filter_ids: it.granted.groups.filter_ids.clone(),
            session_timeout_s: it.granted.session_timeout_s,
            idle_s: it.granted.idle_s,
            interim_s: it.granted.interim_s,
            ipv4_pool,
            ipv6_pool,
        }
    }
}

impl TryFrom<pb::Authorization> for Authorization {
    type Error = DecodeError;
    fn try_from(it: pb::Authorization) -> Result<Self, DecodeError> {
        let addresses: Result<_, _> = it.addresses.iter().map(|address| address.parse()).collect();
        let granted = Granted {
            addresses: addresses.map_err(|_| DecodeError("an inner address"))?,
            pools: [it.ipv4_pool, it.ipv6_pool],
            class: it.class,
            groups: RadiusGroups { verified: it.groups_verified, filter_ids: it.filter_ids },
            session_timeout_s: it.session_timeout_s,
            idle_s: it.idle_s,
            interim_s: it.interim_s,
        };
        Ok(Authorization { radius: it.radius, user: it.user, granted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;
    use crate::record::samples;

    #[test]
    fn golden_half_open() {
        let record = samples::record(7);
        let half_open = pb::HalfOpen {
            spi: record.spi.0,
            peer_spi: record.peer_spi.0,
            path: Some((&record.path).into()),
            suite: Some((&record.suite).into()),
            keys: (1..=7).map(|octet| vec![octet; 36]).collect(),
            request: vec![1; 50],
            reply: vec![2; 60],
            nonce_i: vec![3; 32],
            nonce_r: vec![4; 32],
            age_ms: 57,
            failure: Some(vec![5; 30]),
            ..pb::HalfOpen::default()
        };
        let handover = pb::Handover { half_open: vec![half_open] };
        let old = golden::same("half-open.v1.bin", &handover.encode_to_vec());
        assert_eq!(pb::Handover::decode(&old[..]), Ok(handover));
    }

    #[test]
    fn golden_half_open_in_eap() {
        let id = Identity::parse("anna");
        let user = || User {
            id: id.clone(),
            key: Secret::from([7; 64]),
            admitted: None,
            certified: None,
            managed: None,
        };
        let first_request = wire::Payloads::default().with(wire::Payload::IdI(wire::Id::new(&id)));
        let stages = [
            Stage::Identity,
            Stage::ChallengeResponse(None),
            Stage::ResultAck(None),
            Stage::ResultAck(Some(user())),
            Stage::Auth(user()),
        ];
        let written = |stage: &Stage| {
            let eap_only = matches!(stage, Stage::Tls(_));
            let eap = Eap {
                first_request: first_request.clone(),
                connection: "staff".into(),
                eap_only,
                stage: stage.clone(),
            };
            let (expected, last_response) = (3, Some(vec![6; 30]));
            pb::HalfOpen { expected, last_response, eap: Some(encode_eap(&eap)), ..pb::HalfOpen::default() }
        };
        let radius = RadiusState {
            radius: "corp".into(),
            user: b"Anna".to_vec(),
            server: Some("10.10.0.5:1812".parse().unwrap()),
            state: Some(vec![9; 16]),
            identifier: 77,
            method: None,
        };
        let granted = Granted {
            addresses: vec!["10.99.0.7".parse().unwrap(), "2001:db8::7".parse().unwrap()],
            pools: [None, None],
            class: vec![vec![1, 2]],
            groups: RadiusGroups::default(),
            session_timeout_s: Some(3_600),
            idle_s: None,
            interim_s: Some(60),
        };
        let admitted = Authorization { radius: "corp".into(), user: b"Anna".to_vec(), granted };
        let by_radius = [Stage::Radius(radius), Stage::Auth(User { admitted: Some(admitted), ..user() })];
        let flights = vec![vec![1; 200], vec![2; 300]];
        let server = Some(Server { seed: Secret::from([3; 32]), flights, signature: Some(vec![4; 64]) });
        let (name, received, unsent) = (b"anna".to_vec(), vec![5; 100], vec![6; 40]);
        let tls = TlsSession { name: name.clone(), server, received, unsent, user: None };
        let authenticated = User { certified: Some(samples::certified()), ..user() };
        let failed =
            TlsSession { name, unsent: vec![7; 50], user: Some(authenticated), ..TlsSession::default() };
        let by_tls = [Stage::Tls(tls), Stage::Tls(failed)];
        let all = [
            ("half-open-eap.v1.bin", stages.to_vec()),
            ("half-open-radius.v1.bin", by_radius.to_vec()),
            ("half-open-tls.v1.bin", by_tls.to_vec()),
        ];
        for (file, stages) in all {
            let handover = pb::Handover { half_open: stages.iter().map(written).collect() };
            let old = golden::same(file, &handover.encode_to_vec());
            let old = pb::Handover::decode(&old[..]).unwrap().half_open;
            for (it, stage) in old.into_iter().zip(stages) {
                let progress = read_progress(it.expected, it.failure, it.last_response, it.eap).unwrap();
                assert_eq!((progress.expected, progress.failed), (MessageId(3), false));
                let eap_only = matches!(stage, Stage::Tls(_));
                let eap =
                    Eap { first_request: first_request.clone(), connection: "staff".into(), eap_only, stage };
                assert_eq!(progress.eap, Some(eap));
            }
        }
    }

    /// Nodes of the previous version support only a single IKE_AUTH exchange.
    #[test]
    fn progress_decodes_from_version_without_eap() {
        let first = read_progress(0, None, None, None).unwrap();
        assert_eq!((first.expected, first.last_response, first.failed), (MessageId(1), None, false));
        let failed = read_progress(0, Some(vec![5]), None, None).unwrap();
        assert_eq!(
            (failed.expected, failed.last_response, failed.failed),
            (MessageId(2), Some(vec![5]), true)
        );
    }
}
