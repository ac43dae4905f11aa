"""Slurm jobs that print a credential, train and sometimes fail, and a webhook that must hear of each failure."""
import http.server, json, re, threading

import runs
from rig import S

DURATION = 600
# The seconds within which a failure must be reported.
REPORT_TIME = 180
TOKEN = "hf_" + "aB3dE5fG7hJ9kL1mN" * 2
CRASH = ["Traceback (most recent call last):", '  File "train.py", line 7, in <module>', "RuntimeError: CUDA out of memory."]


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.server.reported.update(map(int, re.findall(r"Run (\d+) \(fit\) has failed", body)))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


class Jobs:
    """Job N starts at N * `interval`, in Unix seconds. One in seven fails."""

    def __init__(self, interval=60):
        self.interval = interval
        self.failure_times = {}
        self.webhook = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
        self.webhook.reported = set()
        threading.Thread(target=self.webhook.serve_forever, daemon=True).start()

    def settings(self):
        return {"ruler.notify_url": f"http://127.0.0.1:{self.webhook.server_port}/", "limits_config.mask_credentials": True}

    def push(self, start, end):
        """Returns a push with all that the jobs log from `start` until `end`, in Unix seconds."""
        active = range((start - DURATION) // self.interval, end // self.interval + 1)
        return runs.encode([stream for job in active for stream in self.streams(job, range(start, end))])

    def streams(self, job, seconds):
        start = job * self.interval
        end = start + DURATION
        labels = {"job": "slurm", "job_id": str(job)}

        if start in seconds:
            yield runs.stream(labels, [(start, f"HF_TOKEN={TOKEN}")])
        if steps := [second for second in range(start + 1, end, runs.STEP_SECONDS) if second in seconds]:
            yield runs.steps(job, start, steps)
        for second in range(start, end, runs.REPEAT_SECONDS):
            if second in seconds:
                yield runs.facts(job, second, "RUNNING", start)

        if end in seconds and job % 7 == 0:
            self.failure_times[job] = end
            yield runs.stream(labels, [(end + index / 1000, line) for index, line in enumerate(CRASH)])
            yield runs.facts(job, end, "FAILED", start, end)
        elif end in seconds:
            yield runs.facts(job, end, "COMPLETED", start, end)

    def due(self, now):
        """Returns the failed jobs that must have been reported by `now`, in Unix seconds."""
        return {job for job, second in self.failure_times.items() if second < now - REPORT_TIME}

    def print_unreported(self, server, now):
        """Prints the events of the failed jobs that no report names, which tell whether the monitor was late or the rule missed one."""
        for job in sorted(self.due(now) - self.webhook.reported):
            second = self.failure_times[job]
            query = f'{{__event__="run", job_id="{job}"}}'
            response = server.get("query_range", query=query, start=second * S, end=now * S)
            events = [(json.loads(line)["event"], int(at) // S - second)
                      for stream in response["data"]["result"] for at, line in stream["values"]]
            print(f"No report names job {job} after {(now - second) // 60:,} minutes. Events, in seconds after its failure: {events}")

    def check(self, server, now):
        """Returns what is wrong with the notifications and the masks at `now`, in Unix seconds."""
        due = self.due(now)
        reported = self.webhook.reported
        missing = sorted(due - reported)
        print(f"{len(due):,} jobs failed, and {len(due & reported):,} were reported by name")
        self.print_unreported(server, now)

        response = server.get("query_range", query='{job="slurm"} |= "HF_TOKEN"', start=(now - 3600) * S, end=now * S)
        stored = {line for stream in response["data"]["result"] for _, line in stream["values"]}

        checks = {"a failed job was not reported": due and not missing,
                  "a job was reported that did not fail": reported <= set(self.failure_times),
                  f"the credential is stored as {json.dumps(sorted(stored))}": stored == {"HF_TOKEN=<masked>"}}
        return [failure for failure, passed in checks.items() if not passed]
