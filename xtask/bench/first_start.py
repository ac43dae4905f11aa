"""Times the README's two commands in a copy of HEAD with an empty target directory, and tries the server that they build.

Build and test times are CPU seconds, relative to `cargo build --release` of version 0.1.0 on the same machine. The run fails if a
target is missed. It takes about an hour on two cores; --reference-seconds saves a third of that.
"""
import concurrent.futures, dataclasses, io, json, os, pathlib, random, subprocess, sys, tarfile, tempfile, time

import rig
from growth import lines
from rig import S

ROOT = pathlib.Path(__file__).resolve().parents[2]
REFERENCE = "3b0a144a"
MAX_COMPILER_MB = 1500
NODES = 10
ALL = '{service_name=~".+"}'
# The requests behind each page of the web UI.
PAGES = {
    "lines": ("/api/v1/entries", {"query": ALL, "limit": 200}),
    "search": ("/api/v1/entries", {"query": ALL + ' |~ "(?i)timeout"', "limit": 200}),
    "histogram": ("/loki/api/v1/query_range", {"query": f"sum by (detected_level) (count_over_time({ALL}[30s]))", "step": 30}),
    "fields": ("/loki/api/v1/detected_fields", {"query": ALL, "line_limit": 500}),
    "patterns": ("/api/v1/patterns", {"query": ALL}),
    "compare": ("/api/v1/compare", {"query": ALL}),
    "runs": ("/api/v1/runs", {"query": ALL}),
    "cost": ("/api/v1/cost", {}),
}


@dataclasses.dataclass
class Usage:
    cpu_seconds: float
    wall_seconds: float
    # Of the largest single process.
    peak_mb: float


@dataclasses.dataclass
class Figure:
    value: float
    limit: float


def export(revision, directory):
    """Unpacks the source archive of a revision. It has no `.git`, which neither command may need."""
    archive = subprocess.run(["git", "archive", revision], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    tarfile.open(fileobj=io.BytesIO(archive)).extractall(directory, filter="data")
    subprocess.run(["cargo", "fetch", "--quiet", "--locked"], cwd=directory, check=True)
    return directory


def cargo(directory, *arguments):
    """Runs Cargo to completion, and returns what it and its children used."""
    print(f"cargo {' '.join(arguments)}", flush=True)
    environment = {name: value for name, value in os.environ.items() if name not in ("CARGO_TARGET_DIR", "CARGO_BUILD_BUILD_DIR")}
    with tempfile.TemporaryFile() as log:
        started = time.monotonic()
        process = subprocess.Popen(["cargo", *arguments], cwd=directory, env=environment, stdout=log, stderr=log)
        _, status, usage = os.wait4(process.pid, 0)
        if status != 0:
            log.seek(0)
            sys.exit(log.read().decode()[-10_000:])
    return Usage(usage.ru_utime + usage.ru_stime, time.monotonic() - started, usage.ru_maxrss * 1024 / 1e6)


class Newcomer(rig.Process):
    """`skald serve` or `skald demo` with the default settings."""

    def __init__(self, binary, command):
        super().__init__()
        self.command = [binary, command, "--listen", f"127.0.0.1:{self.port}", "--data", self.directory.name]


def push_at_rate(server, node, start, seconds):
    """Sends 1 MB a second, as the agent of one node. Returns the longest wait for an acknowledgement, in seconds."""
    r = random.Random(node)
    pods = range(node * lines.PODS // NODES, (node + 1) * lines.PODS // NODES)
    rows = round(lines.RATE / lines.PODS / lines.LINE_BYTES)
    delays = []
    for at in range(start, start + seconds * S, S):
        due = at / S + node / NODES
        time.sleep(max(0, due - time.time()))
        server.push(lines.push(r, pods, at, S, rows))
        delays.append(time.time() - due)
    return max(delays)


def try_ingestion(binary, seconds):
    lines.templates()
    with Newcomer(binary, "serve") as server, concurrent.futures.ThreadPoolExecutor(NODES) as agents:
        start = time.time_ns()
        delay = max(agents.map(lambda node: push_at_rate(server, node, start, seconds), range(NODES)))
        assert server.call("/flush", b"")[0] == 204
        return {"10 MB/s: cores": Figure(server.cpu() / seconds, 2), "10 MB/s: longest delay of a push, s": Figure(delay, 10)}


def try_demo(binary):
    figures = {}
    with Newcomer(binary, "demo") as server:
        def is_backfilled():
            return json.loads(server.call("/loki/api/v1/query_range", query=ALL, since="1m", limit=1)[1])["data"]["result"]
        rig.wait_for(is_backfilled, pause=.5)

        for page, (path, parameters) in PAGES.items():
            started = time.monotonic()
            status, body = server.call(path, since="1h", **parameters)
            assert status == 200, (page, status, body[:300])
            figures[f"demo: {page}, s"] = Figure(time.monotonic() - started, 1)
    return figures


def measure_builds(source, reference_seconds):
    first = cargo(source, "run", "--", "version")
    second = cargo(source, "test", "--workspace", "--no-run")
    tests = cargo(source, "test", "--workspace")
    release = cargo(source, "build", "--release")

    usages = {"cargo run": first, "building the tests": second, "running the tests": tests, "cargo build --release": release}
    rig.print_table("Command", {field.name: {name: getattr(usage, field.name) for name, usage in usages.items()}
                                for field in dataclasses.fields(Usage)})
    return {
        "first start": Figure(first.cpu_seconds / reference_seconds, .5),
        "building for both commands": Figure((first.cpu_seconds + second.cpu_seconds) / reference_seconds, .9),
        "running the tests": Figure(tests.cpu_seconds / reference_seconds, .3),
        "release build": Figure(release.cpu_seconds / reference_seconds, .85),
        "largest compiler process, MB": Figure(max(first.peak_mb, second.peak_mb, release.peak_mb), MAX_COMPILER_MB),
    }


def try_server(binary, o):
    return try_ingestion(binary, o.seconds) | try_demo(binary)


def add_arguments(p):
    p.add_argument("--reference-seconds", type=float, help="CPU seconds of the reference build, from an earlier run on this machine")
    p.add_argument("--seconds", type=int, default=420, help="how long to push; the default includes a periodic flush")
    p.add_argument("--only-server", type=os.path.abspath, metavar="BIN", help="build nothing, and only try this server")


def run(o):
    if o.only_server:
        figures = try_server(o.only_server, o)
    else:
        with tempfile.TemporaryDirectory() as directory:
            directory = pathlib.Path(directory)
            reference = o.reference_seconds or cargo(export(REFERENCE, directory / "reference"), "build", "--release").cpu_seconds
            print(f"reference: {reference:.0f} CPU seconds", flush=True)

            source = export("HEAD", directory / "source")
            figures = measure_builds(source, reference) | try_server(source / "target/debug/skald", o)

    rig.print_table("Target", {"measured": {name: figure.value for name, figure in figures.items()},
                               "at most": {name: figure.limit for name, figure in figures.items()}})
    if missed := [name for name, figure in figures.items() if figure.value > figure.limit]:
        sys.exit(f"missed: {'; '.join(missed)}")
