//! `pontoon rotate` and `members remove --compromised`: start a key rotation, and wait for the members to complete it.

use std::collections::BTreeSet;
use std::time::Duration;

use ipsec::policy::{Auth, Gateway};
use node_api as api;
use node_api::error::UserError;
use node_api::output::counted;
use node_control::{ControlResult, Handle, call};
use raft::Cluster;
use raft::state::limits::REAUTH_GRACE_MS;
use raft::state::{Command, Draining, Member, NodeId, Rotate, State};
use tokio::time::Instant;

use super::membership::check_not_last_gateway;
use super::{POLL_INTERVAL, timestamp};
use crate::cluster::drain;
use crate::cluster::propose::{proposal_error, propose_idempotent};
use crate::daemon::Daemon;
use crate::tasks::health::rotation_progress;

impl Handle<call::Rotate> for Daemon {
    async fn handle(&self, call: call::Rotate) -> ControlResult<api::Rotated> {
        let call::Rotate { compromised, remove, accept_risk, deadline_ms } = call;
        let (cluster, started, limit) = (self.member()?, Instant::now(), Duration::from_millis(deadline_ms));
        let removed = match remove {
            Some(node) => Some(self.check_compromised(&cluster, &node, &accept_risk).await?),
            None => None,
        };
        let command = Command::Rotate(match compromised || removed.is_some() {
            true => Rotate::Compromised(removed.as_ref().map(|member| member.id)),
            false => Rotate::Begin,
        });
        cluster.barrier().await.map_err(proposal_error)?;
        cluster.state().check_supported(&command).map_err(|refusal| {
            UserError::failed(format!("a key rotation {refusal}")).hint("pontoon upgrade")
        })?;
        if let Some(member @ Member { id, name, .. }) = &removed {
            drain::drain(&cluster, &self.rpc, *id, Draining::UntilUndrain, limit / 3).await.map_err(|error| {
                UserError::failed(format!("{name} is still a member, and no key was replaced"))
                    .why(error.what)
                    .hint(format!("disconnect {name}, make sure that another gateway can serve, and repeat the command"))
            })?;
            self.demote_if_up(&cluster, member).await?;
        }
        propose_idempotent(&cluster, command).await?;
        loop {
            let state = cluster.state();
            if !state.rotation().is_active() {
                return Ok(report(&state, &self.gateway.load(), removed));
            }
            if started.elapsed() >= limit {
                return Err(UserError::timed_out(rotation_progress(&state))
                    .why("it continues in the background, and needs every member")
                    .hint("start or repair the members that are down or faulty, or remove them:  pontoon members remove NODE")
                    .hint("pontoon rotate   (to wait for completion)"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Daemon {
    /// Returns the member `node` if this node can remove it.
    async fn check_compromised(
        &self,
        cluster: &Cluster,
        node: &str,
        accept_risk: &[String],
    ) -> ControlResult<Member> {
        let member = self.find_node(cluster, Some(node));
        let member = member
            .map_err(|error| error.hint("pontoon rotate --compromised   (if it is already removed)"))?;
        if member.id == cluster.node() {
            return Err(UserError::usage("a compromised node cannot remove itself")
                .hint("run the command on another member"));
        }
        check_not_last_gateway(&cluster.state(), member.id)?;
        self.check_quorum_without(cluster, &member, accept_risk).await?;
        Ok(member)
    }
}

fn report(state: &State, gateway: &Gateway, removed: Option<Member>) -> api::Rotated {
    let rotation = state.rotation();
    let mut to_change = if rotation.compromised { exposed_secrets(state, gateway) } else { Vec::new() };
    to_change.extend([
        item(
            "storage-key",
            "an external storage key (storage.key_file or a systemd credential), where one is used",
        ),
        item("api-ca", "the CA file of the API's clients: `pontoon api ca` prints the new one"),
    ]);
    api::Rotated {
        generation: rotation.generation,
        members: state.members().iter().map(|member| member.name.clone()).collect(),
        removed: removed.map(|Member { id: NodeId(id), name, .. }| api::Removed { node: name, id }),
        sas_replaced_by: rotation.compromised.then(|| timestamp(rotation.last_due.after(REAUTH_GRACE_MS).0)),
        to_change,
    }
}

/// Lists the secrets that every member holds and the cluster cannot replace.
fn exposed_secrets(state: &State, gateway: &Gateway) -> Vec<api::SecretToChange> {
    let certified = gateway.connections.iter().filter(|it| matches!(it.local_auth, Auth::Certificate(_)));
    let configured: [(&str, &str, BTreeSet<&String>); 6] = [
        ("psk", "pre-shared keys, also on the peers", gateway.secrets.iter().map(|it| &it.name).collect()),
        ("ppk", "PPKs, also on the peers", gateway.ppks.iter().map(|it| &it.name).collect()),
        (
            "gateway-key",
            "the gateway's key and certificate in the connections",
            certified.map(|it| &it.name).collect(),
        ),
        (
            "authority-key",
            "the CA, also on all clients",
            gateway.issuing_ca.iter().map(|it| &it.authority).collect(),
        ),
        (
            "radius-secret",
            "RADIUS secrets, also on the servers",
            gateway.radius.iter().map(|it| &it.name).collect(),
        ),
        ("password", "passwords in gateway.toml", gateway.users.iter().map(|it| &it.name).collect()),
    ];
    let mut all = Vec::new();
    for (kind, text, names) in configured.into_iter().filter(|(.., names)| !names.is_empty()) {
        all.push(api::SecretToChange { names: names.into_iter().cloned().collect(), ..item(kind, text) });
    }
    if !state.users().is_empty() {
        let users = counted(state.users().len() as u64, "managed user");
        all.push(item("user-password", &format!("the passwords of {users}, with `pontoon user passwd`")));
    }
    all.push(item(
        "node-files",
        "API tokens, which are all revoked, and any control.token_file or control.api_key that the node had",
    ));
    all
}

fn item(kind: &str, text: &str) -> api::SecretToChange {
    api::SecretToChange { kind: kind.to_owned(), text: text.to_owned(), names: Vec::new() }
}
