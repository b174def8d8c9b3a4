# Moves the script that reads this file into namespaces of its own, and sets WORLD to an empty directory.
# With an empty `user_namespace` it stays in the machine's, which needs root.
unavailable() { echo "$1"; exit 77; }

# Starts again as the first process of new namespaces, with which all others end.
if [ -z "${PAGE_WORLD-}" ]; then
    isolated=(unshare ${user_namespace---map-root-user} --net --mount --pid --kill-child --mount-proc)
    "${isolated[@]}" true 2> /dev/null || unavailable "cannot create namespaces"
    # Only a mount point: the hosts' files are on a tmpfs.
    dir=$(mktemp -d /tmp/pontoon-page-XXXXXX)
    trap 'rmdir "$dir"' EXIT
    env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin PAGE_WORLD="$dir" "${isolated[@]}" bash "$0" "$@"
    exit
fi
[ $$ = 1 ] || { echo "not in a PID namespace of its own"; exit 1; }
export WORLD=$PAGE_WORLD
