//! The messages of the join protocol: one request and one response, each prefixed with its length (four octets,
//! big-endian). `proto/join.proto` defines them.

use std::io;

use crypto::Secret;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub use crate::proto::join::response::Outcome;
pub use crate::proto::join::{Admitted, Refused, Request, Response};

/// The version of the join protocol.
pub const VERSION: u32 = 1;

/// The version in the request of a witness. An older member refuses it, instead of admitting the node as a gateway.
pub const WITNESS_VERSION: u32 = 2;

/// The maximum length of a request or response, in bytes.
const LEN_MAX: usize = 16 * 1024;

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
            max_version: 1,
            public_key: vec![4; 65],
            addresses: String::new(),
            witness: false,
        };
        let bytes = golden::same("join/request.v1.bin", &request.encode_to_vec());
        assert_eq!(Request::decode(bytes.as_slice()), Ok(request));
        let (certificate, ca_certificate) = (vec![5; 40], vec![6; 50]);
        let admitted = Admitted { cluster_name: "lyon".into(), node: 300, certificate, ca_certificate };
        let refused = Refused { kind: RefusalKind::TooOld as u32, why: "too old".into() };
        for (name, outcome) in
            [("admitted", Outcome::Admitted(admitted)), ("refused", Outcome::Refused(refused))]
        {
            let response = Response { outcome: Some(outcome) };
            let bytes = golden::same(&format!("join/{name}.v1.bin"), &response.encode_to_vec());
            assert_eq!(Response::decode(bytes.as_slice()), Ok(response), "{name}");
        }
    }
}
