//! Tests that a backup reaches the daemon in parts, and that their number is bounded.

use raft_state::BACKUP_LEN_MAX;

use super::*;
use crate::wire::{HexSecret, RESTORE_PART_LEN};

#[tokio::test]
async fn parts_of_one_connection_are_joined_up_to_a_limit() {
    let daemon = Daemon::start().await;
    let (path, limit) = (daemon.path.clone(), Duration::from_secs(30));
    let script = move || {
        let part = |len| call::RestorePart { content: HexSecret(Secret::from(vec![1; len])) };
        let restored = |client: &mut Client| client.call(call::Restore, limit).unwrap().id;
        let (mut client, mut other) = (Client::connect(&path).unwrap(), Client::connect(&path).unwrap());
        client.call(part(RESTORE_PART_LEN), limit).unwrap();
        client.call(part(5), limit).unwrap();
        assert_eq!(restored(&mut other), 0);
        assert_eq!(restored(&mut client), RESTORE_PART_LEN as u64 + 5);
        (0..BACKUP_LEN_MAX / RESTORE_PART_LEN).for_each(|_| client.call(part(1), limit).unwrap());
        assert_eq!(client.call(part(1), limit).unwrap_err().exit, Exit::Usage);
    };
    tokio::task::spawn_blocking(script).await.unwrap();
}
