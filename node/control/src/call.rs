//! Every call of the control API, with its arguments, its response, the role that it needs and its audit record.
//!
//! To add one, add a row here and implement `Handle` for it in the daemon. `Client::call` then takes the row's struct
//! and returns its response. Released names and fields are stable.
//!
//! A call that changes anything or returns a secret has `audit(…)`, with the arguments to record. It runs only after its
//! record is committed. `audit_offline(…)` marks a call that must also run without a quorum. Never record a secret.
//!
//! Reads are answered from this node's state and never wait for a quorum. Changes return once committed, or with a
//! `UserError` whose exit code gives the outcome: `NoQuorum` (nothing happened), `TimedOut` (unknown, or still in
//! progress), `NotFound`, `Usage` or `Dangerous`. `limits` ends every call at a deadline, which `[waits …]` extends.

use std::collections::BTreeSet;
use std::net::IpAddr;

use node_api as api;

use crate::route::calls;
use crate::wire::{self, HexSecret, WireSource};

/// The value of `--accept-risk` that lets a fixed address be taken from the peer that has leased it.
pub const CLOSE_TUNNEL: &str = "close-tunnel";

/// The value of `--accept-risk` that installs a certificate although it has been renewed.
pub const OLDER_CERTIFICATE: &str = "older-certificate";

/// The time for which a new member may receive a large state over a slow link.
const JOIN_MS: u64 = 24 * 3_600_000;

calls! {
    /// Any request.
    pub enum Call with User(UserCall), Pki(PkiCall) {
        /// Returns the cluster overview. Before `Init`, its `cluster` is `None`.
        Status -> api::Status, Viewer;
        /// Returns the URL and the token of this node's web console.
        Console -> api::ConsoleLink, Admin, audit_offline();
        /// Returns the members, with their votes and their progress.
        Members -> api::Members, Viewer;
        /// Returns the owner of each segment.
        Segments -> api::Segments, Viewer;
        /// Returns each connection as up, down or idle, with its last error on any node.
        Connections -> api::connections::Connections, Viewer;
        /// Returns the links and learned routes of all connections, or of one.
        Routes { connection: Option<String> } -> api::routes::Routes, Viewer;
        /// Ends the guard of a connection's withdrawn prefixes, and returns its remaining routes.
        ForgetRoutes { connection: String, #[serde(default)] accept_risk: Vec<String> } -> api::routes::Routes,
            Admin, audit(connection);
        /// Returns a page of the IKE SAs of the whole cluster, optionally only of peers whose identity contains `peer`.
        SasPage { peer: Option<String>, first_segment: u8 } -> wire::SasPage, Viewer;
        /// Returns all pages of `SasPage` in one reply.
        Sas { peer: Option<String> } -> api::Sas, Viewer;
        /// Returns the connected peers whose identities resemble `peer`.
        SimilarPeers { peer: String } -> api::SimilarPeers, Viewer;
        /// Returns a page of the session history of all gateways.
        Sessions { query: api::sessions::SessionQuery } -> api::sessions::SessionsPage, Viewer;
        /// Returns the recent attempts of `peer` on all nodes, or the failed attempts of all peers.
        Attempts { peer: Option<String> } -> api::diagnose::Attempts, Viewer;
        /// Follows one probe between a client and a host.
        Trace(request: api::trace::TraceRequest) -> api::trace::Trace, Operator,
            audit(peer = request.peer, host = request.host, port = request.port, from = request.from);
        /// Like `Trace`, also for a site, whose hosts' addresses the probe may have.
        TraceSite(request: api::trace::TraceRequest) -> api::trace::Trace, Admin,
            audit(peer = request.peer, host = request.host, port = request.port, from = request.from);
        /// Returns what a user or another peer may reach, or the rules that allow one destination.
        Access { user: String, destination: Option<String> } -> api::access::Access, Viewer;
        /// Sends this node's events before the response; see `Client::events`.
        Events { follow: bool } -> (), Local [waits if *follow { u64::MAX } else { 0 }];
        /// Returns the events of all nodes that follow `cursor`; for the default cursor, all that the nodes still have.
        /// A dead node delays the result by 100 ms at most.
        ClusterEvents { cursor: api::events::EventCursor } -> api::events::ClusterEvents, Viewer;
        /// Shows or changes the log level of this node, or of all nodes.
        Log { change: api::log::LevelChange, all: bool } -> api::log::LogLevels, Admin,
            audit_offline(change, all) if !matches!(change, api::log::LevelChange::Keep);
        /// Starts, continues or stops a packet capture on all gateways, and returns their new packets.
        Capture(poll: api::capture::CapturePoll) -> api::capture::Captured, Admin,
            audit_offline(id = format!("{:x}", poll.capture.id), peer = poll.capture.peer, keys = poll.capture.keys);
        /// Returns once the condition holds.
        Wait { condition: api::Condition, timeout_ms: u64 } -> api::Waited, Viewer [waits *timeout_ms];

        /// Creates a cluster with this node as its first member. Repeating the name is a no-op; another is rejected.
        Init { name: String } -> api::Initialized, Local, audit_offline(name);
        /// Creates a token that admits `uses` nodes within `ttl_ms`.
        CreateToken { ttl_ms: u64, uses: u32, role: api::Vote } -> api::TokenCreated, Admin, audit(ttl_ms, uses, role);
        /// Joins the token's cluster through the member at `address`. Returns once this node is running as a member.
        Join { address: String, token: String } -> api::Joined, Local [waits JOIN_MS], audit_offline(address);
        /// Returns how far this node has caught up with its cluster.
        JoinProgress -> api::JoinProgress, Viewer;
        /// Removes this node from its cluster. After the reply, the daemon restarts in the uninitialized state.
        Leave { deadline_ms: u64, #[serde(default)] accept_risk: Vec<String> } -> api::Left,
            Local [waits *deadline_ms], audit_offline(accept_risk);
        /// Makes a learner a voter. Returns once it votes. Idempotent.
        PromoteMember { node: String } -> api::Promoted, Admin [waits JOIN_MS], audit(node);
        /// Removes a member that is permanently gone.
        RemoveMember { node: String, #[serde(default)] accept_risk: Vec<String> } -> api::Removed,
            Admin, audit_offline(node, accept_risk);
        /// Replaces the secrets that the cluster generated, or waits for the rotation in progress. With `compromised`, or
        /// a compromised member to `remove`, it also replaces all SAs. After the deadline, it continues in the background.
        Rotate {
            #[serde(default)] compromised: bool,
            remove: Option<String>,
            #[serde(default)] accept_risk: Vec<String>,
            deadline_ms: u64,
        } -> api::Rotated, Admin [waits *deadline_ms], audit(compromised, remove, accept_risk);
        /// Moves all segments off `node`, by default this one. Returns once it owns none and the new owners have
        /// applied the change. After the deadline, the drain continues in the background.
        Drain { node: Option<String>, deadline_ms: u64 } -> api::Drained, Operator [waits *deadline_ms],
            audit(node);
        /// Makes a drained node eligible to own segments again.
        Undrain { node: Option<String> } -> api::Undrained, Operator, audit(node);
        /// Moves one segment to a node without packet loss.
        MoveSegment { segment: u8, node: String } -> api::MovedSegment, Operator, audit(segment, node);
        /// Raises the cluster version to the highest that all nodes support. Idempotent. Fails if only some members
        /// support a later version than the current one.
        Upgrade -> api::Upgraded, Admin, audit();

        /// Returns the cluster version, which determines the dialect of new revisions.
        ClusterVersion -> u32, Viewer;
        /// Returns a revision, by default the newest, with fingerprints in place of its secrets.
        ConfigShow { revision: Option<u64> } -> api::ConfigShown, Admin;
        /// Returns what `ConfigApply` would change.
        ConfigDiff {
            source: WireSource,
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            exact: bool,
        } -> api::ConfigDiff, Admin;
        /// Commits a new revision. Returns when all live nodes enforce it. Without `exact`, a certificate that has been
        /// renewed stays in force. A change with `if_revision` counts as an edit of that revision, unless it `is_file`.
        ConfigApply {
            source: WireSource,
            comment: Option<String>,
            if_revision: Option<u64>,
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            exact: bool,
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            is_file: bool,
        } -> api::ConfigApplied, Admin,
            audit(comment, accept_risk = (*exact && (*is_file || if_revision.is_none())).then_some(OLDER_CERTIFICATE));
        /// Returns the current revision with its secrets, and records that they have left the daemon.
        ConfigExport -> wire::ExportContent, Admin, audit_offline();
        ConfigHistory -> api::ConfigHistory, Viewer;
        /// Makes the content of `revision` the newest revision. `exact` is as for `ConfigApply`.
        ConfigRollback {
            revision: u64,
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            exact: bool,
        } -> api::ConfigApplied, Admin, audit(revision, accept_risk = exact.then_some(OLDER_CERTIFICATE));
        /// Derives a client profile, and issues its certificate if it needs one. `ca` is in PEM. Without `user`, the
        /// profile is for all users with passwords.
        Profile {
            #[serde(default)]
            user: String,
            client: api::profile::ClientKind,
            connection: Option<String>,
            server: Option<String>,
            ca: Option<HexSecret>,
            password: Option<HexSecret>,
            without_certificate: bool,
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            always_on: bool,
            #[serde(default, skip_serializing_if = "std::ops::Not::not")]
            post_quantum: bool,
        } -> wire::ProfileReply, Admin, audit_offline(user, client, connection);

        /// Deletes one SA. Returns when the delete is committed.
        Terminate { sa: api::SaRef } -> api::SaActionResult, Operator, audit(sa);
        /// Closes the IKE SAs of a peer or a connection. Fails with `NotFound` if there is none.
        TerminateAll(selection: api::SaSelection) -> api::Terminated, Operator, audit(selection);
        /// Adds a rule that sends peers to another gateway. `None` removes all rules.
        Redirect { rule: Option<api::redirect::Redirect> } -> api::redirect::Redirected, Admin, audit(rule);
        /// Starts the rekey of one SA. Returns when the request is committed.
        Rekey { sa: api::SaRef } -> api::SaActionResult, Operator, audit(sa);
        /// Initiates a connection. Returns when it is up or the first attempt has failed.
        Initiate { connection: String } -> api::Initiated, Operator, audit(connection);

        /// Creates a token for the HTTPS API.
        CreateApiToken { name: String, role: api::admin::ApiRole, ttl_ms: u64 } -> api::admin::ApiTokenCreated,
            Admin, audit(name, role, ttl_ms);
        /// Lists the API tokens, without their secrets.
        ListApiTokens -> api::admin::ApiTokens, Admin;
        /// Removes an API token. Returns when all live nodes refuse it.
        RevokeApiToken { name: String } -> api::admin::ApiTokenRevoked, Admin, audit(name);
        /// Describes the token of this request.
        Whoami -> api::admin::ApiToken, Viewer;
        /// Returns the CA of this node's HTTPS listener.
        ApiCa -> api::admin::ApiCa, Viewer;
        /// Returns the audit trail, optionally from a Unix time on.
        Audit { since_ms: Option<u64> } -> api::admin::AuditRecords, Admin;

        /// Copies the state at one log index, which includes every change that was committed before the call. Fails
        /// without a quorum, unless the risk is accepted.
        Backup { #[serde(default)] accept_risk: Vec<String> } -> wire::BackupContent,
            Admin, audit_offline(accept_risk);
        /// Appends to the backup that `Restore` on the same connection uses.
        RestorePart { content: HexSecret } -> (), Local;
        /// Creates a cluster from a backup, with this node as its first member.
        Restore -> api::Initialized, Local, audit_offline();
        /// Commits this node to a new cluster of one, if no majority of its cluster is reachable. After the reply, the
        /// daemon restarts in the new cluster.
        Recover { #[serde(default)] accept_risk: Vec<String> } -> api::Recovered, Local, audit_offline(accept_risk);
    }
}

calls! {
    /// The calls of `pontoon user`.
    pub enum UserCall {
        /// Returns the page that follows the name `after`, or the first one.
        ListUsers as "list" { after: Option<String> } -> wire::UsersPage, Viewer;
        /// Returns one user, or fails with `NotFound`.
        ShowUser as "show" { name: String } -> api::User, Viewer;
        /// Adds, updates or removes a user. Only the NT hash of the password reaches the daemon. `None` keeps the
        /// password, or the fixed addresses.
        ChangeUser as "change" {
            action: api::UserAction,
            name: String,
            password_hash: Option<HexSecret>,
            addresses: Option<Vec<IpAddr>>,
            #[serde(default, skip_serializing_if = "api::UserSettings::is_empty")]
            settings: api::UserSettings,
            #[serde(default)]
            accept_risk: Vec<String>,
        } -> api::UserChanged, Operator,
            audit(action, name, password = password_hash.is_some(), addresses = new_list(addresses), accept_risk,
                groups = new_list(&settings.groups), disabled = settings.disabled, expires = settings.expires);
        /// Closes a user's tunnels, and refuses the password and the issued certificates until `EnableUser`.
        DisableUser as "disable" { name: String } -> api::UserChanged, Operator, audit(name);
        /// Lets a disabled user log in again.
        EnableUser as "enable" { name: String } -> api::UserChanged, Operator, audit(name);
        /// Adds all users or none. With `update`, also changes those that exist.
        ImportUsers as "import" {
            users: Vec<wire::ImportedUser>,
            #[serde(default)]
            update: bool,
            #[serde(default)]
            accept_risk: Vec<String>,
        } -> api::UsersImported, Operator,
            audit(count = users.len(), update, accept_risk, names = Vec::from_iter(users.iter().map(|it| &it.name)),
                passwords = users.iter().filter(|it| it.password_hash.is_some()).count(),
                groups = BTreeSet::from_iter(users.iter().flat_map(|it| it.settings.groups.iter().flatten())));
    }
}

calls! {
    /// The calls of `pontoon pki`.
    pub enum PkiCall {
        /// Lists the certificates, or those of one name. A node without a cluster has none. With `confirmed`, the reply
        /// includes every committed change, and needs a quorum.
        ListCertificates as "list" { name: Option<String>, confirmed: bool } -> wire::ListReply, Viewer;
        IssueCertificate as "issue" { request: api::CertificateRequest } -> wire::IssueReply, Admin,
            audit(name = request.name, kind = request.kind, alternative_names = request.alternative_names);
        /// Adds records, and takes over their revocations.
        RecordCertificates as "record" { certificates: Vec<api::CertificateRecord> } -> wire::RecordReply, Admin,
            audit(added = names(certificates, false), revoked = names(certificates, true));
        /// States that the cluster has all records of the directory of the CA with the ID `issuer`.
        MarkCompared as "compared" { issuer: String } -> wire::RecordReply, Admin, audit(issuer);
        /// Waits briefly until the other nodes have this node's records, and returns those that do not.
        ConfirmRecords as "confirm" -> wire::ConfirmReply, Viewer;
    }
}

/// Returns a list that replaces another. An empty one becomes an empty text, because a record omits empty lists.
fn new_list<T: serde::Serialize>(list: &Option<Vec<T>>) -> serde_json::Value {
    if list.as_ref().is_some_and(Vec::is_empty) { "".into() } else { serde_json::json!(list) }
}

/// Returns the names of the certificates that are revoked, or of those that are not.
fn names(certificates: &[api::CertificateRecord], revoked: bool) -> Vec<&str> {
    certificates.iter().filter(|it| it.revoked_at.is_some() == revoked).map(|it| it.name.as_str()).collect()
}
