//! Explains failed attempts to the administrator: the cause, what the peer sent, and what the gateway accepts.
//!
//! Nothing here influences a decision or a message, so the peer learns only the error notify.
//!
//! | module | explains |
//! |---|---|
//! | `unverified` | refusals before IKE_SA_INIT completes, on request only |
//! | `authentication` | refusals in IKE_AUTH, for the nearest connection |
//! | `child` | refused Child SAs and rekeys |
//! | `abandoned` | attempts that the peer gives up |
//! | `one_way` | established tunnels with ESP in one direction only |

pub(super) mod abandoned;
pub(super) mod authentication;
mod cause;
pub(super) mod child;
pub(super) mod format;
pub(super) mod one_way;
mod unverified;

pub use cause::{Cause, Reason};
pub use unverified::Unverified;

use std::net::{IpAddr, SocketAddr};

use super::Event;
use crate::policy::{Connection, Identity};
use crate::record::IkeRecord;
use crate::wire::NotifyType;

/// What is known about a failure. The texts have no control characters; their length is bounded only by the message.
#[derive(Clone, Debug, PartialEq)]
pub struct Diagnosis {
    pub cause: Cause,
    pub address: Option<IpAddr>,
    /// The identity that the peer claimed; with EAP, the user name.
    pub peer: Option<Identity>,
    /// The IKE identity of a peer that uses EAP.
    pub ike_id: Option<Identity>,
    /// The connection that was used, or that came nearest.
    pub connection: Option<String>,
    /// The child that the peer has refused.
    pub child: Option<String>,
    /// What the peer sent.
    pub offered: Option<String>,
    /// What the gateway is configured with.
    pub accepted: Option<String>,
}

/// A diagnosis under construction, with the text of its reason.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub reason: &'static str,
    pub diagnosis: Box<Diagnosis>,
}

/// Returns the reason for a peer's error response, with its notify. `proposal` is the cause of NO_PROPOSAL_CHOSEN.
pub(super) fn peer_error(
    text: &'static str,
    notify: Option<NotifyType>,
    proposal: Cause,
) -> (Reason, Option<NotifyType>) {
    (Cause::of_notify(notify, proposal).because(text), notify)
}

impl Diagnosis {
    pub fn new(cause: Cause) -> Diagnosis {
        Diagnosis {
            cause,
            address: None,
            peer: None,
            ike_id: None,
            connection: None,
            child: None,
            offered: None,
            accepted: None,
        }
    }
}

impl From<Reason> for Failure {
    fn from(reason: Reason) -> Failure {
        Failure { reason: reason.text, diagnosis: Box::new(Diagnosis::new(reason.cause)) }
    }
}

impl Failure {
    pub fn of(mut self, peer: Option<Identity>) -> Failure {
        self.diagnosis.peer = peer;
        self
    }

    /// Names the peer, address and connection of an IKE SA.
    pub fn of_sa(mut self, record: &IkeRecord) -> Failure {
        self.diagnosis.connection = Some(record.connection.clone());
        self.diagnosis.address = Some(record.path.peer.ip());
        self.of(Some(record.peer_id.clone()))
    }

    pub fn of_child(mut self, child: Option<&String>) -> Failure {
        self.diagnosis.child = child.cloned();
        self
    }

    pub fn offered(mut self, text: String) -> Failure {
        self.diagnosis.offered = Some(text);
        self
    }

    pub fn accepted(mut self, text: String) -> Failure {
        self.diagnosis.accepted = Some(text);
        self
    }

    /// Names the connection and, unless `accepted` is set, describes its settings that concern the cause.
    pub fn on(mut self, connection: &Connection) -> Failure {
        let Diagnosis { cause, connection: name, accepted, .. } = &mut *self.diagnosis;
        *name = Some(connection.name.clone());
        *accepted = accepted.take().or_else(|| format::settings(connection, *cause));
        self
    }

    /// Builds the event for a request from `address` that we answered with `notify`.
    pub fn refused(mut self, address: SocketAddr, notify: NotifyType) -> Event {
        self.diagnosis.address = Some(address.ip());
        Event::Refused { address, notify, reason: self.reason, diagnosis: self.diagnosis }
    }

    /// Builds the event for an attempt that the peer at `address` gave up.
    pub fn abandoned(mut self, address: SocketAddr) -> Event {
        self.diagnosis.address = Some(address.ip());
        Event::Abandoned { address, reason: self.reason, diagnosis: self.diagnosis }
    }
}
