#!/usr/bin/env bash
# Starts docker-compose.yml as described in the README, with a separate project name and free ports, and removes it
# afterwards. Checks that logs are collected, the demo fills the dashboards, no entries are lost when ingesters are killed
# or any container restarts, and Trino can read the table.
#
# Requires Docker with Compose, curl and jq.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
. deploy/tests/lib.sh

export COMPOSE_PROJECT_NAME=skald-test SKALD_PORT=0 OTLP_PORT=0 GRAFANA_PORT=0 TRINO_PORT=0

finish() {
    ((${#failures[@]} == 0)) || docker compose --profile '*' logs --no-color --tail 20
    docker compose --profile '*' --progress quiet down --volumes --timeout 60
    cleanup
}
trap finish EXIT

resume() { docker compose up --detach --no-build --wait "$@" && url=http://$(docker compose port query-frontend 3100); }
push() { seq "$1" "$2" | docker compose exec --no-TTY query-frontend skald push --label test=numbers --batch-bytes 4KB --rate 10000 --quiet; }
check_sequence() { check "lines 1 to $1 are stored exactly once" has_sequence '{test="numbers"}' "$1"; }
has_results() { get /loki/api/v1/query_range --data-urlencode "query=$1" | jq -e '.data.result | length > 0'; }
prometheus() { docker compose exec --no-TTY query-frontend wget -qO- "http://prometheus:9090/api/v1/$1" | jq -e "$2"; }

section "start"
check "docker compose --profile demo up -d" docker compose --profile demo up -d || exit 1
check "all services are healthy" resume || exit 1
check "web UI" get / -H 'Accept: text/html' -o /dev/null
check "the first start names the address" within 30 sh -c 'docker compose logs welcome | grep -F "Open Grafana at http://"'
check "container logs are collected" within 60 has_results '{job="containers", app="ingester-a"}'
check "Prometheus scrapes Skald, the collector and the object store" within 60 prometheus 'query?query=up' \
    '.data.result | length == 11 and all(.value[1] == "1")'
check "the object store reports its volume" within 90 prometheus 'query?query=loki_storage_bytes_total' \
    'any(.data.result[]; .metric.job == "object-store")'
check "delete requests need no account" get /loki/api/v1/delete
check "Prometheus loads the health alerts" prometheus rules 'any(.data.groups[].rules[]; .name == "SkaldProcessDown")'

section "dashboards"
has_history() { get /loki/api/v1/query_range --data-urlencode "query=$1" -d since=3h -d step=10m | jq -e '.data.result | length > 0'; }
while IFS=$'\t' read -r title query; do
    check "the demo fills \"$title\"" within 300 has_history "$query"
done < <(jq -r '.panels[] | select(.targets) | .title + "\t" + (.targets[0].expr | gsub("\\$__range"; "3h") | gsub("\\$__auto"; "10m") |
    gsub("\\$(namespace|app|owner)"; ".+") | gsub("\\$search"; ""))' deploy/grafana/provisioning/dashboards/{platform,runs}.json)

section "alerting"
docker run --rm --label com.docker.compose.project=airflow "${SHELL_IMAGE:-busybox:1.37-musl}" \
    sh -c "$(recorded airflow/scheduler-0); sleep 15" >/dev/null
check "AirflowDAGFailure selects the failure" within 120 selects_event AirflowDAGFailure

section "ingester failures"
check "push" push 1 5000
docker compose kill ingester-b >/dev/null 2>&1
check "push with one ingester down" push 5001 10000
check_sequence 10000
check "ingester recovers" resume
push 10001 40000 &
push_pid=$!
within 30 has_results '{test="numbers"} |= "10001"' >/dev/null
docker compose kill ingester-c >/dev/null 2>&1
check "push while another ingester is killed" wait "$push_pid"
check_sequence 40000
check "that ingester recovers" resume

section "restart of each container"
trickle() {
    local number=0
    until [[ -e $work/stop ]]; do echo $((++number)) && echo "$number" >"$work/last" && sleep 0.1; done |
        docker run --rm --interactive --network "${COMPOSE_PROJECT_NAME}_default" skald \
            push --addr http://query-frontend:3100 --label test=trickle --batch-wait 200ms --retry-timeout 3m --quiet
}
can_flush() { url=http://$(docker compose port query-frontend 3100) && curl -fsS --max-time 60 -X POST "$url/flush"; }
heals() { docker restart "$1" && within 120 can_flush && within 120 has_sequence '{test="trickle"}' "$(<"$work/last")"; }
trickle &
trickle_pid=$!
for container in $(docker compose ps --format '{{.Name}}'); do
    check "$container" heals "$container"
done
touch "$work/stop"
check "every push of the trickle is accepted" wait "$trickle_pid"
check "the trickle is stored exactly once" within 60 has_sequence '{test="trickle"}' "$(<"$work/last")"

section "restart"
check "docker compose stop" docker compose stop
check "docker compose up" resume
check_sequence 40000

section "SQL"
check "docker compose --profile sql up" resume trino
sql_count() {
    docker compose exec --no-TTY trino trino --execute \
        "SELECT count(DISTINCT line) FROM delta.skald.logs WHERE json_extract_scalar(labels, '$.test') = 'numbers'" | grep -w 40000
}
check "Trino returns the same count" sql_count

summary
