"""Measures the monitor of runs: its CPU time with active runs, for each ended run and without any, and the time to list runs.

The CPU time is the difference between two servers that get the same pushes, one of them with the monitor turned off.
"""
import contextlib, json, random, statistics, time

import rig

SECOND = 10**9
STEP_SECONDS = 5
HISTORY_SECONDS = 1800
REPEAT_SECONDS = 300
ALL = '{service_name=~".+"}'
KINDS = ["reported", "inferred", "imported"]


def add_arguments(p):
    p.add_argument("parts", nargs="*", default=list(PARTS), help=f"any of {', '.join(PARTS)}")
    p.add_argument("--active", type=int, default=1000, help="the number of active runs")
    p.add_argument("--finished", type=int, default=14_400, help="the number of runs in the month")
    p.add_argument("--ended", type=int, default=64, help="the number of successful runs, each with 1 MB of lines")
    p.add_argument("--scales", type=int, nargs="+", default=[1, 10], help="the factors for the size and for the number of those runs")
    p.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="how those runs arrive")
    p.add_argument("--seconds", type=int, default=120, help="how long the CPU time is measured")


def run(o):
    for part in o.parts:
        PARTS[part](o)


def stream(labels, entries):
    return {"stream": labels, "values": [[str(int(second * SECOND)), line] for second, line in entries]}


def encode(streams):
    return json.dumps({"streams": streams}).encode()


def steps(job, start, seconds):
    lines = [(second, f"step={int(second - start) // STEP_SECONDS} loss={random.random():.4f} lr=0.0003") for second in seconds]
    return stream({"job": "slurm", "job_id": str(job)}, lines)


def report(job, second, state, start, end=None):
    line = {"level": "debug" if state == "running" else "info", "id": str(job), "platform": "Slurm", "state": state, "name": "fit", "owner": f"user{job % 47}",
            "nodes": f"gpu{job % 200}", "gpus": 8, "start_second": int(start), "end_second": end and int(end)}
    return stream({"job": "slurm", "job_id": str(job), "stream": "run_state"}, [(second, json.dumps(line, separators=(",", ":")))])


def compare(o, title, history, next_push, is_ready):
    """Pushes `history`, then `next_push(now)` each second, and measures from the time at which the monitor `is_ready`."""
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(rig.Skald(o, rig.Store(0), settings)) for settings in ({}, {"ruler.run_monitor_interval": "0s"})]
        for server in servers:
            for body in history:
                server.push(body)

        def tick():
            now = time.time()
            body = encode(next_push(int(now)))
            for server in servers:
                server.push(body)
            time.sleep(max(0, int(now) + 1 - time.time()))

        rig.wait_for(lambda: tick() or is_ready(servers[0].metrics()), pause=0)
        for _ in range(30):
            tick()

        started = time.time()
        before = [server.cpu() for server in servers]
        while time.time() < started + o.seconds:
            tick()
        on, off = ((server.cpu() - cpu) / (time.time() - started) for server, cpu in zip(servers, before))
        print(f"{title}: {on:.3f} cores with the monitor, {off:.3f} without, {on - off:.3f} for it", flush=True)


def active(o):
    now = int(time.time())
    start = now - HISTORY_SECONDS
    jobs = range(o.active)
    history = [encode([steps(job, start, range(start, now, STEP_SECONDS)), report(job, start, "running", start)]) for job in jobs]

    def next_push(now):
        return [*(steps(job, start, [now]) for job in jobs if (job + now) % STEP_SECONDS == 0),
                *(report(job, now, "running", start) for job in jobs if (job + now) % REPEAT_SECONDS == 0)]

    has_started_all = lambda metrics: metrics.get('skald_run_monitor_events_total{event="started"}') == o.active
    compare(o, f"{o.active:,} active runs", history, next_push, has_started_all)


def services(o):
    def line(index):
        return json.dumps({"level": "error" if index % 50 == 0 else "info", "msg": "request served", "path": f"/items/{random.randrange(10**6)}",
                           "status": 200, "duration_ms": random.randrange(900), "trace_id": f"{random.getrandbits(128):032x}"})

    def next_push(now):
        labels = ({"namespace": "shop", "app": f"app{pod % 10}", "pod": f"pod{pod}"} for pod in range(100))
        return [stream(pod, [(now + index / 100, line(index)) for index in range(70)]) for pod in labels]

    compare(o, "1 MB/s without runs", [], next_push, lambda _: True)


def training_log(megabytes):
    count = 8800 * megabytes
    settings = "Namespace(batch_size=64, lr=0.0003, optimizer='adamw', precision='bf16', weight_decay=0.1, seed=7)"
    lines = [f"2026-03-01 09:{step // 600 % 60:02}:{step // 10 % 60:02},{step % 10}00 INFO trainer: step {step}/{count} loss={random.random():.4f} lr=0.0003 "
             f"grad_norm={random.random():.3f} tokens_per_second={random.randrange(40_000, 50_000)}" for step in range(1, count + 1)]
    return ["PyTorch version 2.9.1", settings, *lines, "Saving the checkpoint to /data/final", "Training completed"]


def successful_run(kind, job, lines):
    """Returns a push with all lines of a run that has just ended, or of a file from three days ago."""
    end = time.time() - (3 * 86400 if kind == "imported" else 1)
    start = end - 900
    labels = {"reported": {"job": "slurm", "job_id": str(job)},
              "inferred": {"namespace": "ml", "app": "train", "pod": f"train-{job}"},
              "imported": {"job": "skald-push", "filename": f"/logs/train{job}.log"}}[kind]
    output = stream(labels, ((start + 900 * index / len(lines), line) for index, line in enumerate(lines)))
    reports = [report(job, start, "running", start), report(job, end, "succeeded", start, end)] if kind == "reported" else []
    return encode([output, *reports])


def measure_ended(o, kind, count, megabytes):
    lines = training_log(megabytes)
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(rig.Skald(o, rig.Store(0), {"ruler.run_monitor_interval": interval})) for interval in ("10s", "0s")]

        def record(jobs):
            for job in jobs:
                body = successful_run(kind, job, lines)
                for server in servers:
                    server.push(body)
            # Both servers answer the same requests.
            rig.wait_for(lambda: [server.metrics() for server in servers][0].get('skald_run_monitor_events_total{event="ended"}') == jobs.stop, 3600, 1)
            for server in servers:
                server.wait_until_idle(3)

        # The first run compiles the patterns of the diagnosis.
        record(range(1))
        before = [server.cpu() for server in servers]
        record(range(1, count))
        on, off = (1000 * (server.cpu() - cpu) / (count - 1) for server, cpu in zip(servers, before))
        print(f"{count} {kind} runs of {megabytes} MB: {on:.1f} ms of CPU for each with the monitor, {off:.1f} without, {on - off:.1f} for it", flush=True)
        print(f"  {servers[0].metrics()['skald_run_monitor_examinations_total'] / count:.1f} examinations of each", flush=True)

        def list_milliseconds():
            started = time.time()
            runs = servers[0].get("/api/v1/runs", query=ALL, since="96h", limit=count)["runs"]
            assert [run["status"] for run in runs] == ["succeeded"] * count, runs
            return 1000 * (time.time() - started)

        for place in "as pushed", "after a flush":
            times = [list_milliseconds() for _ in range(5)]
            print(f"  their list {place}: {times[0]:.0f} ms at first, then a median of {statistics.median(times[1:]):.0f} ms", flush=True)
            servers[0].flush()
            servers[0].wait_until_idle(1)


def ended(o):
    sizes = {size for scale in o.scales for size in ((o.ended * scale, 1), (o.ended, scale))}
    for kind in o.kinds:
        for count, megabytes in sorted(sizes):
            measure_ended(o, kind, count, megabytes)


def month(o):
    now = int(time.time())
    with rig.Skald(o, rig.Store(0)) as server:
        def job_streams(job):
            end = now - 7200 - (o.finished - job) * 29 * 86400 // o.finished
            start = end - 20 * STEP_SECONDS
            return steps(job, start, range(start, end, STEP_SECONDS)), report(job, end, "failed" if job % 9 == 0 else "succeeded", start, end)

        for first in range(0, o.finished, 500):
            server.push(encode([each for job in range(first, min(first + 500, o.finished)) for each in job_streams(job)]))
        server.flush()

        started, cpu = time.time(), server.cpu()
        rig.wait_for(lambda: server.metrics().get('skald_run_monitor_events_total{event="ended"}') == o.finished, 6 * 3600, 1)
        print(f"the events of {o.finished:,} old runs took {time.time() - started:.0f} s, and {server.cpu() - cpu:.0f} CPU seconds")

        server.flush()
        for path, parameters in ("/api/v1/runs", {}), ("/api/v1/runs/summary", {"group_by": "node"}):
            server.kill()
            server.start()
            started = time.time()
            response = server.get(path, query=ALL, since="720h", **parameters)
            assert response.get("total_runs", response.get("totals", {}).get("runs")) == o.finished, response["warnings"]
            print(f"{path} took {time.time() - started:.2f} s in a new process", flush=True)


PARTS = {"active": active, "services": services, "ended": ended, "month": month}
