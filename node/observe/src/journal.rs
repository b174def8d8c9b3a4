//! Gives log lines their priority in systemd's journal, by the prefix of sd-daemon(3).

use std::borrow::Cow;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::sync::LazyLock;

use tracing::Level;

/// Whether stderr is the journal. A process with another stderr can inherit the variable (systemd.exec(5)).
pub(crate) static IS_STDERR: LazyLock<bool> = LazyLock::new(|| {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    stderr_metadata().is_ok_and(|it| stream == format!("{}:{}", it.dev(), it.ino()))
});

pub(crate) fn stderr_metadata() -> io::Result<Metadata> {
    File::from(io::stderr().as_fd().try_clone_to_owned()?).metadata()
}

/// Prefixes each line of `text` with the priority of `level`, if stderr is the journal.
pub(crate) fn with_priority(level: Level, text: &[u8]) -> Cow<'_, [u8]> {
    if !*IS_STDERR {
        return text.into();
    }
    let prefix = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    text.split_inclusive(|byte| *byte == b'\n').flat_map(|line| prefix.iter().chain(line)).copied().collect()
}
