//! Revisions of the gateway configuration.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One revision, as `history` lists it and `apply` and `rollback` return it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigRevision {
    pub revision: u64,
    /// RFC 3339.
    pub applied_at: String,
    /// The node that the command was sent to.
    pub node: String,
    pub comment: Option<String>,
    /// Set when it is a copy of an older revision.
    pub rollback_of: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigShown {
    /// `None`: nothing has been applied yet.
    pub current: Option<ConfigRevision>,
    /// True if a majority confirmed that this node is up to date. Otherwise newer revisions may exist.
    #[serde(default)]
    pub confirmed: bool,
    /// The text as applied, with inline secrets replaced by fingerprints.
    pub toml: String,
    /// The files that the text references.
    pub files: Vec<FileShown>,
    pub timing: Timing,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct FileShown {
    pub name: String,
    pub octets: usize,
    pub fingerprint: String,
}

/// The values of this node's timing profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Timing {
    pub profile: String,
    pub heartbeat_ms: u64,
    pub election_ms: [u64; 2],
    pub probe_ms: u64,
    pub suspect_ms: u64,
    pub lease_ms: u64,
    /// The lease and the suspect time are lower bounds.
    #[serde(default)]
    pub adapt: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigDiff {
    /// The revision that the file is compared with; 0 if nothing has been applied yet.
    pub revision: u64,
    pub changes: Vec<ConfigChange>,
    /// `None` from a daemon of an older release.
    #[serde(default)]
    pub impact: Option<ConfigImpact>,
    /// The peers that gain or lose access, if either configuration enforces access rules.
    #[serde(default)]
    pub access: Vec<crate::access::AccessChange>,
    /// The reasons for which `apply` would refuse the file.
    #[serde(default)]
    pub conflicts: Vec<String>,
    /// The peers that lose their connections, and the changes in the validation of certificates.
    #[serde(default)]
    pub notices: Vec<String>,
    /// The files whose certificates have been replaced. Without `exact`, those in force stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub older_certificates: Vec<String>,
    /// Those that would be in force again, because no certificate in force takes their place.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub returning_certificates: Vec<String>,
}

/// The effect of a change on established tunnels. A tunnel is an IKE SA with its Child SAs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigImpact {
    pub tunnels_ended: u64,
    /// Child SAs that end while their tunnel stays up.
    pub children_ended: u64,
    /// Tunnels that stay up and were authenticated with a secret that the change replaces.
    pub tunnels_with_replaced_secret: u64,
    /// Fixed addresses that no connection of their users can lease after the change.
    #[serde(default)]
    pub fixed_addresses_lost: u64,
    /// Tunnels that stay up, but whose connections end because their source NAT changes. Omitted if 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub tunnels_with_changed_snat: u64,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The backend's assessment of a source before it is applied.
#[derive(Clone, Debug, Default)]
pub struct ConfigPreview {
    pub impact: ConfigImpact,
    /// Settings that live nodes cannot enforce, one per line.
    pub conflicts: Vec<String>,
    /// The peers that lose their connections, and the changes in the validation of certificates.
    pub notices: Vec<String>,
}

/// One key that differs. `None`: absent on that side. Secrets appear as fingerprints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigChange {
    pub key: String,
    pub old: Option<String>,
    pub new: Option<String>,
    /// The revision that added the old value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub added: Option<ConfigOrigin>,
    /// The revision whose change this one undoes: before it, the key or an item of its list was as in `new`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undoes: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigOrigin {
    pub revision: u64,
    /// True if the search through the history ended at this revision.
    pub or_earlier: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigApplied {
    #[serde(flatten)]
    pub revision: ConfigRevision,
    /// False if the revision in force already had this content. `revision` and `previous` then both name it.
    #[serde(default = "changed_by_older_release")]
    pub changed: bool,
    /// The previous revision, for `rollback`; 0 if there is none.
    pub previous: u64,
    /// Changes of behaviour that the keys in `changes` do not show.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    pub changes: Vec<ConfigChange>,
    /// Counted just before the commit. `None` from a daemon of an older release.
    #[serde(default)]
    pub impact: Option<ConfigImpact>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigHistory {
    /// Newest first.
    pub revisions: Vec<ConfigRevision>,
}

/// The result of `config import`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConfigImported {
    /// The path of the gateway.toml.
    pub file: String,
    /// The files that it references, relative to it.
    pub files: Vec<String>,
    /// The settings that were not translated. The file cannot be applied until they are resolved.
    pub gaps: Vec<String>,
    pub warnings: usize,
}

/// The result of `config export`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConfigExported {
    pub revision: u64,
    /// A majority has confirmed that there is no newer revision.
    pub confirmed: bool,
    /// The path of the gateway.toml.
    pub file: String,
    /// The files that it references, relative to it.
    pub files: Vec<String>,
}

/// A daemon that does not report `changed` stores every file as a new revision.
fn changed_by_older_release() -> bool {
    true
}
