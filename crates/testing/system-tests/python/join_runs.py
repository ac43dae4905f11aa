"""Joins training logs with a table of runs to find the learning rates that produce a NaN loss.

  join_runs.py duckdb|deltalake|polars|daft|daft-on-ray TABLE RUNS

RUNS is a CSV file with run_id and learning_rate. Prints the run and line counts per learning rate as JSON. The exit
status is 3 if the engine is not installed.

Polars runs the recipe in docs/sql.md. The other engines read field columns, which every block of the table must have.
"""
import json
import os
import sys

UNAVAILABLE = 3
SELECTED = "SELECT field_run_id FROM %s WHERE field_loss = 'nan'"
SQL = """
    SELECT learning_rate, count(DISTINCT run_id) AS runs, count(*) AS lines
    FROM %s AS logs JOIN read_csv('%s') AS runs ON run_id = field_run_id
    GROUP BY learning_rate ORDER BY learning_rate
"""


def with_duckdb(table, runs):
    import duckdb

    duckdb.execute("LOAD delta")
    selected = SELECTED % f"delta_scan('{table}')"
    return duckdb.execute(SQL % (f"({selected})", runs)).fetchall()


def with_deltalake(table, runs):
    import duckdb
    import deltalake

    # deltalake reads the table. DuckDB finds the Arrow data by the variable name `selected` and runs the join.
    query = deltalake.QueryBuilder().register("logs", deltalake.DeltaTable(table))
    selected = query.execute(SELECTED % "logs").read_all()  # noqa: F841
    return duckdb.execute(SQL % ("selected", runs)).fetchall()


def with_polars(table, runs):
    import polars as pl

    fields = {name: pl.col("line").str.json_path_match(f"$.{name}") for name in ("run_id", "loss")}
    logs = pl.scan_delta(table).select(**fields).filter(pl.col("loss") == "nan")
    joined = logs.join(pl.scan_csv(runs), on="run_id")
    counted = joined.group_by("learning_rate").agg(runs=pl.col("run_id").n_unique(), lines=pl.len())
    return counted.sort("learning_rate").collect().rows()


def with_daft(table, runs):
    import daft
    from daft import col

    logs = daft.read_deltalake(table).where(col("field_loss") == "nan").select(col("field_run_id").alias("run_id"))
    counted = logs.join(daft.read_csv(runs), on="run_id").groupby("learning_rate").agg(
        col("run_id").count_distinct().alias("runs"), col("run_id").count().alias("lines")
    )
    return [tuple(row.values()) for row in counted.sort("learning_rate").to_pylist()]


def with_daft_on_ray(table, runs):
    import daft
    import ray

    # Without an address, this starts a local Ray instance. A Ray cluster would need the table in object storage.
    ray.init(num_cpus=2, include_dashboard=False)
    daft.set_runner_ray()
    try:
        return with_daft(table, runs)
    finally:
        ray.shutdown()


def main():
    engine, table, runs = sys.argv[1:]
    try:
        rows = globals()["with_" + engine.replace("-", "_")](table, runs)
    except ImportError as error:
        print(error, file=sys.stderr)
        sys.exit(UNAVAILABLE)
    print(json.dumps([[float(rate), int(runs), int(lines)] for rate, runs, lines in rows]), flush=True)
    # Skip interpreter shutdown, during which Daft's threads crash Python in about 1 of 20 runs on a busy machine.
    os._exit(0)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main()
