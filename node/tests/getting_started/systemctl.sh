#!/bin/bash
# Stands in for systemctl on the hosts of hosts.sh. As with Type=notify, it returns when the service is ready.
set -eu
log=$WORLD/log/$HOST
setting() { sed -n "s/^$1=//p" "$WORLD/pontoon.service"; }

case "$*" in
"enable --now pontoon")
    umask "$(setting UMask)"
    mkdir -m "$(setting StateDirectoryMode)" "/var/lib/$(setting StateDirectory)"
    mkdir -m "$(setting RuntimeDirectoryMode)" "/run/$(setting RuntimeDirectory)"
    start=$(setting ExecStart)
    start=${start#/usr/bin/}
    ready="pontoon status"
    ;;
"start strongswan")
    start=/usr/lib/ipsec/charon
    ready="swanctl --stats"
    ;;
*)
    echo "systemctl $*: not supported by the stand-in" >&2
    exit 1
    ;;
esac

cd /
$start > "$log" 2>&1 &
# Ends with an error if the daemon exits. hosts.sh limits the time.
until $ready &> /dev/null; do
    kill -0 $!
    sleep 0.1
done
