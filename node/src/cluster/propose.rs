//! Proposes a command for an administrator, and turns a failure into a user-facing error.

use raft::state::{Command, Refusal};
use raft::{Cluster, ProposeError};

use crate::control::Answer;
use crate::error::Fault;

/// Proposes, and says in people's words how it ended.
pub async fn propose(cluster: &Cluster, command: Command) -> Answer<raft::Committed> {
    cluster.propose(command).await.map_err(proposed)
}

/// Why something could not be proposed, for a person.
pub fn proposed(error: ProposeError) -> Fault {
    match error {
        ProposeError::Refused(Refusal::Record(_)) => Fault::failed("another change was faster").why(error),
        ProposeError::Refused(refusal) => Fault::failed("refused").why(refusal),
        ProposeError::NotLeader(_) => {
            Fault::no_quorum("this node knows no leader that could commit the change")
                .attempt("pontoon status")
        }
        ProposeError::Unknown => {
            Fault::timed_out("the change is not committed yet").attempt("pontoon status")
        }
        ProposeError::Fatal(why) => Fault::failed("this node has stopped").why(why),
    }
}
