#!/bin/sh
# Builds the Skald image and applies a pre-rendered manifest to the current kubectl context:
#
#   deploy/apply.sh deploy/minikube/logging-stack.yaml                          for a local cluster; see image.sh
#   deploy/apply.sh --registry REGISTRY deploy/kubernetes/logging-stack.yaml    pushes the image to REGISTRY
#   deploy/apply.sh --image IMAGE deploy/kubernetes/microservices.yaml          uses an image that the nodes can pull
set -eu
here=$(dirname "$0")

registry='' image='' file=''
while [ $# -gt 0 ]; do
    case $1 in
        --registry) registry=${2:?--registry requires a value} && shift ;;
        --image) image=${2:?--image requires a value} && shift ;;
        -*) file='' && break ;;
        *) file=$1 ;;
    esac
    shift
done
[ -f "$file" ] || { echo "usage: $0 [--registry REGISTRY | --image IMAGE] FILE" >&2 && exit 2; }

desired=$(sed -n 's|^ *skald/storage: ||p' "$file")
current=$(kubectl get statefulset -n logging loki --ignore-not-found -o 'jsonpath={.metadata.annotations.skald/storage}')
migrate=''
if [ -n "$desired" ] && [ -n "$current" ] && [ "$desired" != "$current" ]; then
    [ "$current" = filesystem ] || {
        echo "error: $file changes the storage from $current to $desired, which would hide the stored logs." \
            'Follow "Another bucket" in docs/kubernetes.md.' >&2
        exit 1
    }
    migrate=yes
fi

if [ -z "$image" ] && grep -q '^ *image: skald:' "$file"; then
    image=$("$here/image.sh" ${registry:+"$registry"})
fi

if [ -n "$migrate" ]; then
    # A rolling update would deadlock: it replaces loki-0 last, but the new pods wait for loki-0 to migrate its volume.
    echo "restarting loki-0 to copy its logs to the bucket; Skald is unavailable until the copy completes"
    kubectl delete statefulset -n logging loki --cascade=foreground
fi
has_skald=$desired
if [ -n "$has_skald" ]; then
    # A Job is immutable, and one from an earlier attempt may still be waiting for its image.
    kubectl delete job -n logging -l 'app in (loki-rules, loki-keys)'
fi
sed "s|^\( *image: \)skald:.*|\1$image|" "$file" | kubectl apply -f -
if [ -n "$has_skald" ]; then
    if kubectl api-resources --api-group monitoring.coreos.com --output name | grep -q '^prometheusrules\.'; then
        kubectl apply -f "$here/kubernetes/health-alerts.yaml"
    else
        echo "note: without the Prometheus Operator, give $here/prometheus/skald.yaml to your Prometheus for alerts on Skald's health."
    fi

    ingesters=$(kubectl get statefulset -n logging loki -o 'jsonpath={.spec.replicas}')
    if nodes=$(kubectl get nodes --output name 2>/dev/null) && [ "$(echo "$nodes" | wc -l)" -lt "$ingesters" ]; then
        echo "warning: the $ingesters ingesters must share nodes, so the loss of one node can lose unflushed logs." >&2
    fi
fi

if grep -q 'component: object-store' "$file"; then
    echo 'note: the bundled object store is for evaluation. See "A bucket for production" in docs/kubernetes.md.'
fi
