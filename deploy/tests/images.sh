#!/usr/bin/env bash
# Builds stand-ins for the third-party images that the deployment files reference, from Debian packages and local
# binaries. Run it only through sandbox.sh: the stand-ins use the real images' names, so they must not reach another
# Docker daemon.
#
# TRINO_PREFIX optionally points to a conda environment with trino-server. A stand-in has the version of the local
# binary, whatever its tag says. The Grafana stand-in only sleeps.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
[[ $(docker info --format '{{.Name}}') == sandbox ]] || { echo "run deploy/tests/sandbox.sh up instead" && exit 1; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

is_missing() { ! docker image inspect "$1" >/dev/null 2>&1; }
compose_image() { grep -om 1 "$1:.*" docker-compose.yml; }

# build IMAGE OPTION…: builds an image from the Dockerfile on standard input, with $work/context as the build context.
build() {
    echo "building a stand-in for $1"
    docker build --quiet --tag "$@" --file - "$work/context" >/dev/null
    rm -rf "$work/context" && mkdir "$work/context"
}
mkdir "$work/context"

if is_missing debian:bookworm-slim; then
    mirror=$(apt-get indextargets --format '$(REPO_URI)' | sed -n '/security/!{p;q}')
    debootstrap --variant=minbase --include=ca-certificates,wget,curl,jq,busybox-static,gcc,libc6-dev,python3 \
        bookworm "$work/debian" "$mirror" >"$work/debootstrap.log"
    tar -C "$work/debian" -c --exclude=./dev --exclude=./var/cache/apt . | docker import - debian:bookworm-slim >/dev/null
fi

build busybox:1.37-musl <<'END'
FROM debian:bookworm-slim AS debian
RUN mkdir -p /image/bin /image/tmp && cp /bin/busybox /image/bin && chroot /image /bin/busybox --install -s /bin
FROM scratch
COPY --from=debian /image /
END

for image in sandbox/pause:1 "$(compose_image grafana/grafana)"; do
    build "$image" <<'END'
FROM busybox:1.37-musl
ENTRYPOINT ["/bin/sh", "-c", "trap exit TERM INT; while :; do sleep 3600 & wait; done"]
END
done

build curlimages/curl:8.16.0 <<<'FROM debian:bookworm-slim'

build "$SKALD_BASE_IMAGE" <<'END'
FROM debian:bookworm-slim AS debian
RUN mkdir /image && mkdir -m 1777 /image/tmp && \
    cp --parents --dereference $(ldd /bin/true | grep -o '/[^ ]*') /lib/*/libm.so.6 /lib/*/libgcc_s.so.1 /lib/*/libpthread.so.0 /lib/*/libdl.so.2 /lib/*/librt.so.1 \
    /etc/ssl/certs/ca-certificates.crt /etc/passwd /etc/nsswitch.conf /image
FROM scratch
COPY --from=debian /image /
END

# The nginx of conda-forge finds its libraries in ../lib.
nginx=$(realpath "$(dirname "$(command -v nginx)")/../sbin/nginx")
mkdir "$work/context"/{sbin,lib}
cp "$nginx" "$work/context/sbin"
ldd "$nginx" | grep -o "$(dirname "$nginx")/[^ ]*" | xargs cp --target-directory "$work/context/lib"
build nginxinc/nginx-unprivileged:1.28-alpine <<'END'
FROM debian:bookworm-slim
COPY . /usr/local
USER 101
STOPSIGNAL SIGQUIT
END

if is_missing chrislusf/seaweedfs:4.48; then
    cp "$(command -v weed)" "$work/context"
    build chrislusf/seaweedfs:4.48 <<<$'FROM debian:bookworm-slim\nCOPY weed /usr/bin/weed'
fi

if is_missing prom/prometheus:v3.5.0; then
    cp "$(command -v prometheus)" "$work/context"
    build prom/prometheus:v3.5.0 <<'END'
FROM debian:bookworm-slim
COPY prometheus /bin/prometheus
ENTRYPOINT ["/bin/prometheus"]
CMD ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/tmp/prometheus"]
END
fi

# The sandbox has no network access, so the builder image vendors the crates. A label records which ones.
builder=$(sed -n 's/^ARG BUILDER=//p' deploy/docker/Dockerfile)
crates=$(grep '^checksum' Cargo.lock | cksum | cut -d ' ' -f 1)
if [[ -z $(docker images --quiet --filter "label=crates=$crates" "$builder") ]]; then
    mkdir "$work/context/rust"
    cp -a "$(rustc --print sysroot)"/{bin,lib} "$work/context/rust"
    cargo vendor --quiet --locked "$work/context/vendor"
    build "$builder" --label "crates=$crates" <<'END'
FROM debian:bookworm-slim
ENV CARGO_HOME=/usr/local/cargo
COPY rust /usr/local
COPY vendor /vendor
RUN mkdir $CARGO_HOME && echo 'source = {crates-io.replace-with = "v", v.directory = "/vendor"}' >$CARGO_HOME/config.toml
END
fi

trino=$(compose_image trinodb/trino)
if [[ -n ${TRINO_PREFIX:-} ]] && is_missing "$trino"; then
    server=$TRINO_PREFIX/opt/trino-server
    mkdir -p "$work/context/trino/plugin"
    cp -rL "$server"/{bin,lib} "$work/context/trino"
    cp -rL "$server/plugin/delta-lake" "$work/context/trino/plugin"
    cp -rL "$TRINO_PREFIX/lib/jvm" "$work/context"
    printf '#!/bin/sh\nexec python3 /usr/lib/trino/bin/launcher.py run --etc-dir /etc/trino\n' >"$work/context/trino/bin/run-trino"
    # The package has no command-line client. This substitute accepts `--execute SQL` and prints rows as JSON.
    cat >"$work/context/cli" <<'END'
#!/bin/sh
set -e
response=$(curl -fsS -H 'X-Trino-User: trino' -d "$2" http://127.0.0.1:8080/v1/statement)
while printf %s "$response" | jq -c 'if .error then error(.error.message) else .data[]? end' || exit 1; do
    next=$(printf %s "$response" | jq -er .nextUri) || exit 0
    response=$(curl -fsS "$next")
done
END
    chmod +x "$work/context/cli" "$work/context/trino/bin/run-trino"
    build "$trino" <<'END'
FROM debian:bookworm-slim
ENV PATH=/usr/lib/jvm/bin:/usr/sbin:/usr/bin:/bin
COPY jvm /usr/lib/jvm
COPY trino /usr/lib/trino
COPY cli /usr/bin/trino
RUN useradd trino && install -d -o trino /data/trino /etc/trino/catalog && cd /etc/trino && \
    printf -- '-Xmx2G\n-Djdk.attach.allowAttachSelf=true\n' >jvm.config && \
    printf 'node.environment=docker\nnode.data-dir=/data/trino\nplugin.dir=/usr/lib/trino/plugin\n' >node.properties && \
    echo discovery.uri=http://localhost:8080 >config.properties
USER trino
END
fi
