#!/usr/bin/env bash
# Installs the chart with a tenant per team and without NetworkPolicies, in an empty test cluster. A team must get its
# logs, events and alerts, and a pod without credentials must reach no log through any port of any pod.
#
#   deploy/tests/teams.sh IMAGE [http | https]
#
# IMAGE is the output of deploy/image.sh. If all checks pass, the namespaces are deleted.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
. deploy/tests/lib.sh
trap cleanup EXIT

image=${1:?missing IMAGE}
scheme=${2:-http}
curl_image=${CURL_IMAGE:-curlimages/curl:8.16.0}
shell_image=${SHELL_IMAGE:-busybox:1.37-musl}
secret=salary-$RANDOM$RANDOM
selector='%7Bnamespace%3D%22payroll%22%7D'

token_hash() { printf %s "token-of-$1" | sha256sum | cut -d ' ' -f 1; }
request() { kubectl exec -n web intruder -- curl -fsS --insecure --max-time 60 "$@"; }
as() { request --header "Authorization: Bearer token-of-$1" "${@:3}" "$scheme://loki.logging.svc.cluster.local:3100$2"; }
sees() { as "$1" "$2" | grep -F "$3"; }
rule_selects() { sees "$1" "/loki/api/v1/query_range?query=$(as "$1" /prometheus/api/v1/rules | rule_query "$2" | jq -Rr @uri)" "$3"; }
sees_nothing() { as "$1" "$2" | jq -e '.data.result == []'; }

# Prints the TCP ports on which a pod listens beyond its loopback interface.
open_ports() {
    kubectl debug --quiet -n logging "$1" --image "$shell_image" --profile baseline --container ports -- netstat -ltn >/dev/null
    within 60 sh -c "kubectl logs -n logging $1 -c ports 2>/dev/null | grep -q LISTEN"
    kubectl logs -n logging "$1" -c ports | awk '/LISTEN/ && $4 !~ /^(127\.|::1:)/ { sub(/.*:/, "", $4); print $4 }' | sort -nu | xargs
}

# reveals_nothing ADDRESS: no request without credentials returns the secret line, or lists the files that hold it.
reveals_nothing() {
    local path
    for path in / /metrics /targets /config /skald/ '/skald?list-type=2' /buckets/skald/team-b/ \
        /skald/team-b/_delta_log/00000000000000000000.json "/loki/api/v1/query_range?query=$selector"; do
        request --max-time 5 --header 'X-Scope-OrgID: team-b' {http,https}"://$1$path" >"$work/response" 2>&1
        ! grep -aE "$secret|_delta_log|\.parquet" "$work/response" || return 1
    done
}

rejects_grpc_call() {
    local address rejection='grpc-status: 16'
    [[ $scheme == http ]] || rejection='alert certificate required'
    address=$(kubectl get pod -n logging loki-0 -o 'jsonpath={.status.podIP}')
    request --verbose --http2-prior-knowledge -H 'Content-Type: application/grpc' -d '' \
        "$scheme://$address:9095/skald.v1.Ingester/QueryLogs" 2>&1 | tee "$work/grpc"
    grep "$rejection" "$work/grpc"
}

section "installation"
require_empty_cluster
hash=$(printf secret | docker run --rm --interactive "$image" auth hash | grep -o '\$argon2[^"]*')
cat >"$work/values.yaml" <<END
tenant: shared
tenants: {team-a: [web], team-b: [payroll]}
clientAuth: {username: collector, password: secret}
auth:
  users: [{name: collector, password: "$hash", tenants: ["*"], permissions: [write]}]
  tokens:
    - {name: a, sha256: "$(token_hash a)", tenants: [team-a], permissions: [read, rules]}
    - {name: b, sha256: "$(token_hash b)", tenants: [team-b], permissions: [read, rules]}
    - {name: platform, sha256: "$(token_hash platform)", tenants: ["*"], permissions: [operate]}
END
kubectl create namespace logging
check "the PrometheusRule CRD is installed" install_rule_crd
if [[ $scheme == https ]]; then
    check "create certificates" create_certificates
    echo 'tls: {existingSecret: certificates}' >>"$work/values.yaml"
fi
check "helm install" helm install loki deploy/helm -n logging --values deploy/helm/production.yaml \
    --values "$work/values.yaml" --set-string "loki.image.repository=${image%:*},loki.image.tag=${image##*:}" || exit 1
check "NetworkPolicies are removed" kubectl delete networkpolicy -n logging --all
check "all workloads are ready" await_rollouts || exit 1
kubectl create namespace web && kubectl create namespace payroll
check "team A starts a pod" within 30 kubectl run -n web intruder --image "$curl_image" --command -- sleep 3600
check "team B starts a job that runs out of memory" within 30 kubectl run -n payroll training --image "$shell_image" --restart=Never \
    --override-type=strategic --overrides '{"spec": {"containers": [{"name": "training", "resources": {"limits": {"memory": "32Mi"}}}]}}' \
    -- sh -c "echo $secret; sleep 5; exec tail /dev/zero"

section "a team's view"
check "team B reads its line" within 120 sees b "/loki/api/v1/query_range?query=$selector" "$secret"
check "team B reads its event" within 120 sees b "/loki/api/v1/query_range?query=$selector" OOMKilled
check "team B's TrainingJobOOM selects its job" within 180 rule_selects b TrainingJobOOM out_of_memory
check "team A reads none of it" sees_nothing a "/loki/api/v1/query_range?query=$selector"
check "the lines are flushed to the bucket" as platform /flush -X POST

section "a pod without credentials"
check "the API rejects it" fails_with 401 request "$scheme://loki.logging.svc.cluster.local:3100/loki/api/v1/labels"
while read -r pod address; do
    case $pod in
        loki-object-store-*) expected=8333 ;;
        promtail-*) expected=9080 ;;
        *) expected='3100 4317 9095' ;;
    esac
    ports=$(open_ports "$pod")
    check "$pod listens on $expected (found: $ports)" test "$ports" = "$expected"
    for port in $ports; do
        check "$pod:$port reveals nothing" reveals_nothing "$address:$port"
    done
done < <(kubectl get pods -n logging --field-selector status.phase=Running --no-headers -o custom-columns=:metadata.name,:status.podIP)
check "gRPC requires the cluster's key or certificate" within 30 rejects_grpc_call

summary || exit 1
kubectl delete statefulset -n logging loki --cascade=foreground
helm uninstall -n logging loki
kubectl delete namespace/{logging,web,payroll} "$rule_crd"
