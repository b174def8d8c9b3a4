#!/bin/bash
# Installs the package on a stock distribution in a virtual machine, and runs the cases of cases.sh on one boot disk.
#
# Usage: run.sh IMAGE ifupdown|networkd PACKAGE RELEASED_PACKAGE CASE...
# IMAGE is a directory from image.sh. Exits with 77 if the machine lacks something.
set -eu
tests=$(realpath "$(dirname "$0")") && here=$tests/../how_to
# Some kernels refuse the rules for forwarding between nodes in a user namespace.
user_namespace=
. "$here/isolate.sh"
image=$1 manager=$2 package=$3 released=$4
shift 4

mount -t tmpfs none /mnt
dpkg-deb --extract "$package" /mnt
pontoon=/mnt/usr/bin/pontoon needs='qemu-system-x86_64 python3 bird curl'
. "$here/hosts.sh"
. "$tests/checks.sh"
. "$tests/machine.sh"
. "$tests/cases.sh"
cp "$package" "$WORLD/home/pontoon.deb"
cp "$released" "$WORLD/home/released.deb"
(umask 077 && openssl rand -hex 24 > "$WORLD/home/site.psk")

host router outside 192.0.2.254
host branch outside 192.0.2.200
serve='python3 -m http.server 80 &> /dev/null &'
run router "ip address add 203.0.113.80 dev lo; ip address add 2001:db8:ffff::80 dev lo; ip address add 2001:db8:1::fe/64 dev eth0
sysctl -q net.ipv6.conf.all.forwarding=1
echo 'protocol device {}; protocol radv { interface \"eth0\" { max ra interval 10; }; }' > /etc/bird/bird.conf
systemctl start bird; $serve"
run server "ip route add 10.20.0.0/24 via 10.10.0.1; $serve"
run branch 'ip address add 10.20.0.1 dev lo'
for name in gw2 gw3; do run $name 'ip route add default via 192.0.2.254'; done

power_on "$image"
run gw1 "hostnamectl hostname gw1; uname -sr; configure_$manager; eventually has_slaac; relax_watchdog
dpkg-query -W -f '\${Version}' libc6 > libc"
libc=$(dpkg-deb --field "$package" Depends | sed 's/.*libc6 (>= \([^)]*\)).*/\1/')
dpkg --compare-versions "$(< "$WORLD/home/libc")" ge "$libc" || unavailable "a package that is built here needs libc6 $libc"
run gw1 'apt-get install -y ./pontoon.deb'

for case; do
    [ "$case" = getting_started ] || reset
    $case
    echo "passed: $case, after $SECONDS s"
done
