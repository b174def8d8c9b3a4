//! `pontoon console`: prints the URL of this node's web console, with the token if it requires one.

use node_api::error::{Exit, UserError};
use node_api::output::Format;
use node_api::{ConsoleLink, rows};
use node_control::call;

use super::Context;

pub fn execute(context: &Context) -> Result<Exit, UserError> {
    let link = context.call(call::Console)?;
    context.out.document(&link, |it| it.url.clone(), |it| rows!(it => url, token))?;
    // On stderr, so that a script can pass the URL to a browser.
    if context.out.format == Format::Table && !context.out.quiet {
        context.out.warn(&advice(&link));
    }
    Ok(Exit::Done)
}

fn advice(link: &ConsoleLink) -> String {
    match (&link.token_file, link.token_required) {
        (Some(file), _) => {
            format!("The URL contains the token from {file}. To change it, rewrite that file.")
        }
        (None, true) => "The URL contains the token, which is valid on every node of the cluster.\n\
                         To change it, set token_file under [control] in node.toml."
            .to_owned(),
        (None, false) => {
            let address = link.url.split('/').nth(2).unwrap_or_default();
            format!(
                "The console listens on loopback and needs no token. From another machine, run\n  \
                 ssh -L 9477:{address} {}\nand open http://127.0.0.1:9477/console/",
                link.node
            )
        }
    }
}
