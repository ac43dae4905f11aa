#!/usr/bin/env bash
# Scales Skald from one pod to two pods to microservices in an empty test cluster, while a pod logs sequence numbers. In
# each layout, acceptance.sh must pass and every number must be stored exactly once.
#
#   deploy/tests/growth.sh kubectl IMAGE     uses the pre-rendered manifests
#   deploy/tests/growth.sh helm IMAGE        uses the chart; also tests TLS, authentication and rollback to two pods
#
# IMAGE is the output of deploy/image.sh. If all checks pass, the `logging` namespace is deleted.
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

fails_with() { ! "${@:2}" >"$work/failure" 2>&1 && grep -F "$1" "$work/failure"; }

has_counter_sequence() { has_sequence "{pod=\"$counter\"} |~ \"^[0-9]+$\"" "$1"; }
check_sequence() {
    local last
    last=$(kubectl logs "$counter" --tail=1)
    check "lines 1 to $last are stored exactly once" within 120 has_counter_sequence "$last"
}

# install LAYOUT FILE
install() {
    section "$1"
    if [[ $tool == kubectl ]]; then
        check "deploy/apply.sh $2" deploy/apply.sh --image "$image" "$2"
    else
        check "helm upgrade --values $1.yaml" upgrade "$1"
    fi || exit 1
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

create_certificates() {
    local key=(-newkey rsa:2048 -nodes -days 1 -x509)
    openssl req "${key[@]}" -subj /CN=authority -keyout "$work/ca.key" -out "$work/ca.crt" &&
        openssl req "${key[@]}" -subj /CN=loki -keyout "$work/tls.key" -out "$work/tls.crt" -CA "$work/ca.crt" -CAkey "$work/ca.key" \
            -addext subjectAltName=DNS:loki.logging.svc -addext basicConstraints=CA:false &&
        kubectl create secret generic -n logging certificates --from-file={"$work/ca.crt","$work/tls.crt","$work/tls.key"}
}

! kubectl get namespace logging >/dev/null 2>&1 || { echo "namespace logging already exists" && exit 1; }
kubectl run "$counter" --image "${SHELL_IMAGE:-busybox:1.37-musl}" --grace-period=1 --restart=Never -- \
    sh -c 'while :; do echo $((n += 1)); sleep 0.05; done'
connect_to_service

install minikube deploy/minikube/logging-stack.yaml
if [[ $tool == helm ]]; then
    check "migration to a bucket requires a manual step" fails_with "kubectl delete statefulset" upgrade production
    kubectl delete statefulset -n logging loki
fi
install production deploy/kubernetes/logging-stack.yaml
install microservices deploy/kubernetes/microservices.yaml

if [[ $tool == helm ]]; then
    check "rejects return to filesystem storage" fails_with "would hide the stored logs" upgrade minikube
    check "rejects volume size change" fails_with "Resizing volumes" upgrade microservices --set ingester.persistence.size=20Gi
    check "rejects tenant change" fails_with "changes the only tenant" upgrade microservices --set tenant=other
    check "rejects rename" fails_with "renames loki" upgrade microservices --set fullnameOverride=other
    check "rejects misspelled limit" fails_with retention_perod upgrade microservices --set loki.limits_config.retention_perod=24h
    check "rejects misspelled stage" fails_with jsno upgrade microservices --set-json 'promtail.config.snippets.pipelineStages=[{"jsno": {}}]'
    check "create certificates" create_certificates
    check_secured "TLS and gateway basic auth" --set tls.existingSecret=certificates,loki.auth_enabled=true \
        --set gateway.basicAuth.enabled=true,gateway.basicAuth.username=ops,gateway.basicAuth.password=secret
    hash=$(printf secret | kubectl exec -i -n logging loki-0 -- skald auth hash | grep -o '\$argon2[^"]*')
    check_secured "TLS and built-in auth" --set tls.existingSecret=certificates,clientAuth.username=ops,clientAuth.password=secret \
        --set-json 'auth.users=[{"name": "ops", "password": "'"$hash"'", "tenants": ["fake"], "permissions": ["read", "write"]}]'
    section "rollback to two pods"
    check "helm rollback" helm rollback -n logging loki 2
    check "all workloads are ready" await_rollouts
    check_sequence
fi

summary || exit 1
kubectl delete pod "$counter" --now
[[ $tool == kubectl ]] || helm uninstall -n logging loki
kubectl delete clusterrole,clusterrolebinding -l app.kubernetes.io/instance=loki
kubectl delete namespace logging
