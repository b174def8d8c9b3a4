# Functions for the shells of the hosts. Within `eventually`, only the last status of a function counts.

fail() { echo "$1" >&2 && exit 1; }

# eventually COMMAND...: waits until the command succeeds. After 90 s it runs once more, with its output.
eventually() {
    local end=$((SECONDS + 90))
    until "$@" &> /dev/null; do
        if ((SECONDS > end)); then "$@" && return || fail "still failing: $*"; fi
        sleep 1
    done
}

# Fails if its input has a line, other than about the speed of the emulated disk or processor, which is that of the test's host.
is_empty_but_for_disk() { ! grep -Ev 'disk-slow|lease-grown|fdatasync in .* p99'; }

# Not even a notice is allowed, because `relaying` is one.
is_healthy() {
    local codes
    codes=$(pontoon -o json status) && [[ $codes == *'"health"'* ]] && grep -o '"code": *"[^"]*"' <<< "$codes" | is_empty_but_for_disk
}

has_slaac() {
    ip -6 address show dev eth0 dynamic | grep 2001:db8:1: && ping -c 1 -W 2 2001:db8:ffff::80
}

# metric NAME: prints the value of the node's series `pontoon_NAME`.
metric() {
    local fd
    exec {fd}<> /dev/tcp/127.0.0.1/9477
    printf 'GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n' >&$fd
    awk -v name="pontoon_$1" '$1 == name { print $2; found = 1 } END { exit !found }' <&$fd
}

at_least() { (($(metric "$1") >= $2)); }

# sa CONNECTION EXPRESSION: prints a Python expression over the fields of the connection's only IKE SA.
sa() {
    pontoon -o json sas | python3 -c 'import json, sys
[sa] = [sa for sa in json.load(sys.stdin)["sas"] if sa["connection"] == sys.argv[1]]
print(eval(sys.argv[2], sa))' "$@"
}

# All three members have applied the same entries, with the same result.
have_equal_digests() {
    pontoon -o json members | python3 -c 'import json, sys
one, two, three = [(it["applied"], it["digest"]) for it in json.load(sys.stdin)["members"]]
assert one == two == three and None not in one, (one, two, three)'
}

owners() { pontoon -o tsv segments | awk '$1 ~ /^[0-9]+$/ { print $1, $2 }'; }

is_balanced() { owners | awk '{ count[$2]++ } END { exit count["gw1"] < 85 || count["gw2"] < 85 || count["gw3"] < 85 }'; }

# place SEGMENT NODE...: succeeds if the cluster is balanced with these owners, and otherwise moves the segments.
# Rebalancing may undo a move, so the node gives another segment in exchange.
place() {
    local kept=" $* " owner other result=0
    is_balanced || return
    while (($# > 1)); do
        owner=$(owners | awk -v segment="$1" '$1 == segment { print $2 }')
        if [ "$owner" != "$2" ]; then
            other=$(owners | awk -v node="$2" -v kept="$kept" '$2 == node && !index(kept, " " $1 " ") { print $1 }' | shuf -n 1)
            pontoon segments move "$1" "$2" && pontoon segments move "$other" "$owner"
            result=1
        fi
        shift 2
    done
    return $result
}

# traffic ADDRESS: 20 pings get one reply each, and a download is intact.
traffic() {
    eventually ping -c 1 -W 1 "$1"
    # Whatever its -W, ping waits only two round trips for the last reply. With -w, it continues until it has enough.
    ping -c 25 -i 0.1 -w 30 "$1" > ping.out
    diff <(seq 20) <(sed -n 's/.*bytes from.*icmp_seq=\([0-9]*\).*/\1/p' ping.out | sort -n | head -n 20) || fail "$(< ping.out)"
    curl --silent --show-error --max-time 60 "http://$1/download" | cmp - download
}

# has_replies COUNT: the ping that writes to the file `replies` has had this many.
has_replies() { (($(grep -c 'bytes from' replies) >= $1)); }

export -f fail eventually is_empty_but_for_disk is_healthy sa have_equal_digests owners is_balanced place traffic has_replies
