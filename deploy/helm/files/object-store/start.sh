#!/bin/sh
# Starts SeaweedFS on the loopback interface. Only its S3 port checks credentials, and nginx.conf exposes that one.
# `weed mini` would open its administration ports on all interfaces, and -s3.ip.bind the gRPC port of S3.
set -eu

# Without a key, SeaweedFS would admit everyone.
: "${AWS_ACCESS_KEY_ID:?}" "${AWS_SECRET_ACCESS_KEY:?}"

exec weed server -dir=/data -ip=127.0.0.1 -ip.bind=127.0.0.1 \
    -master.telemetry=false -master.volumeSizeLimitMB=256 -volume.max=0 -volume.preStopSeconds=0 \
    -filer -s3 -s3.port=8334 -s3.iam=false -s3.port.iceberg=0 "$@"
