//! Records which configured secrets authenticated an IKE SA, to detect when a configuration change removes or replaces
//! one of them.
//!
//! A node of an older release would drop a new field of the record and then compute another state digest. So the list is
//! stored together with SK_pi, which is not used after IKE_AUTH (RFC 7296, 2.15) and which those nodes copy unread:
//!
//! ```text
//!   SK_d ... SK_er | MARKER, protobuf { SK_pi, used secrets } | SK_pr
//! ```

use crypto::hash::sha256;
use prost::Message;

use super::codec::{DecodeError, ike_keys, pb, read_ike_keys};
use super::{IkeKeys, IkeRecord};
use crate::policy::{Found, Gateway, IdKind, IdPattern, Identity, ManagedUser, SecretKind, UserName};

/// Distinguishes an SK_pi with a list from a plain one, which is pseudorandom.
const MARKER: &[u8] = b"pontoon:secrets:";

/// The position of SK_pi among the encoded keys.
const SK_PI: usize = 5;

/// A reference to one entry of `[secrets]` or to a managed user, as it was at authentication. IKE SA rekeys keep it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsedSecret {
    pub kind: SecretKind,
    /// The PPK_ID (RFC 8784). Empty for the other kinds, which are looked up by the peer's identity.
    pub ppk_id: Vec<u8>,
    /// The element of `ids` that selected the secret, or the name of the managed user.
    pub pattern: IdPattern,
    /// The first 8 bytes of a SHA-256 hash of the secret.
    pub digest: u64,
}

impl UsedSecret {
    pub(crate) fn new(kind: SecretKind, ppk_id: &[u8], found: &Found<'_>) -> UsedSecret {
        UsedSecret {
            kind,
            ppk_id: ppk_id.to_vec(),
            pattern: found.pattern.clone(),
            digest: digest(found.value),
        }
    }

    /// Refers to the present password of a managed user.
    pub fn of_user(user: &ManagedUser) -> UsedSecret {
        let (pattern, digest) = (IdPattern(user.name.to_string()), digest(user.password.as_bytes()));
        UsedSecret { kind: SecretKind::Managed, ppk_id: Vec::new(), pattern, digest }
    }

    /// Returns the secrets of this kind that `gateway` has for the identities of `record`, or for `ppk_id` if the kind
    /// is a PPK. The best one is first.
    pub fn select(gateway: &Gateway, kind: SecretKind, record: &IkeRecord, ppk_id: &[u8]) -> Vec<UsedSecret> {
        let key_id = Identity { kind: IdKind::KeyId, data: ppk_id.to_vec() };
        let peer = if kind == SecretKind::Ppk { &key_id } else { &record.peer_id };
        let found = gateway.secrets_between(kind, &record.local_id, peer);
        found.iter().map(|found| UsedSecret::new(kind, ppk_id, found)).collect()
    }

    /// Returns the secret that `gateway` has in place of this one: one with the same value, or else the best.
    pub fn counterpart(&self, gateway: &Gateway, record: &IkeRecord) -> Option<UsedSecret> {
        let all = UsedSecret::select(gateway, self.kind, record, &self.ppk_id);
        all.into_iter().min_by_key(|now| now.digest != self.digest)
    }
}

impl IkeRecord {
    /// Returns the name of the managed user who authenticated, if the peer is one.
    pub fn managed_user(&self) -> Option<UserName> {
        let used = self.secrets.iter().find(|used| used.kind == SecretKind::Managed)?;
        Some(UserName::from_stored(used.pattern.0.clone()))
    }

    /// Returns whether a PPK is mixed into the keys, or `None` if the record does not show that.
    ///
    /// The first release lists no secrets, and neither does a certificate or RADIUS login without a PPK. A path profile
    /// or a NAS-Port tells them apart: these need cluster versions 2 and 3, which exclude the first release.
    pub fn has_used_ppk(&self) -> Option<bool> {
        let is_list_complete = !self.secrets.is_empty()
            || self.certified.as_ref().is_some_and(|path| path.profile.is_some())
            || self.session.as_ref().is_some_and(|session| session.port.is_some());
        is_list_complete.then(|| self.secrets.iter().any(|used| used.kind == SecretKind::Ppk))
    }
}

fn digest(secret: &[u8]) -> u64 {
    let hash = sha256(&[b"pontoon: used secret", secret]);
    u64::from_be_bytes(std::array::from_fn(|at| hash[at]))
}

/// Encodes the keys of an authenticated IKE SA. Without `secrets` these are the plain keys.
pub(super) fn write_keys(keys: &IkeKeys, secrets: &[UsedSecret]) -> Vec<Vec<u8>> {
    let mut keys = ike_keys(keys);
    if !secrets.is_empty() {
        let sk_pi = std::mem::take(&mut keys[SK_PI]);
        let annotated = pb::AnnotatedKey { sk_pi, secrets: secrets.iter().map(Into::into).collect() };
        keys[SK_PI] = [MARKER, &annotated.encode_to_vec()].concat();
    }
    keys
}

/// The inverse of [`write_keys`].
pub(super) fn read_keys(mut keys: Vec<Vec<u8>>) -> Result<(IkeKeys, Vec<UsedSecret>), DecodeError> {
    let Some(annotated) = keys.get(SK_PI).and_then(|key| key.strip_prefix(MARKER)) else {
        return Ok((read_ike_keys(keys)?, Vec::new()));
    };
    let annotated = pb::AnnotatedKey::decode(annotated).map_err(|_| DecodeError("the used secrets"))?;
    keys[SK_PI] = annotated.sk_pi;
    let secrets = annotated.secrets.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?;
    Ok((read_ike_keys(keys)?, secrets))
}

impl From<&UsedSecret> for pb::UsedSecret {
    fn from(UsedSecret { kind, ppk_id, pattern, digest }: &UsedSecret) -> Self {
        let kind = match kind {
            SecretKind::Psk => 1,
            SecretKind::Password => 2,
            SecretKind::Ppk => 3,
            SecretKind::Managed => 4,
        };
        pb::UsedSecret { kind, ppk_id: ppk_id.clone(), pattern: pattern.0.clone(), digest: *digest }
    }
}

impl TryFrom<pb::UsedSecret> for UsedSecret {
    type Error = DecodeError;
    fn try_from(
        pb::UsedSecret { kind, ppk_id, pattern, digest }: pb::UsedSecret,
    ) -> Result<Self, DecodeError> {
        let kind = match kind {
            1 => SecretKind::Psk,
            2 => SecretKind::Password,
            3 => SecretKind::Ppk,
            4 => SecretKind::Managed,
            _ => return Err(DecodeError("an unknown kind of secret")),
        };
        Ok(UsedSecret { kind, ppk_id, pattern: IdPattern(pattern), digest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{IkeRecord, samples};

    #[test]
    fn golden_used_secrets() {
        let used = |kind| UsedSecret { kind, ppk_id: vec![1], pattern: IdPattern("*".into()), digest: 7 };
        let secrets = [SecretKind::Psk, SecretKind::Password, SecretKind::Ppk].map(used).to_vec();
        let record = IkeRecord { secrets, ..samples::record(7) };
        assert_eq!(
            IkeRecord::decode(&crate::golden::same("used-secrets.v1.bin", &record.encode())),
            Ok(record)
        );
    }
}
