"""Runs one process for many days on a fast clock, and checks that its memory levels off.

Apart from deadlines and the intervals of rules, every timer keeps its default, so that the days have their usual flushes, merges, day
indexes, checkpoints, vacuums and expiries. Pods come and go, a job starts every minute, the shipped rules notify a webhook, a dashboard
refreshes, and lines are deleted each day.

The run fails if a query fails, a failed job is not reported, or memory still grows once the table has reached its retention.
"""
import concurrent.futures, pathlib, random, statistics, subprocess, tempfile, time

import soak
from growth import ALL, histogram, lines
from growth.lines import DAY, S
from jobs import DURATION, Jobs
from rig import Skald, print_table

MINUTE = 60 * S
HOUR = 60 * MINUTE
RETENTION_DAYS = 2
PODS = range(80)
# Enough for a flush in every epoch.
ROWS_PER_MINUTE = 12
# At its own interval, a group of rules would have as little as 60 ms of real time.
RULE_SLOWDOWN = 8
# The work is no faster than usual, so these would expire.
TIMEOUTS = ["limits_config.query_timeout", "server.http_server_read_timeout", "server.http_server_idle_timeout", "querier.query_memory_wait",
            "distributor.inflight_wait", "ingester.memory_wait", "ingester_client.remote_timeout", "ingester_client.query_timeout",
            "frontend.ingester_timeout", "ruler.notification_timeout"]
SETTINGS = {"compactor.retention_enabled": True, "limits_config.retention_period": f"{RETENTION_DAYS}d",
            "ruler.evaluation_interval": f"{RULE_SLOWDOWN}m",
            # A commit may take 7 seconds of real time, and a rewrite 30.
            "table.commit_timeout": "30m", "compactor.retention_delete_delay": "8h",
            # Small caches are full early, so that they do not hide a leak.
            "common.memory_limit": "512MB", "distributor.stream_cache_bytes": "256KB",
            "query_range.results_cache.cache.embedded_cache.max_size_mb": 1,
            **dict.fromkeys(TIMEOUTS, "6h")}
# How far the memory of the last third of the days may exceed that of the middle third.
MAX_GROWTH = 1.05
# The real time that the last notifications may take.
REPORT_SECONDS = 10

RSS = "median RSS, MB"


class FastServer(Skald):
    """A server whose clock runs `speed` times as fast as the real one."""

    def __init__(self, o, directory, settings):
        super().__init__(o, directory, settings)
        library = f"{self.directory.name}/fast_clock.so"
        source = pathlib.Path(__file__).with_name("fast_clock.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", f"-DSPEED={o.speed}", "-o", library, source, "-ldl"], check=True)
        self.environment = {"LD_PRELOAD": library}
        self.speed = o.speed
        self.origin = time.time_ns()

    def now(self):
        return self.origin + (time.time_ns() - self.origin) * self.speed

    def every(self, step, start, end):
        """Yields each time from `start` until `end`, once the clock has reached it."""
        for at in range(start, end, step):
            time.sleep(max(0, at - self.now()) / S / self.speed)
            yield at


def push(server, jobs, day):
    """Returns the longest delay of a push, in ns of the fast clock."""
    r = random.Random(day)
    delay = 0
    for at in server.every(MINUTE, day, day + DAY):
        # At this low rate, the ID in each request would count as a run: thousands a day, which no fast clock leaves time for.
        server.push(lines.push(r, PODS, at - MINUTE, MINUTE, ROWS_PER_MINUTE).replace(b"experiment_id", b"variant"))
        server.push(jobs.push((at - MINUTE) // S, at // S))
        delay = max(delay, server.now() - at)
    return delay


def query(server, day):
    panels = soak.panel_queries()
    for at in server.every(HOUR, day, day + DAY):
        end = at // MINUTE * MINUTE
        span = {"start": end - RETENTION_DAYS * DAY, "end": end}
        for panel in panels:
            server.get("query_range", query=panel, start=end - 6 * HOUR, end=end, step=60)

        server.get("query_range", **histogram(ALL, **span, step=3600))
        server.get("query_range", query=f'{ALL} |= "{random.getrandbits(128):032x}"', **span)
        server.get("label/pod/values", **span)
        server.get("/api/v1/runs", query='{job="slurm"}', start=end - 6 * HOUR, end=end)


def delete_lines(server, day):
    query = f'{{namespace="team-3"}} |= "u{random.randrange(50000)}"'
    status, body = server.call("/loki/api/v1/delete", b"", query=query, start=(day - HOUR) // S, end=(day - MINUTE) // S)
    assert status == 204, body


def run_day(server, jobs, day, directory):
    cpu = server.cpu()
    delete_lines(server, day)
    with concurrent.futures.ThreadPoolExecutor(2) as threads:
        delay = threads.submit(push, server, jobs, day)
        queries = threads.submit(query, server, day)
        memory = [server.megabytes("RssAnon") for _ in server.every(MINUTE, day, day + DAY)]
    queries.result()
    # By the end of the run, these events will have expired.
    jobs.print_unreported(server, (day + DAY) // S)

    metrics = server.metrics()
    commits = [int(path.stem) for path in directory.glob("t/_delta_log/*.json")]
    return {
        RSS: int(statistics.median(memory)),
        "least RSS, MB": min(memory),
        "caches, MB": sum(value for name, value in metrics.items() if name.startswith("skald_cache_bytes")) / 1e6,
        "series of metrics": len(metrics),
        "threads": len(list(pathlib.Path(f"/proc/{server.process.pid}/task").iterdir())),
        "open files": len(list(pathlib.Path(f"/proc/{server.process.pid}/fd").iterdir())),
        "watched runs": soak.sum_metric([server], "skald_run_monitor_runs"),
        "missed rule evaluations so far": soak.sum_metric([server], "loki_prometheus_rule_group_iterations_missed_total"),
        "commits so far": max(commits),
        "objects": sum(path.is_file() for path in directory.rglob("*")),
        "CPU seconds": server.cpu() - cpu,
        "longest delay of a push, fast minutes": delay.result() / MINUTE,
    }


def add_arguments(p):
    p.add_argument("--days", type=int, default=12, help="at least 9")
    p.add_argument("--speed", type=int, default=240, help="at 240, a day takes six minutes")
    p.add_argument("--job-minutes", type=int, default=1, choices=range(1, DURATION // 60 + 1),
                   help="the time between two jobs; raise it if the watched runs pile up")


def run(o):
    if o.days < 9:
        raise SystemExit("--days must be at least 9, because the table grows during the first three")
    jobs = Jobs(o.job_minutes * 60)
    with tempfile.TemporaryDirectory() as name, FastServer(o, pathlib.Path(name), SETTINGS | jobs.settings()) as server:
        soak.install_rules(server, RULE_SLOWDOWN)
        start = server.now() // MINUTE * MINUTE
        days = {}
        for day in range(o.days):
            days[day + 1] = run_day(server, jobs, start + day * DAY, pathlib.Path(name))
            print_table("Day", days)
        time.sleep(REPORT_SECONDS)
        failures = jobs.check(server, (start + o.days * DAY) // S)
        soak.print_warnings([server])

    third = o.days // 3
    memory = [day[RSS] for day in days.values()]
    middle = statistics.mean(memory[-2 * third:-third])
    last = statistics.mean(memory[-third:])
    if last > MAX_GROWTH * middle:
        failures.append(f"{RSS} grew from {middle:.0f} to {last:.0f}")
    assert not failures, "\n".join(failures)
