"""Runs a cluster on several hosts, breaks the network and the members, and checks safety and availability.

The faults run one after another on one cluster, under one history. Each prints a row, and fails unless all of this holds:

- A line that was acknowledged before a query began is in its result exactly once, in log queries and in counts. A live tail on a
  frontend that stays ready delivers it exactly once.
- No result has a line that was not sent, or one whose deletion was acknowledged before the query began.
- Each alarm line raises one alert per rule group, and no alert fires again after it was resolved.
- No request fails that begins 10 s or more after a single fault, and none at all if members stop gracefully.
- During a single fault, the median query takes at most 3 times as long as before it, and none takes over 10 s.

Requires root, iproute2, nftables, minio and the package deltalake. --delay also requires vde-switch and vde-wirefilter.
"""

import argparse
import collections
import os
import signal
import statistics
import subprocess
import sys
import time

from clients import NEVER, Clients, clock
from faults import FAULTS
from lab import Lab, shell, soon

DETECTION_SECONDS = 10
MAX_QUERY_SECONDS = 10
MAX_SLOWDOWN = 3
# The cluster has recovered once no request has failed or been slow for a while.
SLOW_SECONDS = 2
QUIET_SECONDS = 5


def duration(request):
    return min(request.ended, time.time()) - request.began


def wait_for_recovery(clients, fault, began, healed):
    """Returns when the last request ended that failed or was slow."""
    def recovered_at():
        recent = (request for request in clients.requests if request.began >= began and request.kind != "delete")
        return max([healed] + [request.began + duration(request) for request in recent if request.error or duration(request) > SLOW_SECONDS])

    def has_recovered():
        is_complete = NEVER not in clients.alert_delays(began, healed) and not clients.tail_violations(began, healed, bool(fault.may_fail))
        return is_complete and time.time() - recovered_at() > QUIET_SECONDS

    soon(has_recovered, 60, 1)
    return recovered_at()


def check_requests(fault, requests, began, detection_seconds):
    """Returns a finding for each kind of error that the fault does not excuse."""
    excused_until = began + (0 if fault.is_graceful else detection_seconds)
    errors = collections.defaultdict(list)
    for request in requests:
        if request.error and request.kind not in fault.may_fail and request.began >= excused_until:
            errors[request.kind, request.member, request.error[:50]].append(request)
    return [f"{len(same)} x {kind} on {member}, {same[0].began - began:.1f} to {same[-1].began - began:.1f} s: {same[-1].error:.300}"
            for (kind, member, _), same in errors.items()]


def check_latency(requests, healthy_median):
    times = [duration(request) for request in requests if request.kind == "query"]
    findings = []
    if statistics.median(times) > MAX_SLOWDOWN * healthy_median:
        findings.append(f"the median query is more than {MAX_SLOWDOWN} times as slow as the {healthy_median:.3f} s before")
    if max(times) > MAX_QUERY_SECONDS:
        findings.append(f"a query took more than {MAX_QUERY_SECONDS} s")
    return findings


def describe(kind, requests, began):
    own = [request for request in requests if request.kind == kind]
    failed = [request for request in own if request.error]
    until = f" until {failed[-1].began - began:.0f} s" if failed else ""
    times = [duration(request) for request in own] or [0]
    return f"{kind} {len(failed)}/{len(own)} failed{until}, median {statistics.median(times):.3f} s, worst {max(times):.1f} s"


def run_fault(lab, clients, name):
    """Runs one fault, waits for the recovery, and prints the result. Returns whether it passed."""
    fault = FAULTS[name]
    known_violations = len(clients.violations)
    began = time.time()
    # Queries get slower as delete requests pile up, so compare them with the latest healthy ones.
    healthy_median = statistics.median([duration(request) for request in clients.requests if request.kind == "query"][-10:])

    fault.inject(lab)
    healed = time.time()
    lab.heal()
    recovered = wait_for_recovery(clients, fault, began, max(healed, began + 1))
    clients.read_everything()

    requests = [request for request in clients.requests if began <= request.began <= recovered]
    findings = clients.violations[known_violations:] + clients.tail_violations(began, healed, bool(fault.may_fail)) + lab.findings
    findings += check_requests(fault, requests, began, DETECTION_SECONDS * (2 if lab.options.slow_machine else 1))
    if fault.can_be_avoided and not fault.may_fail and not lab.options.slow_machine:
        findings += check_latency(requests, healthy_median)
    lab.findings.clear()

    delays = clients.alert_delays(began, healed)
    if NEVER in delays:
        findings.append(f"{delays.count(NEVER)} of {len(delays)} alerts were lost")
    findings += [f"{key} fired again at {clock(at)}, from {sender}" for at, key, sender in clients.refired]
    clients.refired.clear()

    kinds = ["push", "query", "delete"] + ["bulk"] * bool(lab.options.megabytes)
    print("FAIL" if findings else "ok  ", f"{name} ({clock(began)}, {healed - began:.0f} s)",
          *(describe(kind, requests, began) for kind in kinds), f"queries before {healthy_median:.3f} s",
          f"latest alert {max(delays, default=0):.0f} s", f"recovered in {recovered - healed:.1f} s", sep=" | ")
    for finding in findings[:8]:
        print("    ", finding)
    sys.stdout.flush()
    return not findings


def run(lab, names):
    lab.start()
    clients = Clients(lab)
    clients.start()
    lab.wait(20)

    results = [run_fault(lab, clients, name) for name in names]
    clients.is_stopped = True
    lab.wait(2)
    if lab.options.megabytes:
        results.append(clients.check_bulk())
    results.append(clients.read_table())

    print(f"{sum(line.acknowledged != NEVER for line in clients.lines)} lines acknowledged,",
          f"{sum(request.kind in ('query', 'audit') and not request.error for request in clients.requests)} responses checked,",
          f"{len(clients.deletes_acknowledged)} deletes, {len(clients.fired)} alerts")
    print(f"{results.count(True)} passed, {results.count(False)} failed", flush=True)
    return all(results)


def run_in_namespace():
    """Runs this program again in a new network namespace, without the proxies and credentials of the environment."""
    namespace = f"partitions{os.getpid()}"
    environment = {name: os.environ[name] for name in ("PATH", "TMPDIR", "PYTHONDONTWRITEBYTECODE") if name in os.environ}
    shell(f"ip netns add {namespace}")
    inner = subprocess.Popen(["ip", "netns", "exec", namespace, sys.executable, *sys.argv, "--namespace", namespace], env=environment)
    try:
        return inner.wait()
    finally:
        inner.terminate()
        inner.wait()
        shell(f"ip netns delete {namespace}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--only", nargs="+", choices=FAULTS, metavar="FAULT", help=", ".join(FAULTS))
    parser.add_argument("--ingesters", type=int, default=3)
    parser.add_argument("--zones", type=int, default=0)
    parser.add_argument("--delay", type=float, default=0, metavar="MS", help="one-way delay between zones")
    parser.add_argument("--megabytes", type=int, default=0, help="push this many more per second")
    parser.add_argument("--seconds", type=int, default=25, help="how long most faults last")
    parser.add_argument("--slow-machine", action="store_true", help="ignore latencies, and allow twice the time to detect a fault")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for every member")
    parser.add_argument("--keep", action="store_true", help="keep the logs and the data even if all faults pass")
    parser.add_argument("--namespace", help=argparse.SUPPRESS)
    options = parser.parse_args()

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not options.namespace:
        sys.exit(run_in_namespace())

    lab = Lab(options)
    passed = False
    try:
        passed = run(lab, options.only or [name for name, fault in FAULTS.items() if options.zones or not fault.needs_zones])
    finally:
        lab.close(keep=options.keep or not passed)
    sys.stdout.flush()
    # Requests that are still running must not delay the exit.
    os._exit(0 if passed else 1)


main()
