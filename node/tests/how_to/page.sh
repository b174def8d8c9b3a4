#!/bin/bash
# Runs the shell blocks of one page of the manual on the hosts of hosts.sh. docs/internals/testing.md describes the markers.
#
# Usage: page.sh PONTOON PAGE
# Exits with 77 if the machine lacks something.
set -eu
here=$(realpath "$(dirname "$0")") pontoon=$(realpath "$1") page=$(< "$2")
unavailable() { echo "$1"; exit 77; }

# Starts again as the first process of new namespaces, with which all others end.
if [ -z "${PAGE_WORLD-}" ]; then
    isolated=(unshare --map-root-user --net --mount --pid --kill-child --mount-proc)
    "${isolated[@]}" true 2> /dev/null || unavailable "cannot create namespaces"
    # Only a mount point: the hosts' files are on a tmpfs.
    dir=$(mktemp -d /tmp/pontoon-page-XXXXXX)
    trap 'rmdir "$dir"' EXIT
    env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin PAGE_WORLD="$dir" "${isolated[@]}" bash "$0" "$@"
    exit
fi
[ $$ = 1 ] || { echo "not in a PID namespace of its own"; exit 1; }
export WORLD=$PAGE_WORLD

marker() { sed -n "s/^<!-- $1: \(.*\) -->$/\1/p" <<< "$page"; }
needs=$(marker needs) members=$(marker cluster)
. "$here/hosts.sh"
[ "$members" = none ] || form_cluster ${members:-edge-1 edge-2 edge-3}

# Runs the commands that have been collected, on each host.
flush() {
    for name in $hosts; do [ -z "$commands" ] || run "$name" "$commands"; done
    commands=
}

# Collects one line of a block, with the effects of its comment.
collect() {
    local line=${1/--token TOKEN/--token \"\$TOKEN\"}
    [[ $line != 'pontoon token create'* ]] || line="TOKEN=\$(${line%% #*})"
    if [[ $1 =~ \ \#.*exits\ with\ ([0-9]+)($|[:,]) ]]; then
        line="code=0; ${line%% #*} || code=\$?; [ \$code = ${BASH_REMATCH[1]} ]"
    elif [[ $1 == *' #'*'until Ctrl-C'* ]]; then
        line="timeout -s INT 3 ${line%% #*} || [ \$? = 124 ]"
    fi
    if [[ $1 =~ \ \#\ on\ (edge-[0-9]) ]]; then
        local own=${BASH_REMATCH[1]}
        flush
        run "$own" "$line"
    else
        commands+=$line$'\n'
    fi
}

hosts= language= commands=
while read -r line; do
    case $language:$line in
    ?*:'```') flush; hosts= language= ;;
    sh:*) collect "$line" ;;
    console:'$ '*) collect "${line#'$ '}" ;;
    console:*) [[ $commands != *$'\\\n' ]] || collect "$line" ;;
    toml:*) echo "$line" >> "$WORLD/home/example.toml" ;;
    :'```toml') language=toml; : > "$WORLD/home/example.toml" ;;
    :'```sh' | :'```console') [ -z "$hosts" ] || language=${line#'```'} ;;
    :'<!-- run: '*' -->') hosts=${line:10:-4} ;;
    :'<!-- given '*': '*' -->')
        line=${line:11:-4}
        hosts=${line%%: *} commands=${line#*: }
        flush
        hosts=
        ;;
    esac
done <<< "$page"
