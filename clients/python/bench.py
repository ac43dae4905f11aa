"""Compares the CPU time of reading a million entries with that of reading their Parquet export. Usage: bench.py URL"""

import io
import json
import resource
import sys
import time

import pandas
import polars
import pyarrow.parquet

import skald
from skald._connection import Entry


def cpu_seconds(action):
    start = time.process_time()
    assert len(action()) == 1_000_000
    return time.process_time() - start


def main():
    client = skald.Client(sys.argv[1])
    start = time.time_ns() - 10**9
    for first in range(0, 1_000_000, 5000):
        lines = {n: json.dumps({"message": "trained a batch", "step": n, "loss": 1 / (n + 1)}) for n in range(first, first + 5000)}
        labels = {"app": f"bench-{start}", "pod": f"trainer-{first % 7}"}
        client.connection.push(labels, [Entry(start + n, line, {}) for n, line in lines.items()])
    selector = f'{{app="bench-{start}"}}'

    peaks = [resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10 for _ in client.batches(selector, parser="json", progress=False)]
    print(f"peak memory: {peaks[9]} MB after 10 batches, {peaks[-1]} MB after {len(peaks)}")

    for query in selector, f"{selector} | json":
        def export():
            return io.BytesIO(client.connection.read("/api/v1/entries", {"query": query, "format": "parquet"}).content)

        readers = {
            "Arrow": (pyarrow.parquet.read_table, lambda table: table),
            "Polars": (polars.read_parquet, polars.from_arrow),
            "pandas": (pandas.read_parquet, pyarrow.Table.to_pandas),
        }
        for name, (read, convert) in readers.items():
            direct = cpu_seconds(lambda: read(export()))
            ours = cpu_seconds(lambda: convert(client.query(query, progress=False)))
            print(f"{query}, {name}: {ours:.2f} s against {direct:.2f} s, {ours / direct:.2f} times")


if __name__ == "__main__":
    main()
