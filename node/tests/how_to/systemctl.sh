#!/bin/bash
# Stands in for systemctl on the hosts of hosts.sh. As with Type=notify, it returns when the service is ready.
set -eu
log=$WORLD/log/$HOST pid_file=/run/${!#}.service.pid
setting() { sed -n "s/^$1=//p" /usr/share/doc/pontoon/examples/pontoon.service; }

case "$*" in
daemon-reload) exit ;;
"stop "*)
    [ -e "$pid_file" ] || exit 0
    kill "$(< "$pid_file")"
    # The process stays a zombie until the step ends.
    while grep -qs '^State:.[^Z]' "/proc/$(< "$pid_file")"/task/*/status; do sleep 0.1; done
    exec rm "$pid_file"
    ;;
"restart "*)
    "$0" stop "$2"
    exec "$0" start "$2"
    ;;
"enable --now pontoon" | "start pontoon")
    umask "$(setting UMask)"
    mkdir -p -m "$(setting StateDirectoryMode)" "/var/lib/$(setting StateDirectory)"
    mkdir -p -m "$(setting RuntimeDirectoryMode)" "/run/$(setting RuntimeDirectory)"
    start=$(setting ExecStart)
    start=${start#/usr/bin/}
    ready="pontoon status"
    ;;
"start strongswan")
    start=/usr/lib/ipsec/charon
    ready="swanctl --stats"
    ;;
"start bird")
    mkdir -p /run/bird
    start="bird -f"
    ready="birdc show status"
    ;;
"enable --now pontoon-announce")
    start=$(sed -n 's/^ExecStart=//p' /etc/systemd/system/pontoon-announce.service)
    ready="test -x $start"
    ;;
*)
    echo "systemctl $*: not supported by the stand-in" >&2
    exit 1
    ;;
esac

[ ! -e "$pid_file" ] || exit 0
cd /
exec $start >> "$log" 2>&1 &
echo $! > "$pid_file"
# Ends with an error if the daemon exits. hosts.sh limits the time.
until $ready &> /dev/null; do
    kill -0 $!
    sleep 0.1
done
