# shellcheck shell=bash
# Shared helpers for the test scripts in this directory, which run from the repository root.

work=$(mktemp -d)
passed=0
failures=()

section() { printf '\n=== %s (%ds)\n' "$*" "$SECONDS"; }

# check NAME COMMAND…: runs the command and prints the last lines of its output if it fails.
check() {
    local name=$1
    shift
    if "$@" >"$work/output" 2>&1; then
        passed=$((passed + 1))
        printf 'ok      %s\n' "$name"
    else
        failures+=("$name")
        printf 'FAILED  %s\n' "$name"
        tail -n 6 "$work/output" | cut -c1-300 | sed 's/^/        /'
        return 1
    fi
}

# within SECONDS COMMAND…: retries the command until it succeeds or the timeout expires.
within() {
    local deadline=$((SECONDS + $1))
    shift
    until "$@"; do
        ((SECONDS < deadline)) || return 1
        sleep 1
    done
}

# fails_with TEXT COMMAND…
fails_with() { ! "${@:2}" >"$work/failure" 2>&1 && grep -F "$1" "$work/failure"; }

# Prints the totals. Fails if any check failed.
summary() {
    printf '\n%d passed, %d failed\n' "$passed" "${#failures[@]}"
    ((${#failures[@]} == 0)) || { printf '%s\n' "${failures[@]}" && return 1; }
}

# The functions below call the API at $url.

get() { curl -G -fsS --max-time 60 "${url:?}$1" "${@:2}"; }

# has_sequence QUERY LAST: succeeds if the query returns the numbers from 1 to at least LAST, each exactly once.
has_sequence() {
    get /api/v1/entries --data-urlencode "query=$1" -d since=24h -d format=text | sort -n |
        awk -v last="$2" '$0 != NR { print "expected " NR ", found " $0; bad = 1; exit }
            END { print NR " lines"; exit bad || NR < last }'
}

has_rule() { get /prometheus/api/v1/rules | jq -e --arg name "$1" 'any(.data.groups[].rules[]; .name == $name)'; }
is_firing() { get /prometheus/api/v1/alerts | jq -e --arg name "$1" 'any(.data.alerts[]; .labels.alertname == $name and .state == "firing")'; }
rule_query() { jq -er --arg name "$1" 'first(.data.groups[].rules[] | select(.name == $name)).query'; }
# A subscription never fires, so this runs its query.
selects_event() {
    local query
    query=$(get /prometheus/api/v1/rules | rule_query "$1") || return
    get /loki/api/v1/query_range --data-urlencode "query=$query" | jq -e '.data.result | length > 0'
}

# Prints a script that prints the recorded output with the label job=$1. Its DAG runs get new IDs.
recorded() {
    jq -nr --arg job "$1" 'foreach inputs as $row (null; ($row | objects.job) // .; select(. == $job) | $row | arrays[1]) |
        "printf \"%s\\n\" \(@sh)"' crates/testing/system-tests/src/dashboards/recorded.jsonl | sed "s/manual__/$RANDOM-/g"
}

# Points $url at the `loki` Service through the Kubernetes API proxy, which, unlike a port forward, survives pod
# restarts.
connect_to_service() {
    kubectl proxy --port 0 >"$work/proxy" 2>/dev/null &
    proxy=$!
    within 30 grep -qs serve "$work/proxy"
    url=http://$(awk '{print $NF}' "$work/proxy")/api/v1/namespaces/logging/services/loki:http/proxy
}

await_rollouts() {
    local workload
    for workload in $(kubectl get statefulset,deployment,daemonset -n logging -o name); do
        kubectl rollout status -n logging "$workload" --timeout=600s || return
    done
}

rule_crd=customresourcedefinition/prometheusrules.monitoring.coreos.com
install_rule_crd() { kubectl create -f deploy/tests/prometheus-rule.yaml && within 60 kubectl wait --for=condition=established "$rule_crd"; }

# The tests delete these objects at the end, so they must not belong to anyone else.
require_empty_cluster() {
    local existing
    existing=$(kubectl get namespace/logging "$rule_crd" --ignore-not-found -o name) || exit
    [[ -z $existing ]] || { echo "the cluster already has $existing" && exit 1; }
}

# Creates the Secret `certificates`, and leaves its files in $work.
create_certificates() {
    local key=(-newkey rsa:2048 -nodes -days 1 -x509)
    openssl req "${key[@]}" -subj /CN=authority -keyout "$work/ca.key" -out "$work/ca.crt" &&
        openssl req "${key[@]}" -subj /CN=loki -keyout "$work/tls.key" -out "$work/tls.crt" -CA "$work/ca.crt" -CAkey "$work/ca.key" \
            -addext subjectAltName=DNS:loki.logging.svc -addext basicConstraints=CA:false &&
        kubectl create secret generic -n logging certificates --from-file={"$work/ca.crt","$work/tls.crt","$work/tls.key"}
}

cleanup() {
    [[ -z ${proxy:-} ]] || kill "$proxy"
    rm -rf "$work"
}
