//! Turns on IPv6 forwarding without changing how the host is reached.
//!
//! IPv6 has one switch for all devices. It makes those with `accept_ra = 1`, the default, ignore router advertisements:
//! their default route goes at once, and their SLAAC address when it expires. The value 2 keeps both (ip-sysctl.rst).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const DEVICES: &str = "/proc/sys/net/ipv6/conf";

/// Returns whether this process may call `enable`. Containers usually have a read-only `/proc/sys`.
pub fn can_enable() -> bool {
    File::options().write(true).open(path("all", "forwarding")).is_ok()
}

/// Turns forwarding on if it is off, and returns the changes as `key=value`. Each device but `tun` that accepts router
/// advertisements continues to do so.
pub fn enable(tun: &str) -> io::Result<Vec<String>> {
    let mut changes = Vec::new();
    if !is("all", "forwarding", "0") {
        return Ok(changes);
    }
    let mut set = |device: &str, name, value| {
        fs::write(path(device, name), value).map(|()| changes.push(assignment(device, name, value)))
    };
    for entry in fs::read_dir(DEVICES)? {
        let device = &*entry?.file_name().to_string_lossy().into_owned();
        let accepts = is(device, "forwarding", "0") && is(device, "accept_ra", "1");
        if accepts && !["all", "default", "lo", tun].contains(&device) {
            set(device, "accept_ra", "2")?;
        }
    }
    set("all", "forwarding", "1")?;
    Ok(changes)
}

/// If forwarding keeps `device` from accepting router advertisements, returns the `key=value` that corrects this.
pub fn advertisements_fix(device: &str) -> Option<String> {
    (is(device, "accept_ra", "1") && !is(device, "forwarding", "0"))
        .then(|| assignment(device, "accept_ra", "2"))
}

fn is(device: &str, name: &str, value: &str) -> bool {
    fs::read_to_string(path(device, name)).is_ok_and(|found| found.trim() == value)
}

fn path(device: &str, name: &str) -> PathBuf {
    Path::new(DEVICES).join(device).join(name)
}

fn assignment(device: &str, name: &str, value: &str) -> String {
    format!("net.ipv6.conf.{}.{name}={value}", device.replace('.', "/"))
}
