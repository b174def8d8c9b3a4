//! Protobuf conversions for outstanding requests and the state needed to process their responses.

use super::*;

impl From<&Outstanding> for pb::Outstanding {
    fn from(outstanding: &Outstanding) -> Self {
        let mut it = pb::Outstanding {
            message_id: outstanding.message_id.0,
            octets: outstanding.octets.clone(),
            ..pb::Outstanding::default()
        };
        match &outstanding.purpose {
            Purpose::Liveness => it.purpose = 1,
            Purpose::DeleteIke => it.purpose = 2,
            Purpose::AddressUpdate => it.purpose = 140,
            Purpose::Redirect => it.purpose = 141,
            Purpose::DeleteChildren { spis_in } => {
                (it.purpose, it.children) = (3, spis_in.iter().map(|spi| spi.0).collect());
            }
            Purpose::RekeyChild(rekey) => (it.purpose, it.rekey) = (4, Some((&**rekey).into())),
            Purpose::RekeyIke(rekey) => (it.purpose, it.rekey) = (5, Some((&**rekey).into())),
            Purpose::Routability { cookie } => (it.purpose, it.cookie) = (6, cookie.clone()),
            Purpose::NewChild(child) => (it.purpose, it.rekey) = (7, Some((&**child).into())),
            Purpose::Authenticate(ours) => {
                let Authentication { init_response, nonce_r, int_auth, child } = &**ours;
                (it.purpose, it.rekey) = (8, Some(child.into()));
                it.authentication = Some(pb::Authentication {
                    init_response: init_response.clone(),
                    nonce_r: nonce_r.clone(),
                    int_auth: int_auth.clone(),
                });
            }
            Purpose::FollowUp(ours) => (it.purpose, it.follow_up) = (30, Some((&**ours).into())),
        }
        it
    }
}

impl TryFrom<pb::Outstanding> for Outstanding {
    type Error = DecodeError;
    fn try_from(outstanding: pb::Outstanding) -> Result<Self> {
        let rekey = need(outstanding.rekey, "a rekey");
        let purpose = match outstanding.purpose {
            1 => Purpose::Liveness,
            2 => Purpose::DeleteIke,
            3 => {
                Purpose::DeleteChildren { spis_in: outstanding.children.into_iter().map(ChildSpi).collect() }
            }
            4 => Purpose::RekeyChild(Box::new(rekey?.try_into()?)),
            5 => Purpose::RekeyIke(Box::new(rekey?.try_into()?)),
            6 => Purpose::Routability { cookie: outstanding.cookie },
            7 => Purpose::NewChild(Box::new(rekey?.try_into()?)),
            8 => {
                let pb::Authentication { init_response, nonce_r, int_auth } =
                    need(outstanding.authentication, "an authentication")?;
                let child = rekey?.try_into()?;
                Purpose::Authenticate(Box::new(Authentication { init_response, nonce_r, int_auth, child }))
            }
            30 => Purpose::FollowUp(Box::new(need(outstanding.follow_up, "a follow-up")?.try_into()?)),
            140 => Purpose::AddressUpdate,
            141 => Purpose::Redirect,
            _ => return Err(DecodeError("an unknown purpose")),
        };
        Ok(Outstanding { message_id: MessageId(outstanding.message_id), octets: outstanding.octets, purpose })
    }
}

impl From<&ChildRekey> for pb::Rekey {
    fn from(rekey: &ChildRekey) -> Self {
        let (group, private) = private_key(rekey.private.as_ref());
        let collision = rekey.collision.as_ref();
        pb::Rekey {
            old_spi: rekey.old_spi_in.0.into(),
            new_spi: rekey.new_spi_in.0.into(),
            nonce: rekey.nonce.clone(),
            group,
            private,
            collision: collision
                .map(|(nonce, spi)| pb::RekeyCollision { nonce: nonce.clone(), spi: spi.0.into() }),
            child: String::new(),
            additional: additional_numbers(rekey.additional),
        }
    }
}

impl TryFrom<pb::Rekey> for ChildRekey {
    type Error = DecodeError;
    fn try_from(rekey: pb::Rekey) -> Result<Self> {
        let collision = rekey.collision.map(|collision| Ok((collision.nonce, child_spi(collision.spi)?)));
        Ok(ChildRekey {
            old_spi_in: child_spi(rekey.old_spi)?,
            new_spi_in: child_spi(rekey.new_spi)?,
            nonce: rekey.nonce,
            private: optional_group(rekey.group)?.map(|group| (group, Secret::from(rekey.private))),
            additional: additional_of(&rekey.additional)?,
            collision: collision.transpose()?,
        })
    }
}

impl From<&IkeRekey> for pb::Rekey {
    fn from(rekey: &IkeRekey) -> Self {
        let (group, private) = private_key(Some(&rekey.private));
        let collision = rekey.collision.as_ref();
        pb::Rekey {
            old_spi: 0,
            new_spi: rekey.new_spi.0,
            nonce: rekey.nonce.clone(),
            group,
            private,
            collision: collision.map(|(nonce, spi)| pb::RekeyCollision { nonce: nonce.clone(), spi: spi.0 }),
            child: String::new(),
            additional: Vec::new(),
        }
    }
}

impl TryFrom<pb::Rekey> for IkeRekey {
    type Error = DecodeError;
    fn try_from(rekey: pb::Rekey) -> Result<Self> {
        Ok(IkeRekey {
            new_spi: Spi(rekey.new_spi),
            nonce: rekey.nonce,
            private: (group_of(rekey.group)?, Secret::from(rekey.private)),
            collision: rekey.collision.map(|collision| (collision.nonce, Spi(collision.spi))),
        })
    }
}

impl From<&NewChild> for pb::Rekey {
    fn from(child: &NewChild) -> Self {
        let (group, private) = private_key(child.private.as_ref());
        pb::Rekey {
            old_spi: 0,
            new_spi: child.spi_in.0.into(),
            nonce: child.nonce.clone(),
            group,
            private,
            collision: None,
            child: child.name.clone(),
            additional: additional_numbers(child.additional),
        }
    }
}

impl TryFrom<pb::Rekey> for NewChild {
    type Error = DecodeError;
    fn try_from(child: pb::Rekey) -> Result<Self> {
        Ok(NewChild {
            name: child.child,
            spi_in: child_spi(child.new_spi)?,
            nonce: child.nonce,
            private: optional_group(child.group)?.map(|group| (group, Secret::from(child.private))),
            additional: additional_of(&child.additional)?,
        })
    }
}

fn private_key(private: Option<&(Group, Secret)>) -> (u32, Vec<u8>) {
    private.map(|(group, key)| (group_number(*group), secret(key))).unwrap_or_default()
}

fn child_spi(number: u64) -> Result<ChildSpi> {
    u32::try_from(number).map(ChildSpi).map_err(|_| DecodeError("a Child SA SPI"))
}
