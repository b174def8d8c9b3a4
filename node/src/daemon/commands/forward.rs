//! Commands that only the owner of an SA or of a connection can carry out, on their way there from the node that was asked.
//!
//! A command travels as the control protocol has it, and comes back as the answer of the owner's daemon, so that a
//! refusal reads the same wherever it was asked for. It is relayed once: when the owner has changed meanwhile, the
//! administrator is told so.

use std::sync::Arc;
use std::time::Duration;

use ipsec::types::Segment;
use raft::state::NodeId;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cluster::rpc::Topic;
use crate::control::{Answer, Call, answer};
use crate::daemon::Daemon;
use crate::error::Fault;

/// The tool gives up earlier; the work goes on.
const WITHIN: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq, prost::Message)]
struct Asked {
    /// `control::Call` as JSON.
    #[prost(bytes = "vec", tag = "1")]
    call: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Answered {
    /// JSON: `{"Ok": document}` or `{"Err": fault}`.
    #[prost(bytes = "vec", tag = "1")]
    answer: Vec<u8>,
}

impl Daemon {
    /// Has `owner` carry out a command.
    pub async fn relay<T: DeserializeOwned>(&self, owner: NodeId, call: Call) -> Answer<T> {
        let failed =
            |why: String| Fault::failed("its owner has not carried it out").why(why).attempt("pontoon sas");
        let call = serde_json::to_vec(&call).map_err(|error| failed(error.to_string()))?;
        let answered: Result<Answered, _> =
            self.asks.ask(owner, Topic::Command, &Asked { call }, WITHIN).await;
        let answer = answered.map_err(|error| failed(error.to_string()))?.answer;
        let answer: Answer<T> = serde_json::from_slice(&answer).map_err(|error| failed(error.to_string()))?;
        answer
    }

    /// Carries out what other nodes relay, from now on.
    pub fn serve_relayed(self: &Arc<Self>) {
        let daemon = Arc::downgrade(self);
        self.asks.on(Topic::Command, move |_, asked: Asked| {
            let daemon = daemon.clone();
            async move {
                let answer = match (serde_json::from_slice(&asked.call), daemon.upgrade()) {
                    (Ok(call), Some(daemon)) => daemon.carry_out(call).await,
                    _ => Err(Fault::failed("this node does not understand the command")),
                };
                // A document of text keys and numbers: there is nothing in it that JSON cannot say.
                Answered { answer: serde_json::to_vec(&answer).unwrap_or_default() }
            }
        });
    }

    async fn carry_out(&self, call: Call) -> Answer<Value> {
        let (serves, what) = match &call {
            Call::Terminate { sa } | Call::Rekey { sa } => (self.serves(*sa), sa.to_string()),
            Call::Initiate { connection } => {
                (self.routes.to(Segment::of_connection(connection)).is_some(), connection.clone())
            }
            _ => return Err(Fault::failed("that command is not relayed")),
        };
        if !serves {
            return Err(Fault::failed(format!("the owner of {what} has just changed")).attempt("try again"));
        }
        answer(self, call).await
    }
}

#[cfg(test)]
mod tests {
    use ipsec::types::Spi;
    use prost::Message as _;

    use super::*;
    use crate::api::SaRef;
    use crate::golden;

    #[test]
    fn golden_command() {
        let call = serde_json::to_vec(&Call::Rekey { sa: SaRef::Ike(Spi(0x0700_0000_0000_0001)) }).unwrap();
        let old = golden::same("asks/command.v1.bin", &Asked { call }.encode_to_vec());
        let call: Call = serde_json::from_slice(&Asked::decode(&old[..]).unwrap().call).unwrap();
        assert!(matches!(call, Call::Rekey { sa: SaRef::Ike(Spi(0x0700_0000_0000_0001)) }));
        let answer: Answer<()> = Err(Fault::not_found("no SA").attempt("pontoon sas"));
        let answered = Answered { answer: serde_json::to_vec(&answer).unwrap() };
        let old = golden::same("asks/command-answer.v1.bin", &answered.encode_to_vec());
        let read = serde_json::from_slice::<Answer<()>>(&Answered::decode(&old[..]).unwrap().answer);
        assert_eq!(read.unwrap(), answer);
    }
}
