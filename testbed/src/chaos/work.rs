//! Threads in namespaces that go on until they are told to end, also by a run that fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crate::net::world::netns::Netns;
use crate::support::outcome::Result;

pub struct Work<T> {
    ending: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<Result<T>>>>,
}

impl<T: Send + 'static> Work<T> {
    pub fn new() -> Work<T> {
        Work { ending: Arc::default(), threads: Vec::new() }
    }

    /// One more thread. It must look again and again whether it is to end.
    pub fn and(
        mut self,
        namespace: &Netns,
        work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
    ) -> Result<Work<T>> {
        let ending = self.ending.clone();
        self.threads.push(namespace.spawn(move || work(&ending))?);
        Ok(self)
    }

    /// What they have come to.
    pub fn end(mut self) -> Result<Vec<T>> {
        self.ending.store(true, Ordering::Relaxed);
        let join = |thread: JoinHandle<Result<Result<T>>>| {
            thread.join().map_err(|_| "a thread of the load panicked")??
        };
        self.threads.drain(..).map(join).collect()
    }
}

impl<T> Drop for Work<T> {
    fn drop(&mut self) {
        self.ending.store(true, Ordering::Relaxed);
    }
}
