"""Pushes 10 MB/s to three replicas for an hour, on top of a 30-day table, while a dashboard refreshes and rules run.

The dashboard and the rules are those in deploy/. A job starts every minute, credentials are masked, and the rules notify a webhook.
Other settings are the defaults, except that slices last 15 minutes from the start and close after a minute instead of an hour, so that
the run includes final merges and day indexes. Each minute takes 350 MB in TMPDIR.

The run fails if a line is lost or counted twice, a query or rule fails, a failed job is not reported, pushes fall behind, memory grows,
or a slice still awaits its final merge when the next one ends.
"""
import collections, concurrent.futures, json, pathlib, random, re, statistics, time

import growth
from growth import ALL, histogram, lines, total
from growth.lines import DAY, S
from jobs import Jobs
from rig import FINAL_LEVEL, Meter, print_table, read_log, replicas

DEPLOY = pathlib.Path(__file__).resolve().parents[2] / "deploy"
SETTINGS = {"compactor.close_after": "1m", "compactor.slice_duration": "15m"}
# Points the shipped queries at namespaces of the workload, and fills in Grafana's variables.
SUBSTITUTIONS = {'"airflow"': '"ml-jobs"', '"ml-platform"': '"team-1"', '"mlflow"': '"feature-service-1"',
                 "$namespace": ".+", "$app": ".+", "$search": "", "$__auto": "1m"}
FIRING_RULE = """name: timeouts
rules:
- alert: Timeouts
  expr: sum by (app) (count_over_time({namespace="team-2"} |= "Upstream Timeout" [5m])) > 0
"""
NODES = 10
MEMORY_CACHES = [f'skald_cache_bytes{{name="{name}"}}' for name in ("block", "page", "results")]
SLOW_SECONDS = 3
PERIOD_SECONDS = 300
REFRESH_SECONDS = 30
JOB_PUSH_SECONDS = 5
PERIODS_PER_SLICE = lines.SLICE // S // PERIOD_SECONDS
# How far the memory of the last slice may exceed that of the second, which is the first with a final merge.
MAX_GROWTH = 1.25

RSS = "mean RSS of all three, MB"
LAG = "longest delay of a push, s"


def substitute(text):
    for old, new in SUBSTITUTIONS.items():
        text = text.replace(old, new)
    return text


def install_rules(member, slowdown=1):
    """Installs the shipped rules, with `slowdown` times their intervals."""
    groups = [FIRING_RULE]
    for path in sorted(DEPLOY.glob("rules/*.yaml")):
        # The API takes one group, which is the only item of the file's list.
        groups.append("  " + substitute(path.read_text()).partition("groups:\n- ")[2])
    for group in groups:
        group = re.sub(r"(?<= interval: )\d+", lambda number: str(int(number[0]) * slowdown), group)
        member.push(group.encode(), path="/loki/api/v1/rules/soak", content_type="application/yaml")


def panel_queries():
    dashboard = json.loads((DEPLOY / "grafana/provisioning/dashboards/platform.json").read_text())
    return [substitute(target["expr"]) for panel in dashboard["panels"] for target in panel["targets"]]


def sleep_until(at):
    time.sleep(max(0, at / S - time.time()))


def end_of_slice(at):
    return (at // lines.SLICE + 1) * lines.SLICE


def sum_metric(members, name):
    """Sums a metric, or one of its series, over the members."""
    values = [value for member in members for series, value in member.metrics().items() if name in (series, series.partition("{")[0])]
    assert values, f"no member exports {name}"
    return int(sum(values))


def print_warnings(members):
    messages = collections.Counter(message for member in members for message in re.findall(r'msg="([^"]*)"', member.log.read_text()))
    print_table("Warning or error", {"times": dict(messages.most_common())})


class Soak:
    def __init__(self, store, month, members, jobs, rate):
        self.jobs = jobs
        self.rate = rate
        self.store = store
        self.month = month
        self.members = members
        self.panels = panel_queries()
        self.old_commits = set(self.commits())
        self.start = time.time_ns() // S * S
        self.lines_by_pod = collections.Counter()
        self.failures = []

    def commits(self):
        return self.store.find(r"^t/_delta_log/\d+\.json")

    def new_blocks(self):
        """Returns the live blocks that this run has written, as (add action, tag) pairs."""
        return read_log(self.store.objects[key][0] for key in self.commits() if key not in self.old_commits)[1]

    def push(self, node, start):
        """Pushes once a second for a period, as the agent of one node. Returns the seconds until each push was acknowledged."""
        r = random.Random(start + node)
        pods = range(node * lines.PODS // NODES, (node + 1) * lines.PODS // NODES)
        rows = round(self.rate / lines.PODS / lines.LINE_BYTES)
        delays = []
        for at in range(start, start + PERIOD_SECONDS * S, S):
            due = at + node * S // NODES
            sleep_until(due)
            self.members[node % len(self.members)].push(lines.push(r, pods, at, S, rows))
            delays.append(time.time() - due / S)
            for pod in pods:
                self.lines_by_pod[lines.pod_labels(pod, at)["pod"]] += rows
        return delays

    def run_jobs(self, start):
        for second in range(start // S, start // S + PERIOD_SECONDS, JOB_PUSH_SECONDS):
            sleep_until((second + JOB_PUSH_SECONDS) * S - S // 2)
            random.choice(self.members).push(self.jobs.push(second, second + JOB_PUSH_SECONDS))

    def time_query(self, params):
        """Returns the seconds that a query takes on any member."""
        started = time.time()
        status, body = random.choice(self.members).call("/loki/api/v1/query_range", **params)
        if status != 200:
            self.failures.append(f"{params['query']}: {status} {body[:300]}")

        seconds = time.time() - started
        if seconds > SLOW_SECONDS:
            print(f"{seconds:.1f} s: {params['query']}")
        return seconds

    def watch_dashboard(self, start):
        """Refreshes the last hour of the dashboard for a period. Returns the seconds of each panel."""
        seconds = []
        for at in range(start, start + PERIOD_SECONDS * S, REFRESH_SECONDS * S):
            sleep_until(at)
            # Grafana aligns the range with the step.
            end = (at // (60 * S) + 1) * 60 * S
            seconds += [self.time_query({"query": query, "start": end - 3600 * S, "end": end, "step": 60}) for query in self.panels]
        return seconds

    def query_month(self, start):
        """Returns the seconds of a histogram and of a search for a trace ID, both over the month and today."""
        sleep_until(start + PERIOD_SECONDS * S // 2 + 15 * S)
        span = {"start": self.month.end - 29 * DAY, "end": time.time_ns()}
        search = {"query": f'{ALL} |= "{random.getrandbits(128):032x}"', **span}
        return [self.time_query(histogram(ALL, **span, step=3600)), self.time_query(search)]

    def sample_memory(self, start):
        samples = []
        for at in range(start, start + PERIOD_SECONDS * S, S):
            sleep_until(at)
            samples.append([member.megabytes() for member in self.members])
        return samples

    def run_period(self, start):
        """Runs the load for one period, and returns its measurements."""
        with Meter(self.store, *self.members) as meter, concurrent.futures.ThreadPoolExecutor(NODES + 3) as threads:
            pushes = [threads.submit(self.push, node, start) for node in range(NODES)]
            panels = threads.submit(self.watch_dashboard, start)
            month = threads.submit(self.query_month, start)
            jobs = threads.submit(self.run_jobs, start)
            memory = self.sample_memory(start)

        jobs.result()
        delays = [delay for push in pushes for delay in push.result()]
        blocks = self.new_blocks()
        levels = [tag["origin"]["level"] for _, tag in blocks]
        return {
            "cores": meter["cpu"] / meter["wall"],
            RSS: statistics.mean(map(sum, memory)),
            "peak RSS of one, MB": max(map(max, memory)),
            "caches of the queriers, MB": sum(sum_metric(self.members, cache) for cache in MEMORY_CACHES) / 1e6,
            "events of runs so far": sum_metric(self.members, "skald_run_monitor_events_total"),
            "examinations of runs so far": sum_metric(self.members, "skald_run_monitor_examinations_total"),
            "watched runs": sum_metric(self.members, "skald_run_monitor_runs"),
            "read by merges so far, GB": sum_metric(self.members, "skald_compactor_read_bytes_total") / 1e9,
            "stored aggregates": len(self.store.find("^_skald/aggregates/")),
            "read from the store, GB": meter["read"] / 1e9,
            "WALs, MB": sum_metric(self.members, "skald_ingester_wal_disk_bytes") / 1e6,
            "flushed, gathered and final blocks": ", ".join(str(levels.count(level)) for level in range(FINAL_LEVEL + 1)),
            "blocks that are not final, GB": sum(add["size"] for add, tag in blocks if tag["origin"]["level"] < FINAL_LEVEL) / 1e9,
            "median delay of a push, s": statistics.median(delays),
            LAG: max(delays),
            "median panel, s": statistics.median(panels.result()),
            "slowest panel, s": max(panels.result()),
            "histogram of 30 days, s": month.result()[0],
            "trace ID in 30 days, s": month.result()[1],
        }

    def print_old_runs(self):
        """Prints which keys identify the runs that the monitor has found in the month. Those in lines are costly to examine."""
        query = 'sum by (key) (count_over_time({__event__="run"} | json key="by" [29d]))'
        result = self.members[0].get("query", query=query, time=self.start)["data"]["result"]
        print_table("Key of old runs", {"events": {series["metric"]["key"]: int(series["value"][1]) for series in result}})

    def check_lines(self):
        seconds = (time.time_ns() - self.start) // S + 10
        query = f"sum by (pod) (count_over_time({{pod=~`.+`}}[{seconds + 1}s]))"
        response = self.members[0].get("query", query=query, time=self.start + seconds * S)
        stored = {series["metric"]["pod"]: int(series["value"][1]) for series in response["data"]["result"]}
        print(f"{self.lines_by_pod.total():,} lines of {len(self.lines_by_pod):,} pods were sent, and {sum(stored.values()):,} are stored")
        if stored != dict(self.lines_by_pod):
            self.failures.append("the stored lines differ from those that were sent")

        month = histogram(ALL, self.month.end - self.month.days * DAY, self.month.end, 86400)
        if total(self.members[0].get("query_range", **month)) != self.month.rows:
            self.failures.append("the month has changed")

    def check_rules(self):
        evaluations = sum_metric(self.members, "loki_prometheus_rule_evaluations_total")
        failed = sum_metric(self.members, "loki_prometheus_rule_evaluation_failures_total")
        missed = sum_metric(self.members, "loki_prometheus_rule_group_iterations_missed_total")
        print(f"{evaluations} rule evaluations, {failed} failed, {missed} missed")
        if failed or missed:
            self.failures.append("rule evaluations failed or were missed")

        alerts = self.members[0].get("/prometheus/api/v1/alerts")["data"]["alerts"]
        if not any(alert["labels"]["alertname"] == "Timeouts" for alert in alerts):
            self.failures.append("the alert Timeouts does not fire")

    def check_flat(self, periods):
        if max(period[LAG] for period in periods) > 60:
            self.failures.append("pushes fell behind")

        second = statistics.mean(period[RSS] for period in periods[PERIODS_PER_SLICE:2 * PERIODS_PER_SLICE])
        last = statistics.mean(period[RSS] for period in periods[-PERIODS_PER_SLICE:])
        if last > MAX_GROWTH * second:
            self.failures.append(f"{RSS} grew from {second:.1f} to {last:.1f}")

    def check_backlog(self):
        """Checks that no slice carries over into the next.

        The size of the backlog is a poor test. It is a sawtooth, whose teeth shift by up to `compaction_interval` against the samples.
        """
        now = time.time_ns()
        waits = collections.Counter()
        for add, tag in self.new_blocks():
            slice_end = end_of_slice(tag["summary"]["min_ts"])
            # The events of the month's runs are late entries, which wait for more.
            if slice_end <= self.start and "__event__" in json.dumps(tag["summary"]["label_values"]):
                print(f"Late events: {tag['summary']['rows']:,} rows at level {tag['origin']['level']}")
                continue
            is_final = tag["origin"]["level"] == FINAL_LEVEL
            waited_until = add["modificationTime"] * S // 1000 if is_final else now
            waits[slice_end] = max(waits[slice_end], waited_until - slice_end)

        minutes = [f"{wait / S / 60:.1f}" for slice_end, wait in sorted(waits.items()) if slice_end + lines.SLICE < now]
        print("Minutes from the end of each slice to the end of its final merge:", ", ".join(minutes))
        if max(waits.values()) > lines.SLICE:
            self.failures.append("compaction fell behind")


def add_arguments(p):
    p.add_argument("--minutes", type=int, default=60, help="at least 45")
    p.add_argument("--rate", type=float, default=lines.RATE / 1e6, metavar="MB/S", help="two slow cores take about half the default")
    growth.add_table_arguments(p)


def run(o):
    if o.minutes < 45:
        raise SystemExit("--minutes must be at least 45, to compare two slices after the first")
    with growth.table_options(o):
        store, month = growth.full_table(o, 30)
        lines.templates()

        # A short first slice may be gathered into one run, which never gets a final merge and would count as backlog.
        print("Waiting for the next slice to begin, for up to 15 minutes", flush=True)
        sleep_until(end_of_slice(time.time_ns()))

        jobs = Jobs()
        with replicas(o, store, 3, SETTINGS | jobs.settings()) as members:
            install_rules(members[0])
            soak = Soak(store, month, members, jobs, o.rate * 1e6)
            periods = {}
            for second in range(0, o.minutes * 60, PERIOD_SECONDS):
                periods[(second + PERIOD_SECONDS) // 60] = soak.run_period(soak.start + second * S)
                print_table("Until minute", periods)

            print_warnings(members)
            soak.print_old_runs()
            soak.check_lines()
            soak.check_rules()
            soak.failures += jobs.check(members[0], int(time.time()))
            soak.check_backlog()
            soak.check_flat(list(periods.values()))
    assert not soak.failures, "\n".join(soak.failures)
