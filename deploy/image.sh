#!/bin/sh
# Builds the Skald image, makes it available to the cluster of the current kubectl context, and prints its name.
#
#   deploy/image.sh                    loads it into minikube, kind, k3d or Docker Desktop
#   deploy/image.sh REGISTRY           pushes it, for example to registry.example.com/platform
#
# Remaining arguments are passed to `docker build`. The printed tag is derived from the image content, so pods restart
# when the image changes. A local cluster also receives the default tag that the chart and the manifests use.
set -eu
cd "$(dirname "$0")/.."

registry=''
case ${1:--} in -*) ;; *) registry=${1%/} && shift ;; esac
default=skald:$(sed -n 's/^appVersion: //p' deploy/helm/Chart.yaml)

if [ -n "$registry" ]; then
    publish() { docker push "$1"; }
else
    context=$(kubectl config current-context)
    profile=$(kubectl get nodes -o 'jsonpath={.items[0].metadata.labels.minikube\.k8s\.io/name}')
    case $context in
        kind-*) publish() { kind load docker-image --name "${context#kind-}" "$1"; } ;;
        k3d-*) publish() { k3d image import --cluster "${context#k3d-}" "$1"; } ;;
        docker-desktop) publish() { :; } ;;
        *)
            [ -n "$profile" ] || {
                echo "error: cluster \"$context\" is not local. Specify a registry that it can pull from:" \
                    "deploy/apply.sh --registry REGISTRY FILE, or deploy/image.sh REGISTRY" >&2
                exit 1
            }
            publish() { minikube image load --profile "$profile" "$1"; }
            ;;
    esac
fi

# Build for the nodes' architecture, which may differ from this machine's.
architecture=$(kubectl get nodes --request-timeout=10s -o 'jsonpath={.items[0].status.nodeInfo.architecture}' 2>/dev/null || true)
revision=$(git rev-parse HEAD 2>/dev/null || true)
DOCKER_BUILDKIT=1 docker build --file deploy/docker/Dockerfile --tag "$default" --build-arg SKALD_BASE_IMAGE \
    ${revision:+--label "org.opencontainers.image.revision=$revision"} \
    ${architecture:+--platform "linux/$architecture"} "$@" . >&2
# Hash the layers and the config: unlike the image ID, they do not depend on the build time.
content=$(docker image inspect --format '{{.RootFS.Layers}} {{json .Config}}' "$default" | cksum | cut -d ' ' -f 1)
image=${registry:+$registry/}$default-$content
docker tag "$default" "$image"
publish "$image" >&2
[ -n "$registry" ] || publish "$default" >&2
echo "$image"
