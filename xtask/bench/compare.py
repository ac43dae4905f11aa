"""Measures ingestion, stored bytes and ad-hoc queries in Skald and, optionally, its peers.

Settings are the defaults, except that the results cache is off, and that the monitor of runs is measured in a second process. Skald is
measured twice, flushed and compacted, and must return the same results both times. Query figures are server CPU milliseconds, the minimum
of up to five runs.
"""
import contextlib, dataclasses, os, pathlib, tempfile, time

import rig, systems, workloads

FLUSHED = "Skald, flushed"
COMPACTED = "Skald, compacted"
VICTORIA_LOGS = "VictoriaLogs"
CLICKHOUSE = "ClickHouse"
# The monitor begins with old logs once they have settled, about a minute after their arrival.
MONITOR_DELAY_SECONDS = 70


@dataclasses.dataclass
class QueryRun:
    cpu_ms: float
    # Equal for equal results, in any system.
    result: list


@dataclasses.dataclass
class Measurement:
    write_cpu_seconds: float
    stored_mb: float
    queries: dict[str, QueryRun]
    peak_rss_mb: int | None
    # What the monitor of runs adds to `write_cpu_seconds`.
    monitor_cpu_seconds: float = 0

    @property
    def monitored_cpu_seconds(self):
        return self.write_cpu_seconds + self.monitor_cpu_seconds


@dataclasses.dataclass
class Comparison:
    """One workload in several systems."""
    name: str
    raw_mb: float
    queries: list[workloads.Query]
    versions: dict[str, str]
    systems: dict[str, Measurement]

    def agrees(self, system, query):
        return self.systems[system].queries[query.name].result == self.systems[COMPACTED].queries[query.name].result

    def cpu_ms(self, system, query):
        return self.systems[system].queries[query.name].cpu_ms

    def query_ratios(self, peer):
        """Returns compacted Skald's CPU relative to the peer's by query, for like work with equal results."""
        comparable = (query for query in self.queries if not query.is_unlike_work and self.agrees(peer, query))
        return {query.name: self.cpu_ms(COMPACTED, query) / self.cpu_ms(peer, query) for query in comparable}

    def cell(self, system, query):
        if not self.agrees(system, query):
            return "differs"
        text = rig.number(self.cpu_ms(system, query))
        is_faster = system in (VICTORIA_LOGS, CLICKHOUSE) and self.cpu_ms(system, query) < self.cpu_ms(COMPACTED, query)
        return f"**{text}**" if is_faster else text

    def table(self):
        measurements = self.systems.values()
        rows = [["", *self.systems], ["---", *["---:"] * len(self.systems)],
                ["Ingestion and compaction, CPU s", *(f"{m.write_cpu_seconds:.1f}" for m in measurements)],
                ["The same with the monitor of runs", *(f"{m.monitored_cpu_seconds:.1f}" for m in measurements)],
                ["Stored, with indexes, MB", *(f"{m.stored_mb:.1f}" for m in measurements)],
                ["Peak RSS, MB", *(str(m.peak_rss_mb or "") for m in measurements)]]
        for query in self.queries:
            rows.append([query.name + " †" * query.is_unlike_work, *(self.cell(system, query) for system in self.systems)])

        title = f"## {workloads.WORKLOADS[self.name].__doc__} (`{self.name}`, {self.raw_mb:.0f} MB)"
        return title + "\n\n" + "".join(f"| {' | '.join(row)} |\n" for row in rows)


def run_in_turns(everyone, query, workload):
    """Returns a QueryRun by title. The systems take turns, because the speed of a shared machine drifts within seconds."""
    costs = {title: [] for title in everyone}
    results = {}
    for _ in range(5):
        for title, system in everyone.items():
            if sum(costs[title]) >= 1500:
                continue
            before = system.cpu()
            values = system.query(query, workload)
            costs[title].append((system.cpu() - before) * 1000)
            results[title] = sorted(round(value, 4) for value in ([sum(values)] if query.compares_total else values))
    return {title: QueryRun(min(costs[title]), results[title]) for title in everyone}


def measure(everyone, workload):
    """Runs the queries on systems that have finished writing. Returns a Measurement by title."""
    write_cpu_seconds = {title: system.cpu() for title, system in everyone.items()}
    runs = {query.name: run_in_turns(everyone, query, workload) for query in workload.queries}
    return {title: Measurement(write_cpu_seconds[title], system.stored_bytes() / 1e6, {name: run[title] for name, run in runs.items()},
                               system.peak_megabytes()) for title, system in everyone.items()}


def finish_monitoring(system):
    """Returns the CPU seconds of a process, once it has flushed its logs and examined them for runs."""
    system.finish()
    time.sleep(MONITOR_DELAY_SECONDS)
    system.members[0].wait_until_idle(10)
    return system.cpu()


def compare(name, o):
    workload = workloads.create(name, o)
    with contextlib.ExitStack() as stack:
        tables = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        peers = {}
        if o.victoria_logs:
            peers[VICTORIA_LOGS] = stack.enter_context(systems.VictoriaLogs(o.victoria_logs, parses_json=name != "files"))
        if o.clickhouse:
            peers[CLICKHOUSE] = stack.enter_context(systems.ClickHouse())

        other_tables = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        monitored = systems.Skald([stack.enter_context(rig.Skald(o, other_tables, rig.NO_COMPACTION))], other_tables)

        # This process is killed, so the compactor does not learn which fields were queried.
        with rig.Skald(o, tables, systems.LIKE_PEERS | rig.NO_COMPACTION) as process:
            everyone = {"Skald": systems.Skald([process], tables), **peers}
            versions = {title: system.version() for title, system in everyone.items()}
            raw_bytes = 0
            for push in workload.pushes:
                raw_bytes += push.raw_bytes
                for system in [*everyone.values(), monitored]:
                    system.ingest(push)
            monitored_cpu_seconds = finish_monitoring(monitored)
            for system in everyone.values():
                system.finish()
            measurements = measure({FLUSHED: everyone["Skald"]}, workload)

        with rig.Skald(o, tables, systems.LIKE_PEERS | rig.COMPACT_NOW) as process:
            process.settle()
            measurements |= measure({COMPACTED: systems.Skald([process], tables), **peers}, workload)
            measurements[COMPACTED].write_cpu_seconds += measurements[FLUSHED].write_cpu_seconds

    for title in (FLUSHED, COMPACTED):
        measurements[title].monitor_cpu_seconds = monitored_cpu_seconds - measurements[FLUSHED].write_cpu_seconds

    comparison = Comparison(name, raw_bytes / 1e6, workload.queries, versions, measurements)
    print(comparison.table(), flush=True)
    if not all(comparison.agrees(FLUSHED, query) for query in workload.queries):
        raise SystemExit("compaction changed a result")
    return comparison


def add_arguments(p):
    p.add_argument("workloads", nargs="+", choices=workloads.WORKLOADS)
    p.add_argument("--victoria-logs", type=os.path.abspath, metavar="BIN")
    p.add_argument("--clickhouse", action="store_true")
    workloads.add_arguments(p)


def run(o):
    for name in o.workloads:
        compare(name, o)
