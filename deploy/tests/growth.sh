#!/usr/bin/env bash
# Grows Skald from one pod to two pods to microservices, in an empty test cluster, while a pod counts upwards. On each layout
# acceptance.sh must pass, and every number must be there once.
#
#   deploy/tests/growth.sh kubectl IMAGE     with the rendered manifests
#   deploy/tests/growth.sh helm IMAGE        with the chart; then also with TLS and passwords, and back to two pods
#
# IMAGE is what deploy/image.sh prints. The namespace `logging` is deleted at the end if all checks have passed.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
. deploy/tests/lib.sh
trap clean_up EXIT

tool=${1:?kubectl or helm?} image=${2:?which image?}
counter=counter-$(date +%s)

upgrade() {
    helm upgrade --install loki deploy/helm -n logging --create-namespace --values "deploy/helm/$1.yaml" \
        --set-string "loki.image.repository=${image%:*},loki.image.tag=${image##*:}" "${@:2}"
}

is_refused() { ! "${@:2}" >"$work/refusal" 2>&1 && grep -F "$1" "$work/refusal"; }

has_counted() { has_numbers "{pod=\"$counter\"} |~ \"^[0-9]+$\"" "$1"; }
check_numbers() {
    local last
    last=$(kubectl logs "$counter" --tail=1)
    check "the numbers 1 to $last are there, each once" within 120 has_counted "$last"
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
    check_numbers
}

# secured NAME HELM_ARGUMENTS…: upgrades to a release that needs the account ops:secret.
secured() {
    section "$1"
    check "helm upgrade" upgrade microservices "${@:2}"
    check "all workloads are ready" await_rollouts
    kubectl port-forward -n logging service/loki 31000:3100 >/dev/null 2>&1 &
    local forward=$! url=https://loki.logging.svc:31000
    printf 'cacert = %s\nresolve = loki.logging.svc:31000:127.0.0.1\nnoproxy = *\n' "$work/ca.crt" >"$work/.curlrc"
    local -x CURL_HOME=$work
    check "a request without credentials is refused" within 30 is_refused 401 get /loki/api/v1/labels
    check "also by way of /ready" is_refused "error: 40" get /loki/api/v1/label/..%2F..%2F..%2F..%2Fready%2F/values
    printf 'user = ops:secret\nheader = "X-Scope-OrgID: fake"\n' >>"$work/.curlrc"
    check_numbers
    kill "$forward"
}

create_certificates() {
    local key=(-newkey rsa:2048 -nodes -days 1 -x509)
    openssl req "${key[@]}" -subj /CN=authority -keyout "$work/ca.key" -out "$work/ca.crt" &&
        openssl req "${key[@]}" -subj /CN=loki -keyout "$work/tls.key" -out "$work/tls.crt" -CA "$work/ca.crt" -CAkey "$work/ca.key" \
            -addext subjectAltName=DNS:loki.logging.svc -addext basicConstraints=CA:false &&
        kubectl create secret generic -n logging certificates --from-file={"$work/ca.crt","$work/tls.crt","$work/tls.key"}
}

! kubectl get namespace logging >/dev/null 2>&1 || { echo "the namespace logging exists already" && exit 1; }
kubectl run "$counter" --image "${SHELL_IMAGE:-busybox:1.37-musl}" --grace-period=1 --restart=Never -- \
    sh -c 'while :; do echo $((n += 1)); sleep 0.05; done'
connect_to_service

install minikube deploy/minikube/logging-stack.yaml
if [[ $tool == helm ]]; then
    check "the move to a bucket is announced" is_refused "kubectl delete statefulset" upgrade production
    kubectl delete statefulset -n logging loki
fi
install production deploy/kubernetes/logging-stack.yaml
install microservices deploy/kubernetes/microservices.yaml

if [[ $tool == helm ]]; then
    check "a return to the volume is refused" is_refused "would hide the stored logs" upgrade minikube
    check "another volume size is refused" is_refused "Resizing volumes" upgrade microservices --set ingester.persistence.size=20Gi
    check "another tenant is refused" is_refused "changes the only tenant" upgrade microservices --set tenant=other
    check "another name is refused" is_refused "renames loki" upgrade microservices --set fullnameOverride=other
    check "a misspelled limit is refused" is_refused retention_perod upgrade microservices --set loki.limits_config.retention_perod=24h
    check "a misspelled stage is refused" is_refused jsno upgrade microservices --set-json 'promtail.config.snippets.pipelineStages=[{"jsno": {}}]'
    check "certificates" create_certificates
    secured "TLS and a password at the gateway" --set tls.existingSecret=certificates,loki.auth_enabled=true \
        --set gateway.basicAuth.enabled=true,gateway.basicAuth.username=ops,gateway.basicAuth.password=secret
    hash=$(printf secret | kubectl exec -i -n logging loki-0 -- skald auth hash | grep -o '\$argon2[^"]*')
    secured "TLS and accounts" --set tls.existingSecret=certificates,clientAuth.username=ops,clientAuth.password=secret \
        --set-json 'auth.users=[{"name": "ops", "password": "'"$hash"'", "tenants": ["fake"], "rights": ["read", "write"]}]'
    section "back to two pods"
    check "helm rollback" helm rollback -n logging loki 2
    check "all workloads are ready" await_rollouts
    check_numbers
fi

summary || exit 1
kubectl delete pod "$counter" --now
[[ $tool == kubectl ]] || helm uninstall -n logging loki
kubectl delete clusterrole,clusterrolebinding -l app.kubernetes.io/instance=loki
kubectl delete namespace logging
