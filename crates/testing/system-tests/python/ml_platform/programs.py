"""Runs programs as a container runtime does: their output is a pipe, and each line is written to a log file of their pod."""

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from datetime import datetime, timezone
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from processes import Process

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[4]

# No program may report to its makers.
NO_TELEMETRY = {
    "DO_NOT_TRACK": "true",
    "SCARF_ANALYTICS": "false",
    "AIRFLOW__USAGE_DATA_COLLECTION__ENABLED": "False",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "FEAST_USAGE": "False",
}


def install(environment, requirements):
    """Returns the path of a virtual environment, which is made first unless it exists."""
    if not environment.exists():
        print(f"installing {environment.name}", flush=True)
        try:
            subprocess.run([sys.executable, "-m", "venv", environment], check=True)
            subprocess.run([environment / "bin/pip", "install", "--quiet", *requirements], check=True)
        except BaseException:
            shutil.rmtree(environment, ignore_errors=True)
            raise
    return environment


class Pod(NamedTuple):
    """The labels that an agent on Kubernetes gives to a program's lines."""

    namespace: str
    app: str
    name: str
    container: str


class Node:
    """Where the programs run. `pods` gets log files in the CRI format, and `recordings` the same lines as JSON."""

    def __init__(self, work, recordings):
        self.work = work
        self.pods = work / "pods"
        self.recordings = recordings

    def container(self, pod, recording, command, environment, directory=None):
        """Returns a program that has not started. `recording` is a relative path without an extension."""
        log = self.pods / f"{pod.namespace}_{pod.name}_{pod.app}" / pod.container / "0.log"
        return Container(command, log, self.recordings / f"{recording}.jsonl", environment, directory or self.work)

    def output(self):
        """Returns all that the programs have printed."""
        return "".join(log.read_text(errors="replace") for log in self.pods.glob("*/*/*.log"))

    def note(self, folder, **fields):
        """Records an action of the test, or a platform's verdict."""
        (self.recordings / folder).mkdir(parents=True, exist_ok=True)
        with (self.recordings / folder / "verdicts.jsonl").open("ab", buffering=0) as notes:
            notes.write(json.dumps({"t": time.time_ns(), **fields}).encode() + b"\n")


class Container(Process):
    """A process of which both outputs are read through pipes."""

    def __init__(self, command, log, recording, environment, directory):
        super().__init__(command, log)
        self.recording = recording
        path = {"PATH": f"{Path(self.command[0]).parent}{os.pathsep}{os.environ['PATH']}"}
        # Python buffers a pipe by default, which changes the order of lines.
        self.environment = os.environ | NO_TELEMETRY | path | {"PYTHONUNBUFFERED": ""} | environment
        self.directory = directory
        self.readers = []

    def start(self):
        for path in (self.log, self.recording):
            path.parent.mkdir(parents=True, exist_ok=True)
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        self.child = subprocess.Popen(self.command, env=self.environment, cwd=self.directory, start_new_session=True, **pipes)
        self.readers = [threading.Thread(target=self._copy, args=(stream,), daemon=True) for stream in ("stdout", "stderr")]
        for reader in self.readers:
            reader.start()

    def _copy(self, stream):
        with self.log.open("ab", buffering=0) as log, self.recording.open("ab", buffering=0) as recording:
            for data in getattr(self.child, stream):
                now, line = time.time_ns(), data.decode(errors="replace").removesuffix("\n")
                second = datetime.fromtimestamp(now // 10**9, timezone.utc)
                log.write(f"{second:%Y-%m-%dT%H:%M:%S}.{now % 10**9:09}Z {stream} F {line}\n".encode())
                recording.write(json.dumps({"t": now, "stream": stream, "line": line}).encode() + b"\n")

    def run(self):
        """Runs the program to its end, and returns its exit status."""
        self.start()
        status = self.child.wait()
        for reader in self.readers:
            reader.join(10)
        return status

    def __exit__(self, *_):
        # Asked first, because Airflow's tasks have sessions of their own, which only their parents end.
        self.child.terminate()
        try:
            self.child.wait(30)
        except subprocess.TimeoutExpired:
            self.stop(signal.SIGKILL)
