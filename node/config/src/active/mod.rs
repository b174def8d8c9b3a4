//! The committed gateway configuration and the one that is active on this node. Each revision is compiled once and read
//! without a lock.
//!
//! ```text
//!   applied ─> follow: selected ─> steering routes its networks ─> enforce: active ─> used by the segments
//! ```
//!
//! A configuration becomes active only after its networks are routed into the TUN. Otherwise the inner packets of its
//! first clients would leave in cleartext by another route (I8).
//!
//! `follow` selects the newest revision that this node understands and has no fatal conflict with (`conflicts`). The
//! choice needs only the replicated history and the host, so a restart repeats it.

pub mod conflicts;
pub mod host;
mod offer;

use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use conflicts::Advertised;
use crypto::certificate::{IssuerId, Revocations};
use host::Host;
use ipsec::policy::Gateway;
use offer::{Offer, OfferSlot};
use parking_lot::Mutex;
use raft_base::blocking::run_blocking;
use raft_state::{Configuration, State};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::crl_cache::CrlCache;
use crate::{self as config, GatewaySource, NodeConfig};

/// How long a node stays ready while it compiles a new revision and routes its networks.
const ACTIVATION_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(60);

#[derive(Clone, Debug, Default)]
pub struct CurrentGateway(Arc<GatewayState>);

#[derive(Debug, Default)]
struct GatewayState {
    /// `None` where there is no machine to inspect, as in the simulation.
    node: Option<NodeConfig>,
    /// The addresses that peers dial.
    addresses: Vec<IpAddr>,
    /// The result of the last inspection.
    host: ArcSwap<Host>,
    /// CRLs that are downloaded rather than included in the configuration.
    crl_cache: CrlCache,
    /// The host and members of the last selection. The lock also serializes selections.
    selected_for: Mutex<(Arc<Host>, Vec<Advertised>)>,
    offered: OfferSlot,
    selection: watch::Sender<Selection>,
    active: ArcSwap<Gateway>,
    enforced: watch::Sender<u64>,
    /// When `is_recent` last found the newest revision active.
    up_to_date_at: Mutex<Option<Instant>>,
}

#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The newest committed revision.
    pub revision: u64,
    /// The newest revision that this node can enforce.
    pub gateway: Arc<Gateway>,
    /// The newest later revision that this node understands. It has a fatal conflict.
    pub skipped: Option<Arc<Gateway>>,
    /// The host for which this selection was made. Another selection follows when it changes.
    pub host: Arc<Host>,
    /// The parts of the newest revision that this node does not enforce.
    reasons: Vec<String>,
    /// The parts of `gateway` that conflict with the host or the members as they are now.
    conflicts: Vec<String>,
}

impl Selection {
    /// Returns whether this selection was made with the newest revision of `state`, or a later one.
    pub fn has_examined(&self, state: &State) -> bool {
        state.configuration().is_none_or(|newest| newest.revision <= self.revision)
    }

    fn problem(&self) -> Option<String> {
        let mut reasons = self.reasons.iter().chain(&self.conflicts);
        let (revision, first) = (self.revision, reasons.next()?);
        let reason = match reasons.count() {
            0 => first.clone(),
            more => format!("{first} (and {more} more)"),
        };
        Some(match self.gateway.revision {
            0 => format!("revision {revision} cannot be enforced here, nor any earlier one: {reason}"),
            served if served == revision => format!("revision {revision} is enforced only in part: {reason}"),
            served => {
                format!("revision {revision} cannot be enforced here, serving revision {served}: {reason}")
            }
        })
    }
}

impl CurrentGateway {
    /// Creates the gateway state for the node with this configuration.
    pub fn new(node: NodeConfig, crl_cache: CrlCache) -> CurrentGateway {
        let addresses = node.dialled_addresses();
        CurrentGateway(Arc::new(GatewayState {
            node: Some(node),
            addresses,
            crl_cache,
            ..GatewayState::default()
        }))
    }

    /// Creates the state of a simulated node with these addresses.
    pub fn without_host(addresses: Vec<IpAddr>) -> CurrentGateway {
        CurrentGateway(Arc::new(GatewayState { addresses, ..GatewayState::default() }))
    }

    /// Reads the host's addresses and settings for the next `follow`. If that fails, the previous result stays.
    pub async fn inspect_host(&self) -> Arc<Host> {
        if let Some(node) = &self.0.node {
            match Host::read(node).await {
                Ok(host) => self.0.host.store(Arc::new(host)),
                Err(error) => tracing::warn!(%error, "cannot read the addresses of this host"),
            }
        }
        self.0.host.load_full()
    }

    /// Returns the reason why this node does not fully enforce the newest revision, if any.
    pub fn problem(&self) -> Option<String> {
        self.0.selection.borrow().problem()
    }

    pub fn crl_cache(&self) -> &CrlCache {
        &self.0.crl_cache
    }

    /// Applies the cached CRLs to the active and the selected configuration.
    pub fn apply_crls(&self) {
        self.0.crl_cache.fill(&self.load());
        let selection = self.0.selection.borrow().gateway.clone();
        self.0.crl_cache.fill(&selection);
    }

    /// Applies the replicated revocations to the active and the selected configuration.
    pub fn apply_revocations(&self, state: &State) {
        // The selected one first, because it may become the active one meanwhile.
        revoke(&self.selected().revocations, state);
        revoke(&self.load().revocations, state);
    }

    /// Returns the replicated revocations and the cached CRLs that `next` would get. Unlike `CrlCache::fill`, this leaves
    /// the cache unchanged, because `next` may never be committed.
    pub fn other_revocations(&self, next: &Gateway, state: &State) -> Revocations {
        let known = Revocations::default();
        revoke(&known, state);
        for source in self.0.crl_cache.sources(next) {
            for cached in source.urls.iter().flat_map(|url| self.0.crl_cache.lists_at(url)) {
                known.put(cached.list);
            }
        }
        known
    }

    /// Returns the newest configuration that this node can enforce, which may not be active yet.
    pub fn selected(&self) -> Arc<Gateway> {
        self.0.selection.borrow().gateway.clone()
    }

    /// Returns the newest configuration that this node understands, even if it has skipped it.
    pub fn newest(&self) -> Arc<Gateway> {
        let selection = self.0.selection.borrow();
        selection.skipped.as_ref().unwrap_or(&selection.gateway).clone()
    }

    /// Returns the active configuration, whose revision is 0 if there is none yet.
    pub fn load(&self) -> Guard<Arc<Gateway>> {
        self.0.active.load()
    }

    /// Lets `follow` use `gateway`, compiled from `source` without an error, for as long as the result is held.
    #[must_use]
    pub fn offer(&self, source: GatewaySource, gateway: Gateway) -> Arc<Offer> {
        self.0.offered.offer(source, gateway)
    }

    /// Like `follow`, on a blocking thread, because compiling a large revision takes seconds.
    pub async fn follow_off_runtime(self, state: Arc<State>) {
        if let Err(error) = run_blocking(move || self.follow(&state)).await {
            tracing::error!(%error, "cannot compile the gateway configuration");
        }
    }

    /// Selects the newest revision of `state` that this node can enforce. Never selects an older revision than before,
    /// and checks it and a skipped one again once the host or the members have changed.
    pub fn follow(&self, state: &State) {
        let Some(revision) = state.configuration().map(|newest| newest.revision) else { return };
        let mut selected_for = self.0.selected_for.lock();
        let Selection { revision: seen, mut gateway, reasons: known, .. } = self.0.selection.borrow().clone();
        let environment = (self.0.host.load_full(), conflicts::members(state));
        if revision < seen || revision == seen && environment == *selected_for {
            return;
        }
        *selected_for = environment;
        let (host, members) = &*selected_for;
        let (selected, mut reasons, mut skipped) = (gateway.revision, None, None);
        for configuration in state.history().rev().take_while(|it| it.revision > selected) {
            let (compiled, is_fatal, found) = self.examine(configuration, host, members);
            reasons.get_or_insert(found);
            if is_fatal {
                skipped = skipped.or(compiled.map(Arc::new));
            } else if let Some(enforceable) = compiled {
                // Load the CRLs before any peer is authenticated under this revision.
                self.0.crl_cache.restore_points(&enforceable);
                self.0.crl_cache.fill(&enforceable);
                revoke(&enforceable.revocations, state);
                config::path_rules::inherit_tolerated(&enforceable, &gateway);
                enforceable.inherit_addresses(&gateway);
                gateway = Arc::new(enforceable);
                break;
            }
        }
        let conflicts = conflicts::conflicts(&gateway, host, members).into_iter().map(|it| it.text).collect();
        let selection = Selection {
            revision,
            gateway,
            skipped,
            host: host.clone(),
            reasons: reasons.unwrap_or(known),
            conflicts,
        };
        if let Some(problem) = selection.problem().filter(|problem| self.problem().as_ref() != Some(problem))
        {
            tracing::error!(problem, "the gateway configuration is not fully enforced");
        }
        self.0.selection.send_replace(selection);
    }

    /// Returns a revision's policy if it compiles, whether this node must skip it, and what it cannot enforce.
    fn examine(
        &self,
        configuration: &Configuration,
        host: &Host,
        members: &[Advertised],
    ) -> (Option<Gateway>, bool, Vec<String>) {
        let (source, revision) = (source_of(configuration), configuration.revision);
        let (gateway, exceeded) = match self.0.offered.take(&source) {
            Some(gateway) => (Gateway { revision, ..gateway }, Vec::new()),
            None => match config::compile_committed(&source, revision) {
                Ok(compiled) => compiled,
                Err(errors) => return (None, true, errors.into_iter().map(|error| error.text).collect()),
            },
        };
        let fatal = conflicts::conflicts(&gateway, host, members).into_iter().filter(|it| it.fatal);
        let fatal: Vec<String> = fatal.map(|conflict| conflict.text).collect();
        let gateway = Some(Gateway { addresses: self.0.addresses.clone(), ..gateway });
        if fatal.is_empty() { (gateway, false, exceeded) } else { (gateway, true, fatal) }
    }

    /// Returns the selected configuration, if it is not active yet.
    pub fn pending(&self) -> Option<Arc<Gateway>> {
        let selection = self.0.selection.borrow();
        (selection.gateway.revision != self.load().revision).then(|| selection.gateway.clone())
    }

    /// Waits until there is a configuration to activate. Intended for a single waiter.
    pub async fn wait_for_pending(&self) {
        let mut selection = self.0.selection.subscribe();
        // The sender lives as long as `self`.
        let _ = selection.wait_for(|selection| selection.gateway.revision != self.load().revision).await;
    }

    /// Activates a configuration. Its networks must already be routed.
    pub fn enforce(&self, gateway: Arc<Gateway>) {
        let revision = gateway.revision;
        self.0.active.store(gateway);
        self.0.enforced.send_replace(revision);
    }

    /// Subscribes to the newest configuration that the log has committed.
    pub fn watch_agreed(&self) -> watch::Receiver<Selection> {
        self.0.selection.subscribe()
    }

    /// Subscribes to the active revision.
    pub fn enforced(&self) -> watch::Receiver<u64> {
        self.0.enforced.subscribe()
    }

    /// Returns false after a start until the first configuration is active, unless there is none to activate.
    pub fn may_serve(&self) -> bool {
        self.load().revision > 0 || self.0.selection.borrow().gateway.revision == 0
    }

    /// Returns whether the cluster has a configuration and this node can enforce none of its revisions.
    pub fn is_unusable(&self) -> bool {
        let selection = self.0.selection.borrow();
        selection.revision > 0 && selection.gateway.revision == 0
    }

    /// Returns whether the newest revision of `state` that this node can enforce is active.
    pub fn is_up_to_date(&self, state: &State) -> bool {
        self.0.selection.borrow().has_examined(state) && self.pending().is_none()
    }

    /// Like `is_up_to_date`, but allows for the activation of a revision that replaces another. Otherwise all nodes
    /// would stop being ready together, and a router or load balancer would drop the service address.
    pub fn is_recent(&self, state: &State) -> bool {
        let mut at = self.0.up_to_date_at.lock();
        if self.is_up_to_date(state) {
            *at = (self.load().revision > 0).then(Instant::now);
            return true;
        }
        at.is_some_and(|at| at.elapsed() < ACTIVATION_TIME_MAX)
    }
}

/// Passes the revocations of `pontoon pki` to `known`.
fn revoke(known: &Revocations, state: &State) {
    for revoked in state.certificates().iter().filter(|it| it.revoked_at.is_some()) {
        known.revoke(IssuerId(revoked.issuer), &revoked.serial);
    }
}

pub fn source_of(configuration: &Configuration) -> GatewaySource {
    GatewaySource { toml: configuration.toml.clone(), files: configuration.files.clone() }
}
