//! Limits on the replicated state. Limits on SA records are in `ipsec::limits`.
//!
//! Each limit bounds something that could grow indefinitely or make a command too large for the log. All nodes must
//! apply the same limits, so changing one requires a new cluster version.

/// Members of a cluster, learners included.
pub const MEMBERS_MAX: usize = 64;
/// Length of a node or cluster name, in bytes.
pub const NAME_LEN_MAX: usize = 64;
/// Length of a node's address or software version, in bytes.
pub const ADDRESS_LEN_MAX: usize = 256;

/// Join tokens that have not expired.
pub const TOKENS_MAX: usize = 1024;
/// Length of the cluster CA's certificate or key, in bytes.
pub const CA_LEN_MAX: usize = 4096;

/// Length of `gateway.toml`, in bytes.
pub const CONFIGURATION_LEN_MAX: usize = 1 << 20;
/// Number of files that a configuration references, and their total size in bytes, names included.
pub const FILES_MAX: usize = 1024;
pub const FILES_LEN_MAX: usize = 2 << 20;
/// Length of a revision's comment or author, in bytes.
pub const COMMENT_LEN_MAX: usize = 1024;
/// Retained revisions, including the active one.
pub const HISTORY_MAX: usize = 32;

/// Child SAs in one `Reserve`.
pub const RESERVE_MAX: usize = 4096;

/// Inner addresses of one IKE SA.
pub const LEASES_PER_SA_MAX: usize = 8;
/// Released addresses whose last holder is remembered. The oldest is evicted first.
pub const RELEASED_MAX: usize = 65_536;

/// Tombstones of recently deleted IKE SAs.
pub const TOMBSTONES_MAX: usize = 16_384;

/// Length of a cookie secret, in bytes. RFC 7296, 2.6 leaves it to the implementation.
pub const COOKIE_SECRET_LEN: usize = 32;

/// Length of one snapshot record, in bytes. The longest record is a configuration.
pub const SNAPSHOT_RECORD_LEN_MAX: usize = 16 << 20;

const _: () = assert!(HISTORY_MAX > 1, "a rollback needs an earlier revision");
const _: () = assert!(CONFIGURATION_LEN_MAX + FILES_LEN_MAX + 2 * COMMENT_LEN_MAX < SNAPSHOT_RECORD_LEN_MAX);
