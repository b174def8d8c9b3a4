#!/bin/bash
# Builds the network of docs/start/getting-started.md and runs commands on its hosts, each of which has one persistent shell.
#
# Usage: hosts.sh PONTOON EMPTY_DIRECTORY [HOST COMMANDS]...
# getting_started.rs starts it as the first process of new user, network, mount and PID namespaces.
set -eu
[ $$ = 1 ] || { echo "not in a PID namespace of its own"; exit 1; }
here=$(dirname "$0") pontoon=$1
export WORLD=$2
shift 2

# Seconds after which a step is considered hung. No step waits for this time to pass.
STEP_LIMIT=300

unavailable() { echo "$1"; exit 77; }
for program in ip sysctl ping hostname script swanctl /usr/lib/ipsec/charon; do
    command -v $program > /dev/null || unavailable "$program is not installed"
done
[ -f /usr/lib/ipsec/plugins/libstrongswan-kernel-libipsec.so ] || unavailable "kernel-libipsec is not installed"
[ -f /usr/lib/ipsec/plugins/libstrongswan-eap-mschapv2.so ] || unavailable "eap-mschapv2 is not installed"
ip tuntap add probe mode tun 2> /dev/null || unavailable "cannot create a TUN device"

mount -t tmpfs none /run
mount -t tmpfs none "$WORLD"
mkdir "$WORLD"/{bin,etc,home,log}
install "$here/systemctl.sh" "$WORLD/bin/systemctl"
cp "$here/../../dist/pontoon.service" "$WORLD"
touch "$WORLD"/{bin/pontoon,token}
mount --bind "$pontoon" "$WORLD/bin/pontoon"
PATH=$WORLD/bin:$PATH

# The initial /etc of every host. strongSwan keeps its packaged settings, but the kernel may lack ESP.
cp -r /etc/{passwd,group,ld.so.cache,strongswan.conf,strongswan.d} "$WORLD/etc"
mkdir "$WORLD/etc/swanctl"
echo 'include conf.d/*.conf' > "$WORLD/etc/swanctl/swanctl.conf"
echo 'kernel-libipsec { load = yes }' > "$WORLD/etc/strongswan.d/charon/kernel-libipsec.conf"

# Runs the commands that ask for a password on a terminal, and types one until they exit.
pontoon() {
    case $1 in
    user | profile)
        for _ in {1..600}; do echo 'a password for alice' && sleep 0.2 || break; done 2> /dev/null |
            script --quiet --return --command "$WORLD/bin/pontoon $*" /dev/null
        ;;
    *) command pontoon "$@" ;;
    esac
}
export -f pontoon

declare -A input status

# host NAME [SWITCH ADDRESS]...: creates a host with the devices eth0, eth1, ... and starts its shell.
host() {
    local name=$1 device=0 fd
    ip netns add "$name"
    # A new namespace inherits the machine's IPv4 settings, which could hide a step that the page lacks.
    ip netns exec "$name" sysctl -q net.ipv4.ip_forward=0 net.ipv4.conf.{all,default}.{arp_ignore,arp_announce,rp_filter}=0
    ip -n "$name" link set lo up
    for (( ; $# > 1; device++)); do
        ip link add "$name-$device" up master "$2" type veth peer name eth$device netns "$name"
        ip -n "$name" address add "$3/24" dev eth$device
        ip -n "$name" link set eth$device up
        shift 2
    done
    mkfifo "$WORLD/$name".{input,status}
    exec {fd}<> "$WORLD/$name.input"; input[$name]=$fd
    exec {fd}<> "$WORLD/$name.status"; status[$name]=$fd
    # `ip netns exec` also creates a mount namespace.
    HOST=$name ip netns exec "$name" unshare --uts bash -e <&"${input[$name]}" 3>&"${status[$name]}" 2>&1 &
    # The shared working directory replaces scp.
    run "$name" 'trap "echo failed >&3" EXIT
for private in /etc /run /var/lib; do mount -t tmpfs -o mode=755 none $private; done
cp -r "$WORLD/etc" /
hostname "$HOST"
cd "$WORLD/home"' > /dev/null
}

# run HOST COMMANDS: runs the commands in the host's shell. If one fails, prints the daemons' logs and exits.
# The hosts share the variable TOKEN, which a reader copies from one terminal to the next.
run() {
    local result
    printf '\n[%s]\n%s\n' "$1" "$2"
    printf '%s\n' "$2" > "$WORLD/step"
    echo 'TOKEN=$(< "$WORLD/token"); . "$WORLD/step" < /dev/null; echo "$TOKEN" > "$WORLD/token"; echo ok >&3' >&"${input[$1]}"
    read -r -t $STEP_LIMIT -u "${status[$1]}" result || result="timed out"
    [ "$result" != ok ] || return 0
    tail -v -n 40 "$WORLD"/log/* || true
    echo "the last step on $1 $result" >&2
    exit 1
}

ip link add outside up type bridge
ip link add inside up type bridge
for n in 1 2 3; do host gw$n outside 192.0.2.1$n inside 10.10.0.1$n; done
host client outside 192.0.2.100
host server inside 10.10.0.100

while [ $# -gt 0 ]; do
    run "$1" "$2"
    shift 2
done

# Only the tunnel connects the client to the server, and it must still be the client's first IKE SA.
run client 'ping -c 3 -w 120 10.10.0.100
swanctl --list-sas --ike-id 1 --raw | grep -o state=ESTABLISHED'
