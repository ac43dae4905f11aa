#!/bin/sh
# Starts SeaweedFS on the loopback interface. Only S3 checks credentials, and nginx.conf exposes its Unix socket.
# `weed mini` would open its administration ports on all interfaces, and -s3.ip.bind the gRPC port of S3.
set -eu

# Without a key, SeaweedFS would admit everyone.
: "${AWS_ACCESS_KEY_ID:?}" "${AWS_SECRET_ACCESS_KEY:?}"

socket=/run/object-store/s3.sock
rm -f "$socket"

# This can take minutes on a slow machine, so it is not left to a probe, which has a timeout.
prepare() {
    # nginx may run as another user.
    until chmod 666 "$socket" 2>/dev/null; do sleep 1; done
    until sh "$(dirname "$0")/ready.sh"; do
        echo 's3.bucket.create -name skald' | weed shell -master=127.0.0.1:9333 || true
        sleep 1
    done
}
prepare &

# The metrics have the names of Skald's own, so the alert SkaldDiskFilling also covers this volume.
report_usage() {
    metrics=/run/object-store/metrics
    while :; do
        df -Pk /data | tail -n 1 | {
            read -r _ _ used available _
            echo "loki_storage_bytes_used $((used * 1024))"
            echo "loki_storage_bytes_total $(((used + available) * 1024))"
        } >$metrics.new && chmod 644 $metrics.new && mv $metrics.new $metrics
        sleep 30
    done
}
report_usage &

exec weed server -dir=/data -ip=127.0.0.1 -ip.bind=127.0.0.1 \
    -master.telemetry=false -master.volumeSizeLimitMB=256 -volume.max=0 -volume.preStopSeconds=0 \
    -filer -s3 -s3.port=8334 -s3.localSocket="$socket" -s3.iam=false -s3.port.iceberg=0 "$@"
