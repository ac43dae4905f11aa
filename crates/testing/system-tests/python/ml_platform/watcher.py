"""Runs Skald with the bundled rules, receives its messages, and judges them."""

import contextlib
import json
import re
import subprocess
import time
import urllib.parse
from datetime import datetime
from typing import NamedTuple

from programs import HERE, ROOT
from processes import Process, free_port, request, serve

DEADLINE_SECONDS = 60
# Without a platform, Skald first waits 45 s for a step that would show that the program has survived.
INFERRED_DEADLINE_SECONDS = 90
# A channel gets two messages at once and then one a minute, so with many failures a notification waits for its turn.
CHANNEL_SECONDS = 65
# The test may notice a verdict this much later than Skald.
POLLING_SECONDS = 5


class Notification(NamedTuple):
    arrived: float
    alert: dict

    @property
    def made(self):
        return datetime.fromisoformat(self.alert["fired_at"]).timestamp()

    @property
    def text(self):
        return " / ".join(self.alert["annotations"].get(name, "") for name in ("summary", "description", "lines")).replace("\n", " / ")

    @property
    def is_problem(self):
        return self.alert["labels"].get("status") not in ("running", "succeeded")

    def is_about(self, name):
        subject = " ".join([self.alert["annotations"].get("summary", ""), *self.alert["labels"].values()])
        return re.search(rf"\b{re.escape(name)}\b", subject) is not None


class Table:
    """Prints a row for each check."""

    def __init__(self):
        self.failures = 0

    def row(self, name, fault, details=""):
        """`fault` says what is wrong, and is false if nothing is."""
        self.failures += bool(fault)
        print(f"{'FAILED' if fault else 'ok':7}{name:44}{f'{fault}: ' if fault else ''}{details}"[:400], flush=True)


class Skald:
    """A server whose default channel is this process."""

    def __init__(self, binary, work, host="127.0.0.1"):
        self.binary = binary
        self.work = work
        self.url = f"http://{host}:{free_port()}"
        self.notifications = {}

    def _receive(self, _, body):
        for alert in json.loads(body)["alerts"]:
            self.notifications.setdefault(alert["id"], Notification(time.time(), alert))
        return 200, {}, b""

    @contextlib.contextmanager
    def running(self):
        command = [self.binary, "serve", "--listen", self.url.removeprefix("http://"), "--data", self.work / "data"]
        command += ["--notify-url", serve(self._receive), "--set", f"ruler.ui_url={self.url}"]
        with Process(command, self.work / "skald.log", self.url) as server:
            server.wait_ready()
            self.command("rules", "sync", *sorted(ROOT.glob("deploy/rules/*.yaml"))).check_returncode()
            yield self

    def collector(self):
        variables = [f"COLLECTOR_PORT={free_port()}", f"WORK={self.work}", f"SKALD_ADDR={self.url}"]
        command = [self.binary.with_name("skald-collector"), "-config.expand-env", f"-config.file={HERE / 'promtail.yaml'}"]
        return Process(["env", *variables, *command], self.work / "collector.log")

    def command(self, *arguments):
        return subprocess.run([self.binary, *arguments, "--addr", self.url], capture_output=True, text=True)

    def streams(self, query):
        parameters = urllib.parse.urlencode({"query": query, "limit": 5000, "direction": "forward"})
        response = request(f"{self.url}/loki/api/v1/query_range?{parameters}")
        assert response.status == 200, response
        return json.loads(response.text)["data"]["result"]

    def judge(self, table, verdicts, output):
        """`verdicts` pairs each situation with the time of its verdict. `output` is what Skald can know the causes from."""
        notifications = list(self.notifications.values())
        for situation, verdict in verdicts:
            told = [notification for notification in notifications if notification.is_about(situation.name)]
            # Only a failure can be followed by good news.
            problems = [notification for notification in told if notification.is_problem or situation.counts == (0,)]
            details = " | ".join(f"{one.made - verdict:.0f} s, sent {one.arrived - verdict:.0f} s: {one.text}" for one in problems)
            table.row(situation.name, fault_of(situation, problems, verdict, output), details or "quiet")
        others = [one.text for one in notifications if not any(one.is_about(situation.name) for situation, _ in verdicts)]
        for text in others or [""]:
            table.row("no other message", text and "told", text)


def fault_of(situation, problems, verdict, output):
    if len(problems) not in situation.counts:
        return f"{len(problems)} messages"
    has_cause = situation.cause and re.search(situation.cause, output)
    for problem in problems:
        for task in situation.tasks:
            if not re.search(rf"\b{re.escape(task)}\b", problem.text):
                return f"lacks the task {task}"
        if has_cause and not re.search(situation.cause, problem.text):
            return f"lacks the cause {situation.cause}"
        if problem.made < verdict - POLLING_SECONDS:
            return "before the verdict"
        deadline = INFERRED_DEADLINE_SECONDS if "is inferred from the log" in problem.text else DEADLINE_SECONDS
        if problem.made > verdict + deadline or problem.arrived > problem.made + CHANNEL_SECONDS:
            return "late"
    return None
