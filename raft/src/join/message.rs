//! The messages of the join protocol: one request and one response, each prefixed with its length (four octets,
//! big-endian). Tags are never reused.

use std::io;

use crypto::Secret;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The version of the join protocol.
pub const VERSION: u32 = 1;

/// The maximum length of a request or response, in bytes.
const LEN_MAX: usize = 16 * 1024;

#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(uint32, tag = "1")]
    pub version: u32,
    #[prost(fixed64, tag = "2")]
    pub token: u64,
    #[prost(bytes = "vec", tag = "3")]
    pub secret: Vec<u8>,
    #[prost(string, tag = "4")]
    pub name: String,
    #[prost(string, tag = "5")]
    pub address: String,
    #[prost(string, tag = "6")]
    pub software: String,
    #[prost(uint32, tag = "7")]
    pub speaks: u32,
    /// An uncompressed P-256 point.
    #[prost(bytes = "vec", tag = "8")]
    pub public_key: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Answer {
    #[prost(oneof = "Outcome", tags = "1, 2")]
    pub outcome: Option<Outcome>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Outcome {
    #[prost(message, tag = "1")]
    Admitted(Admitted),
    #[prost(message, tag = "2")]
    Refused(Refused),
}

#[derive(Clone, PartialEq, Message)]
pub struct Admitted {
    #[prost(string, tag = "1")]
    pub cluster_name: String,
    #[prost(uint64, tag = "2")]
    pub node: u64,
    /// The node's certificate in DER. It contains the cluster id.
    #[prost(bytes = "vec", tag = "3")]
    pub certificate: Vec<u8>,
    /// The CA certificate in DER.
    #[prost(bytes = "vec", tag = "4")]
    pub authority: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Refused {
    #[prost(uint32, tag = "1")]
    pub kind: u32,
    /// The reason, for display.
    #[prost(string, tag = "2")]
    pub why: String,
}

/// The kind of a refusal, which determines whether to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum RefusalKind {
    /// A retry will not help.
    Final = 1,
    /// Nothing was decided, because there is no leader or no majority.
    NoQuorum = 2,
    /// A retry may succeed soon.
    Later = 3,
    /// The joining node does not support the cluster version.
    TooOld = 4,
}

impl RefusalKind {
    pub fn from_number(number: u32) -> RefusalKind {
        let all = [RefusalKind::NoQuorum, RefusalKind::Later, RefusalKind::TooOld];
        all.into_iter().find(|kind| *kind as u32 == number).unwrap_or(RefusalKind::Final)
    }
}

pub async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> io::Result<()> {
    // The message may contain a token's secret.
    let body = Secret::from(message.encode_to_vec());
    stream.write_all(&(body.len() as u32).to_be_bytes()).await?;
    stream.write_all(body.as_bytes()).await?;
    stream.flush().await
}

pub async fn receive<M: Message + Default>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<M> {
    let len = stream.read_u32().await? as usize;
    if len > LEN_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the message is too long"));
    }
    let mut body = vec![0; len];
    stream.read_exact(&mut body).await?;
    let body = Secret::from(body);
    M::decode(body.as_bytes()).map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "malformed message"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn golden_messages() {
        let request = Request {
            version: VERSION,
            token: 7,
            secret: vec![8; 32],
            name: "edge-4".into(),
            address: "198.18.0.14:7400".into(),
            software: "0.1.0".into(),
            speaks: 1,
            public_key: vec![4; 65],
        };
        let bytes = golden::same("join/request.v1.bin", &request.encode_to_vec());
        assert_eq!(Request::decode(bytes.as_slice()), Ok(request));
        let (certificate, authority) = (vec![5; 40], vec![6; 50]);
        let admitted = Admitted { cluster_name: "lyon".into(), node: 300, certificate, authority };
        let refused = Refused { kind: RefusalKind::TooOld as u32, why: "too old".into() };
        for (name, outcome) in
            [("admitted", Outcome::Admitted(admitted)), ("refused", Outcome::Refused(refused))]
        {
            let answer = Answer { outcome: Some(outcome) };
            let bytes = golden::same(&format!("join/{name}.v1.bin"), &answer.encode_to_vec());
            assert_eq!(Answer::decode(bytes.as_slice()), Ok(answer), "{name}");
        }
    }
}
