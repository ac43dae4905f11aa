"""End-to-end test: a DAG streams logs to Skald or Loki, and Airflow serves them after the local files are deleted.

  with_airflow.py URL

Requires apache-airflow (3.0 or later) and airflow-provider-skald in the current Python environment. Starts an API server, a
scheduler and a DAG processor in a temporary directory, and stops them afterwards.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from pathlib import Path

DAG = "ml_training"
TIMEOUT_SECONDS = 900


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def wait_for(description: str, condition, seconds: float = TIMEOUT_SECONDS):
    """Polls `condition` until it returns a truthy value, and returns that value."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if result := condition():
                return result
        except OSError:
            pass
        if time.monotonic() > deadline:
            raise SystemExit(f"FAILED: {description}")
        time.sleep(1)


class Airflow:
    """An Airflow installation with an isolated `AIRFLOW_HOME`."""

    def __init__(self, home: Path, skald: str):
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        self.logs = home / "logs"
        self.environment = os.environ | {
            "AIRFLOW_HOME": str(home),
            "AIRFLOW__CORE__DAGS_FOLDER": str(Path(__file__).parent / "dags"),
            "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
            "AIRFLOW__CORE__PARALLELISM": "2",
            "AIRFLOW__CORE__SIMPLE_AUTH_MANAGER_ALL_ADMINS": "True",
            "AIRFLOW__CORE__EXECUTION_API_SERVER_URL": f"{self.url}/execution/",
            "AIRFLOW__API__PORT": str(port),
            "AIRFLOW__API__HOST": "127.0.0.1",
            "AIRFLOW__API__WORKERS": "1",
            "AIRFLOW__API_AUTH__JWT_SECRET": "a secret of this test, with enough characters for its hash, and some more",
            "AIRFLOW__API__SECRET_KEY": "another secret of this test",
            "AIRFLOW__LOGGING__LOGGING_CONFIG_CLASS": "skald.airflow.logging_config.LOGGING_CONFIG",
            "AIRFLOW__SKALD__URL": skald,
            # The default of 5 seconds makes tasks fail on a busy machine.
            "AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT": "60",
        }
        self.processes: list[subprocess.Popen] = []
        self.token = ""

    def command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "airflow", *arguments]

    def start(self) -> None:
        output = (self.logs.parent / "output.log").open("w")
        subprocess.run(self.command("db", "migrate"), env=self.environment, check=True, stdout=output, stderr=output)
        for component in ("api-server", "dag-processor", "scheduler"):
            self.processes.append(
                subprocess.Popen(self.command(component), env=self.environment, stdout=output, stderr=output)
            )
        self.token = wait_for("Airflow starts", lambda: self.call("/auth/token")["access_token"])

    def stop(self) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            try:
                process.wait(60)
            except subprocess.TimeoutExpired:
                process.kill()

    def call(self, path: str, body: dict | None = None) -> dict:
        headers = {"Content-Type": "application/json", "Accept": "application/json"}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, headers, method="POST" if data else "GET")
        if body is not None and not path.startswith("/auth"):
            request.method = "PATCH" if "is_paused" in body else "POST"
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)

    def log(self, run: str, task: str, attempt: int = 1, map_index: int = -1) -> list[str]:
        """Returns the events that Airflow's UI shows for an attempt."""
        path = f"/api/v2/dags/{DAG}/dagRuns/{urllib.parse.quote(run)}/taskInstances/{task}/logs/{attempt}"
        response = self.call(f"{path}?full_content=true&map_index={map_index}")
        return [event["event"] if isinstance(event, dict) else str(event) for event in response["content"]]


def query_task_log(skald: str, run: str, task: str) -> str:
    """Returns Skald's raw query response for the first attempt of a task."""
    file = f"dag_id={DAG}/run_id={run}/task_id={task}/attempt=1.log"
    logql = f'{{dag_id="{DAG}", task_id="{task}"}} | filename="{file}"'
    query = urllib.parse.urlencode({"query": logql, "limit": 1000})
    with urllib.request.urlopen(f"{skald}/loki/api/v1/query_range?{query}", timeout=30) as response:
        return response.read().decode()


def check(name: str, passed: bool, details: object = "") -> None:
    print(("ok      " if passed else "FAILED  ") + name, flush=True)
    if not passed:
        raise SystemExit(f"FAILED: {name}\n{details}")


def check_logs(airflow: Airflow, skald: str) -> None:
    wait_for("the DAG is parsed", lambda: airflow.call(f"/api/v2/dags/{DAG}"))
    airflow.call(f"/api/v2/dags/{DAG}", {"is_paused": False})
    run = airflow.call(f"/api/v2/dags/{DAG}/dagRuns", {"logical_date": None})["dag_run_id"]
    runs = f"/api/v2/dags/{DAG}/dagRuns/{urllib.parse.quote(run)}"

    def state(task: str) -> str:
        return airflow.call(f"{runs}/taskInstances/{task}")["state"]

    def has_started() -> bool:
        return "epoch 0" in query_task_log(skald, run, "train_model") or airflow.call(runs)["state"] == "failed"

    wait_for("a line arrives", has_started)
    check("lines arrive while the task runs", state("train_model") == "running")
    final_state = wait_for("the run ends", lambda: (s := airflow.call(runs)["state"]) in ("success", "failed") and s)
    check("the run succeeds", final_state == "success", final_state)

    # Simulate the loss of the worker.
    shutil.rmtree(airflow.logs)
    log = airflow.log(run, "train_model")
    epochs = [event for event in log if event.startswith("epoch")]
    check("Airflow shows the log in order", epochs == [f"epoch {n}" for n in range(6)], log)
    attempts = ["\n".join(airflow.log(run, "flaky", attempt)) for attempt in (1, 2)]
    is_separate = [f"attempt {n}" in attempts[n - 1] and f"attempt {3 - n}" not in attempts[n - 1] for n in (1, 2)]
    check("attempts have separate logs", all(is_separate), attempts)
    folds = ["\n".join(airflow.log(run, "evaluate", map_index=n)) for n in range(3)]
    matches = [f"fold {n}" in folds[m] for n in range(3) for m in range(3)]
    check("mapped tasks have separate logs", matches == [n == m for n in range(3) for m in range(3)], folds)
    link = airflow.call(f"{runs}/taskInstances/train_model/externalLogUrl/1")["url"]
    check("Airflow links to the run's page", link == f"{skald}/runs/{DAG}/{urllib.parse.quote(run)}", link)
    check("extra fields are preserved", "exp_123" in query_task_log(skald, run, "train_model"))


def main() -> None:
    skald = sys.argv[1].rstrip("/")
    with tempfile.TemporaryDirectory(prefix="skald-airflow-") as home:
        airflow = Airflow(Path(home), skald)
        try:
            airflow.start()
            check_logs(airflow, skald)
        except SystemExit:
            print("".join((Path(home) / "output.log").read_text().splitlines(keepends=True)[-40:]))
            raise
        finally:
            airflow.stop()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main()
