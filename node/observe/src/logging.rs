//! Sets up the process's log, and changes its level at run time.
//!
//! A level is a list of directives as in `RUST_LOG`. It does not apply to the libraries unless it names them: their
//! logs rarely help operators, openraft writes thousands of lines a second, and pontoon logs their fatal errors itself.

use std::sync::OnceLock;
use std::time::Instant;

use node_api::error::UserError;
use parking_lot::Mutex;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, fmt, reload};

use crate::repeats::RepeatLimit;
use crate::{journal, stderr};

pub const LIBRARIES: [&str; 6] = ["openraft", "sled", "netlink_proto", "hyper", "mio", "tun"];

static LOG: OnceLock<Log> = OnceLock::new();

#[derive(Clone, Copy, Debug)]
pub enum LineFormat {
    Text { colour: bool },
    Json,
}

/// The level of this process's log.
#[derive(Debug)]
pub struct Log {
    filter: reload::Handle<EnvFilter, Registry>,
    initial: String,
    current: Mutex<String>,
    repeats: RepeatLimit,
}

/// Starts logging to stderr.
pub fn init(level: &str, format: LineFormat) -> Result<(), UserError> {
    let (filter, handle) = reload::Layer::new(filter(level).map_err(|error| error.hint("--log info"))?);
    let lines = fmt::layer().with_writer(stderr::Writer(stderr::Level::INFO));
    let lines = match format {
        LineFormat::Json => lines.json().boxed(),
        // The journal adds its own timestamps.
        LineFormat::Text { colour } if *journal::IS_STDERR => {
            lines.with_ansi(colour).with_target(false).without_time().boxed()
        }
        LineFormat::Text { colour } => lines.with_ansi(colour).with_target(false).boxed(),
    };
    let repeats = RepeatLimit::default();
    let started = tracing_subscriber::registry().with(filter).with(repeats.clone()).with(lines).try_init();
    started.map_err(|error| UserError::failed("cannot initialize logging").why(error))?;
    LOG.get_or_init(|| Log {
        filter: handle,
        initial: level.to_owned(),
        current: Mutex::new(level.to_owned()),
        repeats,
    });
    Ok(())
}

/// Logs the number of warnings that the rate limit has suppressed, and admits new ones. Call it periodically.
pub fn report_repeats() {
    if let Some(log) = LOG.get() {
        log.repeats.end_windows(Instant::now());
    }
}

/// Checks a level that an administrator typed, and completes it. `RUST_LOG` takes an unknown word for a module, and
/// silences all modules that it does not name, so a typing error would turn the log off.
pub fn parse_level(text: &str) -> Result<String, UserError> {
    let is_level = |word: &str| word.parse::<LevelFilter>().is_ok() && word.starts_with(char::is_alphabetic);
    let is_module = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | ':'))
    };
    let is_valid = |directive: &str| match directive.split_once('=') {
        Some((module, level)) => is_module(module) && is_level(level),
        None => is_level(directive),
    };
    if let Some(invalid) = text.split(',').find(|directive| !is_valid(directive)) {
        return Err(UserError::usage(format!("{invalid:?} is not a valid log level"))
            .hint("error, warn, info, debug or trace; or per module, as in info,openraft=debug"));
    }
    Ok(if text.split(',').any(is_level) { text.to_owned() } else { format!("info,{text}") })
}

impl Log {
    /// Fails if `init` has not been called.
    pub fn get() -> Result<&'static Log, UserError> {
        LOG.get().ok_or_else(|| UserError::failed("this process has no log whose level can change"))
    }

    /// Returns the level with which the process started.
    pub fn initial(&self) -> &str {
        &self.initial
    }

    pub fn current(&self) -> String {
        self.current.lock().clone()
    }

    pub fn set(&self, level: &str) -> Result<(), UserError> {
        let mut current = self.current.lock();
        let changed = self.filter.reload(filter(level)?);
        changed.map_err(|error| UserError::failed("cannot change the log level").why(error))?;
        level.clone_into(&mut current);
        Ok(())
    }
}

fn filter(level: &str) -> Result<EnvFilter, UserError> {
    EnvFilter::try_new(directives(level))
        .map_err(|error| UserError::usage(format!("{level:?} is not a valid log level")).why(error))
}

/// Appends a directive that silences each library which `level` does not name, and one that keeps the audit lines.
fn directives(level: &str) -> String {
    let is_named = |library: &str| level.split(',').any(|it| it.split('=').next() == Some(library));
    let level = if level.is_empty() { "error" } else { level };
    let unnamed = LIBRARIES.into_iter().filter(|library| !is_named(library));
    let level = level.split(',').map(in_current_crate).collect::<Vec<_>>().join(",");
    let level = if is_named("audit") { level } else { level + ",audit=info" };
    unnamed.fold(level, |all, library| format!("{all},{library}=off"))
}

/// Translates a directive for `node::MODULE`, which released levels may contain, to the crate that has the module.
fn in_current_crate(directive: &str) -> String {
    let Some(path) = directive.strip_prefix("node::") else { return directive.to_owned() };
    match path.split([':', '=', '[']).next().unwrap_or_default() {
        "crl" => format!("node_daemon::{}", path.replacen("crl", "revocation", 1)),
        "cluster" | "daemon" | "failover" | "history" | "radius" | "runtime" | "segment" => {
            format!("node_daemon::{path}")
        }
        _ => format!("node_{path}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_log_only_if_named() {
        for (level, is_silenced) in [("debug", true), ("info", true), ("info,openraft=debug", false)] {
            assert_eq!(directives(level).contains("openraft=off"), is_silenced, "{level}");
            assert!(directives(level).starts_with(level) && directives(level).contains("sled=off"));
        }
    }

    #[test]
    fn released_module_names_select_their_crates() {
        let translated = directives("node::segment=debug,node::observe::logging=trace");
        assert!(translated.starts_with("node_daemon::segment=debug,node_observe::logging=trace,"));
        assert!(module_path!().starts_with("node_observe::logging"));
    }

    #[test]
    fn typed_level_cannot_silence_the_log_by_accident() {
        for (typed, level) in [
            ("debug", Some("debug")),
            ("warn,pontoon::ike=debug", Some("warn,pontoon::ike=debug")),
            ("openraft=debug", Some("info,openraft=debug")),
            ("degub", None),
            ("", None),
            ("3", None),
            ("info,", None),
            ("a=b=c", None),
            ("=debug", None),
        ] {
            assert_eq!(parse_level(typed).ok().as_deref(), level, "{typed}");
        }
    }
}
