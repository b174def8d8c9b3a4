//! Protobuf conversions for SAs that await additional key exchanges.

use super::*;

impl From<&PendingSa> for pb::PendingSa {
    fn from(it: &PendingSa) -> Self {
        let mut written = pb::PendingSa {
            nonce_i: it.nonce_i.clone(),
            nonce_r: it.nonce_r.clone(),
            first: secret(&it.secrets.first),
            additional: secret(&it.secrets.additional),
            done: it.done,
            ..pb::PendingSa::default()
        };
        match &it.sa {
            AgreedSa::Ike { spi, peer_spi, suite } => {
                (written.spi, written.peer_spi, written.suite) = (spi.0, peer_spi.0, Some(suite.into()));
            }
            AgreedSa::Child(child) => written.child = Some((&**child).into()),
        }
        written
    }
}

impl TryFrom<pb::PendingSa> for PendingSa {
    type Error = DecodeError;
    fn try_from(it: pb::PendingSa) -> Result<Self> {
        let sa = match it.child {
            Some(child) => AgreedSa::Child(Box::new(child.try_into()?)),
            None => AgreedSa::Ike {
                spi: Spi(it.spi),
                peer_spi: Spi(it.peer_spi),
                suite: need(it.suite, "a suite")?.try_into()?,
            },
        };
        let secrets =
            SharedSecrets { first: Secret::from(it.first), additional: Secret::from(it.additional) };
        Ok(PendingSa { sa, nonce_i: it.nonce_i, nonce_r: it.nonce_r, secrets, done: it.done })
    }
}

impl From<&AwaitedFollowUp> for pb::AwaitedFollowUp {
    fn from(it: &AwaitedFollowUp) -> Self {
        pb::AwaitedFollowUp { pending: Some((&it.pending).into()), link: it.link.clone(), since: it.since.0 }
    }
}

impl TryFrom<pb::AwaitedFollowUp> for AwaitedFollowUp {
    type Error = DecodeError;
    fn try_from(it: pb::AwaitedFollowUp) -> Result<Self> {
        let pending = need(it.pending, "a pending SA")?.try_into()?;
        Ok(AwaitedFollowUp { pending, link: it.link, since: Millis(it.since) })
    }
}

impl From<&FollowUp> for pb::FollowUp {
    fn from(it: &FollowUp) -> Self {
        pb::FollowUp {
            pending: Some((&it.pending).into()),
            private: secret(&it.private),
            collision: it.collision.map(|spi| spi.0),
        }
    }
}

impl TryFrom<pb::FollowUp> for FollowUp {
    type Error = DecodeError;
    fn try_from(it: pb::FollowUp) -> Result<Self> {
        let pending = need(it.pending, "a pending SA")?.try_into()?;
        Ok(FollowUp { pending, private: Secret::from(it.private), collision: it.collision.map(Spi) })
    }
}
