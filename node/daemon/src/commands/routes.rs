//! Lists the learned routes, and forgets withdrawn ones: `pontoon routes`.

use node_api::error::{Exit, UserError};
use node_api::routes::{ChildRoutes, Routes};
use node_control::{ControlResult, Handle, call};
use raft::state::{ChildName, Command};

use crate::cluster::propose::{proposal_error, propose_idempotent};
use crate::daemon::Daemon;
use crate::failover::placement::running_owner;

/// The value of `--accept-risk` that ends the guard of withdrawn prefixes.
const CLEARTEXT: &str = "cleartext";

impl Handle<call::Routes> for Daemon {
    async fn handle(&self, call::Routes { connection }: call::Routes) -> ControlResult<Routes> {
        self.learned_routes(connection.as_deref())
    }
}

impl Handle<call::ForgetRoutes> for Daemon {
    async fn handle(&self, call: call::ForgetRoutes) -> ControlResult<Routes> {
        let call::ForgetRoutes { connection, accept_risk } = call;
        self.learned_routes(Some(&connection))?;
        if !accept_risk.iter().any(|risk| risk == CLEARTEXT) {
            return Err(UserError::new(
                Exit::Dangerous,
                "packets to the withdrawn prefixes would follow the host's routes in clear",
            )
            .hint(format!("pontoon routes forget {connection} --accept-risk {CLEARTEXT}")));
        }
        let cluster = self.member()?;
        propose_idempotent(&cluster, Command::ForgetRoutes(connection.clone())).await?;
        cluster.barrier().await.map_err(proposal_error)?;
        self.learned_routes(Some(&connection))
    }
}

impl Daemon {
    fn learned_routes(&self, only: Option<&str>) -> ControlResult<Routes> {
        let (state, gateway) = (self.member()?.state(), self.gateway.selected());
        let mut children = Vec::new();
        for (connection, child, link) in
            gateway.links().filter(|it| only.is_none_or(|name| it.0.name == name))
        {
            let name = ChildName::new(&connection.name, &child.name);
            let owner = state.tunnel_of(&name).and_then(|record| running_owner(&state, record.segment()));
            let [announced, withdrawn] = [true, false].map(|kind| {
                let prefixes = state.learned().get(&name).into_iter().flatten();
                prefixes.filter(|it| *it.1 == kind).map(|it| it.0.to_string()).collect::<Vec<_>>()
            });
            children.push(ChildRoutes {
                connection: name.connection,
                child: name.child,
                link: format!("{}/{}", link.local, link.network.prefix),
                owner: owner.and_then(|node| state.members().get(node)).map(|member| member.name.clone()),
                priority: child.routing.priority,
                announced,
                withdrawn,
            });
        }
        match only.filter(|_| children.is_empty()) {
            Some(name) => {
                Err(UserError::not_found(format!("no connection {name} with a link")).hint("pontoon routes"))
            }
            None => Ok(Routes { children }),
        }
    }
}
