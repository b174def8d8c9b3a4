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

/// Join tokens. From cluster version 5, an expired one stays until its place is needed.
pub const TOKENS_MAX: usize = 1024;
/// Length of the cluster CA's certificate or key, in bytes.
pub const CA_LEN_MAX: usize = 4096;

/// CAs whose directories are remembered as compared. The oldest gives way.
pub const COMPARED_CAS_MAX: usize = 64;

/// Records of issued certificates, those in one command, and the length of one in bytes.
pub const CERTIFICATES_MAX: usize = 100_000;
pub const CERTIFICATES_PER_COMMAND_MAX: usize = 256;
pub const CERTIFICATE_LEN_MAX: usize = 1024;

/// Length of `gateway.toml`, in bytes.
pub const CONFIGURATION_LEN_MAX: usize = 1 << 20;
/// Number of files that a configuration references, and their total size in bytes, names included.
pub const FILES_MAX: usize = 1024;
pub const FILES_LEN_MAX: usize = 2 << 20;
/// From cluster version 2, in place of the three limits above: the size of the text and the files together, in bytes,
/// and the number of files.
pub const LARGE_LEN_MAX: usize = 32 << 20;
pub const LARGE_FILES_MAX: usize = 250_000;
/// Length of an encoded large configuration, and of each part in which it is sent, in bytes.
pub const UPLOAD_LEN_MAX: usize = LARGE_LEN_MAX + 16 * LARGE_FILES_MAX + 4 * COMMENT_LEN_MAX;
pub const PART_LEN_MAX: usize = 256 << 10;
/// Length of a revision's comment or author, in bytes.
pub const COMMENT_LEN_MAX: usize = 1024;
/// Retained revisions, including the active one.
pub const HISTORY_MAX: usize = 32;
/// Size in bytes to which a large configuration trims the retained revisions. Every snapshot contains them.
pub const HISTORY_LEN_MAX: usize = 2 * LARGE_LEN_MAX;

/// Changes in one `SaBatch`.
pub const SA_BATCH_MAX: usize = 256;

/// Child SAs in one `Reserve`.
pub const RESERVE_MAX: usize = 4096;

/// Inner addresses of one IKE SA.
pub const LEASES_PER_SA_MAX: usize = 8;
/// Released addresses whose last holder is remembered. The oldest is evicted first.
pub const RELEASED_MAX: usize = 65_536;

/// The highest `learn.max_routes`.
pub const LEARNED_ROUTES_MAX: usize = 10_000;
/// Learned prefixes, announced or withdrawn, of one child and of all children.
pub const GUARDED_PER_CHILD_MAX: usize = 2 * LEARNED_ROUTES_MAX;
pub const GUARDED_TOTAL_MAX: usize = 100_000;

/// API tokens. From cluster version 5, an expired one stays until its place is needed.
pub const API_TOKENS_MAX: usize = 256;
/// Audit records of administrators, and again of operators; and the length of one in bytes.
pub const AUDIT_RECORDS_MAX: usize = 10_000;
pub const AUDIT_RECORD_LEN_MAX: usize = 4_096;

/// Rules of `pontoon redirect`, and the bytes of a rule's peer or connection.
pub const REDIRECT_RULES_MAX: usize = 64;
pub const REDIRECT_SCOPE_LEN_MAX: usize = 1_024;

/// Managed users.
pub const USERS_MAX: usize = 250_000;
/// The length of one `ChangeUsers` in bytes, and the users in it.
pub const USERS_COMMAND_LEN_MAX: usize = 2 << 20;
pub const USERS_PER_COMMAND_MAX: usize = 10_000;

/// Tombstones of recently deleted IKE SAs.
pub const TOMBSTONES_MAX: usize = 16_384;

/// Length of a cookie secret, in bytes. RFC 7296, 2.6 leaves it to the implementation.
pub const COOKIE_SECRET_LEN: usize = 32;

/// After a compromise: the time until the first IKE SA is due for a new authentication, and the time between two.
pub const REAUTH_DELAY_MS: u64 = 2_000;
pub const REAUTH_SPACING_MS: u64 = 20;

/// The time after which an IKE SA that is due is closed.
pub const REAUTH_GRACE_MS: u64 = 60_000;

/// An entry schedules no further segment once it has scheduled this many IKE SAs.
pub const REAUTH_BATCH: usize = 500;

/// Length of one snapshot record, in bytes. The longest record is a configuration.
pub const SNAPSHOT_RECORD_LEN_MAX: usize = 16 << 20;
/// Length in bytes above which a snapshot holds a revision in parts.
pub const REVISION_RECORD_LEN_MAX: usize = 4 << 20;

const _: () = assert!(HISTORY_MAX > 1, "a rollback needs an earlier revision");
const _: () = assert!(
    CONFIGURATION_LEN_MAX + FILES_LEN_MAX + 16 * FILES_MAX + 4 * COMMENT_LEN_MAX < REVISION_RECORD_LEN_MAX,
    "cluster version 1 reads no parts"
);
