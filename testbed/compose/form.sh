#!/bin/sh
# Forms the cluster: one node creates it and the others join with a token. The script is idempotent: on a later run, a node
# that has lost its volume joins again with a new ID.
set -eu

edges="edge-1 edge-2 edge-3"
on() { edge=$1; shift; pontoon --socket "/run/$edge/control.sock" "$@"; }

for edge in $edges; do
    tries=0
    until on "$edge" status > /dev/null 2>&1; do
        tries=$((tries + 1))
        [ $tries -lt 300 ] || { echo "form: $edge does not answer" >&2; exit 1; }
        sleep 0.1
    done
done

# The first node that is already a member admits the others.
host=
for edge in $edges; do
    if [ -z "$host" ] && ! on "$edge" -o json status | busybox grep -q '"cluster": *null'; then host=$edge; fi
done
if [ -z "$host" ]; then
    host=edge-1
    on $host init --name compose
fi
on "$host" wait --for quorum --timeout 60s
umask 077
on "$host" token create --uses 3 > /run/token/join
for edge in $edges; do
    [ "$edge" = "$host" ] || on "$edge" join "198.18.0.1${host#edge-}:7400" --token "$(cat /run/token/join)"
done

# Create the client's pre-shared key.
if [ ! -s /run/secrets/alice.psk ]; then
    # The prefix k keeps strongSwan from decoding a key that starts with 0s or 0x.
    printf 'k%s' "$(busybox head -c 24 /dev/urandom | busybox base64)" > /run/secrets/alice.psk
    printf 'secrets { ike-alice { id = alice\n secret = %s } }\n' "$(cat /run/secrets/alice.psk)" > /run/secrets/swanctl.conf
fi
cp /etc/pontoon/gateway.toml /tmp/gateway.toml
cp /run/secrets/alice.psk /tmp/alice.psk
# On a busy host, an election can interrupt the change. Applying the same file again is safe.
apply() { on "$host" wait --for quorum --timeout 60s && on "$host" config apply /tmp/gateway.toml; }
apply || apply
on "$host" status
