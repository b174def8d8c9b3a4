//! Records validated changes of users in full, where the record of their call cannot hold them.
//!
//! These records have the time of the call's record and the IDs after its own, so they follow it in the trail. Like it, they
//! are committed before the change.

use futures_util::future::try_join_all;
use node_control::ControlResult;
use prost::Message as _;
use raft::state::{AuditArgument, AuditRecord, ChangeUser, Command, UserAction};

use super::arguments::{VALUES_LEN_MAX, argument, may_be_cut};
use crate::commands::timestamp;
use crate::daemon::Daemon;

const CALL: &str = "user/details";
/// The argument with the ID of the call's record.
const PART_OF: &str = "part_of";
/// Records that are committed concurrently.
const BATCH_MAX: usize = 32;

tokio::task_local! {
    /// The record of the call that this task runs.
    pub(super) static RUNNING: AuditRecord;
}

impl Daemon {
    /// Records what `command` will change, unless the record of the running call has all of it.
    pub(crate) async fn audit_user_changes(&self, command: &Command) -> ControlResult<()> {
        let Ok(call) = RUNNING.try_with(AuditRecord::clone) else { return Ok(()) };
        let changes = match command {
            Command::ChangeUsers(changes) => changes.as_slice(),
            Command::ChangeUser(change) if call.arguments.iter().any(may_be_cut) => {
                std::slice::from_ref(change)
            }
            _ => return Ok(()),
        };
        // The proposal will be refused.
        if self.member()?.state().check_supported(command).is_err() {
            return Ok(());
        }
        for batch in records(&call, changes).chunks(BATCH_MAX) {
            try_join_all(batch.iter().map(|record| self.begin_record(record, true))).await?;
        }
        Ok(())
    }
}

/// Returns the key of the call's record, if `record` has its details.
pub(super) fn call_of(record: &AuditRecord) -> Option<(u64, u64)> {
    let id = record.arguments.iter().find(|it| it.name == PART_OF)?;
    Some((record.at, u64::from_str_radix(&id.value, 16).ok()?))
}

fn records(call: &AuditRecord, changes: &[ChangeUser]) -> Vec<AuditRecord> {
    let mut parts: Vec<Vec<AuditArgument>> = Vec::new();
    let mut room = 0;
    for user in changes.iter().map(describe) {
        let len = user.encoded_len();
        if len > room {
            parts.push(vec![argument(PART_OF, format!("{:016x}", call.id))]);
            room = VALUES_LEN_MAX;
        }
        room = room.saturating_sub(len);
        parts.last_mut().expect("the first user opens a part").push(user);
    }
    let count = parts.len();
    let record = |(mut arguments, number): (Vec<AuditArgument>, u64)| {
        arguments.push(argument("part", format!("{number}/{count}")));
        AuditRecord { id: call.id.wrapping_add(number), call: CALL.into(), arguments, ..call.clone() }
    };
    parts.into_iter().zip(1..).map(record).collect()
}

fn describe(ChangeUser { name, action, settings, evict, .. }: &ChangeUser) -> AuditArgument {
    let (verb, sets_password, addresses) = match action {
        UserAction::Add { addresses, .. } => ("add", true, Some(addresses).filter(|it| !it.is_empty())),
        UserAction::Update { password, addresses } => ("update", password.is_some(), addresses.as_ref()),
        UserAction::Remove => ("remove", false, None),
    };
    let addresses = addresses.map(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>());
    let expires = settings.expires_at.map(|at| at.map_or("never".into(), |at| timestamp(at.0)));
    let mut words = vec![verb.to_owned()];
    words.extend(sets_password.then(|| "password".to_owned()));
    words.extend(addresses.map(|it| format!("addresses={}", it.join(","))));
    words.extend(settings.groups.as_ref().map(|it| format!("groups={}", it.join(","))));
    words.extend(settings.disabled.map(|it| format!("disabled={it}")));
    words.extend(expires.map(|it| format!("expires={it}")));
    words.extend(evict.then(|| node_control::call::CLOSE_TUNNEL.to_owned()));
    argument(&format!("user:{name}"), words.join(" "))
}

#[cfg(test)]
mod tests {
    use ipsec::policy::UserName;
    use ipsec::types::Millis;
    use raft::state::UserSettings;
    use raft::state::limits::AUDIT_RECORD_LEN_MAX;

    use super::*;

    #[test]
    fn every_user_is_in_a_record_that_the_state_accepts() {
        let call = AuditRecord {
            id: u64::MAX,
            node: "n".repeat(64),
            caller: "c".repeat(128),
            ..AuditRecord::default()
        };
        for (name_len, groups) in [(1, None), (256, Some(vec!["g".repeat(64); 32]))] {
            let change = |number| ChangeUser {
                name: UserName::from_stored(format!("{number:0name_len$}")),
                action: UserAction::Update { password: None, addresses: None },
                settings: UserSettings { groups: groups.clone(), ..UserSettings::default() },
                evict: false,
                at: Millis(0),
            };
            let changes: Vec<ChangeUser> = (0..500).map(change).collect();
            let records = records(&call, &changes);
            assert!(records.iter().all(|it| it.encoded_len() <= AUDIT_RECORD_LEN_MAX));
            assert!(records.iter().all(|it| call_of(it) == Some(call.key())));
            let users =
                records.into_iter().flat_map(|it| it.arguments).filter(|it| it.name.starts_with("user:"));
            assert!(users.eq(changes.iter().map(describe)));
        }
    }
}
