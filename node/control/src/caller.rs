//! The origin of a call, and the one way in which the servers execute it: authorized, audited, and with a deadline.

use std::fmt;
use std::net::IpAddr;

use node_api::admin::{ApiRole, ApiToken};
use node_api::error::{Exit, UserError};

use crate::{Backend, Call, ControlResult, Privilege, Response, Row, limits};

#[derive(Clone, Debug)]
pub enum Caller {
    Socket {
        uid: u32,
    },
    /// `hash` is the SHA-256 of the token's secret.
    Token {
        token: ApiToken,
        hash: [u8; 32],
        address: IpAddr,
    },
}

impl Caller {
    pub fn privilege(&self) -> Privilege {
        let Caller::Token { token, .. } = self else { return Privilege::Local };
        match token.role {
            ApiRole::Viewer => Privilege::Viewer,
            ApiRole::Operator => Privilege::Operator,
            ApiRole::Admin => Privilege::Admin,
        }
    }

    /// Fails if the caller's role is too low. That is logged but not committed, so that a viewer cannot fill the trail.
    pub(crate) fn authorize(&self, row: &Row) -> ControlResult<()> {
        if self.privilege() >= row.privilege {
            return Ok(());
        }
        let call = row.path();
        tracing::warn!(target: "audit", caller = self.to_string(), call, outcome = "denied", "audit");
        let refused = |what: String| UserError::new(Exit::Dangerous, format!("refused: {call} {what}"));
        Err(match row.privilege {
            Privilege::Local => refused("is available only on the control socket".into())
                .hint("run the command on the node, without --api"),
            needed => refused(format!("needs the role {}", needed.name()))
                .why(format!("{self} has the role {}", self.privilege().name())),
        })
    }
}

impl dyn Backend {
    pub(crate) async fn execute_as(&self, caller: &Caller, call: Call) -> ControlResult<Response> {
        caller.authorize(call.row())?;
        let (row, arguments, limit) = (call.row(), call.audited(), limits::timeout_of(&call));
        let work = async move {
            let ended = tokio::time::timeout(limit, self.execute(call)).await;
            ended.unwrap_or_else(|_| Err(limits::deadline_error(limit)))
        };
        self.audited(caller, row, arguments, Box::pin(work)).await
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Caller::Socket { uid } => write!(f, "uid:{uid}"),
            Caller::Token { token, .. } => write!(f, "token:{}", token.name),
        }
    }
}
