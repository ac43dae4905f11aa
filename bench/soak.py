#!/usr/bin/env python3
"""Soak test: 10 MB/s into one process on S3 (SeaweedFS), with a dashboard and a rule group running.

  soak.py --skald BIN --work DIR [--weed BIN] [--minutes 60]

Settings are the defaults, except for the bucket, the tenant's rate limit, and a shorter `close_after`, so that the hour includes final
merges. Prints a table by 10-minute windows, and fails if a push, a query or a rule failed, or if the stored entries differ in number from the
acknowledged ones. DIR keeps samples.jsonl and the logs.
"""
import argparse, collections, concurrent.futures, http.client, json, math, os, pathlib, random, re, shutil, statistics, subprocess, sys, time, urllib.parse, urllib.request
from bench import Server, free_port
from workloads import S, cpu, service_lines

BYTES_PER_SECOND, POOL_SECONDS, SAMPLE_SECONDS, REFRESH_SECONDS, WINDOW_SECONDS = 10e6, 20, 15, 30, 600
APPS = '{namespace="serving"}'
# Name: (LogQL, range in seconds, step in seconds). The steps are Grafana's. Without a step, a panel shows the newest 1,000 lines.
PANELS = {
    "volume by level": (f"sum by (level, detected_level) (count_over_time({APPS} | drop __error__ [5s]))", 3600, 5),
    "errors by app": (f'sum by (app) (count_over_time({APPS} | json | level="error" [5s]))', 3600, 5),
    "max by route": (f"max_over_time({APPS} | json | unwrap elapsed [1m]) by (http_route)", 900, 60),
    "Drilldown breakdown": (f'sum by (model) (count_over_time({APPS} | json | logfmt | drop __error__, __error_details__ | model!="" [5s]))', 900, 5),
    "newest lines": (APPS, 900, None),
    "trace ID": (f'{APPS} |= "$ID"', 3600, None),
}
RULES = {"name": "soak", "interval": "1m", "rules": [
    {"alert": "ErrorRatio", "expr": f'sum by (app) (rate({APPS} | json | level="error" [5m])) / sum by (app) (rate({APPS}[5m])) > 0.05', "for": "5m"},
    {"alert": "Panic", "expr": f'sum by (app) (count_over_time({APPS} |= "panicked" [5m])) > 0'},
    {"alert": "EdgeErrors", "expr": 'sum(rate({app="nginx"} | pattern `<_>HTTP/1.1" <status> <_>` | status >= 500 [5m])) > 500'},
    {"record": "app:bytes:rate1m", "expr": 'sum by (app) (bytes_rate({namespace=~".+"}[1m]))'},
    {"record": "route:elapsed:p99", "expr": f"quantile_over_time(0.99, {APPS} | json | unwrap elapsed [1m]) by (http_route)"},
]}


class Load:
    """Sends the lines of the `json` workload and refreshes the dashboard.

    Generating the lines would take half a core, so the pushes of POOL_SECONDS are reused with new timestamps and trace IDs.
    That is about 7 MB per stream, more than a page, so the repetition does not improve compression.
    """

    def __init__(self, skald):
        self.skald, self.random = skald, random.Random(1)
        self.totals, self.latencies, self.trace_ids = collections.Counter(), collections.deque(), ["0" * 32]
        self.pushes_per_second = math.ceil(BYTES_PER_SECOND / service_lines(self.random, 0, S)[3])
        self.pool, length = [], S // self.pushes_per_second
        for k in range(POOL_SECONDS * self.pushes_per_second):
            _, _, body, size = service_lines(self.random, S * S + k % self.pushes_per_second * length, length)
            template, id_count = re.subn(rb"[0-9a-f]{32}", b"%b", body)
            self.pool.append((template, id_count, body.count(b'["'), size))

    def push(self, start, end):
        for k in range((end - start) * self.pushes_per_second):
            template, id_count, entries, size = self.pool[k % len(self.pool)]
            ids = self.random.randbytes(16 * id_count).hex(" ", 16).encode().split()
            body = template % tuple(ids)
            for old, new in zip(time_prefixes(S), time_prefixes(start + k // self.pushes_per_second)):
                body = body.replace(old, new)
            sleep_until(start + (k + 1) / self.pushes_per_second)
            while not self.request("push", "/loki/api/v1/push", body):
                time.sleep(1)
            self.totals.update(entries=entries, bytes=size)
            self.trace_ids.append(ids[0].decode())

    def refresh(self, start, end):
        with concurrent.futures.ThreadPoolExecutor(len(PANELS)) as browser:
            for now in range(start + REFRESH_SECONDS, end, REFRESH_SECONDS):
                sleep_until(now)
                list(browser.map(self.panel, PANELS))

    def panel(self, name):
        query, seconds, step = PANELS[name]
        end = int(time.time()) // (step or 1) * (step or 1)
        params = {"query": query.replace("$ID", self.random.choice(self.trace_ids)), "start": (end - seconds) * S, "end": end * S}
        self.request(name, "/loki/api/v1/query_range?" + urllib.parse.urlencode(params | ({"step": step} if step else {"limit": 1000})))

    def request(self, name, path, body=None):
        """Records the request's latency or its failure. Returns whether it succeeded."""
        began = time.time()
        try:
            fetch(self.skald.base + path, body)
        except (OSError, http.client.HTTPException) as error:
            print(f"{time.strftime('%T')} {name}: {error} {error.read()[:300] if hasattr(error, 'read') else ''}", file=sys.stderr)
            self.totals["errors"] += 1
            return False
        self.latencies.append((name, round((time.time() - began) * 1000, 1)))
        return True


def time_prefixes(second):
    """Returns the three forms in which a push contains this second."""
    utc = time.gmtime(second)
    return [text.encode() for text in (f'["{second}', time.strftime("%FT%T", utc), time.strftime("%d/%b/%Y:%T", utc))]


def sleep_until(moment):
    time.sleep(max(0, moment - time.time()))


def fetch(url, body=None):
    with urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json", "Accept": "application/json"}), timeout=120) as response:
        return response.read()


def scrape(url):
    lines = fetch(url + "/metrics").decode().splitlines()
    return {series: float(value) for series, _, value in (l.rpartition(" ") for l in lines if l and l[0] != "#" and "_bucket{" not in l)}


def total(sample, pattern):
    """Returns the sum of the sample's series that start with the regular expression."""
    return sum(value for series, value in sample["metrics"].items() if re.match(pattern, series))


def take_sample(load, weed_metrics):
    s3 = {series: value for series, value in scrape(weed_metrics).items() if series.startswith("SeaweedFS_s3_request_total")}
    return {"time": time.time(), "cpu_s": cpu(load.skald), **{key: load.totals[key] for key in ("entries", "bytes", "errors")},
            "tables": json.loads(fetch(load.skald.base + "/compactor/status"))["tables"], "metrics": scrape(load.skald.base) | s3,
            "latencies_ms": [load.latencies.popleft() for _ in range(len(load.latencies))]}


def live_blocks(sample):
    added = total(sample, "skald_ingester_flushes_total.*success|skald_compactor_blocks_written_total")  # Each flush writes one block.
    return added - total(sample, "skald_compactor_blocks_read_total")


def unmerged_blocks(sample):
    """Returns the compaction backlog. The compactor's own figures for it are stale between merges."""
    return live_blocks(sample) - sum(table["blocks"] - table["blocks_flushed"] for table in sample["tables"])


def summarize(window):
    """Returns the column of the table for these samples. The first one is only the baseline for counters."""
    first, last, seconds = window[0], window[-1], window[-1]["time"] - window[0]["time"]
    increase = lambda pattern: total(last, pattern) - total(first, pattern)
    rss = [total(s, "process_resident_memory_bytes") / 1e6 for s in window[1:]]
    backlog = [unmerged_blocks(s) for s in window[1:]]
    column = {
        "ingested, MB/s": f"{(last['bytes'] - first['bytes']) / seconds / 1e6:.1f}",
        "CPU, cores": f"{(last['cpu_s'] - first['cpu_s']) / seconds:.2f}",
        "RSS, MB: median / max": f"{statistics.median(rss):.0f} / {max(rss):.0f}",
        "unmerged flushed blocks: min / max": f"{min(backlog):.0f} / {max(backlog):.0f}",
        "pending merges: max": f"{max(total(s, 'skald_compactor_pending_merges') for s in window[1:]):.0f}",
        "blocks": f"{live_blocks(last):.0f}",
        "stored after the last compaction, MB": f"{sum(table['bytes'] for table in last['tables']) / 1e6:.0f}",
        "written by compaction, MB": f"{increase('skald_compactor_written_bytes_total') / 1e6:.0f}",
        **{f"S3 {kind}": f"{increase(f'SeaweedFS_s3_request_total.*type=.{kind}'):.0f}" for kind in ("GET", "PUT", "POST", "LIST")},
        "failed requests": str(last["errors"] - first["errors"]),
    }
    for name in ["push", *PANELS]:
        times = sorted(ms for s in window[1:] for request, ms in s["latencies_ms"] if request == name) or [math.nan]
        column[f"{name}, ms: median / p99"] = f"{statistics.median(times):.0f} / {times[len(times) * 99 // 100]:.0f}"
    return column


def print_table(samples):
    n = WINDOW_SECONDS // SAMPLE_SECONDS
    columns = {f"{k * SAMPLE_SECONDS // 60}-": summarize(samples[k:k + n + 1]) for k in range(0, len(samples) - 1, n)} | {"all": summarize(samples)}
    print(f"| minute | {' | '.join(columns)} |\n" + "|---" * (len(columns) + 1) + "|")
    for row in columns["all"]:
        print(f"| {row} | {' | '.join(column[row] for column in columns.values())} |")


def soak(skald, weed_metrics, minutes, output):
    """Runs the load, prints the results, and returns whether the run was free of failures."""
    load, samples = Load(skald), []
    fetch(skald.base + "/loki/api/v1/rules/soak", json.dumps(RULES).encode())
    start = int(time.time()) + 1
    end = start + minutes * 60
    with concurrent.futures.ThreadPoolExecutor() as threads:
        tasks = [threads.submit(task, start, end) for task in (load.push, load.refresh)]
        for now in range(start, end + 1, SAMPLE_SECONDS):
            sleep_until(now)
            samples.append(take_sample(load, weed_metrics))
            print(json.dumps(samples[-1]), file=output, flush=True)
        for task in tasks:
            task.result()
    print_table(samples)
    fetch(skald.base + "/flush", b"")
    count = {"query": f'sum(count_over_time({{namespace=~".+"}}[{minutes + 1}m]))', "time": end * S}
    stored = int(json.loads(fetch(skald.base + "/loki/api/v1/query?" + urllib.parse.urlencode(count)))["data"]["result"][0]["value"][1])
    rules, failed = (total(samples[-1], f".*_rule_{name}_total") for name in ("evaluations", "evaluation_failures"))
    print(f"\npeak RSS: {total(samples[-1], 'process_resident_memory_max_bytes') / 1e6:.0f} MB\nrule evaluations: {rules:.0f}, failed: {failed:.0f}\n"
          f"entries acknowledged: {load.totals['entries']}, stored: {stored}")
    return stored == load.totals["entries"] and not failed and not load.totals["errors"]


def start_seaweed(binary, work):
    """Returns the process, its S3 URL and its metrics URL."""
    ports, port = {}, 15000
    for flag in [f"{role}.port{kind}" for role in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")] + ["metricsPort"]:
        ports[flag] = port = free_port(port + 1)
    (work / "weed").mkdir()
    process = subprocess.Popen([binary, "server", f"-dir={work}/weed", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-metricsIp=127.0.0.1", "-master.telemetry=false",
                                "-master.volumeSizeLimitMB=1024", "-volume.max=200", "-filer", "-s3", "-s3.iam=false", "-s3.port.iceberg=0", "-s3.port.lance=0",
                                *(f"-{flag}={port}" for flag, port in ports.items())], stderr=open(work / "weed.log", "w"),
                               env=os.environ | {"AWS_ACCESS_KEY_ID": "soak", "AWS_SECRET_ACCESS_KEY": "soak"})
    s3, filer, metrics = (f"http://127.0.0.1:{ports[flag]}" for flag in ("s3.port", "filer.port", "metricsPort"))
    for _ in range(60):
        try:
            fetch(s3 + "/healthz")
            urllib.request.urlopen(urllib.request.Request(filer + "/buckets/skald/", method="POST")).close()  # A bucket is a directory in the filer.
            return process, s3, metrics
        except OSError:
            time.sleep(1)
    process.kill()
    sys.exit(f"SeaweedFS not ready after 60 s; see {work}/weed.log")


def main():
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("--skald", required=True)
    p.add_argument("--weed", default="weed")
    p.add_argument("--work", type=pathlib.Path, required=True, help="a new directory; an hour needs 20 GB")
    p.add_argument("--minutes", type=int, default=60)
    o = p.parse_args()
    o.work.mkdir(parents=True)
    weed, s3, weed_metrics = start_seaweed(o.weed, o.work)
    bucket = {"endpoint": s3, "bucketnames": "skald", "s3forcepathstyle": True, "access_key_id": "soak", "secret_access_key": "soak"}
    config = o.work / "skald.yaml"
    config.write_text(json.dumps({"common": {"storage": {"s3": bucket}}, "compactor": {"close_after": "10m"}}))
    skald = Server("skald", "loki", [o.skald, "serve", f"--config.file={config}", "--listen", "127.0.0.1:{port}", "--data", "{data}"],
                   data=str(o.work / "skald"), port=free_port(15100))
    try:
        skald.start()
        with open(o.work / "samples.jsonl", "w") as output:
            sys.exit(0 if soak(skald, weed_metrics, o.minutes, output) else 1)
    finally:
        skald.stop()
        weed.kill()
        weed.wait()
        for data in ("skald", "weed"):
            shutil.rmtree(o.work / data, ignore_errors=True)


if __name__ == "__main__":
    main()
