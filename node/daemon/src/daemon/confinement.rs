//! Confines the daemon before it creates threads (`docs/deploy/privileges.md`), and executes it again within that confinement.
//!
//! ```text
//!   no core dumps ─> hook runner ─> directories, storage key ─> capabilities ─> Landlock ─> seccomp
//! ```

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::{env, fs, io, process};

use node_api::error::UserError;
use node_config::NodeConfig;
use node_io::sandbox;
use rustix::thread::CapabilitySet;

use super::{prepare, restore};
use crate::tasks::hook_runner::{self, Hook};

/// Tells a process that has executed itself again that it is confined. The value is its ID and a hash of the rules.
const INHERITED: &str = "PONTOON_CONFINED";

/// What a gateway writes besides its directories. A device that is created again has new files for its sysctls.
const GATEWAY_FILES: &[&str] = &["/dev/net/tun", "/proc/sys/net/ipv4/conf", "/proc/sys/net/ipv6/conf"];

/// The result of `confine`.
#[derive(Debug, Default)]
pub struct Confinement {
    marker: String,
    /// What to log once logging has started, which needs a thread.
    applied: Vec<&'static str>,
    warnings: Vec<String>,
}

/// Confines this process, which must have one thread. A restriction that the kernel lacks is left out with a warning.
/// Changes the paths in `config` for which `pontoon prepare` has provided a substitute.
pub fn confine(config: &mut NodeConfig) -> Result<Confinement, UserError> {
    prepare::use_substitutes(config);
    let hooks = Hook::all(config);
    let rules =
        format!("{:?}", (&config.data_dir, config.control_socket.parent(), config.is_witness(), &hooks));
    let process = format!("{}:", process::id());
    let marker = format!("{process}{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(rules));
    let mut done = Confinement { marker, ..Confinement::default() };
    done.note("core dumps are not disabled", sandbox::disable_core_dumps());
    // A process that was executed as /proc/self/exe is called "exe".
    done.note("cannot set the process name", rustix::thread::set_name(c"pontoon").map_err(io::Error::from));
    match env::var(INHERITED) {
        Ok(marker) if marker == done.marker => return Ok(done),
        Ok(marker) if marker.starts_with(&process) => {
            return Err(UserError::failed("the role, a directory or a hook has changed in node.toml")
                .why("a running daemon cannot change its confinement")
                .hint("start the daemon again"));
        }
        _ => {}
    }
    if !hooks.is_empty() {
        sandbox::fork_unprivileged(|socket| hook_runner::serve(hooks, socket))
            .map_err(|error| UserError::failed("cannot start the hook runner").why(error))?;
    }
    let own = done.create_files(config);
    // Only root has the rights to files, and may need them to reach its paths. Landlock limits its writes regardless.
    let common = CapabilitySet::NET_BIND_SERVICE | CapabilitySet::DAC_OVERRIDE;
    let (capabilities, writable) = match config.is_witness() {
        true => (common, &[][..]),
        false => (common | CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW, GATEWAY_FILES),
    };
    done.note("cannot drop capabilities", sandbox::limit_capabilities(capabilities));
    if let Some(is_complete) = done.note("running without Landlock", sandbox::restrict_files(&own, writable))
    {
        done.applied.push(if is_complete { "Landlock" } else { "Landlock (partly: older kernel)" });
    }
    if done.note("running without seccomp", sandbox::restrict_syscalls()).is_some() {
        done.applied.push("seccomp");
    }
    Ok(done)
}

impl Confinement {
    pub(super) fn log(&self) {
        for warning in &self.warnings {
            tracing::warn!("{warning}");
        }
        if !self.applied.is_empty() {
            tracing::info!("confined with {}", self.applied.join(" and "));
        }
    }

    /// Re-executes this program with the same arguments and process ID, which discards all state and closes the TUN
    /// device, the sockets and the directory lock. Returns only on failure.
    pub(super) fn reexec(&self) -> UserError {
        let mut arguments = env::args_os();
        // An upgrade may have replaced or removed the executable.
        let program = env::current_exe().ok().filter(|program| program.exists());
        let mut command = process::Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
        if let Some(name) = arguments.next() {
            command.arg0(name);
        }
        node_observe::stderr::flush();
        UserError::failed("cannot restart the process")
            .why(command.args(arguments).env(INHERITED, &self.marker).exec())
    }

    /// Creates what the confined daemon could not, and returns its directories. A failure does not end the start here,
    /// because the saved guard must be installed first.
    fn create_files(&mut self, config: &NodeConfig) -> [PathBuf; 3] {
        let mut create = |dir: &Path, mode| {
            let created = fs::create_dir_all(dir.parent().unwrap_or(dir))
                .and_then(|()| fs::DirBuilder::new().recursive(true).mode(mode).create(dir));
            self.note(&format!("cannot create {}", dir.display()), created);
            dir.to_owned()
        };
        let own = [
            create(config.control_socket.parent().unwrap_or(&config.data_dir), 0o777),
            create(&config.data_dir, 0o700),
            create(&restore::mark_dir(config), 0o777),
        ];
        self.note("cannot create storage.key_file", prepare::create_key(config));
        own
    }

    fn note<T>(&mut self, failure: &str, result: io::Result<T>) -> Option<T> {
        result.map_err(|error| self.warnings.push(format!("{failure}: {error}"))).ok()
    }
}
