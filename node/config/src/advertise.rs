//! The key `advertise` of `node.toml`: the addresses at which other nodes reach this one, one for each path.

use std::fmt;
use std::net::SocketAddr;

use raft_state::addresses::{self, PATHS_MAX};

use crate::diagnostic::{Code, InvalidValue, invalid};
use crate::model::values;
use crate::reader::Reader;

const KEY: &str = "advertise";

/// One to `PATHS_MAX` addresses in order of preference, each used for both TCP and UDP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertise(Vec<SocketAddr>);

impl Advertise {
    pub fn all(&self) -> &[SocketAddr] {
        &self.0
    }

    pub fn first(&self) -> SocketAddr {
        self.0[0]
    }

    /// Returns the addresses after the first.
    pub fn further(&self) -> &[SocketAddr] {
        &self.0[1..]
    }

    /// Reads the key from the top level of `file`, and reports its errors there.
    pub(super) fn read(file: &mut Reader<'_>) -> Option<Advertise> {
        if !file.has(KEY) || file.is_empty_list(KEY) {
            file.missing(KEY, "advertise = \"198.18.0.11:7400\"");
        }
        let listed = file.list(KEY, parse)?;
        for (at, later) in listed.iter().enumerate() {
            let ip = later.value.ip();
            if listed[..at].iter().any(|earlier| earlier.value.ip() == ip) {
                let help = "list one address on each network that connects the nodes";
                file.notes.error(Code::Conflict, &later.span, format!("{ip} is listed twice")).help(help);
            }
        }
        if let Some(excess) = listed.get(PATHS_MAX) {
            file.notes.error(Code::Value, &excess.span, format!("{KEY} has more than {PATHS_MAX} addresses"));
        }
        (!listed.is_empty()).then(|| Advertise(values(listed)))
    }
}

/// Parses one address. An error holds a message and a hint.
fn parse(text: &str) -> Result<SocketAddr, InvalidValue> {
    let Ok(address) = text.parse::<SocketAddr>() else {
        let hint = "write 198.18.0.11:7400 or [2001:db8::11]:7400";
        return invalid(format!("{text:?} is not an address with a port"), hint);
    };
    if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
        let hint = "write this machine's address as the other nodes reach it, and a port";
        return invalid(format!("other nodes cannot reach {address}"), hint);
    }
    Ok(address)
}

/// The form in which the cluster stores the addresses.
impl fmt::Display for Advertise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&addresses::join(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::NodeConfig;

    /// Returns the stored form of `value`, or the first error.
    fn read(value: &str) -> String {
        let sides = "[outside]\ndevice = 'a'\naddress = '192.0.2.1/24'\n[inside]\ndevice = 'b'";
        let text = format!("name = 'a'\nadvertise = {value}\n{sides}\n");
        match NodeConfig::parse("node.toml", &text, Path::new("/")) {
            (Some(config), _) => config.advertise.to_string(),
            (None, report) => report.diagnostics[0].text.clone(),
        }
    }

    #[test]
    fn accepts_one_address_or_a_short_list() {
        for (value, expected) in [
            ("'10.0.0.1:1'", "10.0.0.1:1"),
            ("['10.0.0.1:1']", "10.0.0.1:1"),
            ("['10.0.0.1:1', '[fd00::1]:2']", "10.0.0.1:1,[fd00::1]:2"),
            ("[]", "the file has no advertise"),
            ("['10.0.0.1:1', '10.0.0.1:2']", "10.0.0.1 is listed twice"),
            ("['10.0.0.1:1', '0.0.0.0:1']", "other nodes cannot reach 0.0.0.0:1"),
            ("['10.0.0.1:1', 7]", "expected a string, found an integer"),
            ("'10.0.0.1:1,10.0.1.1:1'", "\"10.0.0.1:1,10.0.1.1:1\" is not an address with a port"),
            (
                "['10.0.0.1:1', '10.0.1.1:1', '10.0.2.1:1', '10.0.3.1:1', '10.0.4.1:1']",
                "advertise has more than 4 addresses",
            ),
        ] {
            assert_eq!(read(value), expected, "{value}");
        }
    }
}
