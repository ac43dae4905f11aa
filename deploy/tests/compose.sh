#!/usr/bin/env bash
# Starts docker-compose.yml as the README does, under another project name and on free ports, and removes it at the end. Checks
# that logs are collected, that an alert fires, that no entry is lost when ingesters are killed, and that Trino reads the table.
#
# It needs Docker with Compose, curl and jq.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
. deploy/tests/lib.sh

export COMPOSE_PROJECT_NAME=skald-test SKALD_PORT=0 GRAFANA_PORT=0 TRINO_PORT=0

finish() {
    ((${#failures[@]} == 0)) || docker compose --profile '*' logs --no-color --tail 20
    docker compose --profile '*' --progress quiet down --volumes --timeout 60
    clean_up
}
trap finish EXIT

resume() { docker compose up --detach --no-build --wait "$@" && url=http://$(docker compose port api 3100); }
push() { seq "$1" "$2" | docker compose exec --no-TTY api skald push --label test=numbers --batch-bytes 1KB --rate 10000 --quiet; }
expect() { check "the numbers 1 to $1 are there, each once" has_numbers '{test="numbers"}' "$1"; }
finds() { get /loki/api/v1/query_range --data-urlencode "query=$1" | jq -e '.data.result | length > 0'; }
prometheus() { docker compose exec --no-TTY api wget -qO- "http://prometheus:9090/api/v1/$1" | jq -e "$2"; }

section "start"
check "docker compose --profile demo up -d" docker compose --profile demo up -d || exit 1
check "all services are healthy" resume || exit 1
check "the web UI" get / -H 'Accept: text/html' -o /dev/null
check "the generator's logs arrive" within 60 finds '{app="checkout"}'
check "the logs of containers are collected" within 60 finds '{job="containers", app="ingester-a"}'
check "Prometheus scrapes Skald and the collector" within 60 prometheus 'query?query=up' \
    '.data.result | length == 8 and all(.value[1] == "1")'
check "Prometheus has the alerts on Skald's health" prometheus rules 'any(.data.groups[].rules[]; .name == "SkaldProcessDown")'

section "an alert"
docker run --rm --label com.docker.compose.project=airflow "${SHELL_IMAGE:-busybox:1.37-musl}" \
    sh -c 'for n in $(seq 15); do echo "ERROR - DAG ml_training failed"; sleep 1; done' >/dev/null
check "AirflowDAGFailure fires" within 120 is_firing AirflowDAGFailure

section "failing ingesters"
check "a push" push 1 5000
docker compose kill ingester-b >/dev/null 2>&1
check "a push without one ingester" push 5001 10000
expect 10000
check "it comes back" resume
push 10001 40000 &
pushing=$!
within 30 finds '{test="numbers"} |= "10001"' >/dev/null
docker compose kill ingester-c >/dev/null 2>&1
check "a push while another is killed" wait "$pushing"
expect 40000

section "a restart"
check "docker compose stop" docker compose stop
check "docker compose up" resume
expect 40000

section "SQL"
check "docker compose --profile sql up" resume trino
sql_count() {
    docker compose exec --no-TTY trino trino --execute \
        "SELECT count(DISTINCT line) FROM delta.skald.logs WHERE json_extract_scalar(labels, '$.test') = 'numbers'" | grep -w 40000
}
check "Trino counts the same" sql_count

summary
