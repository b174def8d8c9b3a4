//! The actor framework: named tasks with bounded mailboxes, and the handling of their exit.
//!
//! An actor is an async function that owns its state and reads messages until its mailbox closes. Its name appears in
//! every log line about it. If it panics or exits unexpectedly, the process exits: peers can take over from a dead
//! node, but not from a partly working one. Segment actors are the exception (`segment::supervisor`): they restart with
//! a new epoch and send nothing until then.

use std::future::Future;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};

/// The sending end of a mailbox.
#[derive(Debug)]
pub struct Mailbox<M> {
    sender: mpsc::Sender<M>,
}

impl<M> Clone for Mailbox<M> {
    fn clone(&self) -> Self {
        Mailbox { sender: self.sender.clone() }
    }
}

impl<M> Mailbox<M> {
    /// Creates a mailbox for `bound` messages, and its receiver.
    pub fn new(bound: usize) -> (Mailbox<M>, mpsc::Receiver<M>) {
        let (sender, receiver) = mpsc::channel(bound);
        (Mailbox { sender }, receiver)
    }

    /// Sends without waiting, for messages that may be dropped under load, such as datagrams. The caller counts drops.
    pub fn try_send(&self, message: M) -> Result<(), mpsc::error::TrySendError<M>> {
        self.sender.try_send(message)
    }

    /// Sends a message, waiting for room. Returns false if the actor has exited.
    pub async fn send(&self, message: M) -> bool {
        self.sender.send(message).await.is_ok()
    }

    /// Returns the number of queued messages.
    pub fn len(&self) -> usize {
        self.sender.max_capacity() - self.sender.capacity()
    }
}

/// Spawns an actor whose exit terminates the process, unless the process is already stopping.
pub fn spawn_critical<F>(name: &'static str, stop: watch::Receiver<bool>, actor: F)
where
    F: Future<Output = ()> + Send + 'static,
{
    spawn_supervised(name, stop, Box::pin(actor))
}

/// Not generic, because monomorphizing this for each actor adds a tenth to the crate's compile time.
fn spawn_supervised(name: &'static str, stop: watch::Receiver<bool>, actor: BoxFuture<'static, ()>) {
    raft::task::spawn(async move {
        let result = tokio::spawn(actor).await;
        if *stop.borrow() {
            return;
        }
        let how = match result {
            Ok(()) => "ended".to_owned(),
            Err(error) => format!("{error}"),
        };
        tracing::error!(actor = name, how, "critical actor exited; stopping the node");
        node_observe::stderr::exit(node_api::error::Exit::Failed);
    });
}
