"""Ten faults in turn, in a cluster with a process for each role, beside MinIO and a Prometheus with the shipped alerts.

For each fault, the first sentence of `skald status` must name it on every member within 5 s, and so must the first panel of the dashboard.
Exactly one alert must fire, and all three must clear after the repair. The alerts wait seconds instead of minutes, in the same order,
so this takes about 25 minutes.

Requires minio, prometheus and faketime, and root to mount small disks.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Callable, NamedTuple

from processes import Process, free_port, request, serve, wait_until

DEPLOY = Path(__file__).parents[4] / "deploy"
MEMBERS = {"frontend": "query-frontend,ruler", "distributor": "distributor", "ingester-1": "ingester", "ingester-2": "ingester",
           "ingester-3": "ingester", "querier": "querier", "compactor": "compactor"}
KEY = "skald"
SECRET = "the-right-secret"
RULES = {"name": "jobs", "interval": "10s", "rules": [
    {"alert": "Silence", "expr": 'absent_over_time({app="shop"}[1h])'},
    {"alert": "Crash", "expr": '{app="shop"} |= "crashed"', "annotations": {"skald_subscription": "all"}}]}
STATUS_SECONDS = 5
HEALTHY = "Healthy"


class Timing(NamedTuple):
    alerts: str
    # Long enough for the alerts on symptoms to fire, if they are going to.
    fault_seconds: int
    recovery_seconds: int
    scrape_interval: str


def shipped_timing():
    return Timing((DEPLOY / "prometheus/skald.yaml").read_text(), 18 * 60, 12 * 60, "15s")


def short_timing():
    """Lets the alerts on symptoms wait 55 s. After a repair, a flush can wait 30 s for its retry, and a finding can be 15 s old."""

    def shorten(wait):
        minutes = int(wait[1])
        return f"for: {10 if minutes <= 3 else 55 if minutes <= 5 else 70}s"

    alerts = re.sub(r"for: (\d+)m", shorten, shipped_timing().alerts)
    return Timing(re.sub(r"\[\d+m\]", "[20s]", alerts), 95, 180, "5s")


class Status(NamedTuple):
    exit_code: int
    text: str
    seconds: float


class Cluster:
    """The members, their store, a receiver of notifications, Prometheus, and a client that pushes and queries every second."""

    def __init__(self, binary, directory, stack, timing):
        self.binary = binary
        self.directory = directory
        self.stack = stack
        self.timing = timing
        self.members = {}
        self.is_receiver_dead = False
        self.line_age_seconds = 0

    def start(self):
        self.start_store()
        self.start_members()
        self.start_prometheus()
        assert request(f"{self.frontend}/loki/api/v1/rules/test", json.dumps(RULES)).status == 202

        finished = threading.Event()
        self.stack.callback(finished.set)
        for work in (self.push_lines, self.query_lines):
            threading.Thread(target=repeat, args=(work, finished), daemon=True).start()
        self.wait_healthy()

    def start_store(self):
        (self.directory / "store/logs").mkdir(parents=True)
        address = f"127.0.0.1:{free_port()}"
        command = ["env", f"MINIO_ROOT_USER={KEY}", f"MINIO_ROOT_PASSWORD={SECRET}", "MINIO_BROWSER=off", "MINIO_UPDATE=off",
                   "minio", "server", "--quiet", "--address", address, self.directory / "store"]
        self.store = self.stack.enter_context(Process(command, self.directory / "store.log", f"http://{address}"))
        self.store.wait_ready("/minio/health/cluster")

    def start_members(self):
        self.set_limits({})
        self.set_clock("+0")

        bucket = {"endpoint": self.store.url, "bucketnames": "logs", "region": "us-east-1", "s3forcepathstyle": True,
                  "access_key_id": KEY, "secret_access_key": SECRET}
        receiver = serve(self.receive)
        gossip_ports = {name: free_port() for name in MEMBERS}
        for name, target in MEMBERS.items():
            port = free_port()
            self.mount_disk(self.directory / name)
            config = {"target": target, "common": {"storage": {"s3": bucket}, "path_prefix": str(self.directory / name)},
                      "server": {"http_listen_port": port, "grpc_listen_port": free_port(), "otlp_grpc_listen_port": free_port()},
                      "memberlist": {"node_name": name, "bind_port": gossip_ports[name],
                                     "join_members": [f"127.0.0.1:{port}" for port in gossip_ports.values()]},
                      # Flushes and compactions must happen during each fault.
                      "ingester": {"flush_interval": "20s", "max_flush_delay": "20s"}, "compactor": {"compaction_interval": "20s"},
                      "runtime_config": {"file": str(self.directory / "limits.yaml"), "period": "1s"},
                      "ruler": {"notify_url": receiver}}
            prefix = self.with_own_clock() if name == "ingester-1" else []
            self.members[name] = self.spawn(name, [*prefix, self.binary, "serve"], config, port)
        for member in self.members.values():
            member.wait_ready()
        self.frontend = self.members["frontend"].url

    def mount_disk(self, path):
        """Gives a member a small disk of its own, so that it does not matter how full the machine's is."""
        path.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", path], check=True)
        self.stack.callback(subprocess.run, ["umount", path], check=True)

    def with_own_clock(self):
        """Returns the prefix of a command whose clock follows `set_clock`."""
        library = subprocess.check_output(["faketime", "-m", "now", "printenv", "LD_PRELOAD"], text=True).strip()
        return ["env", f"LD_PRELOAD={library}", f"FAKETIME_TIMESTAMP_FILE={self.directory}/clock", "FAKETIME_CACHE_DURATION=1",
                "FAKETIME_DONT_FAKE_MONOTONIC=1"]

    def start_prometheus(self):
        port = free_port()
        (self.directory / "alerts.yaml").write_text(self.timing.alerts)
        targets = [member.url.removeprefix("http://") for member in self.members.values()]
        config = {"global": {"scrape_interval": self.timing.scrape_interval, "evaluation_interval": self.timing.scrape_interval},
                  "rule_files": ["alerts.yaml"], "scrape_configs": [{"job_name": "skald", "static_configs": [{"targets": targets}]}]}
        command = ["prometheus", f"--storage.tsdb.path={self.directory}/prometheus", f"--web.listen-address=127.0.0.1:{port}"]
        self.prometheus = self.spawn("prometheus", command, config, port)
        self.prometheus.wait_ready("/-/ready")

    def spawn(self, name, command, config, port):
        path = self.directory / f"{name}.yaml"
        path.write_text(json.dumps(config))
        process = Process([*command, f"--config.file={path}"], self.directory / f"{name}.log", f"http://127.0.0.1:{port}")
        return self.stack.enter_context(process)

    def set_limits(self, limits):
        self.replace_file("limits.yaml", json.dumps({"overrides": {"fake": limits}}))

    def set_clock(self, offset):
        self.replace_file("clock", offset)

    def replace_file(self, name, text):
        (self.directory / "new").write_text(text)
        (self.directory / "new").replace(self.directory / name)

    def receive(self, _request, _body):
        if self.is_receiver_dead:
            raise ConnectionAbortedError
        return 200, {}, b""

    def push(self, labels, lines):
        now = time.time_ns() - self.line_age_seconds * 10**9
        stream = {"stream": labels, "values": [[str(now + index), line] for index, line in enumerate(lines)]}
        return request(f"{self.frontend}/loki/api/v1/push", json.dumps({"streams": [stream]}), 10, {"Content-Type": "application/json"})

    def push_lines(self):
        self.push({"app": "shop"}, [f"level=info order={order} {'x' * 80}" for order in range(20)])
        self.push({"job": "training", "job_id": "1"}, [f"step={int(time.time())} loss=0.5"])

    def query_lines(self):
        request(f"{self.frontend}/api/v1/entries?query=%7Bapp%3D%22shop%22%7D&since=1m&limit=10", timeout=10)

    def status(self, name):
        began = time.monotonic()
        result = subprocess.run([self.binary, "status", "--addr", self.members[name].url], capture_output=True, text=True, timeout=60)
        return Status(result.returncode, result.stdout + result.stderr, time.monotonic() - began)

    def promql(self, query):
        response = request(f"{self.prometheus.url}/api/v1/query?{urllib.parse.urlencode({'query': query})}")
        assert response.status == 200, f"{query}: {response}"
        return [series["metric"] for series in json.loads(response.text)["data"]["result"]]

    def fired_since(self, began):
        seconds = int(time.monotonic() - began) + 1
        return sorted(alert["alertname"] for alert in self.promql(f'max_over_time(ALERTS{{alertstate="firing"}}[{seconds}s])'))

    def first_row(self):
        """Returns the legends that each panel in the first row of the dashboard shows."""
        dashboard = json.loads((DEPLOY / "grafana/provisioning/dashboards/skald.json").read_text())
        panels = [panel for panel in dashboard["panels"] if panel["type"] == "stat"]
        return {panel["title"]: [legend for target in panel["targets"] for legend in self.legends(target)] for panel in panels}

    def legends(self, target):
        query = target["expr"].replace("$job", ".+").replace("$__rate_interval", "1m")
        return [re.sub(r"{{(\w+)}}", lambda label: labels.get(label[1], ""), target["legendFormat"]) for labels in self.promql(query)]

    def wait_healthy(self):
        def is_healthy():
            row = self.first_row()
            is_quiet = row["Findings"] == [HEALTHY] and row["Firing alerts"] == ["None"]
            return is_quiet and all(row.values()) and all(self.status(name).exit_code == 0 for name in self.members)

        try:
            wait_until("health", is_healthy, self.timing.recovery_seconds, period=2)
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.first_row()}, {self.status('frontend')}") from None


def repeat(work, finished):
    while not finished.wait(1):
        work()


@contextlib.contextmanager
def stopped(process, how, ready_path="/ready"):
    process.stop(how)
    yield
    process.start()
    process.wait_ready(ready_path)


@contextlib.contextmanager
def frozen_ingester(cluster):
    cluster.members["ingester-2"].child.send_signal(signal.SIGSTOP)
    yield
    cluster.members["ingester-2"].child.send_signal(signal.SIGCONT)


def killed_querier(cluster):
    return stopped(cluster.members["querier"], signal.SIGKILL)


def store_down(cluster):
    return stopped(cluster.store, signal.SIGKILL, "/minio/health/cluster")


@contextlib.contextmanager
def store_refusing(cluster):
    command = [part.replace(SECRET, "another-secret") for part in cluster.store.command]
    with store_down(cluster), Process(command, cluster.store.log):
        yield


@contextlib.contextmanager
def full_disk(cluster):
    filler = cluster.directory / "ingester-3/filler"
    subprocess.run(["cp", "/dev/zero", filler], capture_output=True, check=False)
    yield
    filler.unlink()


@contextlib.contextmanager
def dead_receiver(cluster):
    cluster.is_receiver_dead = True
    assert cluster.push({"app": "shop"}, ["the checkout crashed"]).status == 204
    yield
    cluster.is_receiver_dead = False


def stopped_compactor(cluster):
    return stopped(cluster.members["compactor"], signal.SIGTERM)


@contextlib.contextmanager
def skewed_clock(cluster):
    cluster.set_clock("+90")
    yield
    cluster.set_clock("+0")


@contextlib.contextmanager
def rate_limit(cluster):
    cluster.set_limits({"ingestion_rate_mb": 0.001, "ingestion_burst_size_mb": 0.004})
    yield
    cluster.set_limits({})


@contextlib.contextmanager
def old_lines(cluster):
    cluster.line_age_seconds = 60 * 24 * 3600
    yield
    cluster.line_age_seconds = 0


class Fault(NamedTuple):
    cause: Callable
    # A regular expression for the first sentence of `skald status`.
    sentence: str
    dashboard: str
    alert: str
    silent_member: str = ""


FAULTS = {fault.cause.__name__.replace("_", "-"): fault for fault in (
    Fault(frozen_ingester, "ingester-2 .* frozen", "ingester-2 is frozen or cut off", "SkaldMemberDown", "ingester-2"),
    Fault(killed_querier, "querier.*down", "querier is down", "SkaldMemberDown", "querier"),
    Fault(store_down, "store is down", "The store is down or slow", "SkaldStoreUnavailable"),
    Fault(store_refusing, "store refuses", "The store refuses the credentials", "SkaldStoreRefusing"),
    Fault(full_disk, "disk.*ingester-3.*full", "The disk of ingester-3 is full", "SkaldDiskFull"),
    Fault(dead_receiver, "receiver", "A receiver of notifications fails", "SkaldChannelFailing"),
    Fault(stopped_compactor, "no compactor", "No compactor is running", "SkaldRoleMissing", "compactor"),
    Fault(skewed_clock, "clock.*ingester-1", "The clock of ingester-1 is wrong", "SkaldClockSkew"),
    Fault(rate_limit, "rate limit", "A tenant exceeds its rate limit", "SkaldRateLimited"),
    Fault(old_lines, "rejected.*old", "A tenant's lines are rejected", "SkaldEntriesRejected"))}


def check_reports(cluster, fault):
    """Returns what is wrong with the reports of a present fault."""
    problems = []
    names = [name for name in cluster.members if name != fault.silent_member]
    with ThreadPoolExecutor(len(names)) as pool:
        for name, status in zip(names, pool.map(cluster.status, names)):
            sentence = re.split(r"\.\s", status.text)[0]
            if status.exit_code != 1 or status.seconds > STATUS_SECONDS or not re.search(fault.sentence, sentence, re.IGNORECASE):
                problems.append(f"{name} says {status}")

    row = cluster.first_row()
    if row["Findings"] != [fault.dashboard] or len(row["Firing alerts"]) != 1:
        problems.append(f"the dashboard shows {row}")
    return problems


def check_fault(cluster, fault):
    began = time.monotonic()
    with fault.cause(cluster):
        time.sleep(cluster.timing.fault_seconds)
        # The lack of an alert is reported below.
        with contextlib.suppress(AssertionError):
            wait_until("an alert", lambda: cluster.fired_since(began), period=2)
        problems = check_reports(cluster, fault)
    cluster.wait_healthy()

    if (fired := cluster.fired_since(began)) != [fault.alert]:
        problems.append(f"{fired} fired")
    return problems


def check_healthy(cluster, minutes):
    """Restarts every member in the middle of a period without faults."""
    began = time.monotonic()
    time.sleep(minutes * 30)
    for member in cluster.members.values():
        member.stop()
        member.start()
        member.wait_ready()
    time.sleep(minutes * 30)

    cluster.wait_healthy()
    return [f"{alert} fired" for alert in cluster.fired_since(began)]


def report(name, problems):
    print(f"{'FAILED' if problems else 'ok':8}{name}", *problems, sep="\n        ", flush=True)
    return not problems


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("--only", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--shipped-timing", action="store_true", help="leave the alerts as they are, which takes 25 minutes for each fault")
    parser.add_argument("--healthy", type=int, metavar="MINUTES",
                        help="cause no fault, but a rolling restart; none of the alerts, as they are shipped, may fire")
    args = parser.parse_args()

    # A mount namespace takes the small disks with it, however this process ends.
    if "SKALD_FAULTS_UNSHARED" not in os.environ:
        os.execvpe("unshare", ["unshare", "--mount", sys.executable, *sys.argv], {**os.environ, "SKALD_FAULTS_UNSHARED": "1"})
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))

    directory = Path(tempfile.mkdtemp(prefix="skald-faults-"))
    print(f"the logs are in {directory}", flush=True)
    with contextlib.ExitStack() as stack:
        cluster = Cluster(args.binary, directory, stack, shipped_timing() if args.shipped_timing or args.healthy else short_timing())
        cluster.start()
        if args.healthy:
            passed = [report("healthy", check_healthy(cluster, args.healthy))]
        else:
            passed = [report(name, check_fault(cluster, FAULTS[name])) for name in args.only]
    if not all(passed):
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
