//! What an engine has that the log has not, for its successor on another node: half-open IKE SAs.
//!
//! ```text
//!   planned move   export ─────────────────────> import      all of it
//!   any time       take_fresh ─> the standby ─> import       half-open IKE SAs as they come to be and go on, best effort
//! ```
//!
//! The successor seals under its own epoch, so its IVs are others than ours even under the same keys. Nothing here is
//! ever written to the log (I11). The octets hold keys: they travel over the links between nodes only, in memory.

use crypto::Secret;
use crypto::hash::sha256;
use crypto::tls::Server;
use prost::Message;

use crate::policy::Identity;
use crate::radius::Granted;
use crate::record::codec::{ike_keys, need, pb as record_pb, read_ike_keys, secret};
use crate::record::{DecodeError, IkeSuite, Path, Side};
use crate::types::{MessageId, Millis, Spi};
use crate::{limits, wire};

use super::eap::radius::{Admitted, Course};
use super::eap::tls::Talk;
use super::eap::{Eap, Stage, User};
use super::keys::IntAuth;
use super::responder::half_open::{Announced, HalfOpen, Progress};
use super::{Context, Endpoint, sa};

impl Endpoint {
    /// Everything that a successor can go on with. Without what waits for a commit: that is the log's by now.
    pub fn export(&self, ctx: &Context<'_>) -> Secret {
        let half_open = self.half_open.iter().filter(|it| !it.busy).map(|it| written(it, ctx)).collect();
        Secret::from(pb::Handover { half_open }.encode_to_vec())
    }

    /// The half-open IKE SAs that came to be or went on since the last call; `None` when there are none.
    pub fn take_fresh(&mut self, ctx: &Context<'_>) -> Option<Secret> {
        let fresh = self.half_open.take_fresh();
        let half_open: Vec<_> =
            fresh.into_iter().filter_map(|spi| self.half_open.get(spi)).map(|it| written(it, ctx)).collect();
        let any = !half_open.is_empty();
        any.then(|| Secret::from(pb::Handover { half_open }.encode_to_vec()))
    }

    /// Takes up what an engine before us exported `ago_ms` before now. What is none of ours, too old, or established by now is
    /// passed over.
    pub fn import(
        &mut self,
        handover: &Secret,
        ago_ms: u64,
        ctx: &mut Context<'_>,
    ) -> Result<(), DecodeError> {
        let handover =
            pb::Handover::decode(handover.as_bytes()).map_err(|_| DecodeError("a handover of IKE"))?;
        let aged = |it: pb::HalfOpen| pb::HalfOpen { age_ms: it.age_ms.saturating_add(ago_ms), ..it };
        handover.half_open.into_iter().try_for_each(|it| self.import_half_open(aged(it), ctx))
    }

    fn import_half_open(&mut self, it: pb::HalfOpen, ctx: &mut Context<'_>) -> Result<(), DecodeError> {
        let spi = Spi(it.spi);
        let established = ctx.view.ike_spi_taken(spi);
        if spi.segment() != self.guard.segment || established || it.age_ms >= limits::HALF_OPEN_MS {
            return Ok(());
        }
        let progress = read_progress(it.expected, it.failure, it.answer, it.eap)?;
        let (keys, int_auth) = (read_ike_keys(it.keys)?, IntAuth(it.int_auth));
        let misfit = DecodeError("keys that do not fit their suite");
        // Told more than once, in any order. The same keys stay as they are: a second counter under them would repeat IVs.
        if let Some(known) = self.half_open.get_mut(spi) {
            if known.progress.expected < progress.expected {
                (known.progress, known.int_auth) = (progress, int_auth);
                if known.keys != keys {
                    known.take_keys(keys, self.guard.epoch, ctx).ok_or(misfit)?;
                }
            }
            return Ok(());
        }
        let path: Path = need(it.path, "a path")?.try_into()?;
        let suite: IkeSuite = need(it.suite, "a suite")?.try_into()?;
        let made = sa::keys(&keys, suite.protection, Side::Peer, self.guard.epoch, ctx);
        let (seal, open) = made.ok_or(misfit)?;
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
            announced: Announced::of(&request.payloads),
            longest: None,
            busy: false,
            pending: None,
            decided: None,
            progress,
        };
        // Our own standby has to know it, too.
        self.half_open.make(key, half_open);
        Ok(())
    }
}

fn written(it: &HalfOpen, ctx: &Context<'_>) -> pb::HalfOpen {
    let Progress { expected, answer, over, eap } = &it.progress;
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
        failure: answer.clone().filter(|_| *over),
        expected: expected.0,
        answer: answer.clone().filter(|_| !*over),
        eap: eap.as_ref().map(written_eap),
        int_auth: it.int_auth.0.clone(),
    }
}

fn written_eap(eap: &Eap) -> pb::Eap {
    let (mut course, mut talk) = (None, None);
    let (stage, user) = match &eap.stage {
        Stage::Identity => (pb::IDENTITY, None),
        Stage::Answer => (pb::ANSWER, None),
        Stage::Passed(it) => {
            course = Some(it.into());
            (pb::PASSED, None)
        }
        Stage::Tls(it) => {
            talk = Some(it.into());
            (pb::TLS, it.user.as_ref())
        }
        Stage::Judged(user) => (pb::JUDGED, user.as_ref()),
        Stage::Auth(user) => (pb::AUTH, Some(user)),
    };
    let mut asked = Vec::new();
    eap.asked.emit(&mut asked);
    pb::Eap {
        first: eap.asked.first_type().0.into(),
        asked,
        connection: eap.connection.clone(),
        stage,
        user: user.map(|user| pb::User {
            id: Some((&user.id).into()),
            key: secret(&user.key),
            admitted: user.admitted.as_ref().map(Into::into),
            certified: user.certified.as_ref().map(Into::into),
        }),
        course,
        talk,
        alone: eap.alone,
    }
}

/// Who writes no number knows of no EAP: then there is one IKE_AUTH, and an answer to it only where it failed.
fn read_progress(
    expected: u32,
    failure: Option<Vec<u8>>,
    answer: Option<Vec<u8>>,
    eap: Option<pb::Eap>,
) -> Result<Progress, DecodeError> {
    let over = failure.is_some();
    let expected = match expected {
        0 => MessageId(Progress::FIRST.0 + u32::from(over)),
        expected => MessageId(expected),
    };
    Ok(Progress { expected, answer: failure.or(answer), over, eap: eap.map(read_eap).transpose()? })
}

fn read_eap(it: pb::Eap) -> Result<Eap, DecodeError> {
    let first = u8::try_from(it.first).map_err(|_| DecodeError("a payload type"))?;
    let asked = wire::Payloads::parse(wire::PayloadType(first), &it.asked);
    let stage = match (it.stage, it.user.map(read_user).transpose()?) {
        (pb::IDENTITY, _) => Stage::Identity,
        (pb::ANSWER, _) => Stage::Answer,
        (pb::PASSED, _) => Stage::Passed(need(it.course, "how far a RADIUS server is")?.try_into()?),
        (pb::TLS, user) => Stage::Tls(Talk { user, ..need(it.talk, "how far TLS is")?.into() }),
        (pb::JUDGED, user) => Stage::Judged(user),
        (pb::AUTH, Some(user)) => Stage::Auth(user),
        _ => return Err(DecodeError("a stage of EAP")),
    };
    let asked = asked.map_err(|_| DecodeError("an IKE_AUTH"))?;
    Ok(Eap { asked, connection: it.connection, alone: it.alone, stage })
}

fn read_user(it: pb::User) -> Result<User, DecodeError> {
    let id: Identity = need(it.id, "a user")?.try_into()?;
    let admitted = it.admitted.map(TryInto::try_into).transpose()?;
    let certified = it.certified.map(TryInto::try_into).transpose()?;
    Ok(User { id, key: Secret::from(it.key), admitted, certified })
}

impl From<&Course> for pb::Course {
    fn from(it: &Course) -> Self {
        pb::Course {
            radius: it.radius.clone(),
            user: it.user.clone(),
            server: it.server.map(|server| server.to_string()),
            state: it.state.clone(),
            identifier: it.identifier.into(),
        }
    }
}

impl TryFrom<pb::Course> for Course {
    type Error = DecodeError;
    fn try_from(it: pb::Course) -> Result<Self, DecodeError> {
        let server = it.server.map(|server| server.parse().map_err(|_| DecodeError("a RADIUS server")));
        Ok(Course {
            radius: it.radius,
            user: it.user,
            server: server.transpose()?,
            state: it.state,
            identifier: u8::try_from(it.identifier).map_err(|_| DecodeError("an EAP identifier"))?,
        })
    }
}

impl From<&Talk> for pb::Talk {
    fn from(it: &Talk) -> Self {
        let (name, gathered, rest) = (it.name.clone(), it.gathered.clone(), it.rest.clone());
        let server = it.server.as_ref().map(|server| pb::TlsServer {
            seed: secret(&server.seed),
            heard: server.heard.clone(),
            signature: server.signature.clone(),
        });
        pb::Talk { name, server, gathered, rest }
    }
}

impl From<pb::Talk> for Talk {
    fn from(it: pb::Talk) -> Self {
        let server = it.server.map(|server| Server {
            seed: Secret::from(server.seed),
            heard: server.heard,
            signature: server.signature,
        });
        Talk { name: it.name, server, gathered: it.gathered, rest: it.rest, user: None }
    }
}

impl From<&Admitted> for pb::Admitted {
    fn from(it: &Admitted) -> Self {
        pb::Admitted {
            radius: it.radius.clone(),
            user: it.user.clone(),
            addresses: it.granted.addresses.iter().map(ToString::to_string).collect(),
            class: it.granted.class.clone(),
            lasts_s: it.granted.lasts_s,
            interim_s: it.granted.interim_s,
        }
    }
}

impl TryFrom<pb::Admitted> for Admitted {
    type Error = DecodeError;
    fn try_from(it: pb::Admitted) -> Result<Self, DecodeError> {
        let addresses: Result<_, _> = it.addresses.iter().map(|address| address.parse()).collect();
        let granted = Granted {
            addresses: addresses.map_err(|_| DecodeError("an inner address"))?,
            class: it.class,
            lasts_s: it.lasts_s,
            interim_s: it.interim_s,
        };
        Ok(Admitted { radius: it.radius, user: it.user, granted })
    }
}

mod pb {
    use super::record_pb::{Id, Path, Suite};

    /// Stages of EAP.
    pub const IDENTITY: u32 = 1;
    pub const ANSWER: u32 = 2;
    pub const JUDGED: u32 = 3;
    pub const AUTH: u32 = 4;
    pub const PASSED: u32 = 5;
    pub const TLS: u32 = 6;

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Handover {
        #[prost(message, repeated, tag = "1")]
        pub half_open: Vec<HalfOpen>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct HalfOpen {
        #[prost(fixed64, tag = "1")]
        pub spi: u64,
        #[prost(fixed64, tag = "2")]
        pub peer_spi: u64,
        #[prost(message, optional, tag = "3")]
        pub path: Option<Path>,
        #[prost(message, optional, tag = "4")]
        pub suite: Option<Suite>,
        /// d, ai, ar, ei, er, pi, pr
        #[prost(bytes = "vec", repeated, tag = "5")]
        pub keys: Vec<Vec<u8>>,
        #[prost(bytes = "vec", tag = "6")]
        pub request: Vec<u8>,
        #[prost(bytes = "vec", tag = "7")]
        pub reply: Vec<u8>,
        #[prost(bytes = "vec", tag = "8")]
        pub nonce_i: Vec<u8>,
        #[prost(bytes = "vec", tag = "9")]
        pub nonce_r: Vec<u8>,
        #[prost(uint64, tag = "10")]
        pub age_ms: u64,
        // Tag 11 had a meaning before.
        #[prost(bytes = "vec", optional, tag = "12")]
        pub failure: Option<Vec<u8>>,
        #[prost(uint32, tag = "13")]
        pub expected: u32,
        #[prost(bytes = "vec", optional, tag = "14")]
        pub answer: Option<Vec<u8>>,
        #[prost(message, optional, tag = "15")]
        pub eap: Option<Eap>,
        #[prost(bytes = "vec", tag = "30")]
        pub int_auth: Vec<u8>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Eap {
        /// The type of the first payload of `asked`.
        #[prost(uint32, tag = "1")]
        pub first: u32,
        #[prost(bytes = "vec", tag = "2")]
        pub asked: Vec<u8>,
        #[prost(string, tag = "3")]
        pub connection: String,
        #[prost(uint32, tag = "4")]
        pub stage: u32,
        #[prost(message, optional, tag = "5")]
        pub user: Option<User>,
        #[prost(message, optional, tag = "6")]
        pub course: Option<Course>,
        #[prost(message, optional, tag = "7")]
        pub talk: Option<Talk>,
        #[prost(bool, tag = "8")]
        pub alone: bool,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct User {
        #[prost(message, optional, tag = "1")]
        pub id: Option<Id>,
        #[prost(bytes = "vec", tag = "2")]
        pub key: Vec<u8>,
        #[prost(message, optional, tag = "3")]
        pub admitted: Option<Admitted>,
        #[prost(message, optional, tag = "4")]
        pub certified: Option<crate::record::codec::pb::Certified>,
    }

    /// With a RADIUS server.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Course {
        #[prost(string, tag = "1")]
        pub radius: String,
        #[prost(bytes = "vec", tag = "2")]
        pub user: Vec<u8>,
        #[prost(string, optional, tag = "3")]
        pub server: Option<String>,
        #[prost(bytes = "vec", optional, tag = "4")]
        pub state: Option<Vec<u8>>,
        #[prost(uint32, tag = "5")]
        pub identifier: u32,
    }

    /// In EAP-TLS.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Talk {
        #[prost(bytes = "vec", tag = "1")]
        pub name: Vec<u8>,
        #[prost(message, optional, tag = "2")]
        pub server: Option<TlsServer>,
        #[prost(bytes = "vec", tag = "3")]
        pub gathered: Vec<u8>,
        #[prost(bytes = "vec", tag = "4")]
        pub rest: Vec<u8>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct TlsServer {
        #[prost(bytes = "vec", tag = "1")]
        pub seed: Vec<u8>,
        #[prost(bytes = "vec", repeated, tag = "2")]
        pub heard: Vec<Vec<u8>>,
        #[prost(bytes = "vec", optional, tag = "3")]
        pub signature: Option<Vec<u8>>,
    }

    /// By a RADIUS server.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Admitted {
        #[prost(string, tag = "1")]
        pub radius: String,
        #[prost(bytes = "vec", tag = "2")]
        pub user: Vec<u8>,
        #[prost(string, repeated, tag = "3")]
        pub addresses: Vec<String>,
        #[prost(bytes = "vec", repeated, tag = "4")]
        pub class: Vec<Vec<u8>>,
        #[prost(uint32, optional, tag = "5")]
        pub lasts_s: Option<u32>,
        #[prost(uint32, optional, tag = "6")]
        pub interim_s: Option<u32>,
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
        let user = || User { id: id.clone(), key: Secret::from([7; 64]), admitted: None, certified: None };
        let asked = wire::Payloads::default().with(wire::Payload::IdI(wire::Id::new(&id)));
        let stages = [
            Stage::Identity,
            Stage::Answer,
            Stage::Judged(None),
            Stage::Judged(Some(user())),
            Stage::Auth(user()),
        ];
        let written = |stage: &Stage| {
            let alone = matches!(stage, Stage::Tls(_));
            let eap = Eap { asked: asked.clone(), connection: "staff".into(), alone, stage: stage.clone() };
            let (expected, answer) = (3, Some(vec![6; 30]));
            pb::HalfOpen { expected, answer, eap: Some(written_eap(&eap)), ..pb::HalfOpen::default() }
        };
        let course = Course {
            radius: "corp".into(),
            user: b"Anna".to_vec(),
            server: Some("10.10.0.5:1812".parse().unwrap()),
            state: Some(vec![9; 16]),
            identifier: 77,
        };
        let granted = Granted {
            addresses: vec!["10.99.0.7".parse().unwrap(), "2001:db8::7".parse().unwrap()],
            class: vec![vec![1, 2]],
            lasts_s: Some(3_600),
            interim_s: Some(60),
        };
        let admitted = Admitted { radius: "corp".into(), user: b"Anna".to_vec(), granted };
        let by_radius = [Stage::Passed(course), Stage::Auth(User { admitted: Some(admitted), ..user() })];
        let heard = vec![vec![1; 200], vec![2; 300]];
        let server = Some(Server { seed: Secret::from([3; 32]), heard, signature: Some(vec![4; 64]) });
        let (name, gathered, rest) = (b"anna".to_vec(), vec![5; 100], vec![6; 40]);
        let talk = Talk { name: name.clone(), server, gathered, rest, user: None };
        let proven = User { certified: Some(samples::certified()), ..user() };
        let over = Talk { name, rest: vec![7; 50], user: Some(proven), ..Talk::default() };
        let by_tls = [Stage::Tls(talk), Stage::Tls(over)];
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
                let progress = read_progress(it.expected, it.failure, it.answer, it.eap).unwrap();
                assert_eq!((progress.expected, progress.over), (MessageId(3), false));
                let alone = matches!(stage, Stage::Tls(_));
                let eap = Eap { asked: asked.clone(), connection: "staff".into(), alone, stage };
                assert_eq!(progress.eap, Some(eap));
            }
        }
    }

    /// A node of the version before knows of one IKE_AUTH only.
    #[test]
    fn progress_as_it_was_told_before_eap() {
        let first = read_progress(0, None, None, None).unwrap();
        assert_eq!((first.expected, first.answer, first.over), (MessageId(1), None, false));
        let failed = read_progress(0, Some(vec![5]), None, None).unwrap();
        assert_eq!((failed.expected, failed.answer, failed.over), (MessageId(2), Some(vec![5]), true));
    }
}
