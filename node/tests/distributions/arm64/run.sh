#!/bin/bash
# Runs the package for arm64 as gw1, on an emulated machine, in a cluster with two nodes of this machine's architecture.
#
# Usage: run.sh IMAGE PACKAGE PONTOON
# IMAGE is a directory from image.sh, and PONTOON the program of the other nodes. Exits with 77 if the machine lacks something.
set -eu
tests=$(realpath "$(dirname "$0")/..") && here=$tests/../how_to
# Some kernels refuse the rules for forwarding between nodes in a user namespace.
user_namespace=
. "$here/isolate.sh"
image=$1 package=$2 pontoon=$3 needs='qemu-system-aarch64 python3 curl'
. "$here/hosts.sh"
. "$tests/checks.sh"
. "$tests/machine.sh"
. "$tests/cases.sh"
dpkg-deb --fsys-tarfile "$package" > "$WORLD/home/package.tar"
run server 'ip route add 10.99.0.0/16 via 10.10.0.1; python3 -m http.server 80 &> /dev/null &'

# The processor of many cloud machines, with instructions for AES and SHA-2.
boot aarch64 "$image" -machine virt -cpu neoverse-n1 -append "console=ttyAMA0 $KERNEL_OPTIONS" \
    -netdev tap,id=eth1,ifname=vm-inside,script=no,downscript=no -device virtio-net,netdev=eth1,romfile=
run gw1 'uname -srm; relax_watchdog
ip address add 192.0.2.11/24 dev eth0; ip link set eth0 up
ip address add 10.10.0.11/24 dev eth1; ip link set eth1 up
tar --extract --keep-directory-symlink --file package.tar --directory /; systemd-sysusers; systemctl daemon-reload
pontoon version | grep aarch64'

form gw2 "$SHARED"
run gw1 'journalctl --unit pontoon | grep "confined with Landlock (partly: older kernel) and seccomp"'
expect_forwarding client $SERVER outside inside
expect_serving client $SERVER
# gw1 makes the keys with which another node then continues.
run client "swanctl --rekey --child net; traffic $SERVER"
expect_failover $SERVER crash
run gw2 'eventually have_equal_digests'
echo "passed: arm64, after $SECONDS s"
