"""Measures what default settings cost when little happens: CPU, memory and the bill for requests.

A layout is `disk` or `bucket` (one process), `cluster` (the chart's eleven microservices) or `vlogs`, and the number of tenants. With `-jobs`,
each tenant also has a training job and the bundled rules on runs. All layouts run at the same time.

After an idle phase, 50 lines a second arrive in pushes that take turns among the tenants. A phase under 31 minutes misses their flushes.
"""
import collections, concurrent.futures, contextlib, json, os, pathlib, random, subprocess, tempfile, time

import rig, systems

# The list prices of docs/stores.md.
DOLLARS = {"PUT": 5e-6, "LIST": 5e-6, "GET": 4e-7, "DELETE": 0}
SECONDS_PER_MONTH = 730 * 3600
# The first vacuum of each table comes within five minutes.
SETTLE_SECONDS = 330
ROLES = ["ingester"] * 3 + ["distributor", "querier", "query-frontend"] * 2 + ["compactor", "ruler"]
RULES = pathlib.Path(__file__).resolve().parents[2] / "deploy/rules/runs.yaml"
DEFAULTS = {"server.log_level": "info", "memberlist.failure_timeout": "5s"}


def request_line(r):
    return json.dumps({"ts": time.strftime("%FT%TZ", time.gmtime()), "level": "error" if r.random() < .01 else "info", "msg": "request served",
                       "route": "/v1/orders/" + r.choice(["get", "list", "create"]), "status": 200, "took_ms": round(r.expovariate(.03), 1),
                       "user": f"u{r.randrange(5000)}", "trace_id": f"{r.getrandbits(128):032x}"})


def push_body(r, turn, has_job):
    """Returns ten lines from two of twenty pods."""
    now = time.time_ns()
    streams = [{"stream": {"namespace": "prod", "app": f"svc{pod % 5}", "pod": f"svc-{pod}"},
                "values": [[str(now + i), request_line(r)] for i in range(5)]} for pod in (turn % 10, 10 + turn % 10)]
    if has_job:
        streams[0]["values"].pop()
        streams.append({"stream": {"namespace": "prod", "app": "train", "job_id": "4711"},
                        "values": [[str(now), f"step: {turn + 1} | loss: {2 + 50 / (turn + 10):.4f} | lr: 3e-4"]]})
    return json.dumps({"streams": streams}).encode()


def measure(title, members, store, work):
    """Returns the figures of a phase, and prints its dearest requests."""
    def log_bytes():
        return sum(member.log.stat().st_size for member in members)

    logged = log_bytes()
    with store.lock:
        store.requests.clear()
    with rig.Meter(store, *members) as meter:
        work()

    seconds = meter["wall"]
    with store.lock:
        bill = collections.Counter({key: DOLLARS[key[0]] * count / seconds * SECONDS_PER_MONTH for key, count in store.requests.items()})
    print(title, *(f"  ${dollars:.2f} {kind} {name}" for (kind, name), dollars in bill.most_common(10)), sep="\n", flush=True)
    return {"Millicores": 1000 * meter["cpu"] / seconds, "Anonymous memory, MB": sum(member.megabytes("RssAnon") for member in members),
            "Own log, MB/h": (log_bytes() - logged) * 3600e-6 / seconds, "Requests an hour": meter["requests"] * 3600 / seconds,
            "Dollars a month": f"{bill.total():.2f}"}


def start(o, kind, store, stack):
    if kind == "cluster":
        return stack.enter_context(rig.cluster_of(o, store, ROLES, DEFAULTS))
    if kind == "vlogs":
        return [stack.enter_context(systems.VictoriaLogs(o.victoria_logs, parses_json=True))]
    if kind == "disk":
        store = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    return [stack.enter_context(rig.Skald(o, store, DEFAULTS))]


def run_layout(o, layout):
    kind, count, *jobs = layout.split("-")
    tenants = [str(tenant) for tenant in range(int(count))]
    store = rig.Store(0)
    turns = collections.Counter()
    r = random.Random(1)

    def member(role):
        return members[ROLES.index(role) if kind == "cluster" else 0]

    def push(tenant, has_job):
        member("distributor").push(push_body(r, turns[tenant], has_job), tenant, "/insert" * (kind == "vlogs") + "/loki/api/v1/push")
        turns[tenant] += 1

    def trickle():
        started = time.time()
        for n in range(o.trickle * 5):
            push(tenants[n % len(tenants)], bool(jobs))
            time.sleep(max(0, started + (n + 1) / 5 - time.time()))

    with contextlib.ExitStack() as stack:
        members = start(o, kind, store, stack)
        for tenant in tenants:
            push(tenant, False)
            if jobs:
                subprocess.run([o.skald, "rules", "sync", RULES, "--addr", f"http://127.0.0.1:{member('ruler').port}", "--tenant", tenant],
                               check=True, capture_output=True, env={})
        for ingester in members[:ROLES.count("ingester")]:
            ingester.call("/internal/force_flush" if kind == "vlogs" else "/flush", b"")
        time.sleep(SETTLE_SECONDS)

        phases = {"idle": lambda: time.sleep(o.idle), "trickle": trickle}
        figures = {phase: measure(f"{layout}, {phase}", members, store, work) for phase, work in phases.items()}
        if kind != "vlogs":
            result = member("query-frontend").get("query", tenant="0", query='sum(count_over_time({namespace="prod"}[24h]))')["data"]["result"]
            assert int(result[0]["value"][1]) == 10 * turns["0"], f"{layout}: counted {result}, sent {10 * turns['0']}"
        return figures


def add_arguments(p):
    p.add_argument("layouts", nargs="*", default=["disk-1", "bucket-1", "bucket-100", "bucket-100-jobs", "cluster-1", "cluster-100"])
    p.add_argument("--victoria-logs", type=os.path.abspath, metavar="BIN")
    p.add_argument("--idle", type=int, default=300, metavar="SECONDS")
    p.add_argument("--trickle", type=int, default=1860, metavar="SECONDS")


def run(o):
    layouts = o.layouts + ["vlogs-100"] * bool(o.victoria_logs)
    with concurrent.futures.ThreadPoolExecutor(len(layouts)) as threads:
        results = dict(zip(layouts, threads.map(lambda layout: run_layout(o, layout), layouts)))
    for phase in "idle", "trickle":
        rig.print_table(phase, {layout: figures[phase] for layout, figures in results.items()})
