# The cases of run.sh, and their steps. gw1 is the virtual machine; gw2 and gw3 run the same program in namespaces.

SHARED='--address 192.0.2.1 --inside-address 10.10.0.1'
SERVER=10.10.0.100
head -c 300000 /dev/urandom > "$WORLD/home/download"

getting_started() {
    local page=$(< "$tests/../../../docs/start/getting-started.md")
    . "$here/blocks.sh"
    expect_healthy
    run gw1 'pontoon -o tsv doctor > doctor.out; cat doctor.out; grep -Ew "warn|fail" doctor.out | is_empty_but_for_disk'
    reboot_machine
    expect_healthy
    run gw1 'eventually has_slaac; [ "$(sysctl -n net.ipv6.conf.all.forwarding)" = 0 ]
journalctl --quiet --unit "pontoon*" --priority warning | is_empty_but_for_disk'
    # The branch has an IPv6 network, which turns forwarding on.
    add_branch gw1
    run gw1 'has_slaac; [ "$(sysctl -n net.ipv6.conf.all.forwarding)" = 1 ]'
    expect_saved_ruleset_loads pontoon_forward
    for peer in client branch; do
        expect_forwarding $peer $SERVER outside inside
        expect_serving $peer $SERVER
    done
    expect_failover $SERVER cut_power
    restore_power
    expect_healthy
    run gw1 'eventually has_slaac'
    expect_serving client $SERVER
}

shared_mac() {
    form gw2 "$SHARED --steering shared-mac"
    add_branch gw2
    expect_saved_ruleset_loads 'inet pontoon '
    for peer in client branch; do
        # gw1 gets every frame, and must ignore these.
        assign $peer gw1 gw2
        run $peer "traffic $SERVER"
        expect_serving $peer $SERVER
    done
    expect_failover $SERVER crash
}

external() {
    run client 'ip route add 192.0.2.1 via 192.0.2.11'
    run server 'ip route replace 10.99.0.0/16 via 10.10.0.11'
    form gw2 '--address 192.0.2.1 --inside-address none --steering external'
    expect_forwarding client $SERVER inside
    expect_serving client $SERVER
    run client 'ip route del 192.0.2.1'
}

own() {
    run server 'ip route replace 10.99.0.0/16 via 10.10.0.13'
    run client 'echo 192.0.2.11 vpn.example.org > /etc/hosts'
    form gw2 '--address 192.0.2.1${HOST#gw} --inside-address none --steering own' '--public-name vpn.example.org'
    run gw2 '[ "$(sa users owner)" = gw1 ]'
    run client "traffic $SERVER"
    survive $SERVER crash
}

upgrade() {
    # With 0.2.0, the administrator of a host with SLAAC needed this setting.
    run gw1 'echo net.ipv6.conf.eth0.accept_ra=2 > /etc/sysctl.d/50-slaac.conf'
    run gw1 'apt-get purge -qq pontoon; apt-get install -qq ./released.deb'
    # The sysctl file of 0.2.0 had this line, and a host may still be upgraded from that release.
    run gw1 'echo "net.ipv6.conf.all.forwarding = 1" >> /usr/lib/sysctl.d/60-pontoon.conf; sysctl -q --system
[ "$(sysctl -n net.ipv6.conf.all.forwarding)" = 1 ]'
    join_all gw1 "$SHARED"
    add_branch gw1
    # The last command is the changelog's step for a cluster with a CA.
    expect_failover $SERVER run gw1 'apt-get install -qq --reinstall ./pontoon.deb; systemctl restart pontoon; eventually pontoon upgrade
pontoon pki list --dir /etc/pontoon/pki'
    run gw1 'systemctl disable pontoon'
    # The host must forward IPv6 as before, even without the daemon.
    reboot_machine
    run gw1 '[ "$(sysctl -n net.ipv6.conf.all.forwarding)" = 1 ]; eventually has_slaac; systemctl enable --now pontoon'
    expect_healthy
    expect_forwarding client $SERVER outside inside
    expect_serving branch $SERVER
}

# The router has no route to the pool, so only translated packets get a reply. This case removes the inside for good.
one_device() {
    local internet=203.0.113.80 name
    run gw1 'ip link del bond0'
    for name in gw2 gw3; do run $name 'ip link del eth1'; done
    form gw1 '--address 192.0.2.1' '--full-tunnel'
    expect_saved_ruleset_loads pontoon_nat
    expect_forwarding client $internet outside
    # A connection that gw2 has translated continues in the kernel of gw1, and then in another.
    run client "exec 7<> /dev/tcp/$internet/80 8<> /dev/tcp/$internet/80"
    expect_serving client $internet
    run client 'printf "GET /download\r\n\r\n" >&7; timeout 60 cmp - download <&7'
    expect_failover $internet crash
    run client 'printf "GET /download\r\n\r\n" >&8; timeout 60 cmp - download <&8'
}

# Removes the cluster and the peers' state.
reset() {
    local name
    run client 'systemctl stop strongswan; rm -rf /etc/swanctl/conf.d alice.conf; ip neighbour flush all'
    run server 'ip route replace 10.99.0.0/16 via 10.10.0.1; ip neighbour flush all'
    for name in branch gw1 gw2 gw3; do
        run $name 'systemctl stop pontoon; rm -rf /{etc,var/lib,run}/pontoon; ip neighbour flush all'
    done
}

# join_all FIRST FLAGS [FLAGS_OF_FIRST]: starts a cluster with these flags of `setup`, and connects the client.
join_all() {
    local name
    run "$1" "pontoon setup $2 ${3-} --start; pontoon init; pontoon config apply /etc/pontoon/gateway.toml
pontoon user add alice; pontoon profile alice --for swanctl; pontoon token create --uses 2 > token
awk -F '\"' '/^advertise/ { print \$2 }' /etc/pontoon/node.toml > first"
    for name in gw1 gw2 gw3; do
        [ $name = "$1" ] || run $name "pontoon setup --join $2 --start; pontoon join \$(< first) --token TOKEN; pontoon wait --for ready"
    done
    run gw2 'eventually is_balanced'
    run client 'connect alice'
}

form() {
    join_all "$@"
    expect_healthy
}

# add_branch FIRST: connects a site with protocol 50. It runs pontoon, because the machine's kernel may lack ESP.
add_branch() {
    local site='[secrets.site]\nids = ["%s"]\npsk.file = "site.psk"\n[connections.site]\nlocal = { id = "%s", auth = "psk" }
remote = { address = "%s", id = "%s", auth = "psk" }\nchildren.lan = { local_ts = [%s], remote_ts = [%s] }\n'
    local office='"10.10.0.0/24", "fd00:10::/64"' branch='"10.20.0.0/24", "fd00:20::/64"'
    printf "$site" branch office 192.0.2.200 branch "$office" "$branch" > "$WORLD/home/office.toml"
    printf "version = 1\n$site" office branch 192.0.2.1 office "$branch" "$office" > "$WORLD/home/branch.toml"
    run "$1" 'cp site.psk /etc/pontoon; cat office.toml >> /etc/pontoon/gateway.toml; pontoon config apply /etc/pontoon/gateway.toml'
    run branch 'pontoon setup --address 192.0.2.200 --start > /dev/null; pontoon init; pontoon config apply branch.toml
pontoon wait --for ready; pontoon initiate site --timeout 60s; sa site "children[0][\"encap\"]" | grep -x esp'
}

# assign PEER HOLDER OWNER: moves the service addresses, which go with segment 0, and the peer's tunnel.
assign() {
    local connection=users again='systemctl restart strongswan; swanctl --load-all; swanctl --initiate --child net'
    [ "$1" = client ] || connection=site again='pontoon terminate --connection site; pontoon initiate site --timeout 60s'
    for _ in 1 2 3; do
        run gw2 "sa $connection segment > segment"
        [ "$(< "$WORLD/home/segment")" = 0 ] || break
        run "$1" "$again"
    done
    run gw2 "eventually place 0 $2 \$(< segment) $3"
}

expect_healthy() {
    local name
    run gw2 'eventually is_balanced'
    for name in gw1 gw2 gw3; do run $name 'eventually is_healthy'; done
}

# expect_forwarding PEER ADDRESS SIDE...: the kernel of gw1 passes the peer's packets to their owner.
expect_forwarding() {
    local side
    assign "$1" gw1 gw2
    for side in "${@:3}"; do
        run gw1 "eventually at_least 'kernel_forwarding_peers{side=\"$side\"}' 2
$side=\$(metric 'kernel_forwarded_packets_total{side=\"$side\"}')"
    done
    run "$1" "traffic $2"
    for side in "${@:3}"; do
        run gw1 "eventually at_least 'kernel_forwarded_packets_total{side=\"$side\"}' \$(($side + 20))"
    done
}

# expect_serving PEER ADDRESS: gw1 decrypts the peer's packets while another node holds the addresses.
expect_serving() {
    assign "$1" gw2 gw1
    run gw1 "decrypted=\$(metric 'esp_packets_total{direction=\"in\"}')"
    run "$1" "traffic $2"
    run gw1 "eventually at_least 'esp_packets_total{direction=\"in\"}' \$((decrypted + 20))"
}

# expect_failover ADDRESS FAULT...: like `survive`, while gw1 is both the holder and the owner.
expect_failover() {
    assign client gw1 gw1
    survive "$@"
}

# survive ADDRESS FAULT...: the client keeps its IKE SA through a fault under traffic, and gets no reply twice.
survive() {
    run gw2 'spi=$(sa users spi_r)'
    run client "ping -i 0.1 -w 600 $1 > replies & eventually has_replies 5"
    "${@:2}"
    run client 'eventually has_replies $(($(wc -l < replies) + 30)); kill $!; if grep DUP replies; then false; fi'
    run gw2 '[ "$(sa users spi_r)" = $spi ]'
    [ "$2" = cut_power ] || expect_healthy
    run client "traffic $1"
}

# systemd starts the daemon again.
crash() { run gw1 'kill -KILL "$(systemctl show --value --property MainPID pontoon)"'; }

expect_saved_ruleset_loads() {
    run gw1 "{ echo 'flush ruleset'; nft list ruleset; } > /tmp/saved; grep 'table.* $1' /tmp/saved; nft -f /tmp/saved"
}
