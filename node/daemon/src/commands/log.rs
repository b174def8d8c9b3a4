//! Shows and changes the log level of this node or of all nodes. The level is not replicated and not stored.

use node_api::log::{LevelChange, LogLevel, LogLevels};
use node_control::{ControlResult, Handle, call};
use node_observe::logging::{self, Log};
use node_observe::{AdminEvent, Event, Observe};

use crate::cluster::method;
use crate::daemon::Daemon;

impl Handle<call::Log> for Daemon {
    async fn handle(&self, call::Log { change, all }: call::Log) -> ControlResult<LogLevels> {
        let (name, members) = (&self.config.name, self.all_members());
        if !all || members.is_empty() {
            let nodes = vec![apply(&self.observe, name, change, name.clone())?];
            return Ok(LogLevels { nodes, unanswered: Vec::new() });
        }
        let (levels, unanswered) = self.fan_out_documents(members, method::LOG, |_| change.clone()).await;
        Ok(LogLevels { nodes: levels.into_iter().map(|(_, level)| level).collect(), unanswered })
    }
}

impl Daemon {
    /// Registers the handler with which other nodes change this node's level.
    pub(crate) fn serve_log_level(&self) {
        let (observe, name) = (self.observe.clone(), self.config.name.clone());
        self.serve_documents(method::LOG, move |change: LevelChange, via: String| {
            std::future::ready(apply(&observe, &name, change, via))
        });
    }
}

fn apply(observe: &Observe, node: &str, change: LevelChange, via: String) -> ControlResult<LogLevel> {
    let log = Log::get()?;
    let previous = log.current();
    let level = match change {
        LevelChange::Keep => previous.clone(),
        LevelChange::Set(level) => logging::parse_level(&level)?,
        LevelChange::Reset => log.initial().to_owned(),
    };
    if level != previous {
        // Before the change, so that a log which is being turned off records why.
        observe.emit(Event::Admin(AdminEvent::LogLevel {
            level: level.clone(),
            previous: previous.clone(),
            via,
        }));
        log.set(&level)?;
    }
    Ok(LogLevel { node: node.to_owned(), level, previous, initial: log.initial().to_owned() })
}
