//! The reasons for which `apply` refuses a command.

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// Another epoch or incarnation owns the segment.
    #[error("another epoch owns the segment")]
    Deposed,
    /// The record has since changed, no longer exists, or already exists.
    #[error("the record was changed concurrently")]
    Stale,
    /// The SPI is in use, or is outside the proposer's segment.
    #[error("the SPI is in use or belongs to another segment")]
    SpiTaken,
    /// Another client holds the inner address.
    #[error("another client holds the inner address")]
    AddressTaken,
    /// The message ID is not the next one.
    #[error("the message ID is out of order")]
    OutOfOrder,
    /// The steps are not valid in the record's phase.
    #[error("not possible in this phase")]
    NotInThisPhase,
    /// The SA's sequence numbers or message IDs are exhausted.
    #[error("the SA's sequence numbers are exhausted")]
    Exhausted,
    /// The command refers to something that does not exist.
    #[error("no such SA")]
    NotFound,
    /// A local limit has been reached.
    #[error("a limit has been reached")]
    LimitReached,
}
