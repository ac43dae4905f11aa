"""The clients of the cluster, and the history against which every response is checked.

Clients reach the members as a load balancer would: in turn, among those whose /ready answers 200. They do not retry.
"""

import bisect
import collections
import dataclasses
import http.server
import itertools
import json
import random
import subprocess
import threading
import time

import deltalake

from lab import ALERT_PORT, CLIENT, HTTP_PORT, KEY, SECRET, STORE, STORE_PORT, ask, in_thread, soon

SECOND = 10**9
NEVER = float("inf")
PUSHES_PER_SECOND = 10
QUERIES_PER_SECOND = 2
STREAMS = 24
GROUPS = 4
# Each round has one alarm line, and its own set of lines to delete.
ROUND_SECONDS = 5
# A push of the bulk load has 1 MB of lines.
BULK_STREAMS = 20
BULK_LINES = 4000
BULK_LINE_BYTES = 250


@dataclasses.dataclass
class Line:
    text: str
    timestamp: int
    round: int | None  # The round whose delete request covers this line, if any.
    acknowledged: float = NEVER


@dataclasses.dataclass
class Request:
    kind: str
    member: str
    began: float
    ended: float = NEVER
    error: str = ""


class Clients:
    """Sends pushes, queries and delete requests at fixed rates, receives alerts, and checks each answer."""

    def __init__(self, lab):
        self.lab = lab
        self.began = time.time_ns()
        self.is_stopped = False
        self.lines = []
        self.requests = []
        self.violations = []
        self.ready = {}
        self.last_unready = {}
        # How often each frontend's live tail has delivered each line.
        self.tailed = {}
        self.bulk_body = bulk_body()
        self.order = threading.Lock()  # Keeps `lines` sorted by timestamp.
        # Times, by round.
        self.deletes_sent = {}
        self.deletes_acknowledged = {}
        self.alarms = {}
        # Times, by rule and round.
        self.fired = {}
        self.resolved = {}
        self.refired = []

    def start(self):
        self.receive_alerts()
        for n in range(GROUPS):
            rule = {"alert": f"Alarm{n}", "expr": 'sum by (round) (count_over_time({app="alarm"}[15s])) > 0',
                    "annotations": {"summary": "alarm {{ $labels.round }}"}}
            group = {"name": f"group-{n}", "interval": "5s", "rules": [rule]}
            status, text = ask(self.lab["ruler-1"][0].address, "POST", "rules/test", group)
            assert status == 202, text
        for member in self.lab["distributor query-frontend"]:
            self.ready[member] = True
            in_thread(self.probe, member)
        for work, rate in ((self.push, PUSHES_PER_SECOND), (self.query, QUERIES_PER_SECOND),
                           (self.raise_alarm, 1 / ROUND_SECONDS), (self.delete, 1 / ROUND_SECONDS)):
            in_thread(self.repeat, work, rate)
        if self.lab.options.megabytes:
            in_thread(self.repeat, self.push_bulk, self.lab.options.megabytes)
        for member in self.lab["query-frontend"]:
            in_thread(self.tail, member)

    def repeat(self, work, rate):
        """Starts requests on schedule, whether or not the earlier ones have ended."""
        for n in itertools.count():
            time.sleep(max(0, self.began / SECOND + n / rate - time.time()))
            if self.is_stopped:
                return
            in_thread(work, n)

    def probe(self, member):
        while not self.is_stopped:
            self.ready[member] = member.is_ready()
            if not self.ready[member]:
                self.last_unready[member] = time.time()
            time.sleep(0.5)

    def tail(self, member):
        self.tailed[member] = collections.Counter()
        command = [self.lab.options.binary, "tail", '{app="test"}', f"--addr=http://{member.address}:{HTTP_PORT}", "--output=raw"]
        for line in self.lab.start_helper(command, stdout=subprocess.PIPE).stdout:
            self.tailed[member][line.strip()] += 1

    def tail_violations(self, began, ended, may_omit):
        """Checks the lines acknowledged in that time. A frontend that was not ready may always omit some."""
        lines = [line for line in self.lines if line.round is None and began <= line.acknowledged <= ended]
        violations = []
        for member, counts in self.tailed.items():
            least = 0 if may_omit or self.last_unready.get(member, 0) >= began else 1
            if wrong := [line.text for line in lines if not least <= counts[line.text] <= 1]:
                violations.append(f"tail on {member.name}: {len(wrong)} lines are wrong, such as {counts[wrong[0]]} x {wrong[0]}")
        return violations

    def send(self, kind, role, n, *arguments, **parameters):
        """Sends a request through the load balancer. Returns its record, and the answer if it succeeded."""
        members = [member for member in self.lab[role] if self.ready[member]] or self.lab[role]
        member = members[n % len(members)]
        request = Request(kind, member.name, time.time())
        self.requests.append(request)
        status, text = ask(member.address, *arguments, **parameters)
        request.error = "" if status in (200, 204) else f"{status} {text.strip()}"
        request.ended = time.time()
        return request, None if request.error else text

    def push(self, n):
        streams, lines = [], []
        with self.order:
            now = time.time_ns()
            for part in range(2):
                round = (now - self.began) // (ROUND_SECONDS * SECOND) if n % 5 == part else None
                lines.append(Line(f"push={n} part={part} delete={round};", now, round))
                streams.append({"stream": {"app": "test", "n": str(random.randrange(STREAMS))}, "values": [[str(now), lines[-1].text]]})
            self.lines += lines
        request, _ = self.send("push", "distributor", n, "POST", "push", {"streams": streams})
        for line in lines:
            line.acknowledged = NEVER if request.error else request.ended

    def push_bulk(self, n):
        self.send("bulk", "distributor", n, "POST", "push", self.bulk_body.replace(b"@", b"%d" % (time.time_ns() // 10**4)))

    def check_bulk(self):
        pushes = [request for request in self.requests if request.kind == "bulk"]
        least = BULK_LINES * sum(request.ended != NEVER and not request.error for request in pushes)
        request, text = self.send("audit", "query-frontend", 0, "GET", "query", query='sum(count_over_time({app="bulk"}[1d]))')
        count = sum(int(series["value"][1]) for series in json.loads(text)["data"]["result"]) if text else None
        print(f"the bulk load has {count} lines, and {least} were acknowledged", request.error, flush=True)
        return count is not None and least <= count <= BULK_LINES * len(pushes)

    def raise_alarm(self, n):
        stream = {"stream": {"app": "alarm", "round": str(n)}, "values": [[str(time.time_ns()), "alarm"]]}
        request, _ = self.send("push", "distributor", n, "POST", "push", {"streams": [stream]})
        # A line that arrives late may be outside the rule's range, so it need not raise an alert.
        if not request.error and request.ended - request.began < 5:
            self.alarms[n] = request.ended

    def delete(self, n):
        """Deletes lines that are still in memory, and lines that are in the table, in turn."""
        round = n - (2 if n % 2 else 10)
        if round >= 0:
            self.deletes_sent[round] = time.time()
            request, _ = self.send("delete", "query-frontend", n // 2, "POST", "delete", start=self.began // SECOND - 1,
                                   query=f'{{app="test"}} |= "delete={round};"')
            if not request.error:
                self.deletes_acknowledged[round] = request.ended

    def query(self, n):
        now = time.time_ns()
        if n % 2:
            self.read_lines(n // 2, now - 20 * SECOND, now)
        else:
            self.read_counts(n // 2, now - 120 * SECOND, now)

    def bounds(self, line, began, ended):
        """Returns how often, at least and at most, a read between `began` and `ended` has `line`."""
        sent = self.deletes_sent.get(line.round, NEVER)
        if line.acknowledged < sent and self.deletes_acknowledged.get(line.round, NEVER) < began:
            return 0, 0
        return int(line.acknowledged < began and sent > ended), 1

    def between(self, start, end):
        first = bisect.bisect_left(self.lines, start, key=lambda line: line.timestamp)
        return [line for line in self.lines[first:] if line.timestamp < end]

    def compare(self, source, found, start, end, began, ended):
        found, wrong = collections.Counter(found), collections.defaultdict(list)
        for line in self.between(start, end):
            (least, most), count = self.bounds(line, began, ended), found.pop(line.text, 0)
            if not least <= count <= most:
                wrong["missing" if count < least else "duplicated" if most else "deleted but returned"].append(line.text)
        for kind, lines in {**wrong, "never sent": list(found)}.items():
            if lines:
                self.violations.append(f"{source} at {clock(began)}: {len(lines)} lines {kind}, such as {lines[0]}")

    def read_lines(self, n, start, end, kind="query"):
        request, text = self.send(kind, "query-frontend", n, "GET", "query_range", query='{app="test"}', start=start, end=end,
                                  limit=1000000)
        if text:
            found = [value[1] for stream in json.loads(text)["data"]["result"] for value in stream["values"]]
            self.compare(f"log query on {request.member}", found, start, end, request.began, request.ended)
        return request

    def read_counts(self, n, start, end, kind="query", step=5 * SECOND):
        start, end = start // step * step, end // step * step + step
        request, text = self.send(kind, "query-frontend", n, "GET", "query_range", start=start + step, end=end, step=step // SECOND,
                                  query=f'sum(count_over_time({{app="test"}}[{step // SECOND}s]))')
        if text:
            found = {int(at) * SECOND: int(count) for series in json.loads(text)["data"]["result"] for at, count in series["values"]}
            least, most = collections.Counter(), collections.Counter()
            for line in self.between(start + 1, end + 1):
                low, high = self.bounds(line, request.began, request.ended)
                least[-(-line.timestamp // step) * step] += low
                most[-(-line.timestamp // step) * step] += high
            for at in sorted({*found, *most}):
                if not least[at] <= found.get(at, 0) <= most[at]:
                    self.violations.append(f"count on {request.member} at {clock(request.began)}: got {found.get(at, 0)} "
                                           f"for {clock(at / SECOND)}, want {least[at]} to {most[at]}")
                    break
        return request

    def read_everything(self):
        for request in (self.read_lines(random.randrange(2), self.began, time.time_ns(), "audit"),
                        self.read_counts(random.randrange(2), self.began, time.time_ns(), "audit", 60 * SECOND)):
            if request.error:
                self.violations.append(f"the history is unreadable: {request.error:.200}")

    def read_table(self):
        """Reads the Delta table without Skald, until flushes and merges have settled it."""
        store = {"aws_endpoint_url": f"http://{STORE}:{STORE_PORT}", "aws_access_key_id": KEY, "aws_secret_access_key": SECRET,
                 "aws_region": "us-east-1", "aws_allow_http": "true"}
        for member in self.lab["ingester"]:
            ask(member.address, "POST", "/flush")
        known = len(self.violations)

        def is_right():
            del self.violations[known:]
            table = deltalake.QueryBuilder().register("logs", deltalake.DeltaTable("s3://logs/fake", storage_options=store))
            found = table.execute("SELECT line FROM logs WHERE line LIKE 'push=%'").read_all()["line"].to_pylist()
            self.compare("Delta table", found, self.began, time.time_ns(), time.time(), time.time())
            print(f"the Delta table has {len(found)} rows;", "; ".join(self.violations[known:]) or "all are right", flush=True)
            return len(self.violations) == known
        return soon(is_right, 150, 20)

    def receive_alerts(self):
        clients = self

        class Alertmanager(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                for alert in json.loads(self.rfile.read(int(self.headers["Content-Length"]))):
                    clients.record_alert(alert, self.client_address[0])
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_):
                pass

        in_thread(http.server.ThreadingHTTPServer((CLIENT, ALERT_PORT), Alertmanager).serve_forever)

    def record_alert(self, alert, sender):
        key, now = (alert["labels"]["alertname"], int(alert["labels"]["round"])), time.time()
        self.fired.setdefault(key, now)
        if alert["endsAt"][:19] <= time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(now)):
            self.resolved.setdefault(key, now)
        elif key in self.resolved:
            self.refired.append((now, key, sender))

    def alert_delays(self, began, ended):
        return [self.fired.get((f"Alarm{group}", round), NEVER) - at
                for round, at in list(self.alarms.items()) if began <= at <= ended for group in range(GROUPS)]


def bulk_body():
    """Returns a push in which `@` stands for the leading digits of each timestamp."""
    def stream(n):
        lines = range(BULK_LINES // BULK_STREAMS)
        values = [[f"@{line:04}", f"id={random.randbytes(16).hex()} ".ljust(BULK_LINE_BYTES, ".")] for line in lines]
        return {"stream": {"app": "bulk", "n": str(n)}, "values": values}

    return json.dumps({"streams": [stream(n) for n in range(BULK_STREAMS)]}).encode()


def clock(at):
    return time.strftime("%H:%M:%S", time.gmtime(at))
