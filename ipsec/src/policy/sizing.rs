//! The settings of a connection that fit its packets to the path (RFC 4301, 8).

/// `mtu` and `copy_df` of a connection. The default is the behaviour of [`super::Dialect::V1`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizing {
    /// The largest outer packet in bytes, including its IP header. If set, the MSS of TCP is clamped to fit.
    pub mtu: Option<usize>,
    /// Sets DF in the outer packet if the inner packet must not be fragmented, so that routers report the path MTU.
    pub copy_df: bool,
}
