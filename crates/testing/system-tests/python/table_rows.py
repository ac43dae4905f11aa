"""Prints rows of a Skald table as JSON lines: timestamp in nanoseconds, labels, line, metadata.

  table_rows.py duckdb-files|duckdb-delta|deltalake TABLE CONDITION [VERSION]

CONDITION is a SQL predicate over the table's columns. VERSION defaults to the latest version, the only one that duckdb-delta
supports. The exit status is 3 if the reader is not installed.
"""
import glob
import json
import os
import sys
import urllib.parse

UNAVAILABLE = 3
SLOTS = ["metadata_names", *("metadata_%d" % n for n in range(1, 25))]
COLUMNS = "timestamp, nanos, labels, line, metadata, " + ", ".join(SLOTS)
NANOSECONDS = "SELECT epoch_us(timestamp) * 1000 + nanos, * EXCLUDE (timestamp, nanos) FROM (%s)"


def unavailable(reason):
    print(reason, file=sys.stderr)
    sys.exit(UNAVAILABLE)


def live_files(table, version):
    """Returns the live files at `version` by replaying the Delta log. Requires all commits to be retained, as they are in tests."""
    paths = set()
    for commit in sorted(glob.glob(os.path.join(table, "_delta_log", "*.json"))):
        if version is not None and int(os.path.basename(commit).split(".")[0]) > version:
            break
        with open(commit, encoding="utf-8") as lines:
            for action in map(json.loads, lines):
                if "remove" in action:
                    paths.discard(urllib.parse.unquote(action["remove"]["path"]))
                if "add" in action:
                    paths.add(urllib.parse.unquote(action["add"]["path"]))
    return sorted(paths)


def query(source, table, condition, version):
    connection = duckdb.connect()
    connection.execute("SET TimeZone = 'UTC'")
    if source == "duckdb-files":
        files = ["'%s/%s'" % (table.replace("'", "''"), path) for path in live_files(table, version)]
        relation = "read_parquet([%s], hive_partitioning = true, union_by_name = true)" % ", ".join(files)
        # A file has only the slots that it uses.
        relation = "(FROM %s UNION ALL BY NAME SELECT %s WHERE false)" % (relation, ", ".join("NULL::VARCHAR AS " + slot for slot in SLOTS))
    elif source == "duckdb-delta":
        if version is not None:
            unavailable("delta_scan reads only the latest version")
        try:
            connection.execute("LOAD delta")
        except duckdb.Error as e:
            unavailable("DuckDB's delta extension is not installed: %s" % e)
        relation = "delta_scan('%s')" % table.replace("'", "''")
    else:
        builder = deltalake.QueryBuilder().register("logs", deltalake.DeltaTable(table, version=version))
        # DuckDB finds the Arrow data by the variable name `selected`, and only combines the two timestamp columns.
        selected = builder.execute("SELECT %s FROM logs WHERE %s" % (COLUMNS, condition))  # noqa: F841
        relation, condition = "selected", "true"
    cursor = connection.execute(NANOSECONDS % ("SELECT %s FROM %s WHERE %s" % (COLUMNS, relation, condition)))
    while batch := cursor.fetchmany(10_000):
        yield from batch


def main():
    source, table, condition, *version = sys.argv[1:]
    version = int(version[0]) if version else None
    out = sys.stdout
    for ts, labels, line, metadata, names, *values in query(source, table, condition, version):
        slots = {name: value for name, value in zip((names or "").split(","), values) if value is not None}
        if isinstance(line, (bytes, bytearray)):
            line = line.decode("utf-8")
        json.dump({"timestamp": ts, "labels": labels, "line": line, "metadata": dict(metadata or {}, **slots)}, out, ensure_ascii=True)
        out.write("\n")


if __name__ == "__main__":
    if len(sys.argv) not in (4, 5):
        sys.exit(__doc__)
    try:
        import duckdb
        if sys.argv[1] == "deltalake":
            import deltalake
    except ImportError as e:
        unavailable(e)
    main()
