# Three gateways, a client and a web server, on private networks of this machine:
#
#            outside 198.51.100.0/24            inside 10.10.0.0/24
#   client .10 ──────┬─ edge-1 .11 ──┬────────────── server .9
#                    ├─ edge-2 .12 ──┤
#                    └─ edge-3 .13 ──┘      link 198.18.0.0/24: between the gateways
#             one gateway: .1        one next hop: .1
#
# `form` runs once: it creates the cluster, or joins the nodes that are missing from it.
x-edge: &edge
  image: pontoon/gateway
  build: &build
    context: ../..
    dockerfile: testbed/compose/Dockerfile
    target: gateway
  cap_drop: [ALL]
  cap_add: [NET_ADMIN, NET_RAW]
  devices: [/dev/net/tun]
  sysctls:
    net.ipv4.ip_forward: 1
    net.ipv4.conf.all.arp_ignore: 1
    net.ipv4.conf.all.arp_announce: 2
    net.ipv4.conf.all.rp_filter: 0
    net.ipv4.conf.default.rp_filter: 0
    net.ipv4.conf.all.send_redirects: 0
    net.ipv4.conf.default.send_redirects: 0
  restart: on-failure
  # A node drains before it stops.
  stop_grace_period: 30s

services:
  edge-1:
    <<: *edge
    hostname: edge-1
    volumes: [data-1:/var/lib/pontoon, run-1:/run/pontoon]
    networks:
      outside: {ipv4_address: 198.51.100.11}
      inside: {ipv4_address: 10.10.0.11}
      link: {ipv4_address: 198.18.0.11}
  edge-2:
    <<: *edge
    hostname: edge-2
    volumes: [data-2:/var/lib/pontoon, run-2:/run/pontoon]
    networks:
      outside: {ipv4_address: 198.51.100.12}
      inside: {ipv4_address: 10.10.0.12}
      link: {ipv4_address: 198.18.0.12}
  edge-3:
    <<: *edge
    hostname: edge-3
    volumes: [data-3:/var/lib/pontoon, run-3:/run/pontoon]
    networks:
      outside: {ipv4_address: 198.51.100.13}
      inside: {ipv4_address: 10.10.0.13}
      link: {ipv4_address: 198.18.0.13}

  form:
    image: pontoon/gateway
    entrypoint: [sh, /usr/local/bin/form.sh]
    depends_on: [edge-1, edge-2, edge-3]
    network_mode: none
    healthcheck: {disable: true}
    volumes:
      - run-1:/run/edge-1
      - run-2:/run/edge-2
      - run-3:/run/edge-3
      - token:/run/token
      - secrets:/run/secrets

  client:
    image: pontoon/client
    build: {<<: *build, target: client}
    depends_on: [form]
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    volumes: [secrets:/run/secrets:ro]
    networks:
      outside: {ipv4_address: 198.51.100.10}

  server:
    image: pontoon/server
    build: {<<: *build, target: server}
    cap_add: [NET_ADMIN]
    # As process 1, busybox httpd ignores SIGTERM.
    stop_signal: SIGKILL
    healthcheck:
      test: [CMD, busybox, wget, -q, -O, /dev/null, "http://10.10.0.9/file.sha256"]
      interval: 2s
    networks:
      inside: {ipv4_address: 10.10.0.9}

networks:
  # The bridge takes .254, because .1 is the service address.
  outside:
    driver_opts: &closed {com.docker.network.bridge.enable_ip_masquerade: "false"}
    ipam: {config: [{subnet: 198.51.100.0/24, gateway: 198.51.100.254}]}
  inside:
    driver_opts: *closed
    ipam: {config: [{subnet: 10.10.0.0/24, gateway: 10.10.0.254}]}
  link:
    driver_opts: *closed
    ipam: {config: [{subnet: 198.18.0.0/24, gateway: 198.18.0.254}]}

volumes: {data-1: , data-2: , data-3: , run-1: , run-2: , run-3: , token: , secrets: }
