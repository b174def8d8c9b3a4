//! The part of a record that every exchange changes: the message IDs and the latest message in each direction (RFC
//! 7296, 2.3). A liveness check changes nothing else, so a replica can apply it without copying the record.

use crate::types::{MessageId, Revision};

use super::{Change, IkeRecord, Outstanding, Purpose, Refusal, Reply, Step};

/// Values for the fields of the same names in an `IkeRecord`.
#[derive(Clone, Debug, PartialEq)]
pub struct Window {
    pub revision: Revision,
    pub next_request: MessageId,
    pub outstanding: Option<Box<Outstanding>>,
    pub expected: MessageId,
    /// `None` keeps the record's reply, which may be a long IKE_AUTH response.
    pub last_reply: Option<Reply>,
}

impl IkeRecord {
    pub fn window(&self) -> Window {
        let IkeRecord { revision, next_request, expected, .. } = *self;
        Window { revision, next_request, outstanding: self.outstanding.clone(), expected, last_reply: None }
    }

    pub fn set_window(&mut self, window: Window) {
        let Window { revision, next_request, outstanding, expected, last_reply } = window;
        (self.revision, self.next_request, self.expected) = (revision, next_request, expected);
        (self.outstanding, self.last_reply) = (outstanding, last_reply.or(self.last_reply.take()));
    }
}

impl Change {
    /// Returns true if the change only starts a liveness check, only concludes a request, or only responds to one.
    pub fn is_window_only(&self) -> bool {
        match &self.steps[..] {
            [Step::Requested(request)] => request.purpose == Purpose::Liveness,
            steps => matches!(steps, [Step::Concluded { .. } | Step::Responded { .. }]),
        }
    }

    /// Like `apply`, for a change that `is_window_only` and the window of its record.
    pub fn apply_to_window(&self, mut window: Window) -> Result<Window, Refusal> {
        if self.spi.segment() != self.guard.segment {
            return Err(Refusal::SpiTaken);
        }
        if window.revision != self.revision {
            return Err(Refusal::Stale);
        }
        self.steps.iter().try_for_each(|step| window.step(step))?;
        window.revision = window.revision.next();
        Ok(window)
    }
}

impl Window {
    /// Applies `Responded`, `Requested` or `Concluded`.
    pub(super) fn step(&mut self, step: &Step) -> Result<(), Refusal> {
        let outstanding = self.outstanding.as_ref().map(|request| request.message_id);
        match step {
            Step::Responded { message_id, octets } if *message_id == self.expected => {
                self.expected = message_id.next().ok_or(Refusal::Exhausted)?;
                self.last_reply = Some(Reply { message_id: *message_id, octets: octets.clone() });
            }
            Step::Requested(request) if outstanding.is_none() && request.message_id == self.next_request => {
                self.next_request = request.message_id.next().ok_or(Refusal::Exhausted)?;
                self.outstanding = Some(request.clone());
            }
            Step::Concluded { message_id } if outstanding == Some(*message_id) => self.outstanding = None,
            Step::Responded { .. } | Step::Requested(_) | Step::Concluded { .. } => {
                return Err(Refusal::OutOfOrder);
            }
            _ => unreachable!("any other step needs the whole record"),
        }
        Ok(())
    }
}
