//! The progress of `pontoon rotate`, from cluster version 3 (`docs/operate/key-rotation.md`).
//!
//! ```text
//!   Idle ─Begin─> Pin ─Issue─> Trust ─> Switch ─> Retire ─> Reauthenticate (after a compromise) ─> Idle
//! ```
//!
//! A phase ends when every member has confirmed it, so members are at most one phase apart, and adjacent phases accept
//! each other's certificates. No node joins meanwhile. `testbed`'s `rotation` model checks these rules.

mod codec;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crypto::Secret;
use ipsec::record::AuthLifetime;
use ipsec::types::{Millis, Segment, Spi};

use super::limits::{CA_LEN_MAX, REAUTH_BATCH, REAUTH_DELAY_MS, REAUTH_GRACE_MS, REAUTH_SPACING_MS};
use super::{Ca, Effect, KeyHash, Member, NodeId, Refusal, RotateCookieSecret, State, Tokens, Touched};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum RotationPhase {
    #[default]
    Idle = 0,
    /// Each member accepts only the members' keys, and announces its next key.
    Pin = 1,
    /// Each member also accepts the next keys, certified by the next CA.
    Trust = 2,
    /// Each member presents its new key.
    Switch = 3,
    /// Each member accepts only the new CA, and replaces its storage key.
    Retire = 4,
    /// The leader limits the authentication lifetime of every IKE SA. This needs no confirmations.
    Reauthenticate = 5,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rotation {
    /// The number of times that the CA was replaced.
    pub generation: u64,
    pub phase: RotationPhase,
    /// The log index at which the phase or the set of members last changed.
    pub round: u64,
    pub confirmed: BTreeSet<NodeId>,
    /// The next CA during `Trust`, and the previous one during `Switch`.
    pub other_ca: Option<Ca>,
    /// The members' keys that belong to `other_ca`.
    pub other_keys: BTreeMap<NodeId, KeyHash>,
    /// The current or last rotation follows a compromise.
    pub compromised: bool,
    /// A compromise has exposed the new CA, so `Pin` follows `Switch`.
    pub repeats: bool,
    /// The first segment that `Reauthenticate` has not reached.
    pub next_segment: u8,
    /// The time (UTC) at which the last IKE SA is due for its new authentication.
    pub last_due: Millis,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Rotate {
    /// Starts a rotation, unless one is in progress.
    Begin,
    /// Removes the member, if any, and replaces all secrets that exist now, including those of the SAs.
    Compromised(Option<NodeId>),
    /// The member enforces the phase of `round`, also after a restart. `Pin` requires `next_key`.
    Confirm { round: u64, node: NodeId, next_key: Option<KeyHash> },
    /// Ends `Pin`. The entry discloses the secrets, so its proposer must have seen all confirmations of `round`.
    Issue { round: u64, ca: Ca, cookie_secret: Secret },
    /// Schedules the IKE SAs of the next segments. The time is UTC.
    Reauthenticate(Millis),
}

impl Rotation {
    pub fn is_active(&self) -> bool {
        self.phase != RotationPhase::Idle
    }

    /// Returns whether the phase needs a confirmation from the member `node`.
    pub fn awaits(&self, node: NodeId) -> bool {
        !matches!(self.phase, RotationPhase::Idle | RotationPhase::Reauthenticate)
            && !self.confirmed.contains(&node)
    }
}

impl State {
    pub fn rotation(&self) -> &Rotation {
        &self.rotation
    }

    /// Returns the members for which the rotation waits.
    pub fn unconfirmed_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| self.rotation.awaits(member.id))
    }

    pub(super) fn rotate(&mut self, rotate: &Rotate) -> Result<(Effect, Vec<Touched>), Refusal> {
        let (phase, current) = (self.rotation.phase, self.rotation.round);
        let mut touched = vec![Touched::Cluster, Touched::Members, Touched::Cookies, Touched::Tokens];
        match rotate {
            Rotate::Begin if self.rotation.is_active() => return Ok((Effect::Unchanged, Vec::new())),
            Rotate::Begin => {
                self.rotation_mut().compromised = false;
                self.enter_phase(RotationPhase::Pin);
            }
            Rotate::Compromised(node) => {
                if let Some(node) = node.filter(|node| self.members.get(*node).is_some()) {
                    touched.extend(self.remove_member(node)?);
                }
                self.rotation_mut().compromised = true;
                match phase {
                    // Some members present their new keys and some do not, so neither CA can be dropped yet.
                    RotationPhase::Switch => self.rotation_mut().repeats = true,
                    _ => self.enter_phase(RotationPhase::Pin),
                }
            }
            Rotate::Confirm { round, node, next_key } if *round == current && self.rotation.awaits(*node) => {
                self.confirm_phase(*node, *next_key)?;
            }
            Rotate::Issue { round, ca, cookie_secret }
                if (*round, phase) == (current, RotationPhase::Pin)
                    && self.unconfirmed_members().next().is_none() =>
            {
                self.issue_secrets(ca, cookie_secret)?;
            }
            Rotate::Reauthenticate(at) if phase == RotationPhase::Reauthenticate => {
                touched.extend(self.schedule_reauthentication(*at).into_iter().map(Touched::Ike));
            }
            _ => return Err(Refusal::RotationChanged),
        }
        Ok((Effect::Done, touched))
    }

    /// Voids the confirmations after a removal, because their members still accept the keys of `removed`.
    pub(super) fn restart_round(&mut self, removed: NodeId) {
        if self.rotation.is_active() {
            let (round, rotation) = (self.applied, self.rotation_mut());
            (rotation.round, rotation.confirmed) = (round, BTreeSet::new());
            rotation.other_keys.remove(&removed);
        }
    }

    fn confirm_phase(&mut self, node: NodeId, next_key: Option<KeyHash>) -> Result<(), Refusal> {
        self.members.get(node).ok_or(Refusal::UnknownNode)?;
        if self.rotation.phase == RotationPhase::Pin {
            let key = next_key.ok_or(Refusal::RotationChanged)?;
            let is_announced =
                self.rotation.other_keys.iter().any(|(other, it)| *other != node && *it == key);
            if is_announced || self.members.iter().any(|member| member.key == key) {
                return Err(Refusal::KeyTaken);
            }
            self.rotation_mut().other_keys.insert(node, key);
        }
        self.rotation_mut().confirmed.insert(node);
        if self.unconfirmed_members().next().is_none() {
            self.enter_phase(match self.rotation.phase {
                RotationPhase::Trust => RotationPhase::Switch,
                RotationPhase::Switch if self.rotation.repeats => RotationPhase::Pin,
                RotationPhase::Switch => RotationPhase::Retire,
                RotationPhase::Retire if self.rotation.compromised => RotationPhase::Reauthenticate,
                RotationPhase::Retire => RotationPhase::Idle,
                _ => return Ok(()),
            });
        }
        Ok(())
    }

    fn issue_secrets(&mut self, ca: &Ca, cookie_secret: &Secret) -> Result<(), Refusal> {
        if ca.certificate.len().max(ca.key.len()) > CA_LEN_MAX {
            return Err(Refusal::TooLarge);
        }
        let (expected_version, at) = (self.cookies.version, self.cookies.rotated_at);
        self.cookies.rotate(&RotateCookieSecret { expected_version, secret: cookie_secret.clone(), at })?;
        // The old secret would otherwise stay valid. A peer with one of its cookies gets a new cookie.
        if let Some(previous) = &mut self.cookies.previous {
            previous.clone_from(cookie_secret);
        }
        self.rotation_mut().other_ca = Some(ca.clone());
        self.enter_phase(RotationPhase::Trust);
        Ok(())
    }

    fn enter_phase(&mut self, phase: RotationPhase) {
        let rotation = Arc::make_mut(&mut self.rotation);
        (rotation.phase, rotation.round, rotation.confirmed) = (phase, self.applied, BTreeSet::new());
        match phase {
            RotationPhase::Pin | RotationPhase::Retire => {
                self.tokens = Tokens::default();
                // The stolen node could read API tokens in requests, and commit tokens of its own.
                if rotation.compromised {
                    self.api_tokens = Default::default();
                }
                let Rotation { generation, round, compromised, .. } = *rotation;
                *rotation = Rotation { generation, phase, round, compromised, ..Rotation::default() };
            }
            RotationPhase::Switch => {
                rotation.generation += 1;
                if let Some((cluster, ca)) = self.cluster.as_mut().zip(rotation.other_ca.as_mut()) {
                    std::mem::swap(&mut cluster.ca, ca);
                }
                for (node, key) in &mut rotation.other_keys {
                    self.members.swap_key(*node, key);
                }
            }
            RotationPhase::Idle | RotationPhase::Trust | RotationPhase::Reauthenticate => {}
        }
    }

    /// Handles whole segments. A rekey stays within its segment and inherits the lifetime, so no tunnel escapes.
    fn schedule_reauthentication(&mut self, at: Millis) -> Vec<Spi> {
        let mut segments = self.rotation.next_segment..=u8::MAX;
        let mut spis = Vec::new();
        while spis.len() < REAUTH_BATCH
            && let Some(segment) = segments.next()
        {
            spis.extend(self.sas.of_segment(Segment(segment)).map(|record| record.spi));
        }
        let mut due = self.rotation.last_due.max(at.after(REAUTH_DELAY_MS));
        for &spi in &spis {
            due = due.after(REAUTH_SPACING_MS);
            self.sas.limit_auth(spi, AuthLifetime { until: due.after(REAUTH_GRACE_MS), renew_at: Some(due) });
        }
        self.rotation_mut().last_due = due;
        match segments.next() {
            Some(next) => self.rotation_mut().next_segment = next,
            None => self.enter_phase(RotationPhase::Idle),
        }
        spis
    }

    fn rotation_mut(&mut self) -> &mut Rotation {
        Arc::make_mut(&mut self.rotation)
    }
}
