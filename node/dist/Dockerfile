# The container image of a release. Build it in the directory of the unpacked tarball:
#
#   docker build --file dist/Dockerfile --tag pontoon .
#
# Mount node.toml in /etc/pontoon. The manual's page on deployment lists what else a container needs.
ARG BASE=debian:bookworm-slim
FROM ${BASE}
COPY pontoon /usr/bin/pontoon
COPY LICENSE-APACHE LICENSE-MIT THIRD-PARTY-LICENSES /usr/share/doc/pontoon/
HEALTHCHECK --interval=2s --timeout=3s CMD ["pontoon", "wait", "--for", "ready", "--timeout", "1s"]
ENTRYPOINT ["pontoon"]
CMD ["run", "--config", "/etc/pontoon/node.toml"]
