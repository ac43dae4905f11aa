#!/bin/sh
# Succeeds once SeaweedFS serves S3 and has the bucket, which this script creates.
set -eu

wget -q -O /dev/null http://127.0.0.1:8334/healthz
if ! wget -q -O /dev/null http://127.0.0.1:8888/buckets/skald/; then
    echo 's3.bucket.create -name skald' | weed shell -master=127.0.0.1:9333
    exit 1
fi
