//! Health codes: a stable name, a severity and a remedy for each problem that a node can report.
//!
//! The task that detects a problem raises and clears its code. `status`, `/healthz`, `/readyz`, the event log and
//! `pontoon_health{code}` all read the same set. A new code also needs an entry in `node/dist/alerts.yml` and in
//! `docs/reference/health.md`; `node/tests/it/alerts.rs` checks both.

use std::collections::BTreeMap;

use node_api as api;
use node_api::Severity;
use parking_lot::Mutex;

macro_rules! health_codes {
    ($($variant:ident, $name:literal, $severity:ident, $fix:literal;)+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum HealthCode { $($variant),+ }

        impl HealthCode {
            pub const ALL: &[HealthCode] = &[$(HealthCode::$variant),+];

            /// Stable: scripts and alerts match it.
            pub fn name(self) -> &'static str {
                match self { $(HealthCode::$variant => $name),+ }
            }

            pub fn severity(self) -> Severity {
                match self { $(HealthCode::$variant => Severity::$severity),+ }
            }

            pub fn fix(self) -> &'static str {
                match self { $(HealthCode::$variant => $fix),+ }
            }
        }
    };
}

health_codes! {
    TakenOut, "taken-out", Critical, "repair the reported disk or link; other nodes serve meanwhile, and this one returns by itself";
    NoQuorum, "no-quorum", Critical, "if the voters respond, check their disks; otherwise repair the network or start the nodes that are down; only if the majority is lost for good, run `pontoon recover`";
    NoLeader, "no-leader", Critical, "wait for the election; if no leader appears, run `pontoon members` on every node";
    NoLease, "no-lease", Critical, "for unanswered probes, let UDP pass on the port of `advertise`; if fenced, check the voters' disks; for distance or pauses, remove `timing.adapt = false`";
    DigestMismatch, "digest-mismatch", Critical, "stop the node that differs, keep a copy of its data_dir, and join it again as a new node";
    LogStopped, "log-stopped", Critical, "restart the node; if the log stops again, run `pontoon doctor` and check the disk";
    Hung, "hung", Critical, "if it persists, restart the node, and report it with the log; check the host for swapping";
    DiskFull, "disk-full", Critical, "free space on the file system of data_dir; the node stops when the log has used up its reserve";
    Steering, "steering", Critical, "correct the reported problem, then run `pontoon doctor`";
    SteeringFilter, "steering-filter", Critical, "the kernel rejected the packet filter of shared-mac: run `pontoon doctor`, then restart the node";
    SteeringReception, "steering-reception", Critical, "configure the bridge or switch between the nodes to forward the reported frames, or use announce steering";
    HookFailed, "hook-failed", Critical, "correct what the hook reports; if only this node is affected, `pontoon drain` makes another node the holder";
    TunDown, "tun-down", Critical, "run `pontoon doctor`; if the device stays down, restart the node";
    CutOff, "cut-off", Critical, "correct the reported problem; without a carrier, check the cable and the switch port; other nodes serve meanwhile";
    Evacuated, "evacuated", Critical, "repair what `check-failed` reports; other nodes serve meanwhile";
    SegmentsUnowned, "segments-unowned", Critical, "start a node that is down, or run `pontoon undrain` on a drained one";
    ConfigUnusable, "config-unusable", Critical, "correct the reported problem on the host or in gateway.toml; other nodes take over its segments meanwhile";
    ConfigNotEnforced, "config-not-enforced", Warning, "correct the reported problem on the host, or apply a corrected gateway.toml";
    CertificateExpired, "certificate-expired", Critical, "renew the gateway certificate and run `pontoon config apply`; clients reject it until then";
    SteeringSettings, "steering-settings", Warning, "set the reported sysctl, also in /etc/sysctl.d/, then run `pontoon doctor`";
    AddressLost, "address-lost", Warning, "restore the address, or put the new one in node.toml and restart; if it is now routed to the node, delete `host-addresses` in data_dir";
    AddressConflict, "address-conflict", Warning, "remove the address from the host with that MAC address; if it is a node, run `pontoon doctor` on it";
    NeighbourProxy, "neighbour-proxy", Warning, "correct the reported problem; until then hosts on the inside link cannot reach clients with an address in their subnet";
    Snat, "snat", Warning, "correct the reported problem; until then translated connections may fail on this node";
    SnatExhausted, "snat-exhausted", Warning, "run `pontoon diagnose PEER`, which names the remedy; other clients are not affected";
    ConntrackFull, "conntrack-full", Warning, "raise net.netfilter.nf_conntrack_max on all nodes, or limit each client with snat_connections";
    GuardMissing, "guard-missing", Warning, "load nf_tables, or make data_dir writable; until then cleartext may leave after a crash or a boot";
    RouteConflict, "route-conflict", Warning, "remove the reported route, or narrow the pool or remote_ts; a metric above 50 suffices only if both have the same prefix";
    DynamicRoutes, "dynamic-routes", Warning, "filter the reported route in the routing daemon, or see `pontoon routes` and docs/clients/bgp.md";
    FirewallDrops, "firewall-drops", Warning, "for firewalld or ufw, run `pontoon setup --firewall`; otherwise accept packets from and to the TUN device in that table, for Docker in DOCKER-USER (docs/deploy/firewalls.md)";
    FirewallBlocks, "firewall-blocks", Warning, "for firewalld or ufw, run `pontoon setup --firewall`; otherwise accept these packets in that chain (docs/deploy/firewalls.md)";
    AsymmetricRouting, "asymmetric-routing", Warning, "exempt the peer's networks from connection tracking on every node (docs/deploy/firewalls.md#redundant-tunnels), or let the peer prefer the same tunnel";
    ForgedSources, "forged-sources", Warning, "find the sender on the outside link; if your routes are asymmetric on purpose, set `verify_source = false` in [routing] of gateway.toml";
    Removed, "removed", Critical, "run `pontoon leave` on this node to delete its state; it can then join again";
    NotMember, "not-a-member", Warning, "create a cluster with `pontoon init`, or join one with `pontoon join`";
    NoSpare, "no-spare-node", Warning, "start or add nodes: three voters tolerate one failure";
    EvenVoters, "even-voters", Warning, "add a gateway or a witness with `pontoon token create` and `pontoon join`, or run `pontoon members promote NODE` for a learner";
    TunnelDown, "tunnel-down", Warning, "find the cause in `pontoon connections`; check the peer and the route to it";
    NodeDown, "node-down", Warning, "start the node; while a majority is up, `pontoon members remove NODE` removes it";
    NodeCutOff, "node-cut-off", Warning, "run `pontoon status` on that node, and correct what it reports";
    NodeFaulty, "node-faulty", Warning, "repair the reported disk or link, and stop no other node until then";
    LinkFaulty, "link-faulty", Warning, "repair the reported link, or below 2 Mbit/s use the profile wan; until then relayed packets may take a detour or be lost, and segments cannot move over it";
    PathDown, "path-down", Warning, "repair the network of that address: its cable, switch, route or firewall; the other paths carry the traffic meanwhile";
    CheckFailed, "check-failed", Warning, "restore a missing route; for lost probes, check the switch port, its MTU and the filters on pings; after a deliberate change, delete the file `checks` in data_dir and restart the node";
    Unreachable, "unreachable", Warning, "check `advertise` in node.toml, and that routes and firewalls pass its port between the nodes over TCP and UDP";
    CatchingUp, "catching-up", Warning, "wait; if the node stays behind, check its disk and network";
    LogUnverified, "log-unverified", Warning, "wait for the node to catch up; if it does not, start the voters that are down (docs/operate/disasters.md)";
    StaleSas, "stale-sas", Warning, "wait until the SAs are rekeyed; if a disk was restored, check `pontoon config show`";
    Rotating, "rotating", Warning, "wait; if that member is down, start it or run `pontoon members remove NODE`";
    VoterLagging, "voter-lagging", Warning, "stop no other node until it has caught up; if it does not, check its disk and its link to the leader";
    Starting, "starting", Warning, "wait; if the other nodes are down, start them; if they run, check the firewall and the MTU between the nodes";
    DiskSlow, "disk-slow", Warning, "run `pontoon doctor`; use a disk with power-loss protection";
    SnapshotDamaged, "snapshot-damaged", Warning, "check the disk; the node replaces the snapshot by itself";
    NodeReverted, "node-reverted", Warning, "stop that node, move its data_dir away, and join it again; repeat any change that was made on it";
    HistoryDamaged, "history-damaged", Warning, "check the disk, delete the reported directory, and run `pontoon sessions`; tunnels are not affected";
    HistoryStopped, "history-stopped", Warning, "free space in data_dir or correct the reported problem; tunnels are not affected";
    BlockWaits, "block-waits", Warning, "commits are too slow for this traffic: check pontoon_raft_commit_seconds";
    QueueDrops, "queue-drops", Warning, "the node is overloaded: check its CPU and commit times, add nodes, or move segments away";
    HalfOpenFlood, "half-open-flood", Warning, "cookies limit the flood of IKE_SA_INIT requests; filter the source if it continues";
    ActorRestarted, "actor-restarted", Warning, "this is a bug: report it with the error from the log";
    SegmentFailing, "segment-failing", Warning, "this is a bug: report it with the error from the log; `pontoon sas` shows the affected tunnels";
    CapabilityMissing, "capability-missing", Warning, "run the daemon with the shipped systemd unit, which grants the capabilities";
    SettingsDiffer, "settings-differ", Warning, "correct node.toml on that node and restart it, or finish the change on the other nodes (docs/operate/operations.md)";
    Lone, "no-spare", Info, "add nodes for high availability: three voters tolerate one failure";
    ClocksDiffer, "clocks-differ", Warning, "set that node's clock and synchronize it with NTP; tunnels are not affected";
    LeaseGrown, "lease-grown", Info, "expect a slower takeover from that node; see the measurements in `pontoon members`";
    Flapping, "flapping", Info, "check that node's host and its link to the other nodes; they serve meanwhile";
    MixedVersions, "mixed-versions", Info, "finish the upgrade so that all nodes run the same release";
    Relaying, "relaying", Info, "correct the reported problem (docs/deploy/deployment.md); until then the slower relay carries these packets";
    UpgradeDue, "upgrade-due", Info, "run `pontoon upgrade` once you no longer need to downgrade";
    RevocationsMissing, "revocations-missing", Warning, "find the cause in `pontoon events`; until then, `revocation` decides whether unchecked certificates are accepted";
    RevocationsEnding, "revocations-ending", Warning, "have the CA publish a new CRL before the current one expires";
    RevocationsPostdated, "revocations-postdated", Warning, "correct the clock of the CA or of the nodes, and have the CA publish a new CRL";
    CertificatesUnenforced, "certificates-unenforced", Warning, "replace the reported certificates or CRLs, then run `pontoon config apply` to refuse such peers";
    CertificatesUnrecorded, "certificates-unrecorded", Warning, "run `pontoon pki list --dir DIR` with the CA's directory, and then `pontoon pki revoke NAME` for each user who should have no access, with --serial if only that certificate is meant; replace a certificate from the CA's own tools with `pontoon pki issue`";
    CertificatesUncompared, "certificates-uncompared", Info, "run `pontoon pki list --dir DIR` with the CA's directory, after `pontoon upgrade` if that is due";
    RevocationsUnchecked, "revocations-unchecked", Warning, "name a reachable source in `crl` or `ocsp.url` of the authority; to reject such certificates, set `remote.revocation` to ifuri";
    CertificateExpiring, "certificate-expiring", Warning, "renew the gateway certificate and run `pontoon config apply`; tunnels stay up";
    ForwardingLossy, "forwarding-lossy", Warning, "repair the inside network between the two nodes";
    ApiCertificate, "api-certificate", Warning, "correct the files of api_cert and api_key; until then, the API accepts no connection after a restart; tunnels are not affected";
    CaExpired, "ca-expired", Warning, "replace or remove the CA certificate in [authorities] and run `pontoon config apply`";
    CaExpiring, "ca-expiring", Warning, "add the new CA certificate to [authorities] and reissue the peers' certificates";
    OcspUnavailable, "ocsp-unavailable", Warning, "check the responder, and this node's DNS and route to it; until then, CRLs or `revocation` decide whether certificates are accepted";
    PoolFull, "pool-full", Warning, "add addresses to the pool; new clients get no tunnel until one is free";
    PoolNearlyFull, "pool-nearly-full", Warning, "add addresses to the pool";
    RadiusUnavailable, "radius-unavailable", Warning, "check the server and the route to it, and that it lists this node's own address as a client with the same secret";
    RadiusPort, "radius-port", Warning, "stop the program that has UDP port 3799, which `ss -ulpn` names; until then, the server cannot end sessions through that address";
    RadiusRejections, "radius-rejections", Warning, "`pontoon events` names the attribute; remove it on the server or list it in ignore_attributes";
    RadiusNamesTrusted, "radius-names-trusted", Warning, "run `pontoon upgrade` and `pontoon config apply`; first see names_verified in docs/clients/radius.md";
    RadiusUnenforced, "radius-unenforced", Warning, "run `pontoon config apply` to reject such users; list attributes that do not matter in ignore_attributes";
    LegacySuites, "legacy-suites", Info, "configure stronger proposals on the clients, then remove \"legacy\" from gateway.toml";
    NoConfig, "no-configuration", Info, "pontoon config apply gateway.toml";
}

impl HealthCode {
    /// Returns true if `/readyz` fails while this code is raised.
    ///
    /// The exceptions are raised on all nodes at once while established tunnels still work. A load balancer that removed
    /// every node for them would turn a partial outage into a total one. Stalled disks raise `no-quorum`; readiness has
    /// its own check that a majority responds.
    pub fn blocks_readiness(self) -> bool {
        use HealthCode::{CertificateExpired, DigestMismatch, DiskFull, NoQuorum, SegmentsUnowned};
        self.severity() == Severity::Critical
            && !matches!(self, CertificateExpired | DigestMismatch | DiskFull | NoQuorum | SegmentsUnowned)
    }
}

/// The currently raised health codes.
#[derive(Debug, Default)]
pub struct HealthSet {
    raised: Mutex<BTreeMap<HealthCode, String>>,
}

impl HealthSet {
    /// Raises a code. Returns true if it was not already raised.
    pub fn raise(&self, code: HealthCode, text: String) -> bool {
        self.raised.lock().insert(code, text).is_none()
    }

    /// Clears a code. Returns true if it was raised.
    pub fn clear(&self, code: HealthCode) -> bool {
        self.raised.lock().remove(&code).is_some()
    }

    /// Returns the raised codes, most severe first.
    pub fn list(&self) -> Vec<api::Health> {
        let raised = self.raised.lock();
        let mut list: Vec<_> = raised.iter().collect();
        list.sort_by_key(|(code, _)| (code.severity(), **code));
        list.into_iter()
            .map(|(code, text)| api::Health {
                code: code.name().to_owned(),
                severity: code.severity(),
                text: text.clone(),
                fix: code.fix().to_owned(),
            })
            .collect()
    }

    /// Returns the first raised code that blocks readiness and is not `ignored`, with its text.
    pub fn unready(&self, ignored: Option<HealthCode>) -> Option<String> {
        let raised = self.raised.lock();
        let (code, text) =
            raised.iter().find(|(code, _)| code.blocks_readiness() && Some(**code) != ignored)?;
        Some(format!("{}: {text}", code.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_have_unique_names_and_fixes() {
        let mut names: Vec<_> = HealthCode::ALL.iter().map(|code| code.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), HealthCode::ALL.len());
        assert!(HealthCode::ALL.iter().all(|code| !code.fix().is_empty()));
    }

    #[test]
    fn list_is_sorted_by_severity() {
        let set = HealthSet::default();
        assert!(set.raise(HealthCode::NoConfig, "no gateway configuration yet".into()));
        assert!(set.raise(HealthCode::NoQuorum, "1 of 3 voters up".into()));
        assert!(!set.raise(HealthCode::NoQuorum, "1 of 3 voters up".into()));
        let codes: Vec<_> = set.list().into_iter().map(|health| health.code).collect();
        assert_eq!(codes, ["no-quorum", "no-configuration"]);
        assert!(set.clear(HealthCode::NoQuorum));
        assert!(!set.clear(HealthCode::NoQuorum));
    }
}
