#!/bin/sh
# Succeeds once SeaweedFS serves S3 and has the bucket.
set -eu

wget -q -O /dev/null http://127.0.0.1:8334/healthz
wget -q -O /dev/null http://127.0.0.1:8888/buckets/skald/
