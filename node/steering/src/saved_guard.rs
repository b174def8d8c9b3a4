//! The file from which the guard and the blackholes are installed after a boot, before there is a network or a majority.
//!
//! ```text
//!   tun pontoon0
//!   network 10.0.0.0/8              a pool or routed network
//!   member 10.10.0.12               stays reachable, or the node could not learn the configuration
//!   direct-forward 10.10.0.0/24     the exemptions for the host's own routes, which do not exist yet at boot
//!   direct-output 10.10.0.0/24
//!   default-source 10.10.0.0/24     has a default route into a tunnel; only from cluster version 4 on
//!   own 10.10.0.11/32               the node's addresses among these sources
//! ```

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use ipsec::policy::Network;
use node_config::networks::network;
use node_io::netlink::{Netlink, Route, Via};

use super::guard::{Guard, Policy};
use super::{METRIC_BLACKHOLE, default_route};

const FILE: &str = "guard";
/// Bytes of the file. The networks of the largest configuration take less.
const FILE_LEN_MAX: u64 = 128 << 20;

/// What the last active configuration protects.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SavedGuard {
    pub(super) tun: String,
    pub(super) networks: Vec<Network>,
    pub(super) members: Vec<IpAddr>,
    pub(super) policy: Policy,
}

impl SavedGuard {
    /// Installs the guard and the blackholes that `data_dir` describes, and returns the number of networks. Changes
    /// nothing if there is no file. A failure of one of the two does not prevent the other.
    pub async fn restore(data_dir: &Path) -> io::Result<usize> {
        let Some(SavedGuard { tun, networks, members, mut policy }) = SavedGuard::read(data_dir)? else {
            return Ok(0);
        };
        policy.exempt_own(&members);
        let sources = policy.default_sources.clone();
        let mut result = Guard::new(&tun).enforce(policy);
        let netlink = Netlink::open().map_err(io::Error::other)?;
        let found =
            netlink.routes(|entry| entry.route.metric == METRIC_BLACKHOLE).await.map_err(io::Error::other)?;
        let found: BTreeSet<Network> = found.iter().map(|entry| entry.route.to).collect();
        for &to in networks.iter().filter(|to| !found.contains(*to) && !has_member(**to, &members)) {
            let route = Route { to, via: Via::Blackhole, metric: METRIC_BLACKHOLE };
            result = result.and(netlink.add_route(route, None, false).await.map_err(io::Error::other));
        }
        result = result.and(default_route::block(&netlink, &sources).await.map_err(io::Error::other));
        result.map(|()| networks.len() + default_route::networks(&sources).count())
    }

    /// Like `restore`, unless the kernel has a guard.
    pub async fn restore_if_missing(data_dir: &Path) -> io::Result<()> {
        if Guard::inherited().is_ok() { Ok(()) } else { SavedGuard::restore(data_dir).await.map(drop) }
    }

    /// Removes the file of an earlier membership.
    pub fn remove(data_dir: &Path) {
        if let Err(error) = fs::remove_file(data_dir.join(FILE))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot remove the saved guard");
        }
    }

    /// Returns `None` if there is no file.
    pub(super) fn read(data_dir: &Path) -> io::Result<Option<SavedGuard>> {
        let path = data_dir.join(FILE);
        let failed = |why: String| io::Error::other(format!("cannot read {}: {why}", path.display()));
        let text = match read_regular(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(error.to_string())),
        };
        SavedGuard::parse(&text).map(Some).ok_or_else(|| failed("the file is damaged".into()))
    }

    /// Replaces the file atomically. Blocks until it is on disk.
    pub(super) fn write(&self, data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(FILE);
        raft_base::file::replace(&path, self.text().as_bytes(), raft_base::file::PUBLIC).map_err(|error| {
            io::Error::other(format!("cannot write {} for the next boot: {error}", path.display()))
        })
    }

    fn text(&self) -> String {
        let mut text = format!("tun {}\n", self.tun);
        text.extend(self.networks.iter().map(|network| format!("network {network}\n")));
        text.extend(self.members.iter().map(|member| format!("member {member}\n")));
        text.extend(self.policy.direct_forward.networks().map(|to| format!("direct-forward {to}\n")));
        text.extend(self.policy.direct_output.networks().map(|to| format!("direct-output {to}\n")));
        text.extend(self.policy.default_sources.networks().map(|it| format!("default-source {it}\n")));
        text.extend(self.policy.own.networks().map(|it| format!("own {it}\n")));
        text
    }

    fn parse(text: &str) -> Option<SavedGuard> {
        let mut lines = text.strip_suffix('\n')?.lines();
        let tun = lines.next()?.strip_prefix("tun ")?.to_owned();
        let mut saved = SavedGuard { tun, ..SavedGuard::default() };
        for line in lines {
            let (key, value) = line.split_once(' ')?;
            let to = network(value).ok()?;
            match key {
                "network" => {
                    saved.networks.push(to);
                    saved.policy.protected.insert(to.first(), to.last());
                }
                "member" => saved.members.push(to.address),
                "direct-forward" => saved.policy.direct_forward.insert(to.first(), to.last()),
                "direct-output" => saved.policy.direct_output.insert(to.first(), to.last()),
                "default-source" => saved.policy.default_sources.insert(to.first(), to.last()),
                "own" => saved.policy.own.insert(to.first(), to.last()),
                _ => return None,
            }
        }
        Some(saved)
    }
}

/// Root reads the file at boot, and the daemon could have replaced it by a pipe or by a link to a device.
fn read_regular(path: &Path) -> io::Result<String> {
    let file = fs::File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > FILE_LEN_MAX {
        return Err(io::Error::other(format!("it is not a regular file of at most {FILE_LEN_MAX} bytes")));
    }
    io::read_to_string(file.take(metadata.len()))
}

/// Returns whether a blackhole for `network` could cut this node off from a member, as long as there is no bypass.
pub(super) fn has_member(network: Network, members: &[IpAddr]) -> bool {
    members.iter().any(|member| (network.first()..=network.last()).contains(member))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips_and_damage_is_refused() {
        let text = "tun pontoon0\nnetwork 10.0.0.0/8\nnetwork fd00::/64\nmember 10.10.0.12\nmember fd00::2\n\
                    direct-forward 10.10.0.0/24\ndirect-output 10.10.0.0/23\n\
                    default-source 10.10.0.0/24\nown 10.10.0.11/32\n";
        assert_eq!(SavedGuard::parse(text).unwrap().text(), text);
        for damaged in
            ["", "\n", "network 10.0.0.0/8\n", "tun a\nnetwork 10.0.0.0", "tun a\nnet 10.0.0.0/8\n"]
        {
            assert_eq!(SavedGuard::parse(damaged), None, "{damaged:?}");
        }
    }

    #[test]
    fn link_and_oversized_file_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let [path, other] = [FILE, "other"].map(|name| dir.path().join(name));
        fs::write(&other, "tun pontoon0\n").unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        SavedGuard::read(dir.path()).unwrap_err();
        fs::rename(&other, &path).unwrap();
        assert!(SavedGuard::read(dir.path()).unwrap().is_some());
        fs::File::create(&path).unwrap().set_len(FILE_LEN_MAX + 1).unwrap();
        assert!(SavedGuard::read(dir.path()).unwrap_err().to_string().contains("at most"));
    }
}
