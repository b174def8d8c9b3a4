//! `pontoon upgrade`: ends a rolling upgrade. Until then each node can go back to the version before.

use super::Context;
use crate::api::Upgraded;
use crate::control::Call;
use crate::error::{Exit, Fault};
use crate::output::Rows;

pub fn execute(context: &Context) -> Result<Exit, Fault> {
    let upgraded: Upgraded = context.call(Call::Upgrade)?;
    context.out.document(&upgraded, text, |it| {
        Rows::pairs(vec![("from", it.from.to_string()), ("to", it.to.to_string())])
    })?;
    Ok(Exit::Done)
}

pub fn text(upgraded: &Upgraded) -> String {
    let Upgraded { from, to } = upgraded;
    match from == to {
        true => {
            format!("cluster version {to} is in force, and no node speaks a later one; nothing was done\n")
        }
        false => format!(
            "cluster version {to} is in force, and was {from}: what is new in it begins now\n\
             undo:  not possible; nodes with an older pontoon are not let in any more\n"
        ),
    }
}
