"""Checks that the server and the collector keep what they acknowledged through a power failure.

Each scenario runs the real binary under strace, and notes what it has promised at each point of the trace. The binary is
then restarted on many of the disks that a power failure could have left (disk_model.py), and must keep those promises.
"""

import argparse
import json
import random
import re
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from disk_model import BALLAST, Change, Disk, strace
from processes import Process, free_port, request, serve, wait_until

sys.path.append(str(Path(__file__).parents[4] / "crates/testing/system-tests/conformance/collector"))
from run import snappy_decode  # noqa: E402

# The kinds of unsynced changes that survive in the worst cases, which are tried at every promise.
WORST_CASES = [set(), {Change.REMOVAL}, {Change.REMOVAL, Change.NAME, Change.LENGTH}]
LINE_NAME = re.compile(r"line-\d+(?= )")


class Promise(NamedTuple):
    # The length of the trace when the promise was made.
    position: int
    # The lines that must be there after a restart, and those that must not.
    required: frozenset
    forbidden: frozenset


class Scenario:
    def __init__(self, binary, directory, rng):
        self.binary = binary
        self.directory = directory
        self.rng = rng
        self.root = directory / "disk"
        self.root.mkdir(parents=True)
        self.trace = directory / "trace"
        self.trace.touch()
        self.promises = [Promise(0, frozenset(), frozenset())]
        self.line_count = 0

    def new_line(self):
        """Returns a name, and a line with it that spans several sectors even when compressed."""
        self.line_count += 1
        name = f"line-{self.line_count}"
        return name, f"{name} {self.rng.randbytes(1200).hex()}\n"

    def promise(self, required=(), forbidden=()):
        self.promises.append(Promise(self.trace.stat().st_size, frozenset(required), frozenset(forbidden)))

    def process(self, command, config, port):
        path = self.directory / "config.yaml"
        path.write_text(json.dumps(config))
        return Process([*command, f"--config.file={path}"], self.directory / "log", f"http://127.0.0.1:{port}")


class Server(Scenario):
    """Pushes, flushes and a delete request, with a kill in the middle of a push."""

    fsync = True

    def server(self, prefix=()):
        port = free_port()
        config = {
            "server": {"http_listen_port": port, "otlp_grpc_listen_port": free_port()},
            # No directory is synced by accident, for the sake of its neighbor.
            "common": {"path_prefix": str(self.root / "data")},
            "ingester": {"wal": {"dir": str(self.root / "data/volume/wal"), "segment_bytes": "4KB", "fsync": self.fsync}},
        }
        return self.process([*prefix, self.binary, "serve"], config, port)

    def push(self, server):
        """Pushes a new line. Returns its name if it is acknowledged."""
        name, line = self.new_line()
        if request(f"{server.url}/insert/lines?labels=%7Bapp%3D%22a%22%7D", line).status == 204:
            return name
        return None

    def run(self):
        kept = set()
        # The second sync of a thread is that of the second push.
        with self.server([*strace(self.trace), "-e", "inject=fdatasync:signal=KILL:when=2"]) as server:
            server.wait_ready()
            kept.add(self.push(server))
            self.promise(kept)
            assert not self.push(server), "the server was not killed"
            server.child.wait()

        with self.server(strace(self.trace)) as server:
            server.wait_ready()
            for step in ["push"] * 5 + ["flush", "push", "flush", "push"]:
                if step == "push":
                    kept.add(self.push(server))
                else:
                    assert request(f"{server.url}/flush", "").status == 204
                self.promise(kept)

            kept.remove("line-1")
            self.promise(kept)
            query = "%7Bapp%3D%22a%22%7D%7C%3D%22line-1%20%22"
            assert request(f"{server.url}/loki/api/v1/delete?query={query}&start={int(time.time()) - 3600}", "").status == 204
            self.promise(kept, {"line-1"})
            server.stop()

    def recover(self, _promise):
        with self.server() as server:
            server.wait_ready()
            response = request(f"{server.url}/api/v1/entries?query=%7Bapp%3D%22a%22%7D&since=24h&format=text")
            assert response.status == 200, response
            labels = request(f"{server.url}/loki/api/v1/labels")
            assert "may be missing" not in labels.text, labels
            assert self.push(server) and request(f"{server.url}/flush", "").status == 204, "the server cannot write"

        # An automatic repair must not hide a missing sync. It also runs, harmlessly, if the first flush was cut short.
        errors = re.findall(r".*(?:level=error|corrupt).*", server.log.read_text())
        errors = [error for error in errors if "all commits are missing" not in error]
        assert not errors, errors[0]
        counts = Counter(LINE_NAME.findall(response.text))
        assert all(count == 1 for count in counts.values()), f"duplicates in {counts}"
        return set(counts)


class ServerWithoutFsync(Server):
    """Without `wal.fsync`, pushes may be lost until the server stops, but it must start again."""

    fsync = False

    def run(self):
        kept = set()
        with self.server(strace(self.trace)) as server:
            server.wait_ready()
            for _ in range(5):
                kept.add(self.push(server))
                self.promise()
            server.stop()
        self.promise(kept)


class Collector(Scenario):
    """Lines from a file are sent. Then, during an outage, a file is deleted and lines are pushed to the collector."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.logs = self.directory / "logs"
        self.logs.mkdir()
        self.received = set()
        self.refused = set()
        self.is_down = False
        self.push_port = free_port()

    def collector(self, prefix=()):
        # Each run has its own receiver, which no late request of a killed run can reach.
        received = self.received = set()

        def receive(_request, body):
            names = LINE_NAME.findall(bytes(snappy_decode(body)).decode("latin-1"))
            is_down = self.is_down
            (self.refused if is_down else received).update(names)
            return 503 if is_down else 204, {}, b""

        port = free_port()
        push_server = {"http_listen_address": "127.0.0.1", "http_listen_port": self.push_port}
        config = {
            "server": {"http_listen_address": "127.0.0.1", "http_listen_port": port},
            "positions": {"filename": str(self.root / "state/positions.yaml"), "sync_period": "200ms"},
            "spool": {"directory": str(self.root / "volume/spool")},
            "clients": [{"name": "skald", "url": f"{serve(receive)}/loki/api/v1/push", "batchwait": "20ms"}],
            "scrape_configs": [
                {"job_name": "files", "static_configs": [{"labels": {"job": "files", "__path__": f"{self.logs}/*.log"}}]},
                {"job_name": "pushes", "loki_push_api": {"server": push_server, "labels": {"job": "pushes"}}},
            ],
        }
        return self.process([*prefix, self.binary.with_name("skald-collector")], config, port)

    def append(self, file):
        name, line = self.new_line()
        with (self.logs / file).open("a") as log:
            log.write(line)
        return name

    def wait_for_position(self, file):
        """Waits until the end of the file is saved."""
        position = re.escape(f'{file}: \\"{(self.logs / file).stat().st_size}\\"')
        # The sidecar's last commit follows the rename of the positions file.
        saved = re.compile(rf"{position}.*?rename.*?write\(\d+<[^>]*\.files>", re.DOTALL)
        wait_until(f"the position of {file}", lambda: saved.search(self.trace.read_text()))

    def run(self):
        sent = {self.append("kept.log")}
        with self.collector(strace(self.trace)) as collector:
            for file in ("kept.log", "renamed.log"):
                sent.add(self.append(file))
                self.wait_for_position(file)
                self.promise(forbidden=sent)

            self.is_down = True
            unsent = {self.append("deleted.log")}
            wait_until("a refused push", lambda: unsent <= self.refused)
            (self.logs / "deleted.log").unlink()
            wait_until("the spool", lambda: re.search(r"(?m)^skald_collector_spool_bytes.* [1-9]", request(f"{collector.url}/metrics").text))
            self.promise(unsent, sent)

            name, line = self.new_line()
            assert request(f"http://127.0.0.1:{self.push_port}/promtail/api/v1/raw", line).status == 204
            self.promise(unsent | {name}, sent)
        self.is_down = False
        # Only the sidecar of the positions file can recognize this file.
        (self.logs / "renamed.log").rename(self.logs / "new-name.log")

    def recover(self, promise):
        positions = self.root / "state/positions.yaml"
        assert not positions.exists() or re.fullmatch(r"positions:[^\0]*", positions.read_text()), "Promtail could not read the positions"

        # Lines of a file are sent in order, so any that are sent again come before these.
        expected = promise.required | {self.append("kept.log"), self.append("new-name.log")}
        with self.collector():
            wait_until(f"the lines {sorted(expected)}", lambda: expected <= self.received, 30)
        return self.received


# Each sync call, as a scenario that needs it and a pattern for `Disk.ignored_syncs`.
MUTATIONS = {
    "WAL: records": (Server, r"^writev \S+\.wal; fdatasync"),
    "WAL: header of a new file": (ServerWithoutFsync, r"; fdatasync \S+\.new$"),
    "WAL: name of a new file": (Server, r"^rename \S+\.wal; fsync"),
    "WAL: replayed file": (Server, r"; fsync \S+\.wal$"),
    "WAL: rotation": (ServerWithoutFsync, r"; fdatasync \S+01\.wal$"),
    "WAL: close": (ServerWithoutFsync, r"; fdatasync \S+0[2-9]\.wal$"),
    "WAL: instance file": (Server, r"; fsync \S+/instance$"),
    "replace_file: content": (Server, r"; fsync \S+\.new$"),
    "replace_file: name": (Server, r"^rename \S+/wal/[a-z]\S+; fsync"),
    "create_dir_durably": (Server, r"; fsync data/volume$"),
    "store: content": (Server, r"; fsync \S+#\d+$"),
    "store: name of a block": (Server, r"; fsync \S+/date=[^/]+$"),
    "store: name of a commit": (Server, r"; fsync \S+/_delta_log$"),
    "spool: records of a client": (Collector, r"; fsync (?!.*pushes)\S+\.spool$"),
    "spool: records of a source": (Collector, r"; fsync \S+pushes\S+\.spool$"),
    "spool: name of a segment": (Collector, r"^fsync \S+\.spool; fsync"),
    "positions: content": (Collector, r"; fdatasync \S+-new$"),
    "positions: name": (Collector, r"^rename state/\S+; fsync"),
    "positions: appended records": (Collector, r"; fdatasync \S+\.files$"),
}


def disks(scenario, share, ignored_syncs):
    """Yields disks, each with the promise that it must keep: the worst cases at each promise, and a random disk after a `share`
    of the calls."""
    disk = Disk(scenario.root, ignored_syncs)
    promise, *later = scenario.promises
    position = 0
    for line in scenario.trace.read_text().splitlines(keepends=True):
        position += len(line)
        if disk.apply(line) and scenario.rng.random() < share:
            yield disk.after_power_loss(lambda _: scenario.rng.random() < 0.5), promise
        while later and later[0].position <= position:
            promise = later.pop(0)
            for kinds in WORST_CASES:
                yield disk.after_power_loss(kinds.__contains__), promise


def check_model(scenario):
    """If every change survives, the model must have the real files."""
    disk = Disk(scenario.root)
    for line in scenario.trace.read_text().splitlines():
        disk.apply(line)

    modeled = set(disk.after_power_loss(lambda _: True))
    paths = [path for path in scenario.root.rglob("*") if path.name != BALLAST]
    real = {(path.relative_to(scenario.root), path.read_bytes() if path.is_file() else None) for path in paths}
    assert modeled == real, f"the model differs from the disk in {sorted({path for path, _ in modeled ^ real})}"


def check(scenario, share, ignored_syncs=None):
    """Restarts on each disk, and returns their number."""
    distinct = dict.fromkeys(disks(scenario, share, ignored_syncs))
    for files, promise in distinct:
        shutil.rmtree(scenario.root)
        scenario.root.mkdir()
        (scenario.directory / "log").write_text("")
        for path, content in files:
            if content is None:
                (scenario.root / path).mkdir()
            else:
                (scenario.root / path).write_bytes(content)

        lines = scenario.recover(promise)
        assert promise.required <= lines, f"lost {promise.required - lines}"
        assert not promise.forbidden & lines, f"{promise.forbidden & lines} came back"
    return len(distinct)


def is_detected(name, scenario, share, ignored_syncs):
    try:
        check(scenario, share, ignored_syncs)
    except AssertionError as error:
        print(f"detected  {name}: {str(error).strip()[-140:]}", flush=True)
        return True
    print(f"MISSED    {name}", flush=True)
    return False


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--share", type=float, default=0.1, help="the share of calls after which a random disk is tried")
    parser.add_argument("--mutations", action="store_true", help="also check that the test fails without any one sync")
    args = parser.parse_args()

    directory = Path(tempfile.mkdtemp(prefix="skald-power-loss-")).resolve()
    print(f"seed {args.seed}; a failure leaves its files in {directory}", flush=True)
    scenarios = {}
    for kind in (Server, ServerWithoutFsync, Collector):
        scenario = scenarios[kind] = kind(args.binary, directory / kind.__name__, random.Random(args.seed))
        scenario.run()
        # The collector is killed, possibly between a call and its line in the trace.
        if kind is not Collector:
            check_model(scenario)
        print(f"ok        {kind.__name__}: {check(scenario, args.share)} disks", flush=True)

    if args.mutations:
        detected = [is_detected(name, scenarios[kind], args.share, pattern) for name, (kind, pattern) in MUTATIONS.items()]
        assert all(detected), "some syncs are not tested"
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
