//! The faults that `--fault` plants in the harness, to show that a checker can fire.

use std::sync::OnceLock;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
    /// The packet table accepts any inner source address
    AnySource,
    /// The checker sees one IKE SA, and so its addresses, twice
    SharedAddress,
    /// The engines do not know `reauth`
    NoReauth,
    /// The engines let peers leave `remote.address`
    Roaming,
    /// Packets from the inside are lost
    LostPackets,
    /// The administrator terminates the bystander
    TerminatedBystander,
    /// The engines close a user's other tunnels at each login
    AlwaysReplace,
    /// The engines get no notices, and so check no older tunnel
    LostNotices,
}

static PLANTED: OnceLock<Fault> = OnceLock::new();

impl Fault {
    pub fn plant(self) {
        PLANTED.get_or_init(|| self);
    }

    pub fn is_planted(self) -> bool {
        PLANTED.get() == Some(&self)
    }
}
