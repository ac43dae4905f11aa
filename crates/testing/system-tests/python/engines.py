"""Compares Skald, Spark, Trino and DuckDB on one table and runs the DuckDB recipes in docs/sql.md.

The comparison runs after a flush, a compaction, deletes, a restore and a repair, and on a checkpoint without its commits.
With --previous, another build writes the table, which is compared before and after this one adds to it.
Requires Java, DuckDB's delta extension, and the packages duckdb, pytz, pyspark and trino.
"""
import argparse
import contextlib
import json
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from pathlib import Path

import duckdb
import pyspark.sql
import trino

from processes import free_port

DAY = 86400
# Row counts of the generated streams. Each stream is in a separate day, so it becomes one block of that size.
SIZES = [1, 3000, 65536, 65537, 262000]
COMPACTING = ["compaction_interval=1s", "close_after=1s", "delete_request_cancel_period=1s"]
# Names in a slot, in a slot and the map, beyond the slots, differing only in case, and absent.
METADATA_NAMES = ["user", "trace_id", "wide_29", "User", "detected_level", "absent"]
DOCUMENT = (Path(__file__).parents[4] / "docs/sql.md").read_text()
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_for(description, condition):
    deadline = time.time() + 600
    while time.time() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.5)
    sys.exit(f"timed out waiting for {description}")


@contextlib.contextmanager
def running(command, log):
    with open(log, "ab") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield
        finally:
            process.terminate()


class Skald:
    def __init__(self, binary, home):
        self.binary, self.home, self.address = binary, home, f"127.0.0.1:{free_port()}"
        self.table = home / "data/tables/fake"
        home.mkdir()

    def run(self, *arguments):
        return subprocess.check_output([self.binary, *arguments, "--data", self.home / "data"], text=True)

    @contextlib.contextmanager
    def serving(self, compactor=("compaction_interval=10000h",)):
        command = [self.binary, "serve", "--listen", self.address, "--data", self.home / "data", "--set=table.checkpoint_interval=1"]
        with running(command + [f"--set=compactor.{setting}" for setting in compactor], self.home / "log"):
            wait_for("Skald", lambda: self.request("/ready"))
            yield

    def request(self, path, body=None, **parameters):
        headers = {"Content-Type": "application/json", "Accept": "application/json", "X-Skald-Import": "true"}
        url = f"http://{self.address}{path}?{urllib.parse.urlencode(parameters)}"
        return HTTP.open(urllib.request.Request(url, body, headers), timeout=300).read()

    def push(self, labels, days_ago, lines, metadata=lambda n: {}):
        start = (int(time.time()) // DAY - days_ago) * DAY * 10**9
        for first in range(0, len(lines), 2000):
            values = [[str(start + n * 1000), line, metadata(n)] for n, line in enumerate(lines[first : first + 2000], first)]
            self.request("/loki/api/v1/push", json.dumps({"streams": [{"stream": labels, "values": values}]}).encode())

    def total(self, function, selector='{app=~".+"}'):
        response = json.loads(self.request("/loki/api/v1/query", query=f"sum({function}({selector}[20d]))"))
        return sum(int(float(series["value"][1])) for series in response["data"]["result"])

    def metadata_totals(self, name):
        """Returns the number of values of a structured metadata name, and their total length."""
        values = f'{{app=~".+"}} | {name}!="" | line_format "{{{{.{name}}}}}"'
        return self.total("count_over_time", values), self.total("bytes_over_time", values)

    def commits(self):
        return sorted(self.table.glob("_delta_log/*[0-9].json"))

    def is_checkpointed(self):
        return self.commits()[-1].with_suffix(".checkpoint.parquet").exists()

    def is_compacted(self):
        status = self.request("/compactor/status").decode()
        return re.search(r'"merges":\s*0\b', status) and re.search(r'"last_run":\s*"', status)


@contextlib.contextmanager
def trino_cursor(installation, home):
    port, etc = free_port(), home / "etc"
    (etc / "catalog").mkdir(parents=True)
    (home / "plugin").mkdir()
    (home / "plugin/delta-lake").symlink_to(installation / "plugin/delta-lake")
    (etc / "jvm.config").write_text("-Xmx3G\n-Djdk.attach.allowAttachSelf=true\n")
    (etc / "node.properties").write_text("node.environment=test\nnode.internal-address=127.0.0.1\nnode.bind-ip=127.0.0.1\n")
    (etc / "config.properties").write_text(
        f"http-server.http.port={port}\ndiscovery.uri=http://127.0.0.1:{port}\nplugin.dir={home}/plugin\n"
    )
    (etc / "catalog/delta.properties").write_text(
        f"connector.name=delta_lake\nhive.metastore=file\nhive.metastore.catalog.dir=file://{home}/metastore\n"
        "delta.register-table-procedure.enabled=true\n"
    )
    with running([installation / "bin/launcher", "run", "--etc-dir", etc, "--data-dir", home / "data"], home / "log"):
        wait_for("Trino", lambda: not json.load(HTTP.open(f"http://127.0.0.1:{port}/v1/info"))["starting"])
        cursor = trino.dbapi.connect(host="127.0.0.1", port=port, user="test", catalog="delta", schema="logs").cursor()
        cursor.execute("CREATE SCHEMA logs").fetchall()
        yield cursor


def varied_metadata(n):
    """The names change from row to row, and so do the slots from one row group to the next."""
    pairs = {"user" if n % 5 else "User": f"u{n * n % 1201}"} if n % 11 else {}
    if n % 3:
        pairs["trace_id"] = f"{n * 0x9E3779B97F4A7C15**2 % 2**128:x}"
    if n > 65_000:
        pairs[f"wide_{n % 30}"] = "v" * (1 + n % 7)
    return pairs


def push_logs(skald, directory):
    """Returns the number of lines pushed."""
    rng, streams = random.Random(1), []
    for days_ago, rows in enumerate(SIZES, 3):
        # The keys change halfway, so that row groups have different field columns.
        keys = lambda n: ("status", "code") if n < 100_000 else ("level", "method")  # noqa: E731
        lines = [json.dumps({**dict.fromkeys(keys(n), n % 7), "id": f"{rng.getrandbits(64):x}"}) for n in range(rows)]
        streams.append(({"app": f"rows-{rows}"}, days_ago, lines, varied_metadata))
    streams.append(({"app": "wide"}, 9, [rng.randbytes(1000).hex() for _ in range(20_000)]))
    logfmt = [' status=500 msg="timeout status=200"', 'msg="was status=503" status=200', "status=500ms"]
    streams.append(({"app": "checkout"}, 1, ['{"status": 503}', '{"status": 200}', "plain", *logfmt] * 50))
    for index, file in enumerate(sorted(path for path in directory.rglob("*") if path.is_file()) if directory else []):
        lines = [line[:60_000] for line in file.read_text(errors="replace").split("\n") if line]
        streams.append(({"app": "files", "file": str(index)}, 2, lines))
    for stream in streams:
        skald.push(*stream)
    skald.request("/flush", b"")
    return sum(len(stream[2]) for stream in streams)


def compare(state, skald, spark, cursor):
    """Checks that all engines report the same row count, line bytes and structured metadata, and returns the row count."""
    results = {"Skald": (skald.total("count_over_time"), skald.total("bytes_over_time"))}
    expression = re.search("CASE WHEN.*END(?= AS value)", DOCUMENT, re.S)[0]
    metadata = ""
    for name in METADATA_NAMES:
        results["Skald"] += skald.metadata_totals(name)
        value = expression.replace("detected_level", name)
        metadata += f", count({value}), coalesce(sum(length({value})), 0)"

    logs = spark.read.option("mergeSchema", True).parquet(*skald.run("table", "files").splitlines())
    fields = "".join(f", count({column})" for column in logs.columns if re.fullmatch("field_(status|code|level|method)", column))
    query = f"SELECT count(*), sum(%s){metadata}{fields} FROM %s"
    scope = {"logs": logs}
    exec(re.search("```python\n(from pyspark.*?)```", DOCUMENT, re.S)[1], scope)
    scope["logs"].createOrReplaceTempView("logs")
    for split in "128m", "512k":
        spark.conf.set("spark.sql.files.maxPartitionBytes", split)
        results[f"Spark ({split} splits)"] = tuple(spark.sql(query % ("octet_length(line)", "logs")).first())
    cursor.execute(f"CALL system.register_table('logs', '{state}', 'file://{skald.table}')").fetchall()
    results["Trino"] = tuple(cursor.execute(query % ("length(to_utf8(line))", state)).fetchall()[0])
    results["DuckDB"] = duckdb.connect().execute(query % ("strlen(line)", f"delta_scan('{skald.table}')")).fetchone()
    print(state, results, flush=True)
    assert all(result == results["DuckDB"][: len(result)] for result in results.values()), "the engines disagree"

    document = DOCUMENT.replace("data/tables/fake", str(skald.table))
    timeouts, lines, per_minute, per_app, levels, view_levels, distinct_lines = (
        duckdb.connect().execute(recipe).fetchall() for recipe in re.findall("```sql\n(.*?)```", document, re.S)
    )
    assert (len(timeouts), lines, per_minute[0][1], per_app) == (50, [results["Skald"][:1]], 50, [("checkout", 100)])
    assert dict(levels) == dict(view_levels)
    assert distinct_lines == lines
    return results["Skald"][0]


def main(binary, trino_installation, logs, previous):
    with tempfile.TemporaryDirectory() as root, trino_cursor(trino_installation, Path(root, "trino")) as cursor:
        builder = pyspark.sql.SparkSession.builder.master("local[2]").config("spark.ui.enabled", False)
        builder = builder.config("spark.ui.showConsoleProgress", False).config("spark.sql.warehouse.dir", f"{root}/spark")
        spark = builder.config("spark.driver.host", "127.0.0.1").getOrCreate()
        skald, restored = Skald(binary, Path(root, "original")), Skald(binary, Path(root, "restored"))
        skald.binary = previous or binary
        with skald.serving():
            rows = push_logs(skald, logs)
        skald.binary = binary
        with skald.serving(["compaction_interval=1s", "min_blocks=1000", "close_after=10000h"]):
            wait_for("the schema", lambda: any("metadata_names" in commit.read_text() for commit in skald.commits()))
            assert compare("written", skald, spark, cursor) == rows
        with skald.serving():
            skald.push({"app": "added"}, 3, ["added"] * 70_000, varied_metadata)
            skald.request("/flush", b"")
            rows += 70_000
            assert compare("flushed", skald, spark, cursor) == rows
        with skald.serving(COMPACTING):
            skald.run("backup", "--to", f"{root}/backup")
            wait_for("compaction", skald.is_compacted)
            assert compare("compacted", skald, spark, cursor) == rows
            for query in '{app=~"rows-.+"} |= "abcd0"', '{app="rows-3000"} |= "ff"', '{app="files"} |= "error"':
                rows -= skald.total("count_over_time", query)
                skald.request("/loki/api/v1/delete", b"", query=query, start=int(time.time()) - 20 * DAY)
            wait_for("deletes", lambda: skald.request("/loki/api/v1/delete").count(b"processed") == 3)
            assert compare("deleted", skald, spark, cursor) == rows
            skald.run("backup", "--to", f"{root}/backup")
            # The days without deletes were copied from the previous checkpoint.
            wait_for("a checkpoint", skald.is_checkpointed)
        for commit in skald.commits()[:-1]:
            commit.unlink()
        with skald.serving():
            assert compare("checkpointed", skald, spark, cursor) == rows
        restored.run("restore", "--from", f"{root}/backup")
        with restored.serving():
            assert compare("restored", restored, spark, cursor) == rows
        shutil.rmtree(skald.table / "_delta_log")
        skald.run("table", "repair")
        with skald.serving():
            assert compare("repaired", skald, spark, cursor) == rows


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for argument in "binary", "trino_installation", "--logs", "--previous":
        parser.add_argument(argument, type=lambda text: Path(text).resolve())
    main(**vars(parser.parse_args()))
