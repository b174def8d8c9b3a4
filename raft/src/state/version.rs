//! The cluster and its version: how a new behaviour starts on all nodes at the same log index.
//!
//! ```text
//!   nodes speak  1 1 1 ─> 2 1 1 ─> 2 2 1 ─> 2 2 2 ──SetClusterVersion(2)──> 2 in force: nobody goes back
//!                  any of them may go back to the older binary
//! ```
//!
//! A binary speaks every version up to its own. New behaviour is coded as "from version N on" and starts when
//! `SetClusterVersion(N)` is applied, which is refused until every member says that it speaks N. So binaries of
//! two releases run together, and each computes the same state as the other (DESIGN 8). A new command says in
//! `Command::since` where it begins, and is not proposed before; a new field of an old one is left at its default.
//!
//! A binary that meets more than it speaks stops, and leaves all as it is for a newer one.
//!
//! Invariants: a version never falls; no member speaks less than the version in force.

use std::fmt;

use ipsec::types::Millis;

use super::ca::Authority;
use super::limits::{AUTHORITY_LEN_MAX, NAME_LEN_MAX};
use super::members::Members;
use super::outcome::Refusal;

/// The highest cluster version that there is a release for.
const RELEASED: u32 = 1;

/// The highest cluster version that this program speaks.
#[cfg(not(feature = "next-version"))]
pub const fn speaks() -> u32 {
    RELEASED
}

/// The highest cluster version that this process speaks. The next one is there for tests of upgrades, before there is one:
/// built with the feature `next-version`, a program is of that version where `PONTOON_NEXT_VERSION` is set, and else of this.
#[cfg(feature = "next-version")]
pub fn speaks() -> u32 {
    static NEXT: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::env::var_os("PONTOON_NEXT_VERSION").is_some());
    RELEASED + u32::from(*NEXT)
}

/// What `init` made: names the cluster for ever. Two clusters never share an id, whatever their names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub [u8; 16]);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    pub name: String,
    pub id: ClusterId,
    /// UTC.
    pub created_at: Millis,
    pub version: u32,
    /// Who signs nodes into it.
    pub authority: Authority,
}

impl Cluster {
    pub(super) fn create(
        name: &str,
        id: ClusterId,
        authority: &Authority,
        at: Millis,
    ) -> Result<Cluster, Refusal> {
        check_name(name)?;
        if authority.certificate.len() > AUTHORITY_LEN_MAX || authority.key.len() > AUTHORITY_LEN_MAX {
            return Err(Refusal::TooLarge);
        }
        let authority = authority.clone();
        Ok(Cluster { name: name.to_owned(), id, created_at: at, version: 1, authority })
    }

    pub(super) fn set_version(&mut self, version: u32, members: &Members) -> Result<(), Refusal> {
        if version <= self.version {
            return Err(Refusal::VersionNotHigher { current: self.version });
        }
        if let Some(member) = members.iter().find(|member| member.speaks < version) {
            return Err(Refusal::VersionNotSpoken { node: member.id });
        }
        self.version = version;
        Ok(())
    }
}

/// Why this binary cannot go on in a cluster of that version.
pub fn not_spoken(version: u32) -> String {
    format!("the cluster is at version {version}, and this program speaks up to {}", speaks())
}

/// Names are shown in tables and are labels of metrics: short, printable, no blanks.
pub(super) fn check_name(name: &str) -> Result<(), Refusal> {
    let good = !name.is_empty() && name.len() <= NAME_LEN_MAX && name.bytes().all(|c| c.is_ascii_graphic());
    if good { Ok(()) } else { Err(Refusal::BadName) }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|octet| write!(f, "{octet:02x}"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}
