//! Worker threads in network namespaces that run until stopped. Dropping the handle also stops them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use testbed_support::netns::Netns;
use testbed_support::outcome::Result;

pub struct Workers<T> {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<Result<T>>>>,
}

impl<T: Send + 'static> Workers<T> {
    pub fn new() -> Workers<T> {
        Workers { stop: Arc::default(), threads: Vec::new() }
    }

    /// Adds a thread. `work` must poll the stop flag.
    pub fn spawn(
        mut self,
        namespace: &Netns,
        work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
    ) -> Result<Workers<T>> {
        let stop = self.stop.clone();
        self.threads.push(namespace.spawn(move || work(&stop))?);
        Ok(self)
    }

    /// Stops the threads and returns their results.
    pub fn end(mut self) -> Result<Vec<T>> {
        self.stop.store(true, Ordering::Relaxed);
        let join = |thread: JoinHandle<Result<Result<T>>>| {
            thread.join().map_err(|_| "a thread of the load panicked")??
        };
        self.threads.drain(..).map(join).collect()
    }
}

impl<T> Drop for Workers<T> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
