//! A virtual machine for peers that use the kernel's ESP, which the host may lack. QEMU emulates it in software.
//!
//! ```text
//!   outside network ── eth0 ── bridge ── tap0 ── guest's eth0, with the client's address
//!                      in the client's namespace
//! ```
//!
//! The first serial port is the console, and the second one runs scripts (`init.sh`).

pub mod image;

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use testbed_support::ensure;
use testbed_support::exec::Daemon;
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use crate::world::{CLIENT, SERVICE, eventually};

/// The limit for the boot and for each script.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Without `no_timer_check`, the kernel panics if the host is too busy to deliver its first timer interrupts.
const KERNEL_ARGUMENTS: &str = "root=/dev/nvme0n1 rootwait rw init=/init console=ttyS0 quiet panic=-1 no_timer_check \
     mitigations=off cryptomgr.notests";

/// A running virtual machine. It is killed on drop, and its disk is discarded.
#[derive(Debug)]
pub struct Vm {
    serial: BufReader<UnixStream>,
    _qemu: Daemon,
}

impl Vm {
    /// Boots a machine that takes the place of `client`. Its console is logged in `dir`.
    pub fn boot(client: &Netns, dir: &Path) -> Result<Vm> {
        let folder = image::require()?;
        std::fs::create_dir_all(dir).context(dir.display())?;
        for line in [
            "address flush dev eth0",
            "link add bridge0 up type bridge forward_delay 0",
            "tuntap add tap0 mode tap",
            "link set tap0 up master bridge0",
            "link set eth0 master bridge0",
        ] {
            client.ip(line)?;
        }
        let (folder, socket) = (folder.display(), dir.join("serial"));
        let mut command = client.command(image::QEMU);
        command.args(["-accel", "tcg", "-m", "256", "-nodefaults", "-display", "none", "-no-reboot"]);
        command.args(["-kernel", &format!("{folder}/kernel"), "-append", KERNEL_ARGUMENTS]);
        command.args(["-drive", &format!("file={folder}/disk,format=raw,if=none,id=disk,snapshot=on")]);
        command.args([
            "-device",
            "nvme,drive=disk,serial=1",
            "-device",
            "virtio-net-pci,netdev=out,romfile=",
        ]);
        command.args(["-netdev", "tap,id=out,ifname=tap0,script=no,downscript=no"]);
        command.args([
            "-serial",
            "stdio",
            "-serial",
            &format!("unix:{},server=on,wait=on", socket.display()),
        ]);
        let mut qemu = Daemon::start(&mut command, &dir.join("output"))?;
        let serial = eventually(Duration::from_secs(30), || {
            qemu.still_running()?;
            UnixStream::connect(&socket).context("the serial port")
        })?;
        serial.set_read_timeout(Some(TIMEOUT))?;
        let mut vm = Vm { serial: BufReader::new(serial), _qemu: qemu };
        vm.result().context("boot")?;
        vm.run(&format!("ip address add {CLIENT}/24 dev eth0; ip route add default via {SERVICE}"))?;
        Ok(vm)
    }

    /// Runs a shell script and returns its output. Fails at the first command that fails.
    pub fn run(&mut self, script: &str) -> Result<String> {
        writeln!(self.serial.get_mut(), "{}", script.replace('\\', "\\\\").replace('\n', "\\n"))?;
        self.result().context(format!("`{script}` in the virtual machine"))
    }

    fn result(&mut self) -> Result<String> {
        let mut output = String::new();
        for line in (&mut self.serial).lines() {
            let line = line?;
            if let Some(status) = line.strip_prefix("status: ") {
                ensure!(status == "0", "exit status {status}: {}", output.trim());
                return Ok(output);
            }
            output += &line;
            output.push('\n');
        }
        Err("the virtual machine has stopped".into())
    }
}
