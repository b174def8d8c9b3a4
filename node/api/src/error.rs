//! User-facing errors: a summary, a cause (`why`), hints (`try`) and an exit code (docs/reference/commands.md).
//!
//! A `UserError` crosses the control socket unchanged, so errors from the daemon and the CLI look the same.
//! `StartError` lists the reasons that a node cannot start. It is an enum so that actors report only what happened and
//! all wording stays in this file. No message may contain a secret.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::{fmt, io};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The exit code of a command. The numbers are stable and documented in docs/reference/commands.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Exit {
    Done = 0,
    Failed = 1,
    /// Invalid usage, an invalid file, or an unsupported option.
    Usage = 2,
    /// The daemon is not running or not reachable.
    Unreachable = 3,
    /// No quorum or no leader: a retry may help.
    NoQuorum = 4,
    /// No such SA, node or revision.
    NotFound = 5,
    /// Refused because it is dangerous; `--accept-risk NAME` overrides.
    Dangerous = 6,
    /// Timed out; the operation continues in the cluster.
    TimedOut = 7,
    /// Operational but degraded (`status --check`).
    Degraded = 8,
    /// Stopped by the user.
    Interrupted = 130,
}

impl Exit {
    pub fn code(self) -> u8 {
        self as u8
    }
}

/// An error for display to the user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UserError {
    pub exit: Exit,
    /// One line, lower case.
    pub what: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// Suggested commands or settings, best first.
    #[serde(default, rename = "try", skip_serializing_if = "Vec::is_empty")]
    pub tries: Vec<String>,
}

impl UserError {
    pub fn new(exit: Exit, what: impl Into<String>) -> UserError {
        UserError { exit, what: what.into(), why: None, tries: Vec::new() }
    }

    pub fn failed(what: impl Into<String>) -> UserError {
        UserError::new(Exit::Failed, what)
    }

    pub fn usage(what: impl Into<String>) -> UserError {
        UserError::new(Exit::Usage, what)
    }

    pub fn not_found(what: impl Into<String>) -> UserError {
        UserError::new(Exit::NotFound, what)
    }

    pub fn no_quorum(what: impl Into<String>) -> UserError {
        UserError::new(Exit::NoQuorum, what)
    }

    pub fn timed_out(what: impl Into<String>) -> UserError {
        UserError::new(Exit::TimedOut, what)
    }

    pub fn why(mut self, why: impl fmt::Display) -> UserError {
        self.why = Some(why.to_string());
        self
    }

    /// Adds a suggested remedy.
    pub fn hint(mut self, step: impl Into<String>) -> UserError {
        self.tries.push(step.into());
        self
    }
}

impl fmt::Display for UserError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)?;
        if let Some(why) = &self.why {
            write!(f, "\n  why   {}", why.replace('\n', "\n        "))?;
        }
        for (at, step) in self.tries.iter().enumerate() {
            let label = if at == 0 { "try" } else { "or " };
            write!(f, "\n  {label}   {}", step.replace('\n', "\n        "))?;
        }
        Ok(())
    }
}

impl std::error::Error for UserError {}

/// Formats an I/O error without the "(os error 17)" suffix.
pub fn describe_io_error(error: &io::Error) -> String {
    let text = error.to_string();
    match text.split_once(" (os error ") {
        Some((words, _)) => words.to_lowercase(),
        None => text,
    }
}

/// An error that prevents a node from starting, or stops it permanently.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// `/dev/net/tun` is missing or cannot be opened.
    #[error("cannot create the TUN device {device}")]
    NoTun { device: String, source: io::Error },
    /// A capability is missing. `what_for` names the operation that requires it.
    #[error("the capability {capability} is missing")]
    NoCapability { capability: &'static str, what_for: String },
    /// Another process is bound to the port.
    #[error("{protocol} port {address} is in use")]
    PortInUse { address: SocketAddr, protocol: &'static str },
    /// The address is not assigned to any device of this host.
    #[error("cannot listen on {address}")]
    AddressNotLocal { address: SocketAddr },
    #[error("no space left on the disk of {path}")]
    DiskFull { path: PathBuf },
    /// Another process has locked the data directory.
    #[error("the data directory {path} is in use")]
    DataDirInUse { path: PathBuf },
    /// The contents of the data directory are corrupt or unreadable.
    #[error("the data directory {path} is damaged")]
    DataDirDamaged { path: PathBuf, detail: String },
    /// Another daemon is listening on the control socket.
    #[error("pontoon is already running on {socket}")]
    AlreadyRunning { socket: PathBuf },
    /// A file or directory could not be read or created.
    #[error("cannot {operation} {path}")]
    File { path: PathBuf, operation: &'static str, source: io::Error },
    /// The replicated log stopped permanently.
    #[error("the replicated log has stopped")]
    Log { detail: String },
    /// Any other system error.
    #[error("{operation}")]
    Io { operation: String, source: io::Error },
}

impl StartError {
    /// Classifies an error from binding a socket.
    pub fn bind(address: SocketAddr, protocol: &'static str, source: io::Error) -> StartError {
        match source.kind() {
            io::ErrorKind::AddrInUse => StartError::PortInUse { address, protocol },
            io::ErrorKind::AddrNotAvailable => StartError::AddressNotLocal { address },
            io::ErrorKind::PermissionDenied if address.port() < 1024 => StartError::NoCapability {
                capability: "CAP_NET_BIND_SERVICE",
                what_for: format!("listening on {protocol} port {}", address.port()),
            },
            _ => StartError::Io { operation: format!("cannot listen on {address} ({protocol})"), source },
        }
    }

    /// Classifies an error from opening `/dev/net/tun` or creating a device with it.
    pub fn tun(device: &str, source: io::Error) -> StartError {
        match source.raw_os_error() {
            // EPERM comes from creating the device, EACCES from opening the file.
            Some(libc::EPERM) => StartError::NoCapability {
                capability: "CAP_NET_ADMIN",
                what_for: format!("creating the TUN device {device}"),
            },
            _ => StartError::NoTun { device: device.to_owned(), source },
        }
    }

    /// Classifies an error from writing below `path`.
    pub fn file(path: impl Into<PathBuf>, operation: &'static str, source: io::Error) -> StartError {
        let path = path.into();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => StartError::DiskFull { path },
            _ => StartError::File { path, operation, source },
        }
    }

    /// Returns true if another process holds the port or device. That process may be about to exit.
    pub fn is_in_use(&self) -> bool {
        match self {
            StartError::PortInUse { .. } => true,
            StartError::NoTun { source, .. } => {
                matches!(source.raw_os_error(), Some(libc::EEXIST | libc::EBUSY))
            }
            _ => false,
        }
    }

    pub fn user_error(&self) -> UserError {
        let user_error = UserError::failed(self.to_string());
        match self {
            StartError::NoTun { source, .. } if source.kind() == io::ErrorKind::NotFound => user_error
                .why(
                    "/dev/net/tun does not exist: the kernel has no TUN driver, or the container has no \
                     access to it",
                )
                .hint("modprobe tun")
                .hint("pass the device to the container: --device /dev/net/tun --cap-add NET_ADMIN"),
            StartError::NoTun { device, source }
                if matches!(source.raw_os_error(), Some(libc::EBUSY | libc::EEXIST)) =>
            {
                user_error
                    .why(
                        "a device of that name already exists: it belongs to another pontoon, or is not \
                         a TUN device",
                    )
                    .hint(format!("ip -details link show {device}"))
                    .hint("choose another tun under [inside] in node.toml")
            }
            StartError::NoTun { source, .. } => user_error
                .why(describe_io_error(source))
                .hint("ls -l /dev/net/tun   (it should be crw-rw-rw-)")
                .hint("pontoon doctor"),
            StartError::NoCapability { capability, what_for } => user_error
                .why(format!("{what_for} requires it"))
                .hint("start it as a service: systemctl start pontoon   (the unit grants it)")
                .hint(format!(
                    "run as root, or grant it: setcap {}+ep $(command -v pontoon)",
                    capability.to_lowercase()
                )),
            StartError::PortInUse { address, protocol } => {
                let kind = if *protocol == "tcp" { 't' } else { 'u' };
                let (why, remedy) = match address.port() {
                    500 | 4500 => (
                        "another process is bound to it, often an IPsec daemon: charon, pluto, iked",
                        "systemctl stop strongswan strongswan-starter ipsec",
                    ),
                    _ => ("another process is bound to it", "choose another port in node.toml"),
                };
                let lookup = format!("ss -{kind}lnp 'sport = :{}'   (shows the process)", address.port());
                user_error.why(why).hint(lookup).hint(remedy)
            }
            StartError::AddressNotLocal { address } => user_error
                .why("no device of this host has that address")
                .hint(format!("ip address add {}/24 dev DEVICE", address.ip()))
                .hint("correct the address in node.toml"),
            StartError::DiskFull { path } => user_error
                .why("changes must be on disk before they are acknowledged, so the node cannot continue")
                .hint(format!(
                    "df -h {}   then free space and restart; no acknowledged change is lost",
                    path.display()
                )),
            StartError::DataDirInUse { .. } => user_error
                .why("another process holds its lock")
                .hint("pontoon status   (is the daemon already running?)")
                .hint("choose another data_dir in node.toml"),
            StartError::DataDirDamaged { path, detail } => user_error
                .why(detail)
                .hint(format!(
                    "keep a copy of {} for analysis, empty it, and rejoin the cluster as a new node",
                    path.display()
                ))
                .hint("if no node starts: see \"All disks\" in docs/operate/disasters.md"),
            StartError::AlreadyRunning { .. } => {
                user_error.hint("pontoon status").hint("choose another [control] socket in node.toml")
            }
            StartError::File { source, path, .. } => match source.kind() {
                io::ErrorKind::PermissionDenied => user_error
                    .why(describe_io_error(source))
                    .hint(format!("ls -ld {}   (check the owner and mode)", path.display())),
                io::ErrorKind::ReadOnlyFilesystem => user_error
                    .why(describe_io_error(source))
                    .hint("choose a data_dir on a writable file system"),
                _ => user_error.why(describe_io_error(source)),
            },
            StartError::Log { detail } => user_error
                .why(detail)
                .hint("restart the node; all acknowledged changes are on disk")
                .hint("pontoon doctor   (checks the disk)"),
            StartError::Io { source, .. } => user_error.why(describe_io_error(source)).hint("pontoon doctor"),
        }
    }
}

impl From<StartError> for UserError {
    fn from(error: StartError) -> UserError {
        error.user_error()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_stable() {
        use Exit::*;
        for (exit, code) in [
            (Done, 0),
            (Failed, 1),
            (Usage, 2),
            (Unreachable, 3),
            (NoQuorum, 4),
            (NotFound, 5),
            (Dangerous, 6),
            (TimedOut, 7),
            (Degraded, 8),
            (Interrupted, 130),
        ] {
            assert_eq!(exit.code(), code, "{exit:?}");
        }
    }

    #[test]
    fn user_error_displays_summary_cause_and_hints() {
        let user_error = UserError::failed("a thing broke").why("it was old").hint("buy one").hint("mend it");
        assert_eq!(
            user_error.to_string(),
            "a thing broke\n  why   it was old\n  try   buy one\n  or    mend it"
        );
    }

    #[test]
    fn system_errors_are_classified_with_hints() {
        use libc::{EACCES, EADDRINUSE, EADDRNOTAVAIL, EEXIST, ENOENT, ENOSPC, EPERM};
        let os = io::Error::from_raw_os_error;
        let bind = |port, protocol, code| StartError::bind(([192, 0, 2, 1], port).into(), protocol, os(code));
        let tun = |code| StartError::tun("pontoon0", os(code));
        let write = |code| StartError::file("/var/lib/pontoon", "write", os(code));
        let cases = [
            (bind(500, "udp", EADDRINUSE), "udp port 192.0.2.1:500 is in use", "ss -ulnp"),
            (bind(9477, "tcp", EADDRINUSE), "tcp port 192.0.2.1:9477 is in use", "ss -tlnp"),
            (bind(500, "udp", EACCES), "CAP_NET_BIND_SERVICE is missing", "setcap cap_net_bind_service"),
            (bind(500, "udp", EADDRNOTAVAIL), "cannot listen on 192.0.2.1:500", "ip address add"),
            (tun(ENOENT), "cannot create the TUN device pontoon0", "modprobe tun"),
            (tun(EEXIST), "cannot create the TUN device pontoon0", "ip -details link show pontoon0"),
            (tun(EPERM), "CAP_NET_ADMIN is missing", "systemctl start pontoon"),
            (write(ENOSPC), "no space left on the disk of /var/lib/pontoon", "df -h"),
            (write(EACCES), "cannot write /var/lib/pontoon", "ls -ld"),
        ];
        for (error, what, step) in cases {
            let user_error = error.user_error();
            assert!(user_error.what.contains(what), "{user_error}");
            assert!(user_error.tries.iter().any(|t| t.contains(step)), "{user_error}");
            assert_eq!(user_error.exit, Exit::Failed);
        }
    }
}
