//! Proposes a command for an administrator, and turns a failure into a user-facing error.

use node_api::error::UserError;
use node_control::ControlResult;
use raft::state::{Command, Refusal};
use raft::{Cluster, ProposeError};

/// The most proposals of one idempotent command.
const ATTEMPTS_MAX: u32 = 3;

/// Proposes a command, and converts a failure to a user-facing error.
pub async fn propose(cluster: &Cluster, command: Command) -> ControlResult<raft::Committed> {
    cluster.propose(command).await.map_err(proposal_error)
}

/// Like `propose`, for a command that may be applied twice. A change of leader can leave the outcome unknown; the command
/// is then repeated if the cluster still commits.
pub async fn propose_idempotent(cluster: &Cluster, command: Command) -> ControlResult<raft::Committed> {
    for _ in 1..ATTEMPTS_MAX {
        match cluster.propose(command.clone()).await {
            Err(ProposeError::Unknown) if still_commits(cluster).await => {}
            result => return result.map_err(proposal_error),
        }
    }
    propose(cluster, command).await
}

/// Waits for less than a proposal does, so that the failure of both reaches the caller before its own timeout.
async fn still_commits(cluster: &Cluster) -> bool {
    matches!(tokio::time::timeout(cluster.timing().lag_max(), cluster.barrier()).await, Ok(Ok(())))
}

/// Converts a proposal error to a user-facing error.
pub fn proposal_error(error: ProposeError) -> UserError {
    match error {
        ProposeError::Refused(Refusal::Record(_)) => {
            UserError::failed("conflict with a concurrent change").why(error)
        }
        ProposeError::Refused(Refusal::UnknownNode) => {
            UserError::failed("refused: the node is no longer a member").hint("pontoon members")
        }
        ProposeError::Refused(refusal) => UserError::failed("refused").why(refusal),
        ProposeError::NotLeader(_) => {
            UserError::no_quorum("cannot commit the change: no leader is in contact with a majority")
                .hint("pontoon status")
        }
        ProposeError::Unknown => {
            UserError::timed_out("the change is not committed yet").hint("pontoon status")
        }
        ProposeError::Fatal(why) => UserError::failed("this node has stopped").why(why),
    }
}
