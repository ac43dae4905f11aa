"""Measures the queries that people run every day, weighted by how often they occur, per GB of lines.

Twenty services log for 15 minutes: eight in JSON, four in logfmt, two as access logs and six as plain text. The logs are flushed and
compacted with default settings, before any query has run. Each shape then runs in a new process without the results cache or stored
aggregates, and its result is compared with a plain computation over the same lines.

  ms     CPU time of the server: the least of three runs, less that of a query without streams
  ms/GB  the same per GB of lines that the selector matches
  MB/GB  what the server reads during the first run, per GB of those lines

CPU times are scaled to a reference core, on which zlib inflates these lines at 450 MB/s. A busy 2 GHz Xeon reaches about 170.
With fewer than 300 MB, fixed costs distort the figures per GB.

A shape is fast if it takes at most 100 ms and 50 MB per GB. At 10 MB/s, two cores and 1 GB/s from the bucket then answer for an hour
of all streams, or a day of one service in twenty, in about two seconds, and for a day of all streams within the default timeout.
A log query that fills its limit costs the same for any time range, and is fast if it takes at most 250 ms.

A cliff is a spelling that once cost many times as much as an equal query. Its ratio should be at most 3.
"""
import contextlib, dataclasses, json, os, pathlib, tempfile, time

import rig, systems
from workloads import LINE_LIMIT, S, loki_push
from . import logs, queries, shapes
from .reference import Reference
from .results import CliffResult, Results, ShapeResult, WriteCost

MEGABYTES = 300
ROWS_PER_PUSH = 8000


@dataclasses.dataclass
class Bench:
    tables: pathlib.Path
    start: int
    references: dict[shapes.Shape, Reference]
    # VictoriaLogs keeps either a JSON line or its fields, and the shapes need both. So it runs twice, and the key is `parses_json`.
    peers: dict[bool, systems.VictoriaLogs]


def ingest(o, bench, everyone):
    """Gives every stream to the systems and the references. Returns the bytes of lines."""
    raw_bytes = 0
    for labels, rows in logs.streams(o, bench.start):
        for first in range(0, len(rows), ROWS_PER_PUSH):
            push = loki_push([(labels, [(row.t, row.line) for row in rows[first:first + ROWS_PER_PUSH]])])
            for system in everyone:
                system.ingest(push)

        size = sum(len(row.line) for row in rows)
        raw_bytes += size
        for reference in bench.references.values():
            reference.observe(labels, rows, size)

    for system in everyone:
        system.finish()
    return raw_bytes


def write(o, bench):
    with rig.Skald(o, bench.tables, systems.LIKE_PEERS | rig.NO_COMPACTION) as process:
        raw_bytes = ingest(o, bench, [*bench.peers.values(), systems.Skald([process], bench.tables)])
        cpu_seconds = process.cpu()

    with rig.Skald(o, bench.tables, systems.LIKE_PEERS | rig.COMPACT_NOW) as process:
        skald = systems.Skald([process], bench.tables)
        rig.wait_for(lambda: all(tag["origin"]["level"] for _, tag in skald.blocks()), 900, 1)
        process.settle()
        cpu_seconds += process.cpu()

    stored_bytes = sum(add["size"] for add, _ in skald.blocks()) + systems.directory_bytes(bench.tables / "_skald")
    return WriteCost(raw_bytes, stored_bytes, cpu_seconds * queries.core_speed())


def measure_shape(o, bench, shape):
    reference = bench.references[shape]
    with rig.Skald(o, bench.tables, systems.LIKE_PEERS | rig.NO_COMPACTION) as process:
        skald = queries.measure(queries.SkaldClient(process, bench.start), reference)

    gigabytes = reference.selected_bytes / 1e9
    plan = json.loads(skald.first.body)["data"]["stats"]["explain"] if skald.first.status == 200 else None
    result = ShapeResult(shape.name, shape.query, shape.weight, ms=skald.cpu_ms, ms_per_gb=skald.cpu_ms / gigabytes,
                         mb_per_gb=skald.first.bytes_read / 1e6 / gigabytes, fills_limit=len(reference.newest) == LINE_LIMIT,
                         is_correct=skald.is_correct, plan=plan)

    if bench.peers and shape.logsql:
        parses_json = shape.logsql.startswith(shapes.JSON)
        peer = queries.measure(queries.VictoriaLogsClient(bench.peers[parses_json], bench.start), reference)
        result.peer_ms = peer.cpu_ms if peer.is_correct else None
        result.peer_differs = not peer.is_correct
    return result


def measure_cliff(o, bench, cliff):
    return CliffResult(cliff.name, measure_shape(o, bench, cliff.cheap), measure_shape(o, bench, cliff.expensive))


def measure(o):
    known = logs.KnownValues(o.seed)
    chosen = [shape for shape in shapes.shapes(known) if o.only in shape.name]
    cliffs = [cliff for cliff in shapes.cliffs(known) if o.only in cliff.name]
    if not chosen and not cliffs:
        raise SystemExit(f"no shape or cliff has `{o.only}` in its name")

    yesterday_noon = (int(time.time()) // 86400 * 86400 - 43200) * S
    spellings = [shape for cliff in cliffs for shape in (cliff.cheap, cliff.expensive)]
    references = {shape: Reference(shape, yesterday_noon) for shape in chosen + spellings}

    with contextlib.ExitStack() as stack:
        tables = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        peers = {}
        if o.victoria_logs:
            peers = {parses_json: stack.enter_context(systems.VictoriaLogs(o.victoria_logs, parses_json)) for parses_json in (False, True)}
        peer_version = peers[True].version() if peers else None

        bench = Bench(tables, yesterday_noon, references, peers)
        cost = write(o, bench)
        print(cost.text(), flush=True)
        results = Results(cost, [measure_shape(o, bench, shape) for shape in chosen], [measure_cliff(o, bench, cliff) for cliff in cliffs],
                          peer_version)

    if chosen:
        print(f"\n{results.shape_table()}\n\n{results.summary()}", flush=True)
    if cliffs:
        print(f"\n{results.cliff_table()}", flush=True)
    return results


def add_arguments(p):
    p.add_argument("--victoria-logs", type=os.path.abspath, metavar="BIN")
    p.add_argument("--seed", type=int, default=1)
    p.add_argument("--megabytes", type=int, default=MEGABYTES, help="the size of the generated logs")
    p.add_argument("--files", metavar="DIR", help="adds each file below DIR as a stream")
    p.add_argument("--only", default="", metavar="TEXT", help="selects shapes and cliffs by name; `cliff` selects all cliffs")
    p.add_argument("--explain", action="store_true", help="prints the steps that each query used and rejected")
    p.add_argument("--out", type=pathlib.Path, metavar="FILE", help="writes the figures and the plans as JSON")


def run(o):
    if o.files and not os.path.isdir(o.files):
        raise SystemExit(f"{o.files} is not a directory")

    results = measure(o)
    if o.explain:
        print("", *(query.explanation() for query in results.queries() if query.plan), sep="\n")
    if o.out:
        o.out.write_text(json.dumps(dataclasses.asdict(results), indent=1))
    results.check()
