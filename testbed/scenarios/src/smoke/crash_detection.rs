//! Checks on a running node the measures of `node_daemon::daemon::crash_detection`.
//!
//! Their effect is a few milliseconds, which no bound on an outage can show reliably.

use std::collections::BTreeMap;
use std::fs;

use crate::prelude::*;

scenarios! {
    /// after a crash, a node's links would close before its slow descriptors and its memory
    "smoke::crash_detection" => links_close_first,
}

const TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

fn links_close_first(env: &TestEnv) -> Result {
    let fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let pid = fixture.cluster.any()?.pid().context("the node is not running")?;
    eventually(TIMEOUT, || check_helper(pid))?;
    eventually(TIMEOUT, || check_order(pid))
}

fn check_helper(pid: u32) -> Result {
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
    let is_helper =
        |child: &&str| fs::read(format!("/proc/{child}/comm")).is_ok_and(|name| name == b"exit-helper\n");
    let helper = children.split_whitespace().find(is_helper).context("the node has no exit helper")?;
    let helper = helper.parse::<u32>().context("process ID")?;
    let size = |pid| exec::status_kib(pid, "VmSize");
    ensure!(size(helper)? == size(pid)?, "the exit helper does not share the node's memory");
    let held = descriptors(helper)?.split_off(&3);
    ensure!(!held.values().any(|it| it.starts_with("socket:")), "the exit helper holds sockets: {held:?}");
    Ok(())
}

fn check_order(pid: u32) -> Result {
    let all = descriptors(pid)?;
    let (tcp, udp) = (sockets(pid, &all, "tcp", 9)?, sockets(pid, &all, "udp", 9)?);
    let highest = all.keys().last().and_then(|number| tcp.get(number));
    let listener = highest.filter(|row| row[3] == LISTEN).context("the highest descriptor is no listener")?;
    let is_link = |row: &Vec<String>| row[1] == listener[1];

    let links = tcp.values().filter(|row| is_link(row)).count();
    let on_top = all.keys().rev().take_while(|number| tcp.get(number).is_some_and(is_link)).count();
    ensure!(links > 1 && on_top == links, "only {on_top} of {links} sockets of the links are the highest");

    let (mesh, _) = udp.iter().find(|(_, row)| is_link(row)).context("the listener is not the cluster's")?;
    let tun = all.iter().rfind(|(_, target)| *target == "/dev/net/tun").context("no TUN device")?.0;
    // Only the forwarder's packet socket is bound to no device.
    let packet = sockets(pid, &all, "packet", 8)?;
    let (forwarder, _) = packet.iter().find(|(_, row)| row[4] == "0").context("no forwarder")?;
    ensure!(tun < mesh && forwarder < mesh, "TUN {tun} or forwarder {forwarder} is above the mesh's {mesh}");
    Ok(())
}

/// Returns what each descriptor of a process refers to.
fn descriptors(pid: u32) -> Result<BTreeMap<u32, String>> {
    let read = |entry: fs::DirEntry| {
        let target = fs::read_link(entry.path()).ok()?.to_str()?.to_owned();
        Some((entry.file_name().to_str()?.parse().ok()?, target))
    };
    Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.flatten().filter_map(read).collect())
}

/// Returns the fields of the rows of a table in `/proc/net`, by the descriptor in `all` that has the row's inode.
fn sockets(
    pid: u32,
    all: &BTreeMap<u32, String>,
    table: &str,
    inode_column: usize,
) -> Result<BTreeMap<u32, Vec<String>>> {
    let mut found = BTreeMap::new();
    for line in fs::read_to_string(format!("/proc/{pid}/net/{table}"))?.lines().skip(1) {
        let row: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let socket = format!("socket:[{}]", row[inode_column]);
        found.extend(all.iter().filter(|(_, it)| **it == socket).map(|(number, _)| (*number, row.clone())));
    }
    Ok(found)
}
