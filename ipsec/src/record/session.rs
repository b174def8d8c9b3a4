//! The RADIUS session of an IKE SA: the user's authorization and the data needed for accounting.

use crate::limits::COAS_PER_SECOND_MAX;
use crate::policy::{Identity, LoginName, Matching};
use crate::types::{Epoch, Millis, Spi};

use super::codec::pb;

/// One user's session, from IKE_AUTH until deletion. It survives IKE SA rekeys and changes of owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The SPI of its first IKE SA.
    pub id: Spi,
    /// The segment's epoch when the session began. Only the owner in that epoch sends the accounting Start.
    pub epoch: Epoch,
    /// The `[radius.NAME]` that authorized the user.
    pub radius: String,
    /// The user name as the server knows it.
    pub user: Vec<u8>,
    /// The Class attributes, echoed in every accounting request.
    pub class: Vec<Vec<u8>>,
    pub groups: RadiusGroups,
    /// UTC, chosen by the proposer.
    pub since: Millis,
    /// The end of the session, if the server set one.
    pub until: Option<Millis>,
    /// The idle timeout, if the server set one. From cluster version 3.
    pub idle_ms: Option<u64>,
    /// The interim accounting interval, if the server set one.
    pub interim_ms: Option<u64>,
    /// The NAS-Port, from cluster version 3. Servers include it in their key of a session, so it never changes.
    pub port: Option<u32>,
    /// The applied CoA-Requests that share the latest timestamp. From cluster version 5.
    pub latest_coas: Vec<Coa>,
}

/// Identifies a CoA-Request, so that every node recognizes a replay (RFC 5176, 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coa {
    /// The Event-Timestamp, which has a resolution of one second.
    pub at: Millis,
    /// Half of the Request Authenticator.
    pub id: u64,
}

impl Session {
    /// Returns the identity by which a request of the server names a user, who can have logged in with any capitals.
    pub fn user_key(name: &[u8]) -> Identity {
        LoginName::of_eap(name, Matching::First).into_id()
    }

    /// Returns whether `coa` is neither applied yet nor older than a request that is, and there is room to record it.
    pub fn accepts(&self, coa: Coa) -> bool {
        let Some(latest) = self.latest_coas.first() else { return true };
        if coa.at == latest.at {
            !self.latest_coas.contains(&coa) && self.latest_coas.len() < COAS_PER_SECOND_MAX
        } else {
            coa.at > latest.at
        }
    }
}

/// What a RADIUS login contributes to the access rules. It has its default before cluster version 3.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RadiusGroups {
    /// The attributes belong to the authenticated user, and not to a name that was only claimed.
    pub verified: bool,
    /// The groups that Filter-Id attributes have named.
    pub filter_ids: Vec<String>,
}

impl From<&Session> for pb::Session {
    fn from(it: &Session) -> Self {
        pb::Session {
            id: it.id.0,
            epoch: it.epoch.0,
            radius: it.radius.clone(),
            user: it.user.clone(),
            class: it.class.clone(),
            groups_verified: it.groups.verified,
            filter_ids: it.groups.filter_ids.clone(),
            since: it.since.0,
            until: it.until.map(|until| until.0),
            idle_ms: it.idle_ms,
            interim_ms: it.interim_ms,
            port: it.port,
            latest_coas: it.latest_coas.iter().copied().map(Into::into).collect(),
        }
    }
}

impl From<pb::Session> for Session {
    fn from(it: pb::Session) -> Self {
        Session {
            id: Spi(it.id),
            epoch: Epoch(it.epoch),
            radius: it.radius,
            user: it.user,
            class: it.class,
            groups: RadiusGroups { verified: it.groups_verified, filter_ids: it.filter_ids },
            since: Millis(it.since),
            until: it.until.map(Millis),
            idle_ms: it.idle_ms,
            interim_ms: it.interim_ms,
            port: it.port,
            latest_coas: it.latest_coas.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<Coa> for pb::Coa {
    fn from(it: Coa) -> Self {
        pb::Coa { at: it.at.0, id: it.id }
    }
}

impl From<pb::Coa> for Coa {
    fn from(it: pb::Coa) -> Self {
        Coa { at: Millis(it.at), id: it.id }
    }
}

#[cfg(test)]
mod tests {
    use crate::golden;
    use crate::record::{IkeRecord, Step, samples};

    #[test]
    fn golden_groups() {
        let groups = super::RadiusGroups { verified: true, filter_ids: vec!["guests".into()] };
        let session = Some(Box::new(super::Session { groups, ..samples::session() }));
        let record = IkeRecord { session, ..samples::record(7) };
        assert_eq!(IkeRecord::decode(&golden::same("session-groups.v3.bin", &record.encode())), Ok(record));
    }

    #[test]
    fn golden_session() {
        let record = IkeRecord { session: Some(Box::new(samples::session())), ..samples::record(7) };
        assert_eq!(IkeRecord::decode(&golden::same("session.v1.bin", &record.encode())), Ok(record));
    }

    #[test]
    fn golden_coa() {
        let coa = super::Coa { at: super::Millis(5), id: 6 };
        samples::assert_golden_change("session-coa.v5.bin", 1, vec![Step::RecordCoa(coa)]);
        let session = Some(Box::new(super::Session { latest_coas: vec![coa], ..samples::session() }));
        let record = IkeRecord { session, ..samples::record(7) };
        assert_eq!(IkeRecord::decode(&record.encode()), Ok(record));
    }
}
