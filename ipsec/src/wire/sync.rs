//! The counter synchronization notifies that a clustered peer sends after a failover (RFC 6311, 6.3 and 6.4).

use super::notify::Notify;
use super::reader::Reader;
use super::registry::NotifyType;
use crate::types::MessageId;

/// IKEV2_MESSAGE_ID_SYNC: `nonce (4) | next request (4) | expected (4)`, from the sender's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageIdSync {
    /// Echoed in the response.
    pub nonce: [u8; 4],
    /// The message ID of the sender's next request.
    pub next_request: MessageId,
    /// The message ID that the sender expects in the next request it receives.
    pub expected: MessageId,
}

impl MessageIdSync {
    /// Parses the notify. Returns `None` for another type or a wrong length.
    pub fn of(notify: &Notify) -> Option<MessageIdSync> {
        if notify.kind != NotifyType::IKEV2_MESSAGE_ID_SYNC {
            return None;
        }
        let mut reader = Reader::new(&notify.data);
        let nonce = reader.array().ok()?;
        let (next_request, expected) = (MessageId(reader.u32().ok()?), MessageId(reader.u32().ok()?));
        reader.end().ok()?;
        Some(MessageIdSync { nonce, next_request, expected })
    }
}

impl From<MessageIdSync> for Notify {
    fn from(MessageIdSync { nonce, next_request, expected }: MessageIdSync) -> Notify {
        let data = [nonce, next_request.0.to_be_bytes(), expected.0.to_be_bytes()].concat();
        Notify::new(NotifyType::IKEV2_MESSAGE_ID_SYNC, data)
    }
}

/// Returns the outbound sequence number increment in IPSEC_REPLAY_COUNTER_SYNC (four octets, or eight with ESN), or
/// `None` for any other notify.
pub fn replay_delta(notify: &Notify) -> Option<u64> {
    if notify.kind != NotifyType::IPSEC_REPLAY_COUNTER_SYNC {
        return None;
    }
    let data = notify.data.as_slice();
    let short = data.try_into().map(|octets| u32::from_be_bytes(octets).into());
    short.or_else(|_| data.try_into().map(u64::from_be_bytes)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    //= test EX-13
    #[test]
    fn message_id_sync_round_trips() {
        let sync = MessageIdSync {
            nonce: [0, 1, 0xfe, 0xff],
            next_request: MessageId(0x0102_0304),
            expected: MessageId(9),
        };
        let notify = Notify::from(sync);
        assert_eq!(hex::encode(&notify.data), "0001feff0102030400000009");
        assert_eq!(MessageIdSync::of(&notify), Some(sync));
        for data in [&notify.data[..11], &[&notify.data[..], &[0]].concat()] {
            assert_eq!(MessageIdSync::of(&Notify { data: data.to_vec(), ..notify.clone() }), None);
        }
        assert_eq!(MessageIdSync::of(&Notify { kind: NotifyType::COOKIE, ..notify }), None);
    }

    //= test EX-13
    #[test]
    fn replay_delta_accepts_both_lengths() {
        let delta = |data: &[u8]| replay_delta(&Notify::new(NotifyType::IPSEC_REPLAY_COUNTER_SYNC, data));
        assert_eq!(delta(&[0, 1, 0, 0]), Some(65_536));
        assert_eq!(delta(&[0, 0, 0, 1, 0, 0, 0, 0]), Some(1 << 32));
        assert_eq!(delta(&[0; 5]), None);
        assert_eq!(replay_delta(&Notify::new(NotifyType::COOKIE, [0; 4])), None);
    }
}
