"""Measures how Skald's cost grows with a month or a year of logs at 10 MB/s.

  pushed      cold queries over a scaled-down month that is really pushed and compacted
  repeated    panels over that month that were answered once, after a restart and at other steps; the target is 3 s
  full        cold queries over a full-size month, made of copies of 15 real minutes
  upkeep      flushes, idle time, warm queries and memory, by the age of such a table
  compaction  one tenant's backlog on one core, on two cores, and on two compactors
  replicas    blocks per GB and a cold histogram, with one replica and with three
  commits     the commits per second that one table takes, by the number of ingesters

Every result of `pushed`, `repeated` and `full` is checked. The object store is an S3 server in this process that counts and delays
requests. Cells read: CPU time, requests, bytes read, wall time.
"""
import concurrent.futures, contextlib, dataclasses, pathlib, random, statistics, tempfile, time

from rig import COMPACT_NOW, FINAL_LEVEL, NO_UPKEEP, Meter, Skald, Store, cluster_of, live_blocks, number, print_table, read_log, replicas, wait_for
from . import copies, lines, panels
from .lines import DAY, S, SLICE

ALL = '{service_name=~".+"}'
# The lines of each pod in a slice of the scaled-down month.
PUSHED_ROWS = 8


@dataclasses.dataclass
class Month:
    """What a table must contain."""
    end: int
    pods: range
    rows: int
    days: int = 30

    def labels(self):
        first_seen = {lines.pod_ids(pod, at): (pod, at) for at in range(self.end - self.days * DAY, self.end, SLICE) for pod in self.pods}
        return [lines.pod_labels(*seen) for seen in first_seen.values()]


def histogram(selector, start, end, step):
    return {"query": f"sum by (detected_level) (count_over_time({selector}[{step}s]))", "start": start, "end": end, "step": step}


def total(response):
    return sum(int(value) for series in response["data"]["result"] for _, value in series["values"])


def line_count(response):
    return sum(len(stream["values"]) for stream in response["data"]["result"])


def queries(month):
    """Yields the name, path and parameters of each query, a function that reduces its response, and the right value."""
    labels = month.labels()
    # Like "the last 30 days", the range starts within a block.
    span = {"start": month.end - month.days * DAY + 437 * S + 1, "end": month.end}
    whole_days = span | {"start": month.end - month.days * DAY}
    data = lambda response: set(response["data"])
    newest = lambda response: sum(int(value[0]) >= month.end - SLICE for stream in response["data"]["result"] for value in stream["values"])
    yield "newest 100 lines", "query_range", {"query": ALL, "limit": 100, **span}, newest, 100
    yield "label names", "labels", span, data, {"service_name"}.union(*labels)
    yield "values of namespace", "label/namespace/values", span, data, {pod["namespace"] for pod in labels}
    # A block at the edge of the range would be opened, and a copy has the streams of its original.
    yield "values of pod", "label/pod/values", whole_days, data, {pod["pod"] for pod in labels}
    team = {pod["pod"] for pod in labels if pod["namespace"] == "team-3"}
    yield "values of pod in a namespace", "label/pod/values", {"query": '{namespace="team-3"}', **whole_days}, data, team
    yield "histogram by level", "query_range", histogram(ALL, **whole_days, step=3600), total, month.rows
    yield "histogram by level of all jobs", "query_range", histogram('{job=~".+"}', **whole_days, step=3600), total, month.rows
    by_pod = {"query": f"topk(10, sum by (pod) (count_over_time({ALL}[1d])))", "step": 86400, **whole_days}
    points = lambda response: sum(len(series["values"]) for series in response["data"]["result"])
    yield "top 10 pods per day", "query_range", by_pod, points, 10 * month.days
    services = lambda response: {series["metric"]["service_name"] for series in response["data"]["result"]}
    yield "volume by service", "index/volume", {"query": ALL, "limit": 1000, **span}, services, {pod["app"] for pod in labels}

    absent_ids = [(f"trace ID, absent ({n})", f"{random.Random(n).getrandbits(128):032x}"[::-1], 0) for n in range(1, 6)]
    for name, text, count in [*absent_ids, ("trace ID, present", lines.RARE_ID, 1), ("word, absent", "Zeppelin", 0), ("word, present", lines.RARE_WORD, 1)]:
        yield name, "query_range", {"query": f'{ALL} |= "{text}"', **span}, line_count, count
    ranking = lambda response: response.get("data", response)["total_groups"]
    yield "cost by service", "/api/v1/cost", {"query": ALL, "patterns": 0, **span}, ranking, len({pod["app"] for pod in labels})
    runs = lambda response: response.get("data", response)["total_runs"]
    yield "runs", "/api/v1/runs", {"query": ALL, **whole_days}, runs, sum("run_id" in pod for pod in labels)


def measure_queries(o, store, month, title, skipped=()):
    """Runs each query twice in a new process with default settings, without the aggregates that earlier queries stored."""
    store.latency, columns = o.latency, {"cold": {}, "again": {}, "peak RSS, MB": {}}
    wrong = []
    for name, path, params, reduce, expected in queries(month):
        if name in skipped:
            continue
        store.reset_aggregates()
        with Skald(o, store, NO_UPKEEP) as skald:
            for column in ("cold", "again"):
                with Meter(store, skald) as meter:
                    response = skald.get(path, **params)
                if reduce(response) != expected:
                    wrong.append(f"{name}, {column}: {str(reduce(response))[:300]} instead of {str(expected)[:300]}")
                columns[column][name] = meter.text()
            columns["peak RSS, MB"][name] = skald.megabytes("VmHWM")
    print_table(title, columns)
    assert not wrong, "\n".join(wrong)


def describe(store, sizes):
    overhead = sum(store.find("^_skald/days/t/").values()) / sum(sizes)
    return f"{len(sizes):,} blocks, {sum(sizes) / 1e9:,.1f} GB, day indexes {overhead:.1%}"


def compact(o, store, settings=()):
    """Runs a compactor until it is idle. Returns its CPU seconds and its peak RSS in MB."""
    with Skald(o, store, COMPACT_NOW | {"table.checkpoint_interval": 1} | dict(settings), "compactor") as compactor:
        compactor.settle()
        return compactor.cpu(), compactor.megabytes("VmHWM")


def ingest(o, store, pushes):
    """Pushes and flushes without compaction, beside a tiny second tenant. Returns the CPU seconds."""
    with Skald(o, store, NO_UPKEEP) as skald:
        skald.push(lines.rare_push(time.time_ns()), "tiny")
        for push in pushes:
            skald.push(push)
        skald.flush()
        return skald.cpu()


def last_midnight():
    """Returns the end of a day that the compactor regards as closed."""
    return (time.time_ns() - 7200 * S) // DAY * DAY


def month_pushes(end, pods):
    r = random.Random(1)
    yield lines.rare_push(end - 20 * DAY + S)
    for at in range(end - 30 * DAY, end, SLICE):
        yield lines.push(r, pods, at, SLICE, PUSHED_ROWS)


def pushed_table(o, pushes):
    """Returns a store with the compacted pushes, and its description."""
    store = Store(0)
    ingest(o, store, list(pushes))
    # The slices of a full-size month.
    compact(o, store, {"compactor.slice_duration": "15m", "compactor.min_block_bytes": 0})
    return store, describe(store, [tag["summary"]["file_size"] for tag in live_blocks(store)])


def pushed(o):
    end = last_midnight()
    pods = range(o.pods)
    store, title = pushed_table(o, month_pushes(end, pods))
    rows = 30 * DAY // SLICE * len(pods) * PUSHED_ROWS + 1
    # A cost report reads the pages of blocks that are this small.
    measure_queries(o, store, Month(end, pods, rows), title, ["cost by service"])


def repeated(o):
    """The month of `full` cannot be scanned, because a copy has the entries of its original."""
    end = last_midnight()
    dashboard = panels.create()
    store, title = pushed_table(o, panels.observe(dashboard, month_pushes(end, range(o.pods))))
    panels.measure(o, store, dashboard, end, title)


def real_slice(o):
    """Pushes and compacts 9 GB of lines with the default budgets, once per cache directory."""
    root = o.cache / "slice"
    if not (root / "complete").exists():
        root.mkdir(parents=True)
        start = last_midnight() - SLICE
        ingest(o, root, [lines.rare_push(start + S)])
        ingestion = ingest(o, root, lines.pushes_at_rate(start, SLICE // S))
        compaction, megabytes = compact(o, root, {"table.checkpoint_interval": 50})
        summaries = copies.RealSlice(root).summaries
        gigabytes = sum(summary["raw_bytes"] for summary in summaries) / 1e9
        print_table("One slice", {f"{gigabytes:.1f} GB of lines": {
            "blocks, MB": ", ".join(str(summary["file_size"] // 10**6) for summary in summaries),
            "ingestion, CPU seconds per GB": ingestion / gigabytes, "compaction and indexing, CPU seconds per GB": compaction / gigabytes,
            "peak RSS of the compactor, MB": megabytes}})
        (root / "complete").touch()
    return copies.RealSlice(root)


def full_table(o, days):
    real, store = real_slice(o), Store(0)
    real.install(store, days)
    compact(o, store)
    store.latency = o.latency
    return store, Month(real.end, range(lines.PODS), days * DAY // SLICE * sum(summary["rows"] for summary in real.summaries), days)


def full(o):
    store, month = full_table(o, 30)
    measure_queries(o, store, month, describe(store, store.find("^t/date=").values()))


def median_ms(store, skald, action):
    """Returns the median CPU time of `action` after a first call."""
    times = []
    for _ in range(16):
        with Meter(store, skald) as meter:
            action()
        times.append(meter["cpu"] * 1000)
    return statistics.median(times[1:])


def measure_upkeep(o, days):
    store, month = full_table(o, days)
    row, start, r = {"checkpoint, MB": max(store.find("checkpoint.parquet").values()) / 1e6}, month.end - days * DAY, random.Random(1)
    with Skald(o, store, NO_UPKEEP) as skald:
        warm = {"newest lines of all days": {"query": ALL, "start": start, "end": month.end},
                "histogram of a day": histogram(ALL, month.end - DAY + 600 * S, month.end, 600),
                "trace ID in a day": {"query": f'{ALL} |= "{lines.RARE_ID}"', "start": month.end - DAY, "end": month.end}}
        for name, params in warm.items():
            row[f"warm {name}, CPU ms"] = median_ms(store, skald, lambda: skald.get("query_range", **params))
        flush = lambda: (skald.push(lines.push(r, range(80), time.time_ns(), S, 10)), skald.flush())
        row["push and flush, CPU ms"] = median_ms(store, skald, flush)
        with Meter(store, skald) as meter:
            time.sleep(5)
        row["idle for 5 s, CPU ms"] = meter["cpu"] * 1000
        with Meter(store, skald) as meter:
            assert total(skald.get("query_range", **histogram(ALL, start, month.end, 86400))) == month.rows
        row["histogram of all days"] = meter.text()
        row["peak RSS of one process, MB"] = skald.megabytes("VmHWM")

    # The queries above must leave no work for the compactor.
    store.reset_aggregates()
    with Skald(o, store, {"compactor.compaction_interval": "1s", "table.checkpoint_interval": 1}, "compactor") as compactor:
        compactor.settle()
        row["first passes with checkpoint and vacuum, CPU ms"] = compactor.cpu() * 1000
        with Meter(store, compactor) as meter:
            time.sleep(6)
        row["pass without work, CPU ms"] = meter["cpu"] * 1000 / 6
        row["peak RSS of the compactor, MB"] = compactor.megabytes("VmHWM")
    return row


def upkeep(o):
    print_table("Upkeep, by days", {days: measure_upkeep(o, days) for days in o.days})


def is_compacted(store):
    """Tells whether every block is final and in a day index."""
    with store.lock:
        headers = b"".join(store.objects[key][0][:copies.header_length(key)] for key in store.find("^_skald/days/t/"))
    commits = (store.objects[key][0] for key in store.find(r"^t/_delta_log/\d+\.json"))
    return headers and all(tag["origin"]["level"] == FINAL_LEVEL and add["path"].encode() in headers for add, tag in read_log(commits)[1])


def compaction(o):
    """The backlog has many slices of 180 MB, so that it has many merges, as hours at the full rate would."""
    backlog, end, columns = Store(0), last_midnight(), {}
    ingest(o, backlog, (push for n in range(12) for push in lines.pushes_at_rate(end - DAY + n * 7200 * S, 18)))
    for name, count, parallelism in [("one core", 1, 1), ("two cores", 1, 0), ("two compactors, one core each", 2, 1)]:
        store = Store(o.latency)
        settings = {"compactor.compaction_interval": "3s", "compactor.close_after": "1s", "compactor.target_block_bytes": "16MB",
                    "compactor.max_compaction_parallelism": parallelism}
        with cluster_of(o, store, ["compactor"] * count, settings) as members:
            with store.lock:
                for key in backlog.find("^t/"):
                    store.put(key, backlog.objects[key][0])
            wait_for(lambda: store.counts["read"] > 5e6, pause=.01)
            with Meter(store, *members) as meter:
                wait_for(lambda: is_compacted(store), pause=.25)
        columns[name] = {"seconds until merged and indexed": meter["wall"], "CPU seconds": meter["cpu"]}
    for column in columns.values():
        column["speedup"] = f'{columns["one core"]["seconds until merged and indexed"] / column["seconds until merged and indexed"]:.2f}'
    print_table("A backlog of 2.2 GB", columns)


def replicated(o):
    columns = {}
    for size in (1, 3):
        store = Store(o.latency)
        lines.templates()
        with replicas(o, store, size, NO_UPKEEP) as members:
            start, rows = time.time_ns(), 0
            with Meter(store, *members) as meter:
                for n, push in enumerate(lines.pushes_at_rate(start, o.seconds)):
                    time.sleep(max(0, start / S + n / 10 - time.time()))
                    members[n % size].push(push)
                    rows += push.count(b'["')
                members[0].flush()
        flushed, gigabytes = live_blocks(store), o.seconds * lines.RATE / 1e9
        columns[size] = {"flushed blocks per GB": len(flushed) / gigabytes, "CPU seconds per GB": meter["cpu"] / gigabytes,
                         "PUT and LIST requests per GB": (meter["PUT"] + meter["LIST"]) / gigabytes, "GET requests per GB": meter["GET"] / gigabytes,
                         "stored copies of a line": f'{sum(tag["summary"]["rows"] for tag in flushed) / rows:.2f}'}

        # Only the table is kept, or queries would wait for the ingesters that are gone.
        for key in store.find("^(?!t/)"):
            store.delete(key)
        with Meter(store) as meter:
            compact(o, store, {"compactor.close_after": "1h"})
        columns[size]["PUT, LIST and GET requests per GB of one pass"] = ", ".join(number(meter[kind] / gigabytes) for kind in ("PUT", "LIST", "GET"))
        columns[size]["blocks after one pass"] = len(live_blocks(store))
        with replicas(o, store, size, NO_UPKEEP) as members, Meter(store, *members) as meter:
            assert total(members[0].get("query_range", **histogram(ALL, start, start + (o.seconds + 60) * S, 60))) == rows
        columns[size]["cold histogram"] = meter.text()
    print_table(f"{o.seconds} s at 10 MB/s, by replicas", columns)


def flush_until(ingester, deadline):
    while time.time() < deadline:
        ingester.flush()
        time.sleep(.005)


def commits(o):
    columns, r = {}, random.Random(1)
    lines.templates()
    for count in (1, 4, 16):
        store, settings = Store(o.latency), {"common.replication_factor": 1, "ingester.wal.fsync": False}
        with cluster_of(o, store, ["distributor"] + ["ingester"] * count, settings) as (distributor, *ingesters):
            deadline = time.time() + 15
            with Meter(store) as meter, concurrent.futures.ThreadPoolExecutor(count) as threads:
                flushes = threads.map(flush_until, ingesters, [deadline] * count)
                while time.time() < deadline:
                    distributor.push(lines.push(r, range(160), time.time_ns(), S // 100, 1))
                    time.sleep(.05)
                list(flushes)
        columns[count] = {"commits per second": meter["commits"] / meter["wall"], "conflicts per commit": meter["conflicts"] / meter["commits"]}
    print_table("Ingesters", columns)


EXPERIMENTS = {"pushed": pushed, "repeated": repeated, "full": full, "upkeep": upkeep, "compaction": compaction, "replicas": replicated,
               "commits": commits}


def add_arguments(p):
    p.add_argument("experiments", nargs="+", metavar="EXPERIMENT", choices=EXPERIMENTS)
    p.add_argument("--days", type=lambda text: [int(n) for n in text.split(",")], default=[1, 30, 365], help="table sizes for `upkeep`")
    p.add_argument("--pods", type=int, default=100, help="the size of `pushed` and `repeated`, at 7 MB per pod; at least 10")
    p.add_argument("--seconds", type=int, default=80, help="how long `replicas` pushes")
    add_table_arguments(p)


def add_table_arguments(p):
    p.add_argument("--latency-ms", type=float, default=30)
    p.add_argument("--cache", type=pathlib.Path, help="keeps the real slice, about 6 GB, for later runs")


@contextlib.contextmanager
def table_options(o):
    """Resolves the options of `add_table_arguments`."""
    with tempfile.TemporaryDirectory() as scratch:
        o.latency = o.latency_ms / 1000
        o.cache = (o.cache or pathlib.Path(scratch)).resolve()
        yield


def run(o):
    with table_options(o):
        for name in o.experiments:
            EXPERIMENTS[name](o)
