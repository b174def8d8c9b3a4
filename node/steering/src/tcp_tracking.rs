//! The kernel setting with which a stateful firewall accepts a TCP connection whose tunnel returns to this node.
//!
//! The node's connection tracking has not seen the packets that crossed another node meanwhile. By default it finds the next
//! ones out of window, and so invalid. The setting exists only once the module is loaded, so no sysctl file can make it.

use std::fs;

use super::sysctl;

const KEY: &str = "net.netfilter.nf_conntrack_tcp_be_liberal";

/// Returns the command that makes the setting, if connection tracking is loaded and checks TCP windows.
pub fn missing_setting() -> Option<String> {
    (sysctl::read(KEY) == Some(0)).then(|| format!("sysctl -w {KEY}=1"))
}

/// Makes the setting if it is missing, until the next boot. Returns the change or the failure as a sentence.
pub fn relax() -> Option<String> {
    missing_setting()?;
    Some(match fs::write(sysctl::path(KEY), "1") {
        Ok(()) => {
            format!("set {KEY}=1, so that TCP connections survive when their tunnel returns to this node")
        }
        Err(error) => format!("cannot set {KEY}=1: {error}"),
    })
}
