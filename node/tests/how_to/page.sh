#!/bin/bash
# Runs the shell blocks of one page of the manual on the hosts of hosts.sh. docs/internals/testing.md describes the markers.
#
# Usage: page.sh PONTOON PAGE
# Exits with 77 if the machine lacks something.
set -eu
here=$(realpath "$(dirname "$0")") pontoon=$(realpath "$1") page=$(< "$2")
. "$here/isolate.sh"

marker() { sed -n "s/^<!-- $1: \(.*\) -->$/\1/p" <<< "$page"; }
needs=$(marker needs) members=$(marker cluster)
. "$here/hosts.sh"
[ "$members" = none ] || form_cluster ${members:-edge-1 edge-2 edge-3}
. "$here/blocks.sh"
