//! Spawns tasks as boxed futures.
//!
//! tokio's task machinery is compiled again for each type of future. For one more allocation per task, these functions
//! share it among all tasks with the same output.

use std::pin::Pin;

use tokio::task::{AbortHandle, JoinHandle, JoinSet};

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Like `tokio::spawn`.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(task) as Boxed<T>)
}

/// Extends `JoinSet`.
pub trait SpawnBoxed<T> {
    /// Like `JoinSet::spawn`.
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> SpawnBoxed<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(Box::pin(task) as Boxed<T>)
    }
}
