#!/usr/bin/env bash
# Acceptance test for a Skald installation of any layout in the `logging` namespace of the current kubectl context.
# Starts pods that imitate the logs of Airflow, MLflow and training jobs, then runs a platform team's typical queries
# and commands. Use a test cluster: the script also replaces rules and restarts Skald.
#
# Requires kubectl, curl and jq. SHELL_IMAGE overrides the image of the log-producing pods, which must contain a shell.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
. deploy/tests/lib.sh
. deploy/tests/platform.sh

finish() {
    kubectl delete --ignore-not-found --wait=false -f "$work/applications.json" >/dev/null 2>&1
    cleanup
}
trap finish EXIT

has_label() { get /loki/api/v1/labels | jq -e --arg name "$1" '.data | index($name)'; }
response_matches() { get "$1" "${@:3}" | grep -aE "$2"; }
post() { curl -fsS "$url$1" -H "Content-Type: $2" --data-binary "$3"; }
server() { kubectl exec -n logging loki-0 -- "$@"; }
collector() { kubectl exec -n logging daemonset/promtail -- "$@"; }

section "deployment"
check "all workloads are ready" await_rollouts || { kubectl get pods -n logging; exit 1; }
check "kubectl wait … -l app=loki" kubectl wait --for=condition=ready pod -l app=loki -n logging --timeout=300s
connect_to_service
check "the API is ready" within 30 get /ready
for namespace in airflow ml-platform; do
    kubectl get namespace "$namespace" >/dev/null 2>&1 || kubectl create namespace "$namespace" >/dev/null
done
applications | jq -s '{apiVersion: "v1", kind: "List", items: .}' >"$work/applications.json"
check "applications start" within 30 kubectl apply -f "$work/applications.json"

section "verification"
check "kubectl logs -l app=loki" kubectl logs -n logging -l app=loki --tail=50
check "kubectl exec loki-0 -- wget -O- …/ready" server wget -O- http://localhost:3100/ready
logs_targets() { kubectl logs -n logging daemonset/promtail --tail=-1 | grep 'Adding target'; }
check "kubectl logs daemonset/promtail shows its targets" within 60 logs_targets

section "queries"
check_queries

section "runs"
jq -n --arg name "oom-$run" --arg image "$image" '{
    apiVersion: "batch/v1", kind: "Job", metadata: {name: $name, namespace: "ml-platform"},
    spec: {backoffLimit: 0, ttlSecondsAfterFinished: 300, template: {metadata: {labels: {owner: "ada"}}, spec: {restartPolicy: "Never", containers: [{
        name: "main", image: $image, imagePullPolicy: "IfNotPresent", resources: {limits: {memory: "32Mi"}},
        command: ["sh", "-c", "echo step=1 loss=0.9; sleep 5; text=x; while true; do text=$text$text; done"]}]}}}
}' | kubectl apply -f - >/dev/null
has_oom_event() {
    local node
    node=$(kubectl get pods -n ml-platform -l "job-name=oom-$run" -o 'jsonpath={.items[0].spec.nodeName}')
    has_results "{__event__=\"run\", job_name=\"oom-$run\"} | json | category=\"out_of_memory\" | node=\"${node%%.*}\" | owner=\"ada\""
}
check "a Job that is killed for memory has an event with its node" within 90 has_oom_event

section "labels"
for label in namespace pod container app job; do
    check "label $label" has_label "$label"
done

section "all routes on one address"
check "web UI" response_matches / '<script' --compressed -H 'Accept: text/html'
for path in /ui/app.js /api/v1/active-queries /loki/api/v1/status/buildinfo /compactor/status /ring; do
    check "$path" get "$path"
done
check "refuses anonymous delete requests" fails_with 403 get /loki/api/v1/delete
check "plain-text push" post "/insert/lines?labels=%7Brun%3D%22$run%22%7D" text/plain 1
check "export" has_sequence "{run=\"$run\"}" 1
check "OTLP push" post /otlp/v1/logs application/json \
    '{"resourceLogs": [{"scopeLogs": [{"logRecords": [{"body": {"stringValue": "'"otlp $run"'"}}]}]}]}'
query "{service_name=\"unknown_service\"} |= \"otlp $run\""
# The Kubernetes API proxy drops the query string of WebSocket requests, so send this request from a pod.
can_tail() {
    kubectl exec -n airflow "scheduler-$run" -- sh -c '(printf "%s\r\n" "GET /loki/api/v1/tail?query=%7Bapp%3D%22mlflow%22%7D HTTP/1.1" \
        "Host: loki" "Connection: Upgrade" "Upgrade: websocket" "Sec-WebSocket-Version: 13" \
        "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==" ""; sleep 10) | nc loki.logging 3100 | grep -qa experiment'
}
check "live tail" can_tail

section "alerts"
if kubectl get "$rule_crd" >/dev/null 2>&1; then
    check "health alerts are installed" kubectl get prometheusrule -n logging loki-health
    jq -n --arg run "$run" '{
        apiVersion: "monitoring.coreos.com/v1", kind: "PrometheusRule", metadata: {name: $run, namespace: "logging"},
        spec: {groups: [{name: "test", interval: "2s", rules: [{alert: $run, expr: "count_over_time({run=\"\($run)\"}[1h]) > 0"}]}]}
    }' | kubectl apply -f - >/dev/null
    check "unlabeled PrometheusRule fires" within 60 is_firing "$run"
    kubectl delete prometheusrule -n logging "$run" >/dev/null
fi
check "ruler API stores a rule" post /loki/api/v1/rules/test application/yaml \
    "{name: test, interval: 2s, rules: [{alert: api-$run, expr: 'count_over_time({run=\"$run\"}[1h]) > 0'}]}"
check "stored rule fires" within 90 is_firing "api-$run"
for alert in HighErrorRate MLflowExperimentFailed AirflowDAGFailure TrainingJobOOM; do
    check "rule $alert" within 60 has_rule "$alert"
done
for alert in MLflowExperimentFailed AirflowDAGFailure; do
    check "$alert selects the failure" within 180 selects_event "$alert"
done

section "metrics"
has_metric() { server wget -qO- http://localhost:3100/metrics | grep -E "^$1(\{| )"; }
for metric in loki_ingester_bytes_received_total loki_request_duration_seconds_bucket loki_ingester_streams \
    loki_storage_bytes_used loki_storage_bytes_total; do
    check "$metric" has_metric "$metric"
done

section "troubleshooting"
check "promtail reaches loki" collector wget -O- http://loki:3100/ready
check "kubectl exec loki-0 -- df -h /loki" server df -h /loki
check "kubectl get configmap promtail-config" kubectl get configmap -n logging promtail-config -o yaml
has_pod_target() { collector wget -O- http://localhost:9080/targets | grep "scheduler-$run"; }
check "promtail /targets lists the pod" has_pod_target

section "scaling"
scale() { kubectl scale -n logging "$1" --replicas "$2" && kubectl rollout status -n logging "$1" --timeout=300s; }
is_complete() { has_sequence "{pod=\"scheduler-$run\"} |~ \"^[0-9]+$\"" "$1"; }
last_number() { kubectl logs -n airflow "scheduler-$run" | grep -E '^[0-9]+$' | tail -n 1; }
for deployment in $(kubectl get deployment -n logging -l skald/member=loki -o name); do
    replicas=$(kubectl get -n logging "$deployment" -o 'jsonpath={.spec.replicas}')
    check "$deployment grows" scale "$deployment" $((replicas + 1))
    check "$deployment shrinks" scale "$deployment" "$replicas"
    check "no lines are lost or duplicated" within 60 is_complete "$(last_number)"
done

section "restart"
has_new_retention() {
    kubectl exec -n logging "$1" -- wget -qO- http://localhost:3100/config/tenant/v1/limits | grep -E '^retention_period: (72h|3d)'
}
# Skip the edit for Helm releases: the next upgrade would report it as a conflict.
if [[ -z $(kubectl get secret -n logging -l owner=helm -o name) ]]; then
    check "kubectl edit configmap loki-config" env KUBE_EDITOR="perl -pi -e 's/(retention_period: )\d+h/\${1}72h/'" \
        kubectl edit configmap -n logging loki-config
    check "kubectl rollout restart statefulset" kubectl rollout restart statefulset -n logging loki
    check "the StatefulSet is ready again" await_rollouts
    for pod in $(kubectl get pods -n logging -l skald/member=loki -o 'jsonpath={.items[*].metadata.name}'); do
        check "the new retention applies in $pod" within 120 has_new_retention "$pod"
    done
fi
check "kubectl rollout restart" kubectl rollout restart statefulset,deployment -n logging -l skald/member=loki
check "all workloads are ready again" await_rollouts
check "no lines are lost or duplicated across the restart" within 60 is_complete "$(last_number)"

summary
