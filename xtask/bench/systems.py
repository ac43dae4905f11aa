"""Skald and its peers behind one interface: `ingest`, `finish`, `query`, `cpu`, `stored_bytes`, `peak_megabytes` and `version`.

`query` returns the timestamps of the lines of a log query, or the sum of each series of a metric query.
"""
import collections, datetime, json, pathlib, re, subprocess, tempfile, time

import rig
from workloads import LINE_LIMIT, S

# Without the results cache, Skald also neither writes nor reads stored aggregates. The monitor would start to examine
# the pushed logs amid the queries, and count toward their time.
LIKE_PEERS = {"query_range.cache_results": False, "limits_config.query_timeout": "10m"} | rig.NO_MONITOR


def directory_bytes(path):
    return sum(file.stat().st_size for file in pathlib.Path(path).rglob("*") if file.is_file())


def series_sums(response):
    return [sum(float(value) for _, value in series.get("values") or [series["value"]]) for series in response["data"]["result"]]


def binary_version(binary):
    output = subprocess.run([binary, "--version"], capture_output=True, text=True)
    found = re.search(r"\d+\.\d+\.\d+", output.stdout + output.stderr)
    if not found:
        raise SystemExit(f"{binary} does not report its version")
    return found[0]


class Skald:
    """The running `members` of a cluster, or one process, with their tables in the directory `tables`."""

    def __init__(self, members, tables):
        self.members = members
        self.tables = tables

    def version(self):
        return binary_version(self.members[0].command[0])

    def ingest(self, push):
        self.members[0].push(push.body, path=push.path, content_type=push.content_type)

    def finish(self):
        for member in self.members:
            member.flush()
        for member in self.members:
            member.wait_until_idle(4)

    def query(self, query, workload):
        server = self.members[0]
        logql = query.logql.replace("$R", f"{query.step or workload.seconds}s")
        span = {"start": workload.start, "end": workload.end}
        if query.step is None:
            streams = server.get("query_range", query=logql, limit=LINE_LIMIT, **span)["data"]["result"]
            return [int(value[0]) for stream in streams for value in stream["values"]]
        if query.step == 0:
            return series_sums(server.get("query", query=logql, time=workload.end))
        return series_sums(server.get("query_range", query=logql, step=query.step, **span))

    def cpu(self):
        return sum(member.cpu() for member in self.members)

    def blocks(self):
        commits = sorted(self.tables.glob("t/_delta_log/*[0-9].json"))
        _, blocks = rig.read_log(commit.read_text() for commit in commits)
        return blocks

    def stored_bytes(self):
        """Counts the live blocks and the day indexes."""
        return sum(add["size"] for add, _ in self.blocks()) + directory_bytes(self.tables / "_skald/days")

    def peak_megabytes(self):
        return max(member.megabytes("VmHWM") for member in self.members)


class VictoriaLogs(rig.Process):
    """With `parses_json`, its default, it stores the fields of a JSON line instead of the line."""
    ready_path = "/health"

    def __init__(self, binary, parses_json):
        super().__init__()
        self.data = pathlib.Path(self.directory.name, "data")
        self.command = [binary, f"-httpListenAddr=127.0.0.1:{self.port}", f"-storageDataPath={self.data}",
                        "-search.maxQueryDuration=10m", f"-loki.disableMessageParsing={not parses_json}"]

    def version(self):
        """A Go binary lists its build settings."""
        binary = pathlib.Path(self.command[0]).read_bytes()
        settings = dict(re.findall(rb"build\t(CGO_ENABLED|GOARCH|GOAMD64)=(\w+)", binary))
        if settings.get(b"CGO_ENABLED") != b"1":
            raise SystemExit("VictoriaLogs must be built with cgo, as it is released: without it, it stores far more bytes")
        options = [re.search(rb"\xff Go buildinf:.{19}(go[0-9.]+)", binary, re.S)[1], *map(b"=".join, settings.items())]
        return f"{binary_version(self.command[0])} ({b', '.join(options).decode()})"

    def ingest(self, push):
        self.push(push.body, "0", "/insert" + push.path.replace("/otlp", "/opentelemetry"), push.content_type)

    def finish(self):
        self.call("/internal/force_flush")
        self.wait_until_idle(7)

    def select(self, path, query, workload, **params):
        status, body = self.call("/select/logsql/" + path, query=query.logsql, start=workload.start, end=workload.end, **params)
        assert status == 200, (query.name, status, body[:300])
        return [json.loads(line) for line in body.splitlines()]

    def query(self, query, workload):
        if query.step is None:
            return [nanoseconds(row["_time"]) for row in self.select("query", query, workload, limit=LINE_LIMIT)]
        if query.step == 0:
            return [float(row["v"]) for row in self.select("query", query, workload)]
        return series_sums(self.select("stats_query_range", query, workload, step=f"{query.step}s")[0])

    def stored_bytes(self):
        return directory_bytes(self.data)

    def peak_megabytes(self):
        return self.megabytes("VmHWM")


def nanoseconds(rfc3339):
    whole, _, fraction = rfc3339.removesuffix("Z").partition(".")
    return int(datetime.datetime.fromisoformat(whole + "Z").timestamp()) * S + int(fraction.ljust(9, "0"))


class ClickHouse:
    """ClickHouse in this process, through chdb, on one thread. Only the CPU time during its statements counts.

    The table is a MergeTree that is ordered by labels and time. Columns use ZSTD(1), the line is kept, JSON lines are also parsed
    into attributes, and lines and trace IDs have a text index.
    """
    BATCH_BYTES = 48 << 20

    def __enter__(self):
        from chdb import session  # Large, and only this peer needs it.

        self.directory = tempfile.TemporaryDirectory()
        self.session = session.Session(f"{self.directory.name}/db")
        self.batch = pathlib.Path(self.directory.name, "batch.json")
        self.labels = None
        self.has_attributes = False
        self.cpu_seconds = 0
        self.execute("SET max_threads = 1, use_query_condition_cache = 0, input_format_parallel_parsing = 0, session_timezone = 'UTC'")
        return self

    def __exit__(self, *_):
        self.session.close()
        self.directory.cleanup()

    def execute(self, sql):
        before = time.process_time()
        result = self.session.query(sql, "TabSeparated").bytes()
        self.cpu_seconds += time.process_time() - before
        return [row.split("\t") for row in result.decode(errors="replace").split("\n")[:-1]]

    def version(self):
        [[version, build]] = self.execute("SELECT version(), value FROM system.build_options WHERE name = 'BUILD_TYPE'")
        return f"{version} (chdb, {build})"

    def create_table(self):
        columns = [f"`{name}` LowCardinality(String) CODEC(ZSTD(1))" for name in self.labels]
        self.execute(f"""CREATE TABLE logs (
            {', '.join(columns)}, ts DateTime64(9) CODEC(Delta(8), ZSTD(1)), line String CODEC(ZSTD(1)), trace_id String CODEC(ZSTD(1)),
            attrs JSON(level LowCardinality(String), SKIP trace_id) CODEC(ZSTD(1)),
            INDEX words lower(line) TYPE text(tokenizer = 'splitByNonAlpha'), INDEX traces trace_id TYPE text(tokenizer = 'array')
        ) ENGINE MergeTree PARTITION BY toDate(ts) ORDER BY ({', '.join(self.labels)}, ts) SETTINGS min_bytes_for_wide_part = 0""")
        self.execute("SYSTEM STOP MERGES logs")

    def ingest(self, push):
        with self.batch.open("a") as batch:
            for labels, rows in push.streams:
                labels = {name.replace(".", "_"): value for name, value in labels.items()}
                if self.labels is None:
                    self.labels = sorted(labels)
                    self.has_attributes = len(rows[0]) > 2
                    self.create_table()

                prefix = json.dumps(labels)[:-1]
                for t, line, *attributes in rows:
                    suffix = f',"a":{json.dumps(attributes[0])}' if attributes else ""
                    batch.write(f'{prefix},"t":{t},"line":{json.dumps(line)}{suffix}}}\n')

        if self.batch.stat().st_size >= self.BATCH_BYTES:
            self.insert_batch()

    def insert_batch(self):
        names = ", ".join(f"`{name}`" for name in self.labels)
        structure = "".join(f"`{name}` LowCardinality(String), " for name in self.labels) + "t Int64, line String, a String"
        self.execute(f"""INSERT INTO logs SELECT {names}, fromUnixTimestamp64Nano(t), line, JSONExtractString(source, 'trace_id'), source FROM (
            SELECT *, multiIf(a != '', a, startsWith(line, '{{"') AND isValidJSON(line), line, '{{}}') AS source
            FROM file('{self.batch}', JSONEachRow, '{structure}'))""")
        self.batch.write_text("")

    def finish(self):
        self.insert_batch()
        self.execute("SYSTEM START MERGES logs")
        self.execute("OPTIMIZE TABLE logs FINAL")

    def query(self, query, _):
        sql = query.sql
        if query.step is None:
            columns = "line, trace_id, attrs" if self.has_attributes else "line"
            rows = self.execute(f"SELECT toUnixTimestamp64Nano(ts), {columns} FROM logs WHERE {sql.where} ORDER BY ts DESC LIMIT {LINE_LIMIT}")
            return [int(row[0]) for row in rows]

        grouping = f"k, intDiv(toUnixTimestamp(ts), {query.step})" if query.step else "k ORDER BY v DESC LIMIT 10"
        sums = collections.Counter()
        for key, value in self.execute(f"SELECT {sql.key} k, {sql.value} v FROM logs WHERE {sql.where} GROUP BY {grouping}"):
            sums[key] += float(value)
        return list(sums.values())

    def cpu(self):
        return self.cpu_seconds

    def stored_bytes(self):
        return int(self.execute("SELECT sum(bytes_on_disk) FROM system.parts WHERE active AND table = 'logs'")[0][0])

    def peak_megabytes(self):
        """Unknown, because it shares the process with the driver."""
        return None
