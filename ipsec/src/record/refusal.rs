//! The reasons for which `apply` refuses a command.

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// Another epoch or incarnation owns the segment.
    Deposed,
    /// The record has since changed, no longer exists, or already exists.
    Stale,
    /// The SPI is in use, or is outside the proposer's segment.
    SpiTaken,
    /// Another client holds the inner address.
    AddressTaken,
    /// The message ID is not the next one.
    OutOfOrder,
    /// The steps are not valid in the record's phase.
    NotInThisPhase,
    /// The SA's sequence numbers or message IDs are exhausted.
    Exhausted,
    /// The command refers to something that does not exist.
    NotFound,
    /// A local limit has been reached.
    LimitReached,
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Refusal::Deposed => "another epoch owns the segment",
            Refusal::Stale => "the record was changed concurrently",
            Refusal::SpiTaken => "the SPI is in use or belongs to another segment",
            Refusal::AddressTaken => "another client holds the inner address",
            Refusal::OutOfOrder => "the message ID is out of order",
            Refusal::NotInThisPhase => "not possible in this phase",
            Refusal::Exhausted => "the SA's sequence numbers are exhausted",
            Refusal::NotFound => "no such SA",
            Refusal::LimitReached => "a limit has been reached",
        })
    }
}

impl std::error::Error for Refusal {}
