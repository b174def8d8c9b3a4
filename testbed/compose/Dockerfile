# The images of the compose cluster.
#
#   gateway   pontoon and busybox
#   client    strongSwan with ESP in user space, since not every kernel supports IPsec
#   server    a web server with one file
#
# With access to a registry:  docker compose build
# Without:                    cargo compose up   (builds BASE and CLIENT_BASE from Debian packages and supplies the binary)
ARG BUILDER=rust:1-bookworm
ARG BASE=debian:bookworm-slim
ARG CLIENT_BASE=debian:bookworm-slim

FROM ${BUILDER} AS build
WORKDIR /src
COPY . .
RUN if [ ! -x pontoon ]; then \
        apt-get update && apt-get install -y --no-install-recommends cmake && \
        cargo build --release --locked --package node --bin pontoon && cp target/release/pontoon pontoon; \
    fi

FROM ${BASE} AS with-busybox
RUN command -v busybox || \
    { apt-get update && apt-get install -y --no-install-recommends busybox && rm -rf /var/lib/apt/lists/*; }

FROM with-busybox AS gateway
COPY --from=build /src/pontoon /usr/bin/pontoon
COPY --from=build /src/testbed/compose/edge.sh /src/testbed/compose/form.sh /usr/local/bin/
COPY --from=build /src/testbed/compose/gateway.toml /etc/pontoon/gateway.toml
# Healthy when the node has caught up and knows a leader.
HEALTHCHECK --interval=2s --timeout=3s CMD ["pontoon", "wait", "--for", "ready", "--timeout", "1s"]
ENTRYPOINT ["sh", "/usr/local/bin/edge.sh"]

FROM ${CLIENT_BASE} AS client
RUN [ -x /usr/lib/ipsec/charon ] || \
    { apt-get update && apt-get install -y --no-install-recommends busybox strongswan-charon strongswan-swanctl \
      libcharon-extra-plugins libstrongswan-standard-plugins libstrongswan-extra-plugins && \
      rm -rf /var/lib/apt/lists/*; }
COPY --from=build /src/testbed/compose/client.sh /src/testbed/compose/download.sh /usr/local/bin/
ENTRYPOINT ["sh", "/usr/local/bin/client.sh"]

FROM with-busybox AS server
COPY --from=build /src/testbed/compose/server.sh /usr/local/bin/
ENTRYPOINT ["sh", "/usr/local/bin/server.sh"]
