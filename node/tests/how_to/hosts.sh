# Builds the network of the manual's examples, and defines `run` for its hosts, each of which has one persistent shell.
# It is read in the namespaces of isolate.sh.

# Seconds after which a step is considered hung. No step waits for this time to pass.
STEP_LIMIT=180

for program in ip sysctl ping hostname script swanctl /usr/lib/ipsec/charon openssl $needs; do
    command -v $program > /dev/null || unavailable "$program is not installed"
done
[ -f /usr/lib/ipsec/plugins/libstrongswan-kernel-libipsec.so ] || unavailable "kernel-libipsec is not installed"
[ -f /usr/lib/ipsec/plugins/libstrongswan-eap-mschapv2.so ] || unavailable "eap-mschapv2 is not installed"
ip tuntap add probe mode tun 2> /dev/null || unavailable "cannot create a TUN device"

mount -t tmpfs none /run
mount -t tmpfs none "$WORLD"
mkdir "$WORLD"/{bin,etc,home,home/node,log,tmp}
install "$here/systemctl.sh" "$WORLD/bin/systemctl"
printf '#!/bin/sh\nexec "$@"\n' | install /dev/stdin "$WORLD/bin/sudo"
cp -r "$here/../../dist" "$WORLD/home/node"
touch "$WORLD/bin/pontoon"
mount --bind "$pontoon" "$WORLD/bin/pontoon"
export PATH=$WORLD/bin:$PATH HOME=/root TMPDIR=$WORLD/tmp

# If root runs the test, the user namespace alone does not keep a page's commands from changing the machine.
mount -o remount,bind,ro /
mount --bind /proc/sys/net /proc/sys/net
mount --rbind -o ro /proc/sys /proc/sys
mount -t tmpfs none /usr/share/doc
mkdir /usr/share/doc/pontoon
ln -s "$WORLD/home/node/dist" /usr/share/doc/pontoon/examples

# The initial /etc of every host. strongSwan keeps its packaged settings, but the kernel may lack ESP.
cp -r /etc/{alternatives,passwd,group,ld.so.cache,strongswan.conf,strongswan.d} "$WORLD/etc"
mkdir -p "$WORLD"/etc/{bash_completion.d,bird,swanctl,sysctl.d,systemd/system}
echo 'include conf.d/*.conf' > "$WORLD/etc/swanctl/swanctl.conf"
echo 'kernel-libipsec { load = yes }' > "$WORLD/etc/strongswan.d/charon/kernel-libipsec.conf"

# Runs the commands that ask for a password on a terminal, and types one until they exit. TIMING replaces the default
# timing profile.
pontoon() {
    case $* in
    setup*) command pontoon "$@" ${TIMING:+--timing $TIMING} ;;
    *--password-file*) command pontoon "$@" ;;
    'user add'* | 'user passwd'* | profile*)
        for _ in {1..600}; do echo 'a password for alice' && sleep 0.2 || break; done 2> /dev/null |
            script --quiet --return --command "$(type -P pontoon) ${*@Q}" /dev/null
        ;;
    *) command pontoon "$@" ;;
    esac
}

# On the client: connects with the file that `pontoon profile USER --for swanctl` has written.
connect() {
    install -D "$1.conf" /etc/swanctl/conf.d/user.conf
    systemctl start strongswan
    swanctl --load-all &> /dev/null
    swanctl --initiate --child net --timeout 60 > /dev/null
}

# On edge-N: writes the files and starts the daemon, with timeouts for a busy machine.
set_up() {
    pontoon -q setup --outside eth0 --address 192.0.2.1 --inside eth1 --inside-address 10.10.0.1 \
        --advertise "198.18.0.1${HOST#edge-}:7400" --timing ci --start "$@"
}
export -f pontoon connect set_up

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
for private in /etc /run /var /root /usr/local /dev/shm; do mount -t tmpfs -o mode=755 none $private; done
cp -r "$WORLD/etc" /
mkdir /var/{lib,backups,log} /usr/local/sbin
ln -s /run /var/run
hostname "$HOST"
cd "$WORLD/home"' > /dev/null
}

# run HOST COMMANDS: runs the commands in the shell of the host, which is created at its first use. If one fails, prints
# the daemons' logs and exits. The hosts share no variables. As a reader would, it replaces the placeholder in
# `--token TOKEN` with the last token, which is in the file `token`.
run() {
    local result
    [ -v "input[$1]" ] || case $1 in
    gw?) host "$1" outside "192.0.2.1${1#gw}" inside "10.10.0.1${1#gw}" ;;
    edge-?) host "$1" outside "192.0.2.1${1#edge-}" inside "10.10.0.1${1#edge-}" cluster "198.18.0.1${1#edge-}" ;;
    client) host client outside 192.0.2.100 ;;
    server) host server inside 10.10.0.100 ;;
    vm) host vm outside 172.16.0.2 ;;
    *) echo "there is no host $1" && exit 1 ;;
    esac
    printf '\n[%s]\n%s\n' "$1" "$2"
    printf '%s\n' "${2//--token TOKEN/--token \$(< \$WORLD/home/token)}" > "$WORLD/step"
    echo '. "$WORLD/step" < /dev/null; echo ok >&3' >&"${input[$1]}"
    read -r -t $STEP_LIMIT -u "${status[$1]}" result || result="timed out"
    [ "$result" != ok ] || return 0
    tail -v -n 40 "$WORLD"/log/* || true
    echo "the last step on $1 $result" >&2
    exit 1
}

# form_cluster FIRST [OTHER]...: starts a cluster with the files of `pontoon setup`.
form_cluster() {
    local name first=$1
    shift
    run "$first" "set_up --public-name vpn.example.org
pontoon -q init
pontoon -q config apply /etc/pontoon/gateway.toml
pontoon token create --uses 9 > token"
    for name; do run "$name" "set_up --join; pontoon -q join 198.18.0.1${first#edge-}:7400 --token TOKEN"; done
    for name in "$first" "$@"; do run "$name" 'pontoon -q wait --for ready'; done
}

for switch in outside inside cluster; do ip link add $switch up type bridge; done
