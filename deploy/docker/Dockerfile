# The Skald image: server, collector, configuration file and data directory. It includes `wget` and `df` for
# troubleshooting, but no shell.
#
#   docker build -f deploy/docker/Dockerfile -t skald .
#
# Requires BuildKit, the default since Docker 23. docs/docker.md lists the build arguments.

# `build` compiles the binaries; `prebuilt` copies them from target/image.
ARG BINARIES=build
ARG BUILDER=rust:1.100-slim-trixie
# Provides glibc, libgcc and CA certificates. It must use the same Debian release as the builder, so that glibc matches.
# RELEASING.md says how to renew the digest.
ARG SKALD_BASE_IMAGE=gcr.io/distroless/cc-debian13:nonroot@sha256:29ee70762214fe8190cea04ef1c0a84a8365879e047ce8f911ae5a5ab2355fa2
# Provides a statically linked busybox.
ARG BUSYBOX=busybox:1.37-musl

FROM ${BUSYBOX} AS tools
# busybox selects the applet by file name, so only wget and df are exposed.
RUN mkdir /tools /empty && cp /bin/busybox /tools/wget && ln -s wget /tools/df

FROM ${BUILDER} AS build
ARG PROFILE=release
# Override what `skald version` reports, for a source tree without `.git`.
ARG SKALD_REVISION
ARG SKALD_BRANCH
ARG SKALD_BUILD_DATE
WORKDIR /source
COPY Cargo.toml Cargo.lock ./
COPY crates crates
COPY xtask xtask
COPY ui/dist ui/dist
# The context has only the references. The wildcard makes the directory optional.
COPY .gi[t] .git
RUN --mount=type=cache,sharing=locked,target=/usr/local/cargo/registry \
    --mount=type=cache,sharing=locked,target=/source/target \
    cargo build --locked --package skald --package skald-collector --profile "$PROFILE" && \
    cp "target/$PROFILE/skald" "target/$PROFILE/skald-collector" /usr/bin

FROM scratch AS prebuilt
COPY target/image/skald target/image/skald-collector /usr/bin/

FROM ${BINARIES} AS binaries

FROM ${SKALD_BASE_IMAGE}
ARG SKALD_VERSION=0.4.0
ARG SKALD_REVISION
ARG SKALD_SOURCE
LABEL org.opencontainers.image.title="Skald" \
      org.opencontainers.image.description="A Loki-compatible log store that stores logs as Parquet" \
      org.opencontainers.image.source="${SKALD_SOURCE}" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${SKALD_VERSION}" \
      org.opencontainers.image.revision="${SKALD_REVISION}"
COPY --from=tools /tools /usr/bin
COPY --from=binaries /usr/bin/skald /usr/bin/skald-collector /usr/bin/
COPY deploy/docker/skald.yaml /etc/skald/skald.yaml
# New volumes inherit their owner from these directories. Configurations written for Loki's image use /loki.
COPY --from=tools --chown=10001:10001 /empty /var/lib/skald
COPY --from=tools --chown=10001:10001 /empty /loki
USER 10001:10001
WORKDIR /var/lib/skald
VOLUME /var/lib/skald
EXPOSE 3100 4317 9095 7946/udp
# A container must listen on all interfaces. A configuration file overrides these defaults.
ENV SKALD_DEFAULT_SERVER__HTTP_LISTEN_ADDRESS=0.0.0.0 \
    SKALD_DEFAULT_COMMON__PATH_PREFIX=/var/lib/skald
HEALTHCHECK --interval=10s --timeout=6s --start-period=60s --retries=3 CMD ["/usr/bin/skald", "health"]
ENTRYPOINT ["/usr/bin/skald"]
# The first file that exists is used, so a configuration mounted at the Loki image's path also works.
CMD ["serve", "--config.file=/etc/loki/local-config.yaml,/etc/skald/skald.yaml"]
