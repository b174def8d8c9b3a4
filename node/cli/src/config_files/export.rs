//! `pontoon config export DIR`: writes the current revision with its files and secrets, ready for `config apply`.

use std::path::Path;
use std::time::Duration;

use node_api::error::{Exit, UserError};
use node_api::{ConfigExported, rows};
use node_config::{GatewaySource, examine};
use node_control::call;
use node_control::wire::ExportContent;

use super::directory;
use crate::Context;
use crate::pki::handover;

/// The default time limit of the reply, which carries every file.
const TIMEOUT: Duration = Duration::from_secs(60);

pub fn export(dir: &Path, context: &Context) -> Result<Exit, UserError> {
    let Revision { revision, confirmed, source } = fetch(context, TIMEOUT)?;
    let (main, files) = directory::write(&source, dir)?;
    // `pki` accepts the exported key as a CA's directory, which has no records.
    let source = source.relocated().unwrap_or(source);
    let (gateway, _) = examine(&source, 0);
    if let Some(ca_dir) = handover::CaDirs::of(&main, &source, gateway.as_ref()).of_key {
        handover::mark(&ca_dir, context);
    }
    let done = ConfigExported { revision, confirmed, file: main.display().to_string(), files };
    context.finish(&done, text, |it| rows!(it => revision, confirmed, file, files = it.files.len()))
}

/// An `ExportContent` whose source is self-contained.
pub(super) struct Revision {
    pub revision: u64,
    pub confirmed: bool,
    pub source: GatewaySource,
}

/// Requests the revision in force. If it lacked a file, applying it again would read that file with the caller's rights
/// and send it to the daemon.
pub(super) fn fetch(context: &Context, timeout: Duration) -> Result<Revision, UserError> {
    let ExportContent { revision, confirmed, source } = context.slow_call(call::ConfigExport, timeout)?;
    let source = GatewaySource::from(source);
    if !source.is_self_contained() {
        return Err(UserError::failed("the node has sent an invalid revision; nothing was changed")
            .why("it is not TOML, or lacks a file that it names")
            .hint("pontoon config show"));
    }
    Ok(Revision { revision, confirmed, source })
}

fn text(done: &ConfigExported) -> String {
    let ConfigExported { revision, confirmed, file, files } = done;
    let caveat = if *confirmed { "" } else { "No majority has confirmed it: a newer revision may exist.\n" };
    format!(
        "wrote revision {revision} to {}; secrets are not encrypted\n{caveat}\
         after editing:  pontoon config apply {file} --base {revision}\n",
        directory::describe(file, files)
    )
}
