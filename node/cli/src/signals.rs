//! Catches the signals that end a command, for the commands that must clean up first.

use std::time::Duration;

use futures_util::future::select_all;
use node_api::error::UserError;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};

const KINDS: [SignalKind; 3] = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];

pub struct StopSignals {
    signals: Vec<Signal>,
    runtime: Runtime,
}

impl StopSignals {
    pub fn catch() -> Result<StopSignals, UserError> {
        let failed = |error: std::io::Error| UserError::failed("cannot handle signals").why(error);
        let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let signals: std::io::Result<_> = runtime.block_on(async { KINDS.into_iter().map(signal).collect() });
        Ok(StopSignals { signals: signals.map_err(failed)?, runtime })
    }

    /// Returns the signal that has arrived, or arrives within `limit`.
    pub fn wait(&mut self, limit: Duration) -> Option<SignalKind> {
        let any = select_all(self.signals.iter_mut().map(|signal| Box::pin(signal.recv())));
        // The runtime notices a signal only while it waits.
        let limit = limit.max(Duration::from_millis(1));
        let (_, at, _) = self.runtime.block_on(async { tokio::time::timeout(limit, any).await }).ok()?;
        Some(KINDS[at])
    }
}
