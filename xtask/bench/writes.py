"""Measures the CPU, the stored bytes and the memory of continuous ingestion on real logs, optionally beside VictoriaLogs.

A set is a directory with one subdirectory per application. Its lines are spread over the last two hours that are a whole slice, and pushed
as an agent would every ten seconds. Each system is told to flush after every five minutes of lines, which is Skald's default interval, so
Skald flushes 24 times, gathers three times, and closes the slice. `--parts` chooses among these measurements:

  continuous  all lines, cut into each number of `--streams`, without the monitor of runs
  monitored   the files of the subdirectory `training`, each as one job, with the monitor
  unflushed   an absent ID and the volume by level, on the first 50 MB while they are in memory
"""

import argparse
import contextlib
import dataclasses
import itertools
import os
import pathlib
import random
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

import compare
import cramjam
import rig
import systems
import workloads
from workloads import S, field

SLICE_SECONDS = 7200
PUSHES = 720
PUSHES_PER_FLUSH = 30
UNFLUSHED_BYTES = 50_000_000
ALL = '{job=~".+"}'
# The compactor looks for work after each flush, as it would in five minutes.
PROMPT_COMPACTION = {"compactor.compaction_interval": "1s"}
NO_FLUSH = {"ingester.flush_interval": "24h", "ingester.segment_target_bytes": "96MB", "ingester.memory_budget": "320MB"}


@dataclasses.dataclass
class Stream:
    labels: dict[str, str]
    lines: list[str]


@dataclasses.dataclass
class Cost:
    cpu_seconds: float
    stored_bytes: int
    peak_megabytes: int


def read_files(directory: pathlib.Path) -> list[list[str]]:
    return [workloads.file_lines(path) for path in sorted(directory.rglob("*")) if path.is_file()]


def pods(directory: pathlib.Path, count: int) -> list[Stream]:
    """Cuts the lines of each application into streams of about equal size, `count` in all."""
    applications = {path.name: list(itertools.chain(*read_files(path))) for path in sorted(directory.iterdir()) if path.is_dir()}
    sizes = {name: sum(map(len, lines)) for name, lines in applications.items()}

    streams = []
    for name, lines in applications.items():
        share = max(1, round(count * sizes[name] / sum(sizes.values())))
        for pod in range(share):
            own = lines[pod * len(lines) // share : (pod + 1) * len(lines) // share]
            streams.append(Stream({"job": "files", "app": name, "pod": f"{name}-{pod}"}, own))
    return streams


def jobs(directory: pathlib.Path) -> list[Stream]:
    return [Stream({"job": "slurm", "job_id": str(job)}, lines) for job, lines in enumerate(read_files(directory / "training"))]


def varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


def encode_entry(nanoseconds: int, line: str) -> bytes:
    timestamp = b"\x08" + varint(nanoseconds // S) + b"\x10" + varint(nanoseconds % S)
    return field(2, field(1, timestamp) + field(2, line.encode()))


def pushes(streams: list[Stream], start: int) -> Iterator[workloads.Push]:
    """Yields requests in the format of Promtail and Alloy. The lines of each stream are spread evenly over the slice."""
    jitter = random.Random(1)
    phases = [jitter.random() for _ in streams]
    for index in range(PUSHES):
        parts = []
        raw_bytes = 0
        for stream, phase in zip(streams, phases, strict=True):
            count = len(stream.lines)
            first, end = (min(count, int(bound * count / PUSHES + phase)) for bound in (index, index + 1))
            lines = stream.lines[first:end]
            if not lines:
                continue

            times = (start + int((index + (row + jitter.random()) / len(lines)) * SLICE_SECONDS * S / PUSHES) for row in range(len(lines)))
            labels = "{" + ", ".join(f'{name}="{value}"' for name, value in stream.labels.items()) + "}"
            parts.append(field(1, field(1, labels.encode()) + b"".join(map(encode_entry, times, lines))))
            raw_bytes += sum(map(len, lines))
        body = bytes(cramjam.snappy.compress_raw(b"".join(parts)))
        yield workloads.Push("/loki/api/v1/push", "application/x-protobuf", body, raw_bytes, [])


def last_slice_start() -> int:
    return (int(time.time()) // SLICE_SECONDS - 1) * SLICE_SECONDS * S


def count_lines(system: Any, start: int) -> int:
    query = workloads.volume_by_level(ALL, f"{ALL} | stats count() v", "", 0)
    return round(sum(system.query(query, workloads.Workload(start + SLICE_SECONDS * S, SLICE_SECONDS, iter([]), []))))


def measure_writes(options: argparse.Namespace, streams: list[Stream], has_monitor: bool) -> dict[str, Cost]:
    start = last_slice_start()
    with contextlib.ExitStack() as stack:
        tables = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        peer = stack.enter_context(systems.VictoriaLogs(options.victoria_logs, parses_json=True)) if options.victoria_logs else None

        with rig.Skald(options, tables, PROMPT_COMPACTION | ({} if has_monitor else rig.NO_MONITOR)) as process:
            skald = systems.Skald([process], tables)
            for index, push in enumerate(pushes(streams, start), 1):
                for system in filter(None, [skald, peer]):
                    system.ingest(push)
                if index % PUSHES_PER_FLUSH == 0:
                    process.flush()
                    if peer:
                        peer.call("/internal/force_flush")
                    passes = process.passes()
                    rig.wait_for(lambda: process.passes() > passes, pause=0.5)  # noqa: B023

            costs = {}
            if peer:
                peer.finish()
                costs[compare.VICTORIA_LOGS] = Cost(peer.cpu(), peer.stored_bytes(), peer.peak_megabytes())
            if has_monitor:
                compare.finish_monitoring(skald)
            ingestion = Cost(skald.cpu(), 0, skald.peak_megabytes())

        with rig.Skald(options, tables, rig.COMPACT_NOW | rig.NO_MONITOR) as process:
            process.settle()
            skald = systems.Skald([process], tables)
            if len(blocks := skald.blocks()) != sum("-c2-" in add["path"] for add, _ in blocks):
                raise SystemExit("Skald has not closed the slice")
            peak = max(ingestion.peak_megabytes, skald.peak_megabytes())
            costs = {"Skald": Cost(ingestion.cpu_seconds + skald.cpu(), skald.stored_bytes(), peak), **costs}

            expected = sum(len(stream.lines) for stream in streams)
            if (count := count_lines(skald, start)) != expected:
                raise SystemExit(f"Skald has {count} of {expected} lines")
            if peer and (count := count_lines(peer, start)) != expected:
                print(f"{compare.VICTORIA_LOGS} returns {count:,} of {expected:,} lines")
    return costs


def print_costs(title: str, streams: list[Stream], costs: dict[str, Cost]) -> None:
    raw_bytes = sum(len(line) for stream in streams for line in stream.lines)
    columns = {
        name: {
            "Write CPU, s per GB": cost.cpu_seconds / raw_bytes * 1e9,
            "Stored, kB": cost.stored_bytes / 1e3,
            "Peak RSS, MB": cost.peak_megabytes,
        }
        for name, cost in costs.items()
    }
    print_with_ratios(f"{title}, {raw_bytes / 1e6:.0f} MB in {len(streams):,} streams", columns)


def print_with_ratios(title: str, columns: dict[str, dict[str, Any]]) -> None:
    if peer := columns.get(compare.VICTORIA_LOGS):
        columns["Ratio"] = {row: f"{value / peer[row]:.2f}" for row, value in columns["Skald"].items()}
    rig.print_table(title, columns)


def continuous(options: argparse.Namespace, directory: pathlib.Path) -> None:
    for count in options.streams:
        streams = pods(directory, count)
        print_costs(directory.name, streams, measure_writes(options, streams, has_monitor=False))


def monitored(options: argparse.Namespace, directory: pathlib.Path) -> None:
    if streams := jobs(directory):
        print_costs(f"{directory.name}, training with the monitor", streams, measure_writes(options, streams, has_monitor=True))


def unflushed(options: argparse.Namespace, directory: pathlib.Path) -> None:
    absent = f"{random.Random(1).getrandbits(128):032x}"
    queries = [
        workloads.Query("Absent ID, ms of CPU", f'{ALL} |= "{absent}"', f"{ALL} {absent}", workloads.Sql("")),
        dataclasses.replace(workloads.volume_by_level(ALL, f"{ALL} | stats by (level) count() v", "", 60), name="Volume by level, ms of CPU"),
    ]
    start = last_slice_start()
    workload = workloads.Workload(start + SLICE_SECONDS * S, SLICE_SECONDS, iter([]), queries)

    with contextlib.ExitStack() as stack:
        tables = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        process = stack.enter_context(rig.Skald(options, tables, systems.LIKE_PEERS | NO_FLUSH))
        everyone: dict[str, Any] = {"Skald": systems.Skald([process], tables)}
        if options.victoria_logs:
            everyone[compare.VICTORIA_LOGS] = stack.enter_context(systems.VictoriaLogs(options.victoria_logs, parses_json=True))

        raw_bytes = 0
        for push in pushes(pods(directory, options.streams[0]), start):
            if raw_bytes >= UNFLUSHED_BYTES:
                break
            raw_bytes += push.raw_bytes
            for system in everyone.values():
                system.ingest(push)
        if peer := everyone.get(compare.VICTORIA_LOGS):
            peer.wait_until_idle(3)

        runs = {query.name: compare.run_in_turns(everyone, query, workload) for query in queries}
        if any(tables.glob("t/date=*/*.parquet")):
            raise SystemExit("Skald has flushed the lines")
    columns = {name: {row: run[name].cpu_ms for row, run in runs.items()} for name in everyone}
    print_with_ratios(f"{directory.name}, {raw_bytes / 1e6:.0f} MB unflushed", columns)


PARTS: dict[str, Callable[[argparse.Namespace, pathlib.Path], None]] = {"continuous": continuous, "monitored": monitored, "unflushed": unflushed}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("sets", nargs="+", type=pathlib.Path, metavar="DIR")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--streams", nargs="+", type=int, default=[50, 5000])
    parser.add_argument("--victoria-logs", type=os.path.abspath, metavar="BIN")


def run(options: argparse.Namespace) -> None:
    for directory in options.sets:
        for part in options.parts:
            PARTS[part](options, directory)
