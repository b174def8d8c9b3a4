//! Lets another thread extend forwarding, so that the thread that maintains the table can sleep.
//!
//! While that thread is stuck in one long update, the owners in the table may be stale. Forwarding is then not extended,
//! and the relay takes over.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use node_io::packet::PacketSocket;

use super::{Forwarder, send_refresh};

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Keepalive(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Set while a table is installed.
    socket: Option<Arc<PacketSocket>>,
    is_idle: bool,
    /// The thread has slept or completed an update since the last `refresh`.
    has_progressed: bool,
}

impl Keepalive {
    /// Records that the maintaining thread has completed an update.
    pub fn on_update(&self, forwarder: &Forwarder) {
        let mut state = self.state();
        state.socket = forwarder.is_installed().then(|| forwarder.socket.clone());
        state.has_progressed = true;
    }

    /// Records that the maintaining thread starts or stops waiting for work.
    pub fn set_idle(&self, is_idle: bool) {
        let mut state = self.state();
        (state.is_idle, state.has_progressed) = (is_idle, true);
    }

    /// Extends forwarding unless the maintaining thread is stuck. Never waits for that thread, whose own
    /// `Forwarder::refresh` reports errors.
    pub fn refresh(&self) {
        let Ok(mut state) = self.0.try_lock() else { return };
        if (std::mem::take(&mut state.has_progressed) || state.is_idle)
            && let Some(socket) = &state.socket
        {
            let _ = send_refresh(socket);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
