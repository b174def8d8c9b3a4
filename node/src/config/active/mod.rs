//! The gateway configuration: what the log has agreed on, and what is in force here. Compiled once for each revision and
//! read without a lock.
//!
//! ```text
//!   applied ─> follow: enforceable ─> steering routes its networks ─> enforce: in force ─> segments serve by it
//! ```
//!
//! A configuration is in force only after its networks are routed into the TUN, else the inner packets of its first
//! clients would leave in clear by whatever other way the kernel knows (I8).
//!
//! `follow` selects the newest revision that this node understands and has no fatal conflict with (`conflicts`). The
//! choice needs only the replicated history and the host, so a restart repeats it.

pub mod conflicts;
pub mod host;

use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::{ArcSwap, Guard};
use ipsec::policy::Gateway;
use raft::state::{Configuration, State};
use tokio::sync::watch;

use crate::config::crl_cache::Shelf;
use crate::config::{self, GatewaySource, NodeConfig};
use conflicts::Advertised;
use host::Host;

#[derive(Clone, Debug, Default)]
pub struct CurrentGateway(Arc<Stages>);

#[derive(Debug, Default)]
struct Stages {
    /// `None` where there is no machine to inspect, as in the simulation.
    node: Option<NodeConfig>,
    /// The result of the last inspection.
    host: ArcSwap<Host>,
    /// Revocation lists that do not come with the configuration.
    shelf: Shelf,
    /// The host and members of the last selection. The lock also serializes selections.
    selected_for: Mutex<(Arc<Host>, Vec<Advertised>)>,
    agreed: watch::Sender<Agreed>,
    in_force: ArcSwap<Gateway>,
    enforced: watch::Sender<u64>,
}

#[derive(Clone, Debug, Default)]
pub struct Agreed {
    /// The newest revision of the log.
    pub revision: u64,
    /// The newest that this node can enforce.
    gateway: Arc<Gateway>,
    /// What this node does not enforce of the newest revision.
    reasons: Vec<String>,
}

impl Agreed {
    fn problem(&self) -> Option<String> {
        let (revision, first) = (self.revision, self.reasons.first()?);
        let reason = match self.reasons.len() - 1 {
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
    /// For the node with this configuration.
    pub fn at(node: NodeConfig, shelf: Shelf) -> CurrentGateway {
        CurrentGateway(Arc::new(Stages { node: Some(node), shelf, ..Stages::default() }))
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

    /// Why this node does not enforce all of the newest revision, if it does not.
    pub fn problem(&self) -> Option<String> {
        self.0.agreed.borrow().problem()
    }

    pub fn shelf(&self) -> &Shelf {
        &self.0.shelf
    }

    /// Puts in force what has come to the shelf.
    pub fn refill(&self) {
        self.0.shelf.fill(&self.load());
        let agreed = self.0.agreed.borrow().gateway.clone();
        self.0.shelf.fill(&agreed);
    }

    /// What is in force; revision 0: nothing yet.
    pub fn load(&self) -> Guard<Arc<Gateway>> {
        self.0.in_force.load()
    }

    /// Selects the newest revision of `state` that this node can enforce. It never goes back behind an earlier selection,
    /// and tries a skipped revision again once the host or the members have changed.
    pub fn follow(&self, state: &State) {
        let Some(revision) = state.configuration().map(|newest| newest.revision) else { return };
        let mut selected_for = self.0.selected_for.lock().unwrap_or_else(PoisonError::into_inner);
        let Agreed { revision: seen, mut gateway, .. } = self.0.agreed.borrow().clone();
        let circumstances = (self.0.host.load_full(), conflicts::members(state));
        if revision < seen
            || revision == seen && (revision == gateway.revision || circumstances == *selected_for)
        {
            return;
        }
        *selected_for = circumstances;
        let (host, members) = &*selected_for;
        let (selected, mut reasons) = (gateway.revision, None);
        for configuration in state.history().rev().take_while(|it| it.revision > selected) {
            let (enforceable, found) = self.examine(configuration, host, members);
            reasons.get_or_insert(found);
            if let Some(enforceable) = enforceable {
                // Before any peer is authenticated under it.
                self.0.shelf.fill(&enforceable);
                gateway = Arc::new(enforceable);
                break;
            }
        }
        let agreed = Agreed { revision, gateway, reasons: reasons.unwrap_or_default() };
        if let Some(problem) = agreed.problem().filter(|problem| self.problem().as_ref() != Some(problem)) {
            tracing::error!(problem, "the gateway configuration is not fully enforced");
        }
        self.0.agreed.send_replace(agreed);
    }

    /// The policy of a revision if this node can enforce it, and what the node cannot enforce.
    fn examine(
        &self,
        configuration: &Configuration,
        host: &Host,
        members: &[Advertised],
    ) -> (Option<Gateway>, Vec<String>) {
        let (gateway, exceeded) =
            match config::compile_committed(&source_of(configuration), configuration.revision) {
                Ok(compiled) => compiled,
                Err(errors) => return (None, errors.into_iter().map(|error| error.text).collect()),
            };
        let fatal = conflicts::conflicts(&gateway, host, members).into_iter().filter(|it| it.fatal);
        let fatal: Vec<String> = fatal.map(|conflict| conflict.text).collect();
        if !fatal.is_empty() {
            return (None, fatal);
        }
        let addresses = self.0.node.iter().flat_map(|node| &node.outside.addresses).map(|it| it.ip).collect();
        (Some(Gateway { addresses, ..gateway }), exceeded)
    }

    /// What is to be enforced next, if it is not in force already.
    pub fn next(&self) -> Option<Arc<Gateway>> {
        let agreed = self.0.agreed.borrow();
        (agreed.gateway.revision != self.load().revision).then(|| agreed.gateway.clone())
    }

    /// Waits for something new to enforce. For one waiter.
    pub async fn agreed(&self) {
        let mut agreed = self.0.agreed.subscribe();
        // The sender lives as long as `self`.
        let _ = agreed.wait_for(|agreed| agreed.gateway.revision != self.load().revision).await;
    }

    /// Its networks are routed: it is in force from now on.
    pub fn enforce(&self, gateway: Arc<Gateway>) {
        let revision = gateway.revision;
        self.0.in_force.store(gateway);
        self.0.enforced.send_replace(revision);
    }

    /// Subscribes to the newest configuration that the log has committed.
    pub fn watch_agreed(&self) -> watch::Receiver<Agreed> {
        self.0.agreed.subscribe()
    }

    /// Tells of each revision that comes into force.
    pub fn enforced(&self) -> watch::Receiver<u64> {
        self.0.enforced.subscribe()
    }

    /// False at a start, until the first configuration is in force; without one there is nothing to wait for.
    pub fn may_serve(&self) -> bool {
        self.load().revision > 0 || self.0.agreed.borrow().gateway.revision == 0
    }

    /// True if the cluster has a configuration and this node can enforce none of its revisions.
    pub fn is_unusable(&self) -> bool {
        let agreed = self.0.agreed.borrow();
        agreed.revision > 0 && agreed.gateway.revision == 0
    }

    /// True once all that this node can enforce of what `state` has agreed on is in force.
    pub fn has(&self, state: &State) -> bool {
        let wanted = state.configuration().map_or(0, |configuration| configuration.revision);
        self.0.agreed.borrow().revision >= wanted && self.next().is_none()
    }
}

pub fn source_of(configuration: &Configuration) -> GatewaySource {
    GatewaySource { toml: configuration.toml.clone(), files: configuration.files.clone() }
}
