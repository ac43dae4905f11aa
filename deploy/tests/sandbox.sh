#!/usr/bin/env bash
# Runs Docker and a single-node Kubernetes cluster in separate network, mount and PID namespaces, without an external registry.
#
#   deploy/tests/sandbox.sh up            starts Docker and builds stand-ins for third-party images (images.sh)
#   deploy/tests/sandbox.sh images        updates the stand-ins, for example after a change to Cargo.lock
#   deploy/tests/sandbox.sh node          starts Kubernetes and a registry on 127.0.0.1:5000
#   deploy/tests/sandbox.sh run COMMAND   runs a command inside, with docker, kubectl and helm pointing at the sandbox
#   deploy/tests/sandbox.sh down          stops everything; images are cached in $SANDBOX for the next start
#
# Requires root on Debian, and the binaries of these packages on the PATH:
#   Debian       docker.io docker-registry containerd containernetworking-plugins iptables iproute2 debootstrap jq prometheus
#   conda-forge  kubernetes-server kubernetes-node kubernetes-client kubernetes-helm etcd coredns docker-compose=2 docker-buildx nginx
#                seaweedfs (4.18 or later; the chart and Compose use 4.48)
#
# The machine's kernel settings are read-only inside. `up`, `node`, `run` and `down` fail if one has changed nevertheless.
# The node does not enforce NetworkPolicies and has no metrics server.
# Debian's Prometheus cannot discover pods. For deploy/minikube/monitoring.yaml, put that of conda-forge on the PATH before the first `up`.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
state=${SANDBOX:-/var/tmp/skald-sandbox}
node_ip=10.200.0.1
export DOCKER_HOST=unix://$state/docker.sock DOCKER_BUILDKIT=1 KUBECONFIG=$state/node/kubeconfig
# conda-forge's buildx reports no version, so Compose would refuse to build with it.
export COMPOSE_BAKE=false
# No stand-in can have the digest of the real base image.
export SKALD_BASE_IMAGE=sandbox/base:1
export DOCKER_CONFIG=$state/docker-client

# Prints the PID of the sandbox's init process.
init_pid() { [[ -f $state/pid ]] && pgrep --parent "$(<"$state/pid")" --full 'sandbox-init$'; }
inside() { nsenter --target "$(init_pid)" --net --mount --pid --uts --wdns="$PWD" "$@"; }
daemon() { setsid "$@" </dev/null >"$state/$(basename "$1").log" 2>&1 & }

await() {
    local deadline=$((SECONDS + 120))
    until "$@" >"$state/await.log" 2>&1; do
        ((SECONDS < deadline)) || { echo "timed out: $*" && cat "$state/await.log" && exit 1; }
        sleep 0.5
    done
}

# Prints the machine's writable kernel settings, except those that change by themselves or with network interfaces.
kernel_settings() {
    find /proc/sys /sys/module/*/parameters -type f -perm -u+rw |
        grep -vE '/(ns_last_pid|stat_refresh|tainted|tcp_fastopen_key|perf_event_max_sample_rate)$|/net/[^/]+/(conf|neigh)/' |
        sort | { xargs grep -Hsa '' || true; } # Some settings cannot be read.
}

verify_kernel_settings() {
    kernel_settings | diff "$state/kernel-settings" - >&2 && return
    echo "error: the machine's kernel settings have changed since the sandbox started (<: before, >: now)" >&2
    exit 1
}

# Makes the kernel's settings read-only inside, except those of the sandbox's own network and the control groups.
shield_kernel_settings() {
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    mount -o remount,bind,ro /sys

    # Docker and the kubelet insist on writing these, so they get ordinary files.
    local setting copy
    for setting in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}}; do
        [[ -e $setting ]] || continue
        copy=/run/$(basename "$setting")
        cat "$setting" >"$copy"
        mount --bind "$copy" "$setting"
    done
}

# The Docker client does not look for plugins on the PATH.
link_docker_plugins() {
    mkdir -p "$DOCKER_CONFIG/cli-plugins"
    ln -sf "$(command -v docker-buildx)" "$(command -v docker-compose)" "$DOCKER_CONFIG/cli-plugins"
}

start_docker() {
    hostname sandbox
    ip link set lo up
    ip link add node type bridge
    ip address add "$node_ip/24" dev node
    ip link set node up
    ip route add default dev node
    sysctl -qw net.ipv4.ip_forward=1
    # The daemons keep state at fixed paths.
    mount -t tmpfs tmpfs /run
    for directory in /var/log /var/lib/{kubelet,cni,docker,skald-collector}; do
        mkdir -p "$directory" "$state/node$directory"
        mount --bind "$state/node$directory" "$directory"
    done
    shield_kernel_settings
    mount --make-rshared /
    daemon dockerd --host "$DOCKER_HOST" --host unix:///run/docker.sock --data-root "$state/docker"
    await docker info
    iptables -P FORWARD ACCEPT
}

start_control_plane() {
    local request=(openssl req -x509 -newkey rsa:2048 -nodes -days 30)
    "${request[@]}" -subj /CN=authority -keyout ca.key -out ca.pem 2>/dev/null
    "${request[@]}" -subj /CN=sandbox -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:false \
        -addext "subjectAltName=IP:$node_ip,IP:10.96.0.1,DNS:kubernetes.default.svc" 2>/dev/null
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    {
        kubectl config set-cluster sandbox --server "https://$node_ip:6443" --certificate-authority ca.pem --embed-certs
        kubectl config set-credentials admin --token "$token"
        kubectl config set-context sandbox --cluster sandbox --user admin
        kubectl config use-context sandbox
    } >/dev/null
    daemon etcd --data-dir etcd --unsafe-no-fsync
    daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$node_ip" \
        --tls-cert-file cert.pem --tls-private-key-file key.pem --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-cluster-ip-range 10.96.0.0/16 --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file cert.pem --service-account-signing-key-file key.pem \
        --kubelet-preferred-address-types InternalIP --feature-gates PodTopologyLabelsAdmission=true
    await kubectl get --raw /readyz
    daemon kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --service-account-private-key-file key.pem --root-ca-file ca.pem
    daemon kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    cat >Corefile <<END
. {
    bind $node_ip
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG sandbox
    }
}
END
    daemon coredns -conf Corefile
}

start_kubelet() {
    mkdir -p cni
    cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >containerd.toml <<END
version = 2
root = "$PWD/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "sandbox/pause:1"
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
END
    daemon containerd --config containerd.toml
    await ctr version
    docker save sandbox/pause:1 busybox:1.37-musl chrislusf/seaweedfs:4.48 nginxinc/nginx-unprivileged:1.28-alpine \
        prom/prometheus:v3.5.0 curlimages/curl:8.16.0 | ctr --namespace k8s.io images import - >/dev/null
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$node_ip]
clusterDomain: cluster.local
resolvConf: ""
failSwapOn: false
failCgroupV1: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
END
    daemon kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "$node_ip" \
        --node-labels topology.kubernetes.io/zone=zone-a
    await kubectl wait --for=condition=Ready node/sandbox
    # With a limit, kube-proxy would resize the machine's connection tracking table.
    daemon kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.244.0.0/24 --conntrack-max-per-core 0
}

# Creates static PersistentVolumes instead of running a provisioner. Each volume can be bound only once.
create_volumes() {
    for number in {1..60}; do
        mkdir -p "volumes/$number"
        jq -n --arg name "volume-$number" --arg path "$PWD/volumes/$number" '{
            apiVersion: "v1", kind: "PersistentVolume", metadata: {name: $name},
            spec: {capacity: {storage: "100Gi"}, accessModes: ["ReadWriteOnce"], local: {path: $path}, nodeAffinity: {required: {
                nodeSelectorTerms: [{matchExpressions: [{key: "kubernetes.io/hostname", operator: "Exists"}]}]}}}}'
    done | kubectl create -f - >/dev/null
}

start_registry() {
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: $PWD/registry}}, http: {addr: '127.0.0.1:5000'}}" >registry.yaml
    daemon docker-registry serve registry.yaml
}

case ${1:-} in
    up)
        ! init_pid >/dev/null || { echo "the sandbox is already running" && exit 1; }
        rm -rf "$state/node"
        mkdir -p "$state/node"
        link_docker_plugins
        kernel_settings >"$state/kernel-settings"
        trap verify_kernel_settings EXIT
        # When the init process of a PID namespace exits, the kernel kills all others. Until then, bash reaps orphans.
        daemon unshare --net --mount --uts --pid --fork --kill-child --mount-proc \
            bash -c 'while sleep 3600; do :; done' sandbox-init
        echo $! >"$state/pid"
        await init_pid
        inside "$0" _docker
        "$0" images
        ;;
    # Runs outside the sandbox because it downloads packages.
    images) "$here/images.sh" ;;
    _docker) start_docker ;;
    node)
        trap verify_kernel_settings EXIT
        inside "$0" _node
        ;;
    _node)
        cd "$state/node"
        start_registry
        start_control_plane
        start_kubelet
        create_volumes
        await kubectl get serviceaccount default
        kubectl get nodes
        ;;
    run)
        trap verify_kernel_settings EXIT
        inside "${@:2}"
        ;;
    down)
        if pid=$(init_pid); then
            kill -KILL "$pid"
            await test ! -e "/proc/$pid"
            verify_kernel_settings
        fi
        ;;
    *) sed -n '2,/^set /s/^# \?//p' "$0" && exit 2 ;;
esac
