"""Compares the query CPU of three processes, each with all roles and a replica of every entry, with that of one process.

Each layout is queried as ingestion left it (partly in memory), flushed, and compacted, and all results must be equal.
Figures are CPU milliseconds summed over the processes.
"""
import pathlib, shutil, statistics, tempfile

import rig, systems, workloads
from compare import measure


def run_queries(skald, workload):
    return measure({"Skald": skald}, workload)["Skald"].queries


def measure_layout(o, size):
    """Returns the runs of the queries by state."""
    workload = workloads.create(o.workload, o)
    states = {}
    with tempfile.TemporaryDirectory() as directory:
        tables = pathlib.Path(directory)
        with rig.replicas(o, tables, size, systems.LIKE_PEERS | rig.NO_COMPACTION) as members:
            skald = systems.Skald(members, tables)
            for push in workload.pushes:
                skald.ingest(push)
            for member in members:
                member.wait_until_idle(2)
            states["ingested"] = run_queries(skald, workload)

            skald.finish()
            states["flushed"] = run_queries(skald, workload)

        # Only the table is kept, or queries would wait for the ingesters that are gone.
        shutil.rmtree(tables / "_skald", ignore_errors=True)
        with rig.replicas(o, tables, size, systems.LIKE_PEERS | rig.COMPACT_NOW) as members:
            for member in members:
                member.settle()
            states["compacted"] = run_queries(systems.Skald(members, tables), workload)
    return states


def add_arguments(p):
    p.add_argument("workload", choices=workloads.WORKLOADS)
    workloads.add_arguments(p)


def run(o):
    one = measure_layout(o, 1)
    three = measure_layout(o, 3)
    for state in one:
        for name, expected in one["ingested"].items():
            if not expected.result == one[state][name].result == three[state][name].result:
                raise SystemExit(f"the results of `{name}` differ when {state}")

        ratios = {name: three[state][name].cpu_ms / query.cpu_ms for name, query in one[state].items()}
        rig.print_table(f"{o.workload}, {state}", {
            "one process": {name: query.cpu_ms for name, query in one[state].items()},
            "three processes": {name: query.cpu_ms for name, query in three[state].items()},
            "ratio": ratios | {"geometric mean": statistics.geometric_mean(ratios.values())}})
