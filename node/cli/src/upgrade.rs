//! `pontoon upgrade`: finishes a rolling upgrade. Until then, any node can return to the previous version.

use node_api::error::{Exit, UserError};
use node_api::{Upgraded, rows};
use node_control::call;

use super::Context;

pub fn execute(context: &Context) -> Result<Exit, UserError> {
    let upgraded = context.call(call::Upgrade)?;
    crate::pki::comparison::after_upgrade(context);
    context.finish(&upgraded, text, |it| rows!(it => from, to))
}

pub fn text(upgraded: &Upgraded) -> String {
    let Upgraded { from, to } = upgraded;
    match from == to {
        true => {
            format!("cluster version {to} is active, and no node supports a later one; nothing was done\n")
        }
        false => format!(
            "cluster version raised from {from} to {to}: its new features are now enabled\n\
             next:  `pontoon config apply` with your current file starts the new rules of the configuration\n\
             undo:  not possible; nodes with an older pontoon are no longer admitted\n"
        ),
    }
}
