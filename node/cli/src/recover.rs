//! `pontoon recover`: makes this node a cluster of one, after the majority of its cluster is lost for good.

use std::time::Duration;

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_api::{Recovered, rows};
use node_control::call;

use super::Context;

/// The default time limit of the reply, and of the restart after it. Both read the whole state.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Proceed despite the named risk: lose-quorum. Without it, the command only says what may be lost
    #[arg(long, value_name = "NAME")]
    pub accept_risk: Vec<String>,
}

pub fn execute(args: RecoverArgs, context: &Context) -> Result<Exit, UserError> {
    let timeout = context.global.timeout.unwrap_or(TIMEOUT);
    let recovered = context.client()?.call(call::Recover { accept_risk: args.accept_risk }, timeout)?;
    // The operator must see which nodes to power off, even if the restart fails.
    let restarted =
        context.await_status(timeout, |status| status.nodes.len() == 1 && status.leader.is_some());
    context.out.document(&recovered, text, rows)?;
    if restarted {
        return Ok(Exit::Done);
    }
    Err(UserError::timed_out("the new cluster is on disk, but the daemon has not started it yet")
        .why("any start of the daemon completes the recovery")
        .hint("pontoon status")
        .hint("journalctl -u pontoon -n 20"))
}

fn text(recovered: &Recovered) -> String {
    let Recovered { cluster, cluster_id, node, last_index, config_revision, ike_sas, .. } = recovered;
    let member = |it: &node_api::FormerMember| {
        format!("  {} ({}){}\n", it.name, it.address, if it.responds { ", which is running" } else { "" })
    };
    let former: String = recovered.former_members.iter().map(member).collect();
    format!(
        "{node} is now the only member of the cluster {cluster}, which has a new id ({cluster_id}) and a new CA.\n\
         kept:  the log up to entry {last_index}, configuration revision {config_revision}, and the IKE SAs \
         ({ike_sas}), which are being rekeyed\n\
         lost:  any later configuration change, address lease or tunnel, and all join tokens\n\
         Power off the former members. Any that cannot reach this node may still answer for the service address:\n\
         {former}\
         next:  pontoon config show\n\
         then:  pontoon token create, and pontoon join on nodes with an empty data_dir\n"
    )
}

fn rows(it: &Recovered) -> Rows {
    let former: Vec<&str> = it.former_members.iter().map(|member| member.name.as_str()).collect();
    rows!(it =>
        cluster, cluster_id, node, last_index, config_revision, ike_sas, former_members = former.join(",")
    )
}
