# The image of Skald. It has the server, the collector, a configuration and a directory for the data. For a look from
# inside it also has `wget` and `df`, but no shell.
#
#   docker build -f deploy/docker/Dockerfile -t skald .
#
# This needs BuildKit, the default since Docker 23. docs/docker.md lists the build arguments.

# `build` compiles the binaries; `prebuilt` takes them from target/image.
ARG BINARIES=build
ARG BUILDER=rust:1.95-slim-bookworm
# This image has glibc, libgcc and certificates. It must be of the same Debian release as the builder, because of
# glibc.
ARG BASE=gcr.io/distroless/cc-debian12
ARG GENERATOR_BASE=debian:bookworm-slim
# This image has a static busybox.
ARG BUSYBOX=busybox:1.37-musl

FROM ${BUSYBOX} AS tools
# Under these names busybox is only these programs.
RUN mkdir /tools /empty && cp /bin/busybox /tools/wget && ln -s wget /tools/df

FROM ${BUILDER} AS build
ARG PROFILE=release
# `skald version` prints these.
ARG SKALD_REVISION=unknown
ARG SKALD_BRANCH=unknown
ARG SKALD_BUILD_DATE=unknown
WORKDIR /source
COPY Cargo.toml Cargo.lock ./
COPY crates crates
COPY xtask xtask
COPY ui/dist ui/dist
RUN --mount=type=cache,sharing=locked,target=/usr/local/cargo/registry \
    --mount=type=cache,sharing=locked,target=/source/target \
    cargo build --locked --package skald --package skald-collector --profile "$PROFILE" && \
    cp "target/$PROFILE/skald" "target/$PROFILE/skald-collector" /usr/bin

FROM scratch AS prebuilt
COPY target/image/skald target/image/skald-collector /usr/bin/

FROM ${BINARIES} AS binaries

# An image that makes up logs and pushes them, for the demo in docker-compose.yml.
FROM ${GENERATOR_BASE} AS generator
COPY --from=binaries /usr/bin/skald /usr/bin/skald
COPY deploy/docker/generate.sh /usr/bin/generate
USER 10001:10001
ENTRYPOINT ["/bin/sh", "/usr/bin/generate"]

FROM ${BASE}
ARG SKALD_REVISION=unknown
LABEL org.opencontainers.image.title="Skald" \
      org.opencontainers.image.description="A log store that speaks Loki and keeps logs as open Parquet" \
      org.opencontainers.image.source="https://github.com/skald-logs/skald" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.revision="${SKALD_REVISION}"
COPY --from=tools /tools /usr/bin
COPY --from=binaries /usr/bin/skald /usr/bin/skald-collector /usr/bin/
COPY deploy/docker/skald.yaml /etc/skald/skald.yaml
# New volumes take their owner from these directories. Files for Loki's image name the second.
COPY --from=tools --chown=10001:10001 /empty /var/lib/skald
COPY --from=tools --chown=10001:10001 /empty /loki
USER 10001:10001
WORKDIR /var/lib/skald
VOLUME /var/lib/skald
EXPOSE 3100 9095 7946/udp
# A container has to listen on every interface. These are weaker than a configuration file.
ENV SKALD_DEFAULT_SERVER__HTTP_LISTEN_ADDRESS=0.0.0.0 \
    SKALD_DEFAULT_COMMON__PATH_PREFIX=/var/lib/skald
HEALTHCHECK --interval=10s --timeout=6s --start-period=60s --retries=3 CMD ["/usr/bin/skald", "health"]
ENTRYPOINT ["/usr/bin/skald"]
# The place of the file in Loki's image counts, too, if there is one.
CMD ["serve", "--config.file=/etc/loki/local-config.yaml,/etc/skald/skald.yaml"]
