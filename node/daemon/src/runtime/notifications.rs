//! Receives the notifications of applied entries, for tasks that reread the whole state when they have missed some.

use raft::Applied;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// Like `Receiver::recv`, but discards the queued notifications when it reports a lag. The state that the caller then
/// reads includes them. They fill the queue, so one more entry during the reread would cause the next lag, without end.
pub async fn next_applied(applied: &mut Receiver<Applied>) -> Result<Applied, RecvError> {
    let next = applied.recv().await;
    if matches!(next, Err(RecvError::Lagged(_))) {
        *applied = applied.resubscribe();
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn entry_during_a_reread_causes_no_second_lag() {
        let (sender, mut applied) = tokio::sync::broadcast::channel(4);
        let send = |index| sender.send(Applied::Snapshot { index }).unwrap();
        (1..=5).for_each(|index| assert_eq!(send(index), 1));
        assert_eq!(next_applied(&mut applied).await, Err(RecvError::Lagged(1)));
        send(6);
        assert_eq!(next_applied(&mut applied).await, Ok(Applied::Snapshot { index: 6 }));
    }
}
