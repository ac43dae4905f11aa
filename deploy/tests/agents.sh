#!/usr/bin/env bash
# Tests the manifests in deploy/agents on a test cluster: labels, queries, a rule, the diagnosis of a run, and delivery
# across a restart and an outage.
#
#   deploy/tests/agents.sh IMAGE AGENT…
#
# IMAGE is the output of deploy/image.sh. An AGENT is alloy or fluent-bit. Each gets a new Skald,
# in namespaces that start with `agents-` and are deleted afterward. Position files remain on the nodes.
#
# Requires helm, kubectl, curl and jq. SHELL_IMAGE overrides the image of the log-producing pods.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
. deploy/tests/lib.sh
. deploy/tests/platform.sh

skald_image=${1:?missing IMAGE}
: "${2:?missing AGENT}"
prefix=agents-
logging=${prefix}logging
airflow=${prefix}airflow
platform=${prefix}ml-platform
# The runtime splits a line after 16 KiB.
long_line_bytes=100000

test_agent() {
    section "$agent: deployment"
    check "Skald starts" install_skald || return
    check "applications start" start_applications || return
    check "the collector sends terminations" within 120 has_results '{job_name="llm", stream="events"} |= "exit_code=1"'
    check "no logs arrive without the agent" has_only_events
    check "$agent starts" install_agent || return
    check "logs arrive" within 120 has_results "{namespace=\"$airflow\", stream=\"stdout\"}" || return

    section "$agent: labels"
    check_labels "Pod" "$airflow" "scheduler-$run" "app=airflow job=$airflow/scheduler-$run"
    check_labels "Airflow task" "$airflow" 'ml-training-.*' "app=airflow dag_id=ml_training job=$airflow/ml_training/train_model"
    check_labels "Job" "$platform" 'training-.*' "app=training job=training-$run job_name=training-$run"
    check_labels "Job of a JobSet" "$platform" 'tune-.*' "app=tune job=tune-29000000 job_name=sweep"
    check_labels "PyTorchJob" "$platform" llm-0 "app=trainer job=$platform/llm-0 job_name=llm"
    check_labels "Pod without labels" "$platform" text "app=text job=$platform/text"

    section "$agent: queries, rules and runs"
    check_queries
    check "lines and timestamps are those of kubectl logs" within 60 matches_kubectl_logs text
    check "the rules for runs load" load_rules
    check "MLflowExperimentFailed selects the failure" within 180 selects_event MLflowExperimentFailed
    check "AirflowDAGFailure selects the failure" within 180 selects_event AirflowDAGFailure
    check "the run failed because rank 1 ran out of memory" within 60 is_diagnosed

    section "$agent: delivery"
    check "each line is stored once across a restart" survives_restart
    check "each line is stored once across an outage" survives_outage
}

install_skald() {
    # Without PrometheusRules, this Skald and another in the cluster do not evaluate each other's rules.
    helm install agents deploy/helm --namespace "$logging" --create-namespace --wait \
        --set fullnameOverride=loki,promtail.podLogs=false \
        --set singleBinary.resources.requests.cpu=10m,promtail.resources.requests.cpu=10m \
        --set-string "loki.image.repository=${skald_image%:*},loki.image.tag=${skald_image##*:}" \
        --set monitoring.rules.enabled=false,monitoring.alerts.enabled=false \
        --set monitoring.dashboards.enabled=false,monitoring.datasource.enabled=false \
        --set loki.structuredConfig.ruler.kubernetes.enabled=false
}

manifest() { sed "s/logging/$logging/g; s|/var/lib/skald-agents|/tmp/skald-agents/$run|" "deploy/agents/$agent.yaml"; }
await_agent() { kubectl rollout status -n "$logging" "daemonset/$agent" --timeout=300s; }
install_agent() { manifest | kubectl apply -f - && await_agent; }
restart_agent() { kubectl rollout restart -n "$logging" "daemonset/$agent" && await_agent; }

uninstall() {
    manifest | kubectl delete --ignore-not-found -f -
    helm uninstall agents --namespace "$logging" --ignore-not-found
    kubectl delete namespace --ignore-not-found "$logging" "$airflow" "$platform"
} >/dev/null

start_applications() {
    {
        applications
        # Rank 0 only reports that it has lost rank 1.
        failing_rank 0 'RuntimeError: Connection closed by peer'
        failing_rank 1 'torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB'
        KIND=Job application ml-platform tune-29000000 '{"jobset.sigs.k8s.io/jobset-name": "sweep"}' 'echo trial'
        application ml-platform counter '{}' 'seq $((last + 1)) $((last + 100)); last=$((last + 100))'
        application ml-platform text '{}' "
            printf '%s\n' '  indented' '{\"b\": \"größe\", \"a\": \"x\\ny\"}' same same
            head -c $long_line_bytes /dev/zero | tr '\\0' x; echo; exit"
    } | jq -s '{apiVersion: "v1", kind: "List", items: .}' >"$work/applications.json"

    kubectl create namespace "$airflow" && kubectl create namespace "$platform" &&
        within 30 kubectl apply -f "$work/applications.json" || return
    # An agent may split a long line that is still being written.
    kubectl wait -n "$platform" --for=jsonpath='{.status.phase}'=Succeeded pod/text --timeout=300s
}

# failing_rank RANK EXCEPTION: prints a pod of the PyTorchJob `llm`.
failing_rank() {
    application ml-platform "llm-$1" '{"app.kubernetes.io/name": "trainer", "training.kubeflow.org/job-name": "llm"}' "
        for step in 1 2 3; do echo \"[rank$1]: step=\$step loss=0.5\"; sleep 1; done
        printf '[rank$1]: %s\n' 'Traceback (most recent call last):' '  File \"train.py\", line 9, in <module>' \
            '    loss.backward()' '$2' >&2
        exit 1"
}

has_only_events() { get /loki/api/v1/label/stream/values | jq -e '.data - ["run_state"] == ["events"]'; }

# check_labels NAME NAMESPACE POD LABELS: the pod's output is one stream, with the common labels and LABELS.
check_labels() { check "$1" within 60 has_labels "${@:2}"; }
has_labels() {
    get /loki/api/v1/series --data-urlencode \
        "match[]={namespace=\"$1\", pod=~\"$2\", container=\"main\", stream=\"stdout\", filename=~\".+/main/0.log\"}" |
        jq -r '.data[] | del(.namespace, .pod, .container, .stream, .filename, .service_name, .job_uid) |
            to_entries | map("\(.key)=\(.value)") | sort | join(" ")' | diff - <(echo "$3")
}

matches_kubectl_logs() {
    # Agents differ in which part of a split line they take its timestamp from.
    local normalize="map(if .[1] | length == $long_line_bytes then .[1:] else . end) | sort[]"
    kubectl logs -n "$platform" "$1" --timestamps |
        jq -Rnc '[inputs | ["\(.[:19] + "Z" | fromdate)\(.[20:29])", .[31:]]] | '"$normalize" >"$work/expected"
    [[ -s $work/expected ]] || return

    get /loki/api/v1/query_range --data-urlencode "query={namespace=\"$platform\", pod=\"$1\", stream=\"stdout\"}" |
        jq -c "[.data.result[].values[]] | $normalize" | diff "$work/expected" -
}

# The ruler API takes one group, not a file.
load_rules() {
    sed '/^groups:/d; s/^- name:/  name:/' deploy/rules/runs.yaml |
        curl -fsS "$url/loki/api/v1/rules/test" -H 'Content-Type: application/yaml' --data-binary @-
}

# Leaves out the events, so that the diagnosis rests on what the agent sent.
is_diagnosed() {
    get /api/v1/runs --data-urlencode "query={namespace=\"$platform\", stream!=\"events\"}" |
        jq -ec '.runs[] | select(.id == "llm") | {status, category, ranks, cause} | debug |
            .status == "failed" and .category == "out_of_memory" and .ranks == 2 and (.cause | contains("rank 1"))'
}

counter() { kubectl logs -n "$platform" counter --tail=1; }
counter_exceeds() { (($(counter) > $1)); }
# Waits for 1,000 more lines, which take 20 seconds.
advance_counter() { within 120 counter_exceeds $(($(counter) + 1000)); }
has_counter() { within 120 has_sequence "{namespace=\"$platform\", pod=\"counter\", stream=\"stdout\"}" "$1"; }

survives_restart() { restart_agent && advance_counter && has_counter "$(counter)"; }

survives_outage() {
    local last
    kubectl scale -n "$logging" statefulset/loki --replicas=0 || return
    kubectl wait -n "$logging" --for=delete pod/loki-0 --timeout=300s || return
    advance_counter && last=$(counter) && advance_counter || return

    # Without its log file, the pod's lines exist only in the agent's buffer. That of Alloy is in memory.
    kubectl delete pod -n "$platform" counter --grace-period=1 || return
    if [[ $agent != alloy ]]; then
        restart_agent || return
    fi

    kubectl scale -n "$logging" statefulset/loki --replicas=1 && within 300 get /ready && has_counter "$last"
}

agent=$2
trap 'uninstall; cleanup' EXIT
connect_to_service
url=${url/namespaces\/logging/namespaces/$logging}

for agent in "${@:2}"; do
    test_agent || kubectl logs -n "$logging" "daemonset/$agent" --tail=20
    uninstall
done
summary
