#!/usr/bin/env python3
"""Runs Airflow, MLflow, Feast and a training job locally, then collects and queries their logs.

    examples/ml-platform/run.py            everything succeeds
    examples/ml-platform/run.py --fail     the DAG, the experiment and one rank of the training job fail, and alerts fire

The first run installs the applications from PyPI into .run/. Every run starts with an empty store. The skald and skald-collector
binaries are taken from the release build, or from the --binaries directory. After the checks, Skald keeps running until you press
Enter, so that you can explore the web UI.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import socket
import subprocess
import sys
import time
import urllib.parse
import urllib.request
import venv
from functools import partial
from pathlib import Path

HERE = Path(__file__).parent.resolve()
ROOT = HERE.parents[1]
WORK = HERE / ".run"
# Each application gets its own virtual environment, because their dependencies conflict.
PACKAGES = {
    "airflow": ["apache-airflow>=3.0,<4", "apache-airflow-providers-standard"],
    "mlflow": ["mlflow>=3,<4", str(ROOT / "clients/python")],
    "feast": ["feast>=0.50,<1"],
}
QUERIES = {
    "all Airflow logs": '{namespace="airflow"}',
    "MLflow experiments": '{namespace="ml-platform", app="mlflow"} |= "Starting experiment"',
    "requests to Feast": '{namespace="ml-platform", app="feast"} |= "get-online-features"',
    "training job ranks": '{namespace="ml-platform", job=~"training-.*"} | json | extra_rank="2"',
}
FAILURES = {
    "failed DAGs": '{namespace="airflow"} |~ "DAG.*failed"',
    "failed experiments": '{namespace="ml-platform", app="mlflow"} |= "experiment failed"',
    "OOM kills": '{namespace="ml-platform"} |= "OOMKilled"',
}
# The alerts in deploy/rules that these failures trigger.
ALERTS = ["AirflowDAGFailure", "MLflowExperimentFailed", "TrainingJobOOM"]


def venv_python(application: str) -> Path:
    """Returns the interpreter of an application's virtual environment, creating the environment if needed."""
    directory = WORK / "packages" / application
    python = directory / "bin" / "python"
    if not (directory / "installed").exists():
        print(f"installing {application} …", flush=True)
        venv.create(directory, with_pip=True, clear=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", *PACKAGES[application]], check=True)
        (directory / "installed").touch()
    return python


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def get(url: str) -> bytes:
    with urllib.request.urlopen(url, timeout=10) as response:
        return response.read()


def wait_for(description: str, condition, seconds: int = 120) -> bool:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            if condition():
                return True
        except OSError:
            pass
        time.sleep(0.5)
    print(f"FAILED  {description}")
    return False


class Platform:
    """Starts and stops the processes of this example."""

    def __init__(self, binaries: Path, inject_failures: bool):
        self.binaries = binaries
        self.processes: list[subprocess.Popen] = []
        self.skald = f"http://127.0.0.1:{free_port()}"
        self.environment = os.environ | {"SKALD_ADDR": self.skald, "WORK": str(WORK)} | ({"FAIL": "1"} if inject_failures else {})

    def start(self, command: list, log: Path, directory: Path = HERE, **environment: str) -> subprocess.Popen:
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("ab") as output:
            process = subprocess.Popen(
                command, cwd=directory, env=self.environment | environment, stdout=output, stderr=subprocess.STDOUT
            )
        self.processes.append(process)
        return process

    def stop(self) -> None:
        for process in reversed(self.processes):
            process.terminate()
            process.wait()

    def start_skald(self) -> None:
        shutil.rmtree(WORK / "data", ignore_errors=True)
        address = self.skald.removeprefix("http://")
        # Shorten the default evaluation interval of one minute, so that alerts fire quickly.
        self.start([self.binaries / "skald", "serve", "--listen", address, "--data", WORK / "data",
                    "--set", "ruler.evaluation_interval=5s"], WORK / "skald.log")
        wait_for("Skald is ready", lambda: get(f"{self.skald}/ready"))
        rules = sorted((ROOT / "deploy/rules").glob("*.yaml"))
        subprocess.run([self.binaries / "skald", "rules", "sync", *rules], env=self.environment, check=True,
                       stdout=subprocess.DEVNULL)
        command = [self.binaries / "skald-collector", "-config.expand-env", f"-config.file={HERE / 'promtail.yaml'}"]
        self.start(command, WORK / "collector.log", COLLECTOR_PORT=str(free_port()))

    def run_applications(self) -> None:
        logs, name = WORK / "logs", str(int(time.time()))
        port = free_port()
        feast = WORK / "feast"
        feast.mkdir(exist_ok=True)
        (feast / "feature_store.yaml").write_text((HERE / "feast/feature_store.yaml").read_text())
        self.start([venv_python("feast"), HERE / "feast/serve.py"], logs / "ml-platform/feast" / f"feast-{name}.log", feast,
                   PORT=str(port))
        home = {"AIRFLOW_HOME": str(WORK / "airflow"), "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
                "AIRFLOW__CORE__DAGS_FOLDER": str(HERE / "airflow")}
        airflow = venv_python("airflow")
        subprocess.run([airflow, "-m", "airflow", "db", "migrate"], env=self.environment | home, check=True,
                       capture_output=True)
        batch_jobs = [
            self.start([airflow, HERE / "airflow/ml_training.py"], logs / "airflow/airflow" / f"scheduler-{name}.log", **home),
            self.start([venv_python("mlflow"), HERE / "mlflow/experiment.py"],
                       logs / "ml-platform/mlflow" / f"mlflow-{name}.log", WORK),
            self.start([sys.executable, HERE / "training/launch.py"],
                       logs / "ml-platform/training" / f"training-forest-{name}.log"),
        ]
        if wait_for("Feast is healthy", lambda: get(f"http://127.0.0.1:{port}/health") or True, 300):
            body = {"features": ["driver_statistics:rating"], "entities": {"driver_id": [1, 2]}}
            request = urllib.request.Request(f"http://127.0.0.1:{port}/get-online-features", json.dumps(body).encode(),
                                             {"Content-Type": "application/json"})
            urllib.request.urlopen(request, timeout=60).read()
        for process in batch_jobs:
            process.wait()

    def has_results(self, query: str) -> bool:
        parameters = urllib.parse.urlencode({"query": query, "since": "1h"})
        return bool(json.loads(get(f"{self.skald}/loki/api/v1/query_range?{parameters}"))["data"]["result"])

    def firing_alerts(self) -> list[dict]:
        alerts = json.loads(get(f"{self.skald}/prometheus/api/v1/alerts"))["data"]["alerts"]
        return [alert for alert in alerts if alert["state"] == "firing"]

    def is_firing(self, name: str) -> bool:
        return any(alert["labels"]["alertname"] == name for alert in self.firing_alerts())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, default=ROOT / "target/release")
    parser.add_argument("--fail", action="store_true")
    arguments = parser.parse_args()
    WORK.mkdir(exist_ok=True)
    platform = Platform(arguments.binaries.resolve(), arguments.fail)
    try:
        platform.start_skald()
        platform.run_applications()
        queries = QUERIES | (FAILURES if arguments.fail else {})
        checks = {f"{name}: {query}": partial(platform.has_results, query) for name, query in queries.items()}
        if arguments.fail:
            checks |= {f"alert {name}": partial(platform.is_firing, name) for name in ALERTS}
        passed = 0
        for description, check in checks.items():
            if wait_for(description, check, 30):
                print(f"ok      {description}")
                passed += 1
        for alert in platform.firing_alerts():
            print(f"firing  {alert['labels']['alertname']}: {alert['annotations']['summary']}")
            for line in alert["annotations"].get("lines", "").splitlines():
                print(f"        {line}")
        if sys.stdin.isatty():
            input(f"The web UI is at {platform.skald}/. Press Enter to exit.")
        return 0 if passed == len(checks) else 1
    finally:
        platform.stop()


if __name__ == "__main__":
    sys.exit(main())
