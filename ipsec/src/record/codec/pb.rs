//! The protobuf messages. Their tags define the format and are never reused.
//!
//! SPIs, keys and addresses are plain integers and bytes here; `codec` validates and converts them.

#[derive(Clone, PartialEq, prost::Message)]
pub struct Ike {
    #[prost(fixed64, tag = "1")]
    pub spi: u64,
    #[prost(fixed64, tag = "2")]
    pub peer_spi: u64,
    #[prost(bool, tag = "3")]
    pub we_initiated: bool,
    #[prost(string, tag = "4")]
    pub connection: String,
    #[prost(message, optional, tag = "5")]
    pub local_id: Option<Id>,
    #[prost(message, optional, tag = "6")]
    pub peer_id: Option<Id>,
    #[prost(message, optional, tag = "7")]
    pub path: Option<Path>,
    #[prost(message, optional, tag = "8")]
    pub suite: Option<Suite>,
    /// d, ai, ar, ei, er, pi, pr
    #[prost(bytes = "vec", repeated, tag = "9")]
    pub keys: Vec<Vec<u8>>,
    #[prost(uint64, tag = "10")]
    pub established_at: u64,
    #[prost(uint64, tag = "11")]
    pub revision: u64,
    #[prost(message, optional, tag = "12")]
    pub phase: Option<Phase>,
    #[prost(uint32, tag = "13")]
    pub next_request: u32,
    #[prost(message, optional, tag = "14")]
    pub outstanding: Option<Outstanding>,
    #[prost(uint32, tag = "15")]
    pub expected: u32,
    #[prost(message, optional, tag = "16")]
    pub last_reply: Option<Reply>,
    #[prost(message, repeated, tag = "17")]
    pub children: Vec<Child>,
    #[prost(bytes = "vec", repeated, tag = "18")]
    pub inner_addresses: Vec<Vec<u8>>,
    #[prost(bool, tag = "19")]
    pub tfc_padding: bool,
    #[prost(bool, tag = "20")]
    pub non_first_fragments: bool,
    #[prost(message, optional, tag = "21")]
    pub mobility: Option<Mobility>,
    #[prost(message, optional, tag = "23")]
    pub session: Option<Session>,
    #[prost(message, optional, tag = "30")]
    pub follow_up: Option<Awaited>,
    #[prost(bool, tag = "31")]
    pub fragmentation: bool,
    #[prost(message, optional, tag = "32")]
    pub certified: Option<Certified>,
    #[prost(bool, tag = "33")]
    pub message_id_sync: bool,
    #[prost(uint32, optional, tag = "34")]
    pub synchronised: Option<u32>,
}

/// Stored in place of SK_pi; see `used_secret`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AnnotatedKey {
    #[prost(bytes = "vec", tag = "1")]
    pub sk_pi: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    pub secrets: Vec<UsedSecret>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct UsedSecret {
    #[prost(uint32, tag = "1")]
    pub kind: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub ppk_id: Vec<u8>,
    #[prost(string, tag = "3")]
    pub pattern: String,
    #[prost(fixed64, tag = "4")]
    pub digest: u64,
}

/// The validated certification path of a peer.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Certified {
    /// Starts with the peer's own certificate.
    #[prost(message, repeated, tag = "1")]
    pub links: Vec<Link>,
    #[prost(int64, tag = "2")]
    pub until: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Link {
    #[prost(bytes = "vec", tag = "1")]
    pub issuer: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub serial: Vec<u8>,
}

/// The session of a user authorized by a RADIUS server.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Session {
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    #[prost(uint32, tag = "2")]
    pub epoch: u32,
    #[prost(string, tag = "3")]
    pub radius: String,
    #[prost(bytes = "vec", tag = "4")]
    pub user: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub class: Vec<Vec<u8>>,
    #[prost(uint64, tag = "6")]
    pub since: u64,
    #[prost(uint64, optional, tag = "7")]
    pub until: Option<u64>,
    #[prost(uint64, optional, tag = "8")]
    pub interim_ms: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Id {
    #[prost(uint32, tag = "1")]
    pub kind: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub data: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Path {
    #[prost(message, optional, tag = "1")]
    pub local: Option<Address>,
    #[prost(message, optional, tag = "2")]
    pub peer: Option<Address>,
    #[prost(bool, tag = "3")]
    pub peer_behind_nat: bool,
    #[prost(bool, tag = "4")]
    pub we_behind_nat: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Mobility {
    #[prost(message, optional, tag = "1")]
    pub path: Option<Path>,
    #[prost(uint32, optional, tag = "2")]
    pub unproven: Option<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Address {
    #[prost(bytes = "vec", tag = "1")]
    pub ip: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub port: u32,
}

/// The algorithms of an IKE SA (no `esn`) or of a Child SA (no `prf`; `group` 0 means none).
#[derive(Clone, PartialEq, prost::Message)]
pub struct Suite {
    #[prost(uint32, tag = "1")]
    pub cipher: u32,
    #[prost(uint32, tag = "2")]
    pub integ: u32,
    #[prost(uint32, tag = "3")]
    pub prf: u32,
    #[prost(uint32, tag = "4")]
    pub group: u32,
    #[prost(bool, tag = "5")]
    pub esn: bool,
    /// ADDKE1 onwards; 0 means none.
    #[prost(uint32, repeated, tag = "30")]
    pub additional: Vec<u32>,
}

/// kind 1: live/established, 2: replaced (by `successor`), 3: closing (`why`), 4: connecting
#[derive(Clone, PartialEq, prost::Message)]
pub struct Phase {
    #[prost(uint32, tag = "1")]
    pub kind: u32,
    #[prost(fixed64, tag = "2")]
    pub successor: u64,
    #[prost(uint32, tag = "3")]
    pub why: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Reply {
    #[prost(uint32, tag = "1")]
    pub message_id: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub octets: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Outstanding {
    #[prost(uint32, tag = "1")]
    pub message_id: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub octets: Vec<u8>,
    /// 1 liveness, 2 delete IKE, 3 delete children, 4 rekey child, 5 rekey IKE, 6 routability, 7 new child, 8 authenticate,
    /// 30 follow-up
    #[prost(uint32, tag = "3")]
    pub purpose: u32,
    #[prost(fixed32, repeated, tag = "4")]
    pub children: Vec<u32>,
    #[prost(message, optional, tag = "5")]
    pub rekey: Option<Rekey>,
    #[prost(bytes = "vec", tag = "6")]
    pub cookie: Vec<u8>,
    #[prost(message, optional, tag = "7")]
    pub authentication: Option<Authentication>,
    #[prost(message, optional, tag = "30")]
    pub follow_up: Option<FollowUp>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Authentication {
    #[prost(bytes = "vec", tag = "1")]
    pub answer: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub nonce_r: Vec<u8>,
    #[prost(bytes = "vec", tag = "30")]
    pub int_auth: Vec<u8>,
}

/// An SA that awaits additional key exchanges: `child` without keys, or an IKE SA with these SPIs and this suite.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HalfMade {
    #[prost(message, optional, tag = "1")]
    pub child: Option<Child>,
    #[prost(fixed64, tag = "2")]
    pub spi: u64,
    #[prost(fixed64, tag = "3")]
    pub peer_spi: u64,
    #[prost(message, optional, tag = "4")]
    pub suite: Option<Suite>,
    #[prost(bytes = "vec", tag = "5")]
    pub nonce_i: Vec<u8>,
    #[prost(bytes = "vec", tag = "6")]
    pub nonce_r: Vec<u8>,
    #[prost(bytes = "vec", tag = "7")]
    pub first: Vec<u8>,
    #[prost(bytes = "vec", tag = "8")]
    pub further: Vec<u8>,
    #[prost(uint32, tag = "9")]
    pub done: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Awaited {
    #[prost(message, optional, tag = "1")]
    pub half_made: Option<HalfMade>,
    #[prost(bytes = "vec", tag = "2")]
    pub link: Vec<u8>,
    #[prost(uint64, tag = "3")]
    pub since: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct FollowUp {
    #[prost(message, optional, tag = "1")]
    pub half_made: Option<HalfMade>,
    #[prost(bytes = "vec", tag = "2")]
    pub private: Vec<u8>,
    #[prost(fixed64, optional, tag = "3")]
    pub crossed: Option<u64>,
}

/// A rekey, or a new Child SA, which has a name and no `old_spi`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Rekey {
    #[prost(fixed64, tag = "1")]
    pub old_spi: u64,
    #[prost(fixed64, tag = "2")]
    pub new_spi: u64,
    #[prost(bytes = "vec", tag = "3")]
    pub nonce: Vec<u8>,
    #[prost(uint32, tag = "4")]
    pub group: u32,
    #[prost(bytes = "vec", tag = "5")]
    pub private: Vec<u8>,
    #[prost(message, optional, tag = "6")]
    pub crossed: Option<Crossed>,
    #[prost(string, tag = "7")]
    pub child: String,
    /// As in `Suite`.
    #[prost(uint32, repeated, tag = "30")]
    pub additional: Vec<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Crossed {
    #[prost(bytes = "vec", tag = "1")]
    pub nonce: Vec<u8>,
    #[prost(fixed64, tag = "2")]
    pub spi: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Child {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(fixed32, tag = "2")]
    pub spi_in: u32,
    #[prost(fixed32, tag = "3")]
    pub spi_out: u32,
    #[prost(message, optional, tag = "4")]
    pub suite: Option<Suite>,
    /// encr_in, integ_in, encr_out, integ_out
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub keys: Vec<Vec<u8>>,
    #[prost(message, repeated, tag = "6")]
    pub local_ts: Vec<Selector>,
    #[prost(message, repeated, tag = "7")]
    pub remote_ts: Vec<Selector>,
    #[prost(uint64, tag = "8")]
    pub established_at: u64,
    #[prost(message, optional, tag = "9")]
    pub phase: Option<Phase>,
    #[prost(bool, tag = "10")]
    pub we_initiated: bool,
    #[prost(fixed32, tag = "11")]
    pub replaces: u32,
    #[prost(uint32, tag = "12")]
    pub block_epoch: u32,
    #[prost(uint64, tag = "13")]
    pub block_first: u64,
    #[prost(uint64, tag = "14")]
    pub block_last: u64,
    #[prost(uint64, tag = "15")]
    pub granted: u64,
    #[prost(message, optional, tag = "16")]
    pub claimed: Option<Claimed>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Claimed {
    #[prost(uint64, tag = "1")]
    pub floor: u64,
    #[prost(uint64, tag = "2")]
    pub ceiling: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Selector {
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    #[prost(uint32, tag = "2")]
    pub start_port: u32,
    #[prost(uint32, tag = "3")]
    pub end_port: u32,
    #[prost(bytes = "vec", tag = "4")]
    pub start: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    pub end: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Change {
    #[prost(uint32, tag = "1")]
    pub segment: u32,
    #[prost(uint32, tag = "2")]
    pub epoch: u32,
    #[prost(fixed64, tag = "3")]
    pub incarnation: u64,
    #[prost(fixed64, tag = "4")]
    pub spi: u64,
    #[prost(uint64, tag = "5")]
    pub revision: u64,
    #[prost(uint64, tag = "6")]
    pub at: u64,
    #[prost(message, repeated, tag = "7")]
    pub steps: Vec<Step>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Step {
    #[prost(
        oneof = "Kind",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 20, 21, 22, 30, 31, 32"
    )]
    pub kind: Option<Kind>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Kind {
    #[prost(message, tag = "1")]
    Establish(Ike),
    #[prost(message, tag = "2")]
    Supersede(Supersede),
    #[prost(message, tag = "3")]
    Answered(Reply),
    #[prost(message, tag = "4")]
    Asked(Outstanding),
    #[prost(uint32, tag = "5")]
    Concluded(u32),
    #[prost(message, tag = "6")]
    Crossed(Crossed),
    #[prost(message, tag = "7")]
    AddChild(Child),
    #[prost(message, tag = "8")]
    SetChildPhase(SetChildPhase),
    #[prost(message, tag = "9")]
    RemoveChild(RemoveChild),
    #[prost(message, tag = "10")]
    AddIke(Ike),
    #[prost(fixed64, tag = "11")]
    Inherit(u64),
    #[prost(message, tag = "12")]
    SetPhase(Phase),
    #[prost(message, tag = "13")]
    Moved(Path),
    #[prost(uint32, tag = "14")]
    Remove(u32),
    #[prost(message, tag = "15")]
    SetMobility(Mobility),
    #[prost(message, tag = "16")]
    Authenticated(PeerSupports),
    #[prost(message, tag = "20")]
    Certified(Certified),
    #[prost(uint64, tag = "21")]
    LimitSession(u64),
    #[prost(message, tag = "22")]
    Identified(Id),
    #[prost(message, tag = "30")]
    Await(Await),
    #[prost(message, tag = "31")]
    Mixed(Keys),
    #[prost(message, tag = "32")]
    Synchronised(Synchronised),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Synchronised {
    #[prost(uint32, tag = "1")]
    pub expected: u32,
    #[prost(uint32, tag = "2")]
    pub next_request: u32,
    #[prost(uint64, tag = "3")]
    pub skip: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Await {
    #[prost(message, optional, tag = "1")]
    pub awaited: Option<Awaited>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Keys {
    /// As in `Ike`.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub keys: Vec<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct PeerSupports {
    #[prost(bool, tag = "1")]
    pub tfc_padding: bool,
    #[prost(bool, tag = "2")]
    pub non_first_fragments: bool,
    #[prost(bool, tag = "30")]
    pub fragmentation: bool,
    #[prost(bool, tag = "31")]
    pub message_id_sync: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Supersede {
    #[prost(fixed64, tag = "1")]
    pub spi: u64,
    #[prost(bool, tag = "2")]
    pub silently: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SetChildPhase {
    #[prost(fixed32, tag = "1")]
    pub spi_in: u32,
    #[prost(message, optional, tag = "2")]
    pub phase: Option<Phase>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveChild {
    #[prost(fixed32, tag = "1")]
    pub spi_in: u32,
    #[prost(uint32, tag = "2")]
    pub why: u32,
}
