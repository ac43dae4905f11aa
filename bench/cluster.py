#!/usr/bin/env python3
"""Compares the query CPU of three processes, each with all roles and a replica of every entry, with that of one process.

  cluster.py WORKLOAD --skald BIN [--scale 1] [--seed 1] [--files DIR]

The workloads are those of workloads.py. Each layout is queried as ingestion left it (partly in memory), flushed, and compacted.
Figures are CPU milliseconds summed over the processes, the minimum of three runs.
"""
import argparse, json, pathlib, random, statistics, tempfile, time
from concurrent.futures import ThreadPoolExecutor
from bench import Server, free_port
from workloads import S, SKALD, churn, cpu, files, json_lines, otel, run_query, send

WORKLOADS = {"json": json_lines, "otel": otel, "churn": churn, "files": files}
# Blocks of replicas are not merged until these flush delays have passed.
COMPACT_NOW = {"compactor": {"compaction_interval": "1s", "close_after": "1s"}, "table": {"commit_timeout": "1s"},
               "ingester": {"flush_interval": "1s", "max_flush_delay": "1s", "flush_grace": "100ms", "takeover_after": "1s"}}


def create_members(binary, work, size):
    """Returns `size` servers that share one table directory, not yet started."""
    ports = [free_port(16000 + 100 * size + 10 * n) for n in range(3 * size)]
    http, grpc, gossip = ports[0::3], ports[1::3], ports[2::3]
    members = []
    for n in range(size):
        config = SKALD | {"compactor": {"compaction_interval": "24h"},
                          "common": {"storage": {"filesystem": {"chunks_directory": f"{work}/tables-{size}"}}}}
        if size > 1:
            config["common"] |= {"replication_factor": size, "instance_addr": "127.0.0.1"}
            config["server"] = config["server"] | {"grpc_listen_port": grpc[n]}
            config["memberlist"] = {"node_name": f"skald-{n}", "bind_port": gossip[n], "join_members": [f"127.0.0.1:{port}" for port in gossip]}
        path = pathlib.Path(work, f"{size}-{n}.yaml")
        path.write_text(json.dumps(config))
        command = [binary, "serve", f"--config.file={path}", "--listen", "127.0.0.1:{port}", "--data", "{data}"]
        members.append(Server(f"skald-{n}", "loki", command, data=f"{work}/{size}-{n}", port=http[n]))
    return members


def measure(members, query, end, span):
    """Returns the query's CPU milliseconds and its result."""
    costs = []
    for _ in range(3):
        before = sum(map(cpu, members))
        result = run_query(members[0], query, end, span)
        costs.append((sum(map(cpu, members)) - before) * 1000)
    return min(costs), result


def await_idle(members):
    """Waits until background flushes and merges have ended."""
    while True:
        before = sum(map(cpu, members))
        time.sleep(8)
        if sum(map(cpu, members)) - before < .5:
            return


def main():
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("workload", choices=WORKLOADS)
    p.add_argument("--skald", required=True)
    p.add_argument("--files")
    p.add_argument("--scale", type=float, default=1)
    p.add_argument("--seed", type=int, default=1)
    o = p.parse_args()
    end = (int(time.time()) // 86400 - 1) * 86400 * S
    span, pushes, queries = WORKLOADS[o.workload](o, random.Random(o.seed), end)
    with tempfile.TemporaryDirectory() as work, ThreadPoolExecutor() as threads:
        layouts = [create_members(o.skald, work, size) for size in (1, 3)]
        servers = sum(layouts, [])
        try:
            # A member is ready only once it has found the others.
            list(threads.map(Server.start, servers))
            for *push, _ in pushes:
                for members in layouts:
                    send(members[0], *push)
            for state in ("ingested", "flushed", "compacted"):
                if state == "flushed":
                    for server in servers:
                        server.flush()
                elif state == "compacted":
                    for server in servers:
                        server.proc.kill()  # So that the compactor does not learn which fields were queried.
                        server.stop()
                        config = pathlib.Path(server.data + ".yaml")
                        config.write_text(json.dumps(json.loads(config.read_text()) | COMPACT_NOW))
                    list(threads.map(Server.start, servers))
                await_idle(servers)
                print(f"\n| {o.workload}, {state} | one process | three processes | ratio | results |\n|---|---|---|---|---|")
                ratios = []
                for query in queries:
                    (one, expected), (three, result) = (measure(members, query, end, span) for members in layouts)
                    ratios.append(three / one)
                    print(f"| {query[0]} | {one:.0f} | {three:.0f} | {three / one:.2f} | {' / '.join(dict.fromkeys(map(str, (expected, result))))} |")
                print(f"| geometric mean | | | {statistics.geometric_mean(ratios):.2f} | |")
        finally:
            list(threads.map(Server.stop, servers))


if __name__ == "__main__":
    main()
