//! The settings of a connection that fit its packets to the path (RFC 4301, 8).

/// `mtu` and `copy_df` of a connection. The default is the behaviour of [`super::Dialect::V1`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizing {
    /// The largest outer packet in bytes, including its IP header.
    pub mtu: Option<usize>,
    pub df: OuterDf,
}

/// Which outer packets have DF, so that routers report the path MTU instead of fragmenting them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OuterDf {
    /// None: `copy_df = false`.
    #[default]
    Clear,
    /// An occasional long one: `copy_df` is not set.
    Probe,
    /// Those whose inner packet must not be fragmented: `copy_df = true`.
    Copy,
}
