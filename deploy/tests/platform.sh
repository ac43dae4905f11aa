# shellcheck shell=bash
# Pods that imitate the logs of Airflow, MLflow and training jobs, and a platform team's typical queries on them.
# The failures are recorded from the real programs.
# Source it after lib.sh.

image=${SHELL_IMAGE:-busybox:1.37-musl}
run=test-$(date +%s)
start_time=$(date +%s)000000000
# Precedes the namespaces `airflow` and `ml-platform`.
prefix=

# Adds the prefix to the selectors on standard input.
with_prefix() { sed "s/namespace=\"/&$prefix/g"; }

has_results() { get /loki/api/v1/query_range --data-urlencode "query=$1" -d "start=$start_time" | jq -e '.data.result | length > 0'; }
query() { check "$1" within 60 has_results "$(with_prefix <<<"$1")"; }

# Prints a Pod, or a Job with KIND=Job, that logs a few lines every two seconds.
application() {
    local namespace=$prefix$1 name=$2 labels=$3 script=$4 kind=${KIND:-Pod}
    local pod
    pod=$(jq -nc --arg image "$image" --arg script "while true; do $script; sleep 2; done" '{
        terminationGracePeriodSeconds: 0, restartPolicy: "Never", containers: [{
            name: "main", image: $image, imagePullPolicy: "IfNotPresent", command: ["sh", "-c", $script],
            resources: {requests: {cpu: "5m", memory: "8Mi"}}}]}')
    jq -nc --arg namespace "$namespace" --arg name "$name" --argjson labels "$labels" --argjson pod "$pod" \
        --arg kind "$kind" '
        {metadata: {namespace: $namespace, name: $name, labels: $labels}} +
        if $kind == "Job" then {apiVersion: "batch/v1", kind: $kind, spec: {template: {metadata: {labels: $labels}, spec: $pod}}}
        else {apiVersion: "v1", kind: $kind, spec: $pod} end'
}

applications() {
    local now='$(date -u +%Y-%m-%dT%H:%M:%S)'
    application airflow scheduler-$run '{"app": "airflow"}' "
        echo \"[$now] INFO - Adopted 3 tasks\"
        echo \"[$now] INFO - heartbeat\"
        echo \"[$now] ERROR - Task failed with exception\"
        if [ -z \"\$tick\" ]; then $(recorded airflow/scheduler-0); fi
        echo 'level=info msg=\"task done\" duration=12.5s'
        tick=\$((tick + 1)); echo \"\$tick\""
    application airflow ml-training-train-model-$run \
        '{"app": "airflow", "dag_id": "ml_training", "task_id": "train_model"}' "
        echo \"[$now] INFO - Training completed experiment_id=exp_123 accuracy=0.95\""
    application ml-platform mlflow-$run '{"app": "mlflow"}' "
        echo 'Starting experiment: 8c5f0d'
        echo 'run done experiment_id=12'
        echo '{\"message\": \"no artifact store\", \"level\": \"error\"}'"
    application ml-platform churn-$run '{"app": "churn"}' "sleep 30; $(recorded training-churn-crash); exit 1"
    KIND=Job application ml-platform training-$run '{"app": "training"}' "
        echo '{\"message\": \"Training started\", \"experiment_id\": \"exp_123\", \"model_type\": \"random_forest\", \"level\": \"info\"}'
        echo '{\"timestamp\":\"'$now'\",\"level\":\"INFO\",\"message\":\"Training started\",\"extra\":{\"dataset_size\": 10000}}'"
}

check_queries() {
    query '{namespace="airflow"}'
    query '{namespace="airflow"} |= "ERROR"'
    query '{namespace="ml-platform", app="mlflow"}'
    query '{namespace=~".*"} |= "ERROR"'
    query '{namespace="airflow"} |= "Task failed"'
    query '{namespace="ml-platform", app="mlflow"} |~ "experiment_id=\\d+"'
    query 'sum(count_over_time({namespace="airflow"} |= "ERROR" [1m]))'
    query 'topk(10, sum by (pod) (count_over_time({namespace=~".*"}[5m])))'
    query '{namespace="ml-platform", job=~"training-.*"}'
    query '{namespace="airflow"} [5m]'
    query '{namespace="airflow", pod=~"scheduler-.*"} |= "INFO" != "heartbeat"'
    query '{app="mlflow"} | json | level="error"'
    query '{app="airflow"} | logfmt | duration > 10s'
    query 'sum(rate({namespace="airflow"} |= "ERROR" [5m]))'
    query '{namespace="airflow", job=~".*ml_training.*"} |= "experiment_id"'
    query '{namespace="ml-platform", app="mlflow"} |= "Starting experiment"'
    query '{namespace="ml-platform", job=~"training-.*"} | json'
}
