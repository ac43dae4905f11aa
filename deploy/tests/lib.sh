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

is_firing() { get /prometheus/api/v1/alerts | jq -e --arg name "$1" 'any(.data.alerts[]; .labels.alertname == $name and .state == "firing")'; }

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

cleanup() {
    [[ -z ${proxy:-} ]] || kill "$proxy"
    rm -rf "$work"
}
