//! `pontoon config export DIR`: writes the current revision with its files and secrets, ready for `config apply`.

use std::path::Path;
use std::time::Duration;

use node_api::error::{Exit, UserError};
use node_api::{ConfigExported, rows};
use node_control::call;
use node_control::wire::ExportContent;

use super::directory;
use crate::Context;

/// The default time limit of the reply, which carries every file.
const TIMEOUT: Duration = Duration::from_secs(60);

pub fn export(dir: &Path, context: &Context) -> Result<Exit, UserError> {
    let ExportContent { revision, confirmed, source } = context.slow_call(call::ConfigExport, TIMEOUT)?;
    let (main, files) = directory::write(&source.into(), dir)?;
    let done = ConfigExported { revision, confirmed, file: main.display().to_string(), files };
    context.finish(&done, text, |it| rows!(it => revision, confirmed, file, files = it.files.len()))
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
