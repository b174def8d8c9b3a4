# Makes gw1 of hosts.sh a virtual machine, which QEMU emulates in software.
#
#   outside ── tap ───────────────── eth0, with SLAAC
#   inside ─── tap ── trunk.py ══╦══ eth1 ─┬─ bond0 ── bond0.10
#                                ╚══ eth2 ─┘
#
# The guest mounts WORLD. Its shell has one virtio port for commands and their status, and one for output.

# An emulated node is too slow for the default timing profile and the unit's watchdog. Nothing else differs from the manual.
export TIMING=wan
STEP_LIMIT=400

# These options save time: at random addresses, for example, QEMU translates each process's code again. Without preemption in
# the kernel, other work delays the daemon for longer than its lease.
KERNEL_OPTIONS='quiet net.ifnames=0 mitigations=off cryptomgr.notests norandmaps init_on_alloc=0 preempt=full'

# power_on IMAGE: boots a distribution from image.sh.
power_on() {
    ip link set lo up
    python3 "$tests/trunk.py" vm-inside 10 5000 5001 5002 &
    # Without `no_timer_check`, the kernel panics if the host is too busy to deliver its first timer interrupts.
    # With two CPUs, QEMU 7.2 can run a stale breakpoint while the kernel patches its code. The console then shows "Oops: int3".
    boot x86_64 "$1" -append "root=/dev/vda console=ttyS0 no_timer_check $KERNEL_OPTIONS" \
        -drive "file=$1/disk,format=raw,if=virtio,snapshot=on" \
        -netdev socket,id=eth1,udp=127.0.0.1:5000,localaddr=127.0.0.1:5001 -device virtio-net,netdev=eth1,romfile= \
        -netdev socket,id=eth2,udp=127.0.0.1:5000,localaddr=127.0.0.1:5002 -device virtio-net,netdev=eth2,romfile=
}

# boot ARCHITECTURE IMAGE QEMU_OPTION...: starts a machine with eth0 and the shell.
boot() {
    local fd
    mkfifo "$WORLD"/{shell,monitor}.{in,out}
    exec {fd}<> "$WORLD/shell.in"; input[gw1]=$fd
    exec {fd}<> "$WORLD/shell.out"; status[gw1]=$fd
    { declare -f && echo 'guest_shell'; } > "$WORLD/guest.sh"
    # With one emulated CPU, the daemon would lose its lease.
    "qemu-system-$1" -accel tcg -smp 2 -m 1024 -nodefaults -display none -kernel "$2/kernel" -initrd "$2/initrd" \
        -virtfs "local,path=$WORLD,mount_tag=world,security_model=none,multidevs=remap" -device virtio-rng \
        -netdev tap,id=eth0,ifname=vm-outside,script=no,downscript=no -device virtio-net,netdev=eth0,romfile= \
        -serial "file:$WORLD/log/console" -monitor "pipe:$WORLD/monitor" -device virtio-serial \
        -chardev "pipe,id=shell,path=$WORLD/shell" -device virtserialport,chardev=shell,name=shell \
        -chardev file,id=output,path=/dev/stdout,append=on -device virtserialport,chardev=output,name=output "${@:3}" &
    wait_for_boot
}

wait_for_boot() {
    read -r -t $STEP_LIMIT -u "${status[gw1]}" _ || { cat "$WORLD/log/console" && fail 'gw1 did not boot'; }
}

reboot_machine() {
    run gw1 'trap - EXIT'
    echo 'exec systemctl reboot' >&"${input[gw1]}"
    wait_for_boot
}

cut_power() { echo stop > "$WORLD/monitor.in"; }

# The guest has lost all that it had not written to its disk.
restore_power() {
    printf 'system_reset\ncont\n' > "$WORLD/monitor.in"
    wait_for_boot
}

# In the guest: runs the commands of `run`.
guest_shell() {
    local line
    export WORLD=/world HOST=gw1 HOME=/root TIMING=wan
    systemctl is-system-running --wait
    exec 3<> /dev/virtio-ports/shell &> /dev/virtio-ports/output
    cd $WORLD/home
    trap 'set +e; pontoon status; journalctl -o short-precise -u pontoon -n 200; echo failed >&3' EXIT
    set -e
    echo booted >&3
    while read -r -u 3 line; do eval "$line"; done
}

# In the guest.
relax_watchdog() {
    mkdir /etc/systemd/system/pontoon.service.d
    printf '[Service]\nWatchdogSec=60s\n' > /etc/systemd/system/pontoon.service.d/emulation.conf
}

# In the guest: the network manager of Debian's installer, with which the kernel does SLAAC.
configure_ifupdown() {
    cat > /etc/network/interfaces << 'END'
auto lo eth0 bond0 bond0.10
iface lo inet loopback
iface eth0 inet static
    address 192.0.2.11/24
    gateway 192.0.2.254
iface bond0 inet manual
    bond-slaves eth1 eth2
    bond-mode active-backup
    bond-miimon 100
iface bond0.10 inet static
    address 10.10.0.11/24
END
    ifup --all
}

# In the guest: the network manager of cloud images, which does SLAAC itself.
configure_networkd() {
    local dir=/etc/systemd/network
    printf '%s\n' '[Match]' Name=eth0 '[Network]' Address=192.0.2.11/24 Gateway=192.0.2.254 > $dir/outside.network
    printf '%s\n' '[Match]' 'Name=eth1 eth2' '[Network]' Bond=bond0 > $dir/ports.network
    printf '%s\n' '[NetDev]' Name=bond0 Kind=bond '[Bond]' Mode=active-backup MIIMonitorSec=100ms > $dir/bond.netdev
    printf '%s\n' '[Match]' Name=bond0 '[Network]' VLAN=bond0.10 LinkLocalAddressing=no '[Link]' RequiredForOnline=carrier > $dir/bond.network
    printf '%s\n' '[NetDev]' Name=bond0.10 Kind=vlan '[VLAN]' Id=10 > $dir/inside.netdev
    printf '%s\n' '[Match]' Name=bond0.10 '[Network]' Address=10.10.0.11/24 > $dir/inside.network
    systemctl enable --now systemd-networkd systemd-networkd-wait-online
}

for side in outside inside; do
    ip tuntap add vm-$side mode tap
    ip link set vm-$side up master $side
done
