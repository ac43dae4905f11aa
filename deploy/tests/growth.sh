#!/usr/bin/env bash
# Scales Skald from one pod to two pods to microservices in an empty test cluster, while a pod logs sequence numbers. In
# each layout, acceptance.sh must pass and every number must be stored exactly once.
#
#   deploy/tests/growth.sh kubectl IMAGE     uses the pre-rendered manifests; first applies each without the PrometheusRule CRD
#   deploy/tests/growth.sh helm IMAGE        uses the chart; also tests TLS, authentication and rollback to two pods
#
# IMAGE is the output of deploy/image.sh. If all checks pass, Skald is uninstalled as docs/kubernetes.md describes.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
. deploy/tests/lib.sh
trap cleanup EXIT

tool=${1:?expected kubectl or helm} image=${2:?missing IMAGE}
counter=counter-$(date +%s)

upgrade() {
    helm upgrade --install loki deploy/helm -n logging --create-namespace --values "deploy/helm/$1.yaml" \
        --set-string "loki.image.repository=${image%:*},loki.image.tag=${image##*:}" "${@:2}"
}

dry_run() { upgrade "$1" --dry-run=server --set "$2" >/dev/null; }

# needs_confirmation MESSAGE LAYOUT VALUES: the upgrade fails with MESSAGE, and passes with the code that it prints.
needs_confirmation() {
    fails_with "$1" dry_run "$2" "$3,confirmUpgrade=stale" && dry_run "$2" "$3,$(grep -o 'confirmUpgrade=change-[0-9a-f]*' "$work/failure")"
}

keeps_retention() { upgrade microservices --dry-run=server --set loki.limits_config.retention_period=null | grep -F 'retention_period: 720h'; }

generated_keys() { kubectl get secret -n logging loki-keys -o 'jsonpath={.data}'; }

has_counter_sequence() { has_sequence "{pod=\"$counter\"} |~ \"^[0-9]+$\"" "$1"; }
check_sequence() {
    local last
    last=$(kubectl logs "$counter" --tail=1)
    check "lines 1 to $last are stored exactly once" within 120 has_counter_sequence "$last"
}

# violators_are NAMES FILE: exactly these workloads fail the API server's check of the restricted Pod Security Standard.
violators_are() {
    local workload violators=()
    # A Pod, unlike a template, would need its service account in the namespace `restricted`.
    kubectl create --dry-run=client -o json -f "$2" | jq -sce '.[] | .metadata |= {name} |
        if .kind == "Pod" then {apiVersion, kind: "PodTemplate", metadata, template: {spec}} else select(.spec.template) end
        ' >"$work/workloads" || return
    while read -r workload; do
        kubectl create -n restricted --dry-run=server -f - <<<"$workload" >"$work/admission" 2>&1 || { cat "$work/admission" && return 1; }
        if grep 'would violate PodSecurity' "$work/admission"; then
            violators+=("$(jq -r .metadata.name <<<"$workload")")
        fi
    done <"$work/workloads"
    echo "violators: ${violators[*]}"
    [[ ${violators[*]} == "$1" ]]
}

is_uninstalled() {
    local remaining
    remaining=$(kubectl get all,clusterrole,clusterrolebinding -n logging -l app.kubernetes.io/instance=loki -o name) || return
    echo "$remaining"
    [[ -z $remaining ]]
}

# check_uninstall [FILE]: runs the documented commands for this manifest, or their alternative for Helm.
check_uninstall() {
    local commands edit="s|deploy/[^ ]*|${1:-}|"
    [[ $tool == kubectl ]] || edit='s/.*# or: \([^,]*\).*/\1/'
    commands=$(sed -n '/^## Uninstalling/,/^```$/p' docs/kubernetes.md | grep '^kubectl' | sed "$edit")
    check "the documented uninstall" sh -exc "$commands"
    check "no workload or cluster role remains" within 180 is_uninstalled
}

check_plain_apply() {
    section "$1 without the Prometheus Operator"
    sed "s|^\( *image: \)skald:.*|\1$image|" "$1" >"$work/manifest.yaml"
    check "kubectl apply" kubectl apply -f "$work/manifest.yaml" || exit 1
    check "all workloads are ready" await_rollouts || exit 1
    check "the alerts on logs are loaded" within 180 has_rule AirflowDAGFailure
    check_uninstall "$1"
}

# install LAYOUT FILE
install() {
    section "$1"
    if [[ $tool == kubectl ]]; then
        check "deploy/apply.sh $2" deploy/apply.sh --image "$image" "$2" || exit 1
        cp "$2" "$work/manifest.yaml"
    else
        check "helm upgrade --values $1.yaml" upgrade "$1" || exit 1
        { helm get manifest -n logging loki && helm get hooks -n logging loki; } >"$work/manifest.yaml"
    fi
    check "only the collector violates the restricted standard" violators_are promtail "$work/manifest.yaml"
    deploy/tests/acceptance.sh | tee "$work/acceptance" | grep -v '^ok \|^$' | sed 's/^/    /'
    check "acceptance.sh" grep -q ' 0 failed$' "$work/acceptance"
    check_sequence
}

# check_secured NAME HELM_ARGUMENTS…: upgrades to a release that requires the credentials ops:secret.
check_secured() {
    section "$1"
    check "helm upgrade" upgrade microservices "${@:2}"
    check "all workloads are ready" await_rollouts
    kubectl port-forward -n logging service/loki 31000:3100 >/dev/null 2>&1 &
    local forward=$! url=https://loki.logging.svc:31000
    printf 'cacert = %s\nresolve = loki.logging.svc:31000:127.0.0.1\nnoproxy = *\n' "$work/ca.crt" >"$work/.curlrc"
    local -x CURL_HOME=$work
    check "rejects unauthenticated request" within 30 fails_with 401 get /loki/api/v1/labels
    check "rejects path traversal through /ready" fails_with "error: 40" get /loki/api/v1/label/..%2F..%2F..%2F..%2Fready%2F/values
    printf 'user = ops:secret\nheader = "X-Scope-OrgID: fake"\n' >>"$work/.curlrc"
    check_sequence
    kill "$forward"
}

require_empty_cluster
kubectl create namespace restricted
kubectl label namespace restricted pod-security.kubernetes.io/warn=restricted
connect_to_service

if [[ $tool == kubectl ]]; then
    for file in deploy/minikube/logging-stack.yaml deploy/kubernetes/{logging-stack,microservices}.yaml; do
        check_plain_apply "$file"
    done
    check "Grafana and Prometheus meet the restricted standard" violators_are '' deploy/minikube/monitoring.yaml
fi

check "the PrometheusRule CRD is installed" install_rule_crd
kubectl run "$counter" --image "${SHELL_IMAGE:-busybox:1.37-musl}" --grace-period=1 --restart=Never -- \
    sh -c 'while :; do echo $((n += 1)); sleep 0.05; done'

install minikube deploy/minikube/logging-stack.yaml
if [[ $tool == helm ]]; then
    check "migration to a bucket requires a manual step" fails_with "kubectl delete statefulset" upgrade production
    kubectl delete statefulset -n logging loki
    check "remembers the volume without the StatefulSet" needs_confirmation "Another volume" minikube singleBinary.persistence.existingClaim=other
fi
install production deploy/kubernetes/logging-stack.yaml
keys=$(generated_keys)
install microservices deploy/kubernetes/microservices.yaml
check "the upgrade keeps the keys" test "${keys:-missing}" = "$(generated_keys)"

if [[ $tool == helm ]]; then
    check "rejects return to filesystem storage" fails_with "would hide the stored logs" upgrade minikube
    check "rejects volume size change" fails_with "Resizing volumes" upgrade microservices --set ingester.persistence.size=20Gi
    check "rejects tenant change" fails_with "from only fake to only other" upgrade microservices --set tenant=other
    check "accepts the same size in another unit" dry_run microservices ingester.persistence.size=10240Mi
    check "rejects claim template change" fails_with "persistence.labels is unset" dry_run microservices ingester.persistence.labels.a=b
    check "rejects loss of the bucket's volume" fails_with "Another volume" dry_run microservices objectStore.persistence.enabled=false
    check "rejects prefix change" fails_with "Another bucket" dry_run microservices loki.storage_config.object_prefix=other
    check "values without a retention period keep the installed one" keeps_retention
    check "shorter retention needs confirmation" needs_confirmation "delete older logs" microservices loki.limits_config.retention_period=4w
    check "other rule storage needs confirmation" needs_confirmation "hide the stored rules" microservices loki.structuredConfig.ruler_storage.s3.bucketnames=other
    check "rejects rename" fails_with "renames loki" upgrade microservices --set fullnameOverride=other
    check "rejects misspelled limit" fails_with retention_perod upgrade microservices --set loki.limits_config.retention_perod=24h
    check "rejects misspelled stage" fails_with jsno upgrade microservices --set-json 'promtail.config.snippets.pipelineStages=[{"jsno": {}}]'
    check "create certificates" create_certificates
    hash=$(printf secret | kubectl exec -i -n logging loki-0 -- skald auth hash | grep -o '\$argon2[^"]*')
    check_secured "TLS and built-in auth" --set tls.existingSecret=certificates,clientAuth.username=ops,clientAuth.password=secret \
        --set-json 'auth.users=[{"name": "ops", "password": "'"$hash"'", "tenants": ["fake"], "permissions": ["read", "write"]}]'
    check "return to one tenant needs confirmation" needs_confirmation "from all to only fake" microservices loki.auth_enabled=false
    section "rollback to two pods"
    check "helm rollback" helm rollback -n logging loki 2
    check "all workloads are ready" await_rollouts
    check_sequence
fi

# After a failure, the installation stays for inspection.
if ((${#failures[@]} == 0)); then
    section "uninstall"
    check_uninstall deploy/kubernetes/microservices.yaml
fi

summary || exit 1
kubectl delete pod "$counter" --now
kubectl delete --ignore-not-found namespace/{logging,restricted} "$rule_crd"
