//! Selection of the post-quantum pre-shared key (PPK) that is mixed into a connection's keys (RFC 8784).

use super::{IdKind, IdPattern, Identity};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ppk {
    /// The PPK_IDs that a peer may use. A pattern without `*` is also the PPK_ID that we send as initiator.
    pub id: IdPattern,
    /// Refuses the connection unless a PPK is used.
    pub required: bool,
}

impl Default for Ppk {
    /// Accepts any configured PPK that the peer selects, and requires none.
    fn default() -> Ppk {
        Ppk { id: IdPattern("*".into()), required: false }
    }
}

impl Ppk {
    /// Returns the PPK_ID to send as initiator.
    pub fn initiator_id(&self) -> Option<&[u8]> {
        let text = self.id.0.strip_prefix('@').unwrap_or(&self.id.0);
        self.id.is_exact().then_some(text.as_bytes())
    }

    /// Returns true if the peer may use this PPK_ID.
    pub fn allows(&self, id: &[u8]) -> bool {
        self.id.matches(&identity(id))
    }
}

/// Wraps a PPK_ID as an identity, for matching against patterns.
pub(super) fn identity(id: &[u8]) -> Identity {
    Identity { kind: IdKind::KeyId, data: id.to_vec() }
}
