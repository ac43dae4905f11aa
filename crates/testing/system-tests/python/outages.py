"""The outage matrix: real Prometheus and Alertmanager, with the shipped alerts and Skald's default timing.

For each outage, the right alerts must fire in time and no others, the steps of their runbooks must show the cause, the alerts must
resolve after the remedy, and a firing alert on logs must never resolve. The outages run side by side, for about 25 minutes.

Requires prometheus, prometheus-alertmanager and weed, and root for the full disk.
"""

import argparse
import contextlib
import http.client
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from processes import Process, free_port, request, serve, wait_until

DEPLOY = Path(__file__).parents[4] / "deploy"
MINUTE = 60
RULES = {"name": "jobs", "rules": [{"alert": "JobFailed", "expr": 'sum(count_over_time({job="app"} |= "failed" [2h])) > 0'}]}
LOG_ALERTS = {"JobFailed", "SkaldHeartbeat"}


class Store:
    """One SeaweedFS for all outages."""

    def __init__(self, stack, directory):
        names = [f"{service}.port{suffix}" for service in ("master", "volume", "filer", "s3") for suffix in ("", ".grpc")]
        self.ports = {name: free_port() for name in names}
        command = ["env", "AWS_ACCESS_KEY_ID=skald", "AWS_SECRET_ACCESS_KEY=secret", "weed", "server", f"-dir={directory}",
                   "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-volume.max=200",
                   "-master.volumeSizeLimitMB=64", "-filer", "-s3", "-s3.iam=false"]
        # These listen on fixed ports, in the versions that have them.
        usage = subprocess.run(["weed", "server", "-h"], capture_output=True, text=True).stderr
        command += [f"{flag}=0" for flag in ("-s3.port.iceberg", "-s3.port.lance") if flag in usage]
        command += [f"-{name}={port}" for name, port in self.ports.items()]
        stack.enter_context(Process(command, directory / "weed.log", f"http://127.0.0.1:{self.ports['s3.port']}")).wait_ready("/healthz")

    def create_bucket(self, name):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.ports["filer.port"])) as connection:
            connection.request("POST", f"/buckets/{name}/")
            assert connection.getresponse().status == 201


class Proxy:
    """Forwards requests to a port, unless `refusal(method)` returns a status."""

    def __init__(self, port):
        self.port = port
        self.refusal = None
        self.url = serve(self.forward)

    def forward(self, incoming, body):
        if status := self.refusal and self.refusal(incoming.command):
            return status, {}, b"refused"
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request(incoming.command, incoming.path, body, dict(incoming.headers))
            response = connection.getresponse()
            headers = {name: value for name, value in response.getheaders() if name not in ("Transfer-Encoding", "Date", "Server")}
            return response.status, headers, response.read()


class Site:
    """Skald, a collector that sends it a line every few seconds, Prometheus and Alertmanager."""

    def __init__(self, name, binary, directory, stack, store):
        self.name = name
        self.binary = binary
        self.directory = directory
        self.stack = stack
        self.store = store
        self.scraped = {}
        self.notifications = []
        self.fired = set()
        self.line_count = 0
        self.began = time.monotonic()

    def spawn(self, name, command, config, port):
        path = self.directory / f"{name}.yaml"
        path.write_text(json.dumps(config))
        process = Process([*command, f"--config.file={path}"], self.directory / f"{name}.log", f"http://127.0.0.1:{port}")
        return self.stack.enter_context(process)

    def start(self, targets=None, has_bucket=True):
        """Starts everything, and waits until the alerts on logs fire. `targets` has the members of a cluster."""
        self.start_alertmanager()
        self.start_skald(targets or {"skald": "all"}, has_bucket)
        self.start_collector()
        self.start_prometheus()

        self.flush_failure()
        assert request(f"{self.skald.url}/loki/api/v1/rules/test", json.dumps(RULES)).status == 202
        sync = [self.binary, "rules", "sync", DEPLOY / "rules/optional/heartbeat.yaml", "--addr", self.skald.url]
        subprocess.run(sync, check=True, capture_output=True)
        self.wait("the alerts on logs", lambda: LOG_ALERTS <= self.delivered(), 4)
        self.began = time.monotonic()

    def flush_failure(self):
        assert request(f"{self.skald.url}/insert/lines?labels=%7Bjob%3D%22app%22%7D", "job failed").status == 204
        assert request(f"{self.skald.url}/flush", "").status == 204

    def start_alertmanager(self):
        def receive(_request, body):
            self.notifications += [(alert["labels"]["alertname"], alert["status"]) for alert in json.loads(body)["alerts"]]
            return 200, {}, b""

        port = free_port()
        config = {"route": {"receiver": "test", "group_by": ["alertname"], "group_wait": "1s", "group_interval": "5s"},
                  "receivers": [{"name": "test", "webhook_configs": [{"url": serve(receive)}]}]}
        command = ["prometheus-alertmanager", f"--storage.path={self.directory}/alertmanager", "--cluster.listen-address=",
                   f"--web.listen-address=127.0.0.1:{port}"]
        self.alertmanager = self.spawn("alertmanager", command, config, port)
        self.alertmanager.wait_ready("/-/ready")

    def start_skald(self, targets, has_bucket):
        common = {}
        if has_bucket:
            self.store.create_bucket(self.name)
            self.bucket = Proxy(self.store.ports["s3.port"])
            common["storage"] = {"s3": {"endpoint": self.bucket.url, "bucketnames": self.name, "region": "us-east-1",
                                        "s3forcepathstyle": True, "access_key_id": "skald", "secret_access_key": "secret"}}

        gossip_ports = {name: free_port() for name in targets}
        for name, target in targets.items():
            port = free_port()
            config = {"target": target, "common": {**common, "path_prefix": str(self.directory / name)},
                      "server": {"http_listen_port": port, "grpc_listen_port": free_port(), "otlp_grpc_listen_port": free_port()},
                      "ruler": {"alertmanager_url": self.alertmanager.url}}
            if len(targets) > 1:
                config["common"]["replication_factor"] = sum("ingester" in target or target == "all" for target in targets.values())
                config["memberlist"] = {"node_name": name, "bind_port": gossip_ports[name],
                                        "join_members": [f"127.0.0.1:{gossip_ports['skald']}"]}
            self.scraped[name] = self.spawn(name, [self.binary, "serve"], config, port)
        for member in self.scraped.values():
            member.wait_ready()
        self.skald = self.scraped["skald"]

    def start_collector(self):
        port = free_port()
        self.gateway = Proxy(int(self.skald.url.rpartition(":")[2]))
        config = {"server": {"http_listen_address": "127.0.0.1", "http_listen_port": port},
                  "positions": {"filename": str(self.directory / "positions.yaml")},
                  "clients": [{"url": f"{self.gateway.url}/loki/api/v1/push"}],
                  "scrape_configs": [{"job_name": "app", "static_configs": [
                      {"labels": {"job": "counter", "__path__": str(self.directory / "app.log")}}]}]}
        self.scraped["collector"] = self.spawn("collector", [self.binary.with_name("skald-collector")], config, port)

    def start_prometheus(self):
        port = free_port()
        self.write_targets()
        config = {"global": {"scrape_interval": "15s", "evaluation_interval": "15s"},
                  "rule_files": [str(DEPLOY / "prometheus/skald.yaml")],
                  "alerting": {"alertmanagers": [{"static_configs": [{"targets": [self.alertmanager.url.removeprefix("http://")]}]}]},
                  "scrape_configs": [{"job_name": "skald", "file_sd_configs": [{"files": [str(self.directory / "targets/all.json")]}]}]}
        command = ["prometheus", f"--storage.tsdb.path={self.directory}/prometheus", f"--web.listen-address=127.0.0.1:{port}"]
        self.prometheus = self.spawn("prometheus", command, config, port)
        self.prometheus.wait_ready("/-/ready")

    def write_targets(self):
        targets = [process.url.removeprefix("http://") for process in self.scraped.values()]
        (self.directory / "targets").mkdir(exist_ok=True)
        (self.directory / "targets/all.json").write_text(json.dumps([{"targets": targets}]))

    @contextlib.contextmanager
    def without(self, name, how=signal.SIGTERM):
        """Removes a member from service discovery too, as Kubernetes does, so that no failed scrape gives it away."""
        member = self.scraped.pop(name)
        self.write_targets()
        member.stop(how)
        yield
        member.start()

    def firing(self):
        """Returns the health alerts that fire in Prometheus."""
        alerts = json.loads(request(f"{self.prometheus.url}/api/v1/alerts").text)["data"]["alerts"]
        return {alert["labels"]["alertname"] for alert in alerts if alert["state"] == "firing"}

    def delivered(self):
        """Returns the alerts whose last notification from Alertmanager says that they fire."""
        return {name for name, status in dict(self.notifications).items() if status == "firing"}

    def wait(self, what, condition, minutes):
        def poll():
            self.line_count += 1
            with (self.directory / "app.log").open("a") as log:
                log.write(f"{self.line_count} {'x' * 500}\n")
            self.fired |= self.firing()
            assert ("JobFailed", "resolved") not in self.notifications, "the alert on logs was resolved"
            return condition()

        wait_until(what, poll, round(minutes * MINUTE), period=5)

    def expect(self, alert, minutes, source=None):
        """Waits until `alert` is delivered, at most `minutes` from the start of the outage."""
        self.wait(alert, lambda: alert in (source or self.delivered)(), minutes - (time.monotonic() - self.began) / MINUTE)
        print(f"        {self.name}: {alert} by {time.monotonic() - self.began:.0f} s", flush=True)

    def expect_stalled_alerting(self, cause):
        """Also waits until the alerts on symptoms would have fired."""
        self.wait("17 minutes", lambda: time.monotonic() - self.began > 17 * MINUTE, 18)
        self.wait("the heartbeat to stop", lambda: "SkaldHeartbeat" not in self.delivered(), 4)
        self.expect_page("/prometheus/api/v1/rules", cause)
        self.expect_page("/prometheus/api/v1/alerts", "JobFailed")
        self.expect_page("/loki/api/v1/rules", "JobFailed")

    def expect_page(self, path, text):
        response = request(self.skald.url + path, timeout=10)
        assert response.status == 200 and text in response.text, f"{path} lacks {text!r}: {response}"

    def expect_log(self, name, text):
        assert text in self.scraped[name].log.read_text(), f"the log of {name} lacks {text!r}"

    def expect_recovery(self, allowed):
        """Waits until all is well again. Only the `allowed` health alerts may have fired."""
        count = self.line_count
        self.wait("the alerts to resolve", lambda: not self.firing() and LOG_ALERTS <= self.delivered(), 12)
        assert self.fired <= allowed, f"{self.fired - allowed} fired too"

        def has_all_lines():
            response = request(f"{self.skald.url}/api/v1/entries?query=%7Bjob%3D%22counter%22%7D&since=2h&format=text")
            numbers = sorted(int(line.split()[0]) for line in response.text.splitlines()) if response.status == 200 else []
            return numbers[:count] == list(range(1, count + 1))

        self.wait("every line, once", has_all_lines, 6)


def healthy(site):
    site.start({"skald": "distributor,ingester,query-frontend,ruler", "other": "ingester,querier,compactor"})
    site.wait("20 minutes", lambda: time.monotonic() - site.began > 20 * MINUTE, 21)
    assert ("SkaldHeartbeat", "resolved") not in site.notifications
    site.expect_recovery(set())


def bucket_down(site):
    site.start()
    site.bucket.refusal = lambda _: 503
    # These few lines would wait for `ingester.max_flush_delay`.
    request(f"{site.skald.url}/flush", "", timeout=2)
    site.expect("SkaldStoreUnavailable", 5)
    site.expect_stalled_alerting("503")
    site.bucket.refusal = None
    site.expect_recovery({"SkaldStoreUnavailable"})


def bucket_read_only(site):
    site.start()
    site.bucket.refusal = lambda method: None if method in ("GET", "HEAD") else 403
    request(f"{site.skald.url}/flush", "", timeout=2)
    site.expect("SkaldFlushesFail", 8)
    site.expect_log("skald", "403")
    site.bucket.refusal = None
    site.expect_recovery({"SkaldFlushesFail"})


def no_querier(site):
    site.start({"skald": "distributor,ingester,query-frontend,ruler,compactor", "other": "querier"})
    with site.without("other"):
        # The rules have cached their results for the old blocks, and need a querier only for a new one.
        site.flush_failure()
        site.expect("SkaldRoleMissing", 5)
        site.expect_stalled_alerting("querier")
    site.expect_recovery({"SkaldRoleMissing"})


def no_compactor(site):
    site.start({"skald": "distributor,ingester,query-frontend,ruler,querier", "other": "compactor"})
    with site.without("other"):
        site.expect("SkaldRoleMissing", 5)
        site.expect_page("/memberlist", "querier")
    site.expect_recovery({"SkaldRoleMissing"})


def ingester_missing(site):
    site.start({"skald": "all", "b": "ingester", "c": "ingester"})
    with site.without("c", signal.SIGKILL):
        site.expect("SkaldMemberDown", 5)
        site.expect_page("/ring", "Unhealthy")
    site.expect_recovery({"SkaldMemberDown"})


def full_disk(site):
    disk = site.directory / "skald"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", disk], check=True)
    site.stack.callback(subprocess.run, ["umount", disk], check=True)
    site.start(has_bucket=False)

    subprocess.run(["cp", "/dev/zero", disk / "filler"], capture_output=True, check=False)
    site.expect("SkaldDiskFull", 5)
    subprocess.run(["mount", "-o", "remount,size=512m", disk], check=True)
    site.expect_recovery({"SkaldDiskFull"})


def alertmanager_down(site):
    site.start()
    site.alertmanager.stop()
    site.expect("SkaldChannelFailing", 9, site.firing)
    site.expect_log("skald", "failed to connect")
    site.alertmanager.start()
    site.wait("the alert to be sent again", lambda: "JobFailed" in request(f"{site.alertmanager.url}/api/v2/alerts").text, 3)
    site.expect_recovery({"SkaldChannelFailing"})


def stuck_collector(site):
    site.start()
    site.gateway.refusal = lambda _: 401
    site.expect("SkaldCollectorStalled", 12)
    site.expect_log("collector", "error sending batch")
    site.gateway.refusal = None
    site.expect_recovery({"SkaldCollectorStalled"})


OUTAGES = {outage.__name__.replace("_", "-"): outage for outage in (
    healthy, bucket_down, bucket_read_only, no_querier, no_compactor, ingester_missing, full_disk, alertmanager_down, stuck_collector)}


def run(name, binary, directory, store):
    (directory / name).mkdir()
    try:
        with contextlib.ExitStack() as stack:
            OUTAGES[name](Site(name, binary, directory / name, stack, store))
    except Exception as error:
        print(f"FAILED  {name}: {error!r}", flush=True)
        return False
    print(f"ok      {name}", flush=True)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("--only", action="append", choices=OUTAGES)
    args = parser.parse_args()

    directory = Path(tempfile.mkdtemp(prefix="skald-outages-"))
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(OUTAGES)) as pool:
        store = Store(stack, directory)
        passed = list(pool.map(lambda name: run(name, args.binary, directory, store), args.only or OUTAGES))
    if not all(passed):
        sys.exit(f"the logs are in {directory}")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
