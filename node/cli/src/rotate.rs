//! `pontoon rotate`: replaces the secrets that the cluster generated, and lists those that it cannot replace.

use std::time::Duration;

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::{Removed, Rotated, SecretToChange, rows};
use node_control::call;

use super::{Context, duration};

/// Extra time allowed for the reply after the deadline: that of a commit with the `wan` profile.
const MARGIN: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub struct RotateArgs {
    /// A former member was stolen or broken into: also make every peer authenticate again
    #[arg(long)]
    pub compromised: bool,
    /// Time to wait for the key rotation; afterwards it continues in the background
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    pub deadline: Duration,
}

/// Rotates the keys, after the removal of the member `remove`.
pub fn execute(
    args: &RotateArgs,
    remove: Option<String>,
    accept_risk: Vec<String>,
    context: &Context,
) -> Result<Exit, UserError> {
    let (compromised, deadline_ms) = (args.compromised, node_api::millis(args.deadline));
    let call = call::Rotate { compromised, remove, accept_risk, deadline_ms };
    let rotated = context.client()?.call(call, args.deadline + MARGIN)?;
    context.finish(
        &rotated,
        text,
        |it| rows!(for it in &it.to_change => kind, text, names = it.names.join(",")),
    )
}

fn text(rotated: &Rotated) -> String {
    let mut lines = Vec::new();
    if let Some(Removed { node, id }) = &rotated.removed {
        lines.push(format!("{node} (id {id}) is no longer a member"));
    }
    lines.push(format!("replaced the cluster's CA and the keys of {}", rotated.members.join(", ")));
    lines.push("earlier join tokens and the console's default token are no longer valid".to_owned());
    if let Some(time) = &rotated.sas_replaced_by {
        lines.push(format!("every tunnel authenticates again, or is closed, by {time}"));
    }
    lines.push("change these yourself (docs/operate/key-rotation.md):".to_owned());
    for SecretToChange { text, names, .. } in &rotated.to_change {
        lines.push(if names.is_empty() {
            format!("  - {text}")
        } else {
            format!("  - {text}: {}", names.join(", "))
        });
    }
    lines.join("\n") + "\n"
}
