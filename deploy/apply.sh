#!/bin/sh
# Builds Skald's image and applies one of the rendered manifests to the cluster that kubectl uses:
#
#   deploy/apply.sh deploy/minikube/logging-stack.yaml                          a local cluster; see image.sh
#   deploy/apply.sh --registry REGISTRY deploy/kubernetes/logging-stack.yaml    pushes the image there
#   deploy/apply.sh --image IMAGE deploy/kubernetes/microservices.yaml          uses an image that the nodes can get
set -eu
here=$(dirname "$0")

registry='' image='' file=''
while [ $# -gt 0 ]; do
    case $1 in
        --registry) registry=${2:?--registry needs a value} && shift ;;
        --image) image=${2:?--image needs a value} && shift ;;
        -*) file='' && break ;;
        *) file=$1 ;;
    esac
    shift
done
[ -f "$file" ] || { echo "usage: $0 [--registry REGISTRY | --image IMAGE] FILE" >&2 && exit 2; }

wanted=$(sed -n 's|^ *skald/storage: "\(.*\)"|\1|p' "$file")
current=$(kubectl get statefulset -n logging loki --ignore-not-found -o 'jsonpath={.metadata.annotations.skald/storage}')
migrates=''
if [ -n "$wanted" ] && [ -n "$current" ] && [ "$wanted" != "$current" ]; then
    [ "$current" = filesystem ] || {
        echo "error: $file changes the storage from $current to $wanted, which would hide the stored logs." \
            'Follow "Another bucket" in docs/kubernetes.md.' >&2
        exit 1
    }
    migrates=yes
fi

if [ -z "$image" ] && grep -q '^ *image: skald:' "$file"; then
    image=$("$here/image.sh" ${registry:+"$registry"})
fi

# kubectl cannot apply a kind together with its first object. The definition of a Prometheus Operator is left alone.
kind=customresourcedefinition/prometheusrules.monitoring.coreos.com
if [ -z "$(kubectl get "$kind" --ignore-not-found --output name)" ]; then
    kubectl create -f "$here/helm/crds/prometheus-rule.yaml"
    kubectl wait --for=condition=established "$kind" --timeout=60s
fi

if [ -n "$migrates" ]; then
    # A rolling update would replace loki-0 last, but the new pods wait until it has copied its volume.
    echo "loki-0 restarts and copies its logs to the bucket; Skald is unavailable until then"
    kubectl delete statefulset -n logging loki --cascade=foreground
fi
sed "s|^\( *image: \)skald:.*|\1$image|" "$file" | kubectl apply -f -
