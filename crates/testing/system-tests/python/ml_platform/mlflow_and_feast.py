"""Runs the servers and jobs of MLflow and Feast."""

import contextlib
import http.client
import json
import shutil
import sqlite3
import subprocess
import time
from datetime import datetime, timedelta, timezone

from programs import HERE, Pod
from processes import free_port, request, wait_until

JSON = {"Content-Type": "application/json"}
WRITE_DRIVERS = """
import sys, pandas
rows = {"driver_id": [1, 2], sys.argv[1]: [4.5, 3.9], "event_timestamp": pandas.Timestamp.now("UTC") - pandas.Timedelta(hours=1)}
pandas.DataFrame(rows).to_parquet("drivers.parquet")
"""


@contextlib.contextmanager
def hidden_table(database, table):
    """Breaks a server's SQLite database for a while, as a bad migration would."""
    with contextlib.closing(sqlite3.connect(database, timeout=60, isolation_level=None)) as connection:
        connection.execute(f"ALTER TABLE {table} RENAME TO hidden")
        try:
            yield
        finally:
            connection.execute(f"ALTER TABLE hidden RENAME TO {table}")


def wait_for_health(url):
    wait_until(url, lambda: request(f"{url}/health").status == 200, 600, 1)


class Mlflow:
    """A tracking server, and experiments that report to it."""

    def __init__(self, node, environment):
        self.node = node
        self.programs = environment / "bin"
        self.database = node.work / "mlflow.db"
        self.artifacts = node.work / "artifacts"
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.runs = {}

    @contextlib.contextmanager
    def serving(self, server):
        """Runs `mlflow server` under `server`, which is uvicorn (the default) or gunicorn."""
        command = [self.programs / "mlflow", "server", "--host=127.0.0.1", f"--port={self.port}", "--workers=1"]
        command.append(f"--backend-store-uri=sqlite:///{self.database}")
        command.append(f"--artifacts-destination={self.artifacts}")
        if server == "gunicorn":
            command.append("--gunicorn-opts=--access-logfile - --timeout 600")
        pod = Pod("ml-platform", "mlflow", f"mlflow-{server}-0", "mlflow")
        # Its runners of background jobs would be half a dozen more processes.
        with self.node.container(pod, f"mlflow/server-{server}", command, {"MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false"}):
            wait_for_health(self.url)
            yield

    def search(self, what, body):
        return request(f"{self.url}/api/2.0/mlflow/{what}/search", json.dumps(body), headers=JSON)

    def request_well_and_badly(self):
        """Causes the statuses 200, 404, 503 and 500."""
        assert self.search("experiments", {"max_results": 10}).status == 200
        assert request(f"{self.url}/api/2.0/mlflow/runs/get?run_id={'0' * 32}").status == 404
        with hidden_table(self.database, "experiment_tags"):
            response = self.search("experiments", {"max_results": 10})
        assert response.status == 503, response
        # An upload fails, because a file is in the place of its directory.
        self.artifacts.mkdir(exist_ok=True)
        (self.artifacts / "models").touch()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request("PUT", "/api/2.0/mlflow-artifacts/artifacts/models/churn/model.pkl", b"weights")
            assert connection.getresponse().status == 500

    def experiment(self, pod_name, run_name, *arguments):
        """Runs an experiment, adds what the server knows of its run to `runs`, and returns the time of its end."""
        command = [self.programs / "python", HERE / "jobs/experiment.py", run_name, *arguments]
        pod = Pod("ml-platform", "mlflow", pod_name, "train")
        self.node.container(pod, f"mlflow/{pod_name}", command, {"MLFLOW_TRACKING_URI": self.url}).run()
        found = self.search("runs", {"experiment_ids": ["1"], "filter": f"attributes.run_name = '{run_name}'"})
        run = self.runs[pod_name] = json.loads(found.text)["runs"][0]["info"]
        self.node.note("mlflow", situation=pod_name, what="ended", verdict=run)
        return run["end_time"] / 1000


class Feast:
    """A copy of the feature repository in `features`."""

    def __init__(self, node, environment):
        self.node = node
        self.programs = environment / "bin"
        self.repository = node.work / "feast"
        shutil.copytree(HERE / "features", self.repository)

    def command(self, pod_name, *arguments):
        pod = Pod("ml-platform", "feast", pod_name, "feast")
        return self.node.container(pod, f"feast/{pod_name}", [self.programs / "feast", *arguments], {}, self.repository)

    def write_source(self, column="rating"):
        subprocess.run([self.programs / "python", "-c", WRITE_DRIVERS, column], cwd=self.repository, check=True)

    def remove_source(self):
        (self.repository / "drivers.parquet").unlink()

    def run(self, job, status, *arguments):
        """Runs a command in the pod of a Job, checks its exit status, and returns the time of its end."""
        command = self.command(f"{job}-f9d4s", *arguments)
        assert command.run() == status, command.log.read_text()[-400:]
        self.node.note("feast", situation=job, what="ended", verdict={"exit_code": status})
        return time.time()

    def materialize(self, job, status):
        now = datetime.now(timezone.utc)
        return self.run(job, status, "materialize", *(f"{end:%Y-%m-%dT%H:%M:%S}" for end in (now - timedelta(days=1), now)))

    def serve_well_and_badly(self, pod_name):
        url = f"http://127.0.0.1:{(port := free_port())}"
        body = json.dumps({"features": ["driver_statistics:rating"], "entities": {"driver_id": [1, 2]}})
        with self.command(pod_name, "serve", f"--port={port}"):
            wait_for_health(url)
            assert request(f"{url}/get-online-features", body, headers=JSON).status == 200
            with hidden_table(self.repository / "online.db", "ml_platform_driver_statistics"):
                response = request(f"{url}/get-online-features", body, headers=JSON)
            assert response.status == 500, response
