"""Starts Airflow 2 or 3 with its default logging settings, and calls its REST API."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
import urllib.parse
import urllib.request
from datetime import datetime
from pathlib import Path

from programs import Pod
from processes import Process, free_port, request, wait_until

SECRET = "a secret of this test, with enough characters for its hash, and some more"
PATIENCE_SECONDS = 900


@contextlib.contextmanager
def postgres(log):
    """Runs an empty PostgreSQL, which the LocalExecutor of Airflow 2 needs, and yields its URL."""
    programs = Path(shutil.which("postgres") or max(Path("/usr/lib/postgresql").glob("*/bin/postgres"))).resolve().parent
    with tempfile.TemporaryDirectory() as data:
        user = []
        if os.geteuid() == 0:
            shutil.chown(data, "postgres")
            user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
        options = ["--no-sync", "--auth=trust", "--encoding=UTF8", "--username=airflow"]
        subprocess.run([*user, programs / "initdb", *options, data], check=True, capture_output=True, cwd=data)
        address = ["-h", "127.0.0.1", "-p", str(port := free_port())]
        with Process([*user, programs / "postgres", "-F", "-D", data, "-k", data, *address], log) as server:
            wait_until("PostgreSQL", lambda: subprocess.call([programs / "pg_isready", "-q", *address]) == 0, period=0.5)
            try:
                yield f"postgresql+psycopg2://airflow@127.0.0.1:{port}/postgres"
            finally:
                server.stop(signal.SIGINT)


class Airflow:
    """An installation with a home of its own. `name` is the folder of its recordings."""

    def __init__(self, node, environment, name, settings=None):
        self.node = node
        self.program = environment / "bin/airflow"
        self.major = 3 if any(environment.glob("lib/*/site-packages/airflow/sdk")) else 2
        self.name = name
        self.home = node.work / name
        self.dags = self.home / "dags"
        self.logs = self.home / "logs"
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.api = f"{self.url}/api/v{self.major - 1}"
        self.headers = {"Content-Type": "application/json", "Accept": "application/json"}
        self.settings = self._settings() | (settings or {})

    def _settings(self):
        common = {
            "core.executor": "LocalExecutor",
            "core.load_examples": False,
            "core.parallelism": 4,
            "core.dagbag_import_timeout": 300,
            "scheduler.allowed_run_id_pattern": ".*",
        }
        if self.major == 2:
            return common | {
                "api.auth_backends": "airflow.api.auth.backend.default",
                "core.dag_file_processor_timeout": 300,
                "scheduler.dag_dir_list_interval": 10,
                "webserver.web_server_host": "127.0.0.1",
                "webserver.web_server_port": self.port,
                "webserver.base_url": self.url,
                "webserver.workers": 1,
                "webserver.web_server_master_timeout": 600,
                "webserver.web_server_worker_timeout": 600,
            }
        return common | {
            "api.host": "127.0.0.1",
            "api.port": self.port,
            "api.base_url": self.url,
            "api.workers": 1,
            "api.secret_key": SECRET,
            "api_auth.jwt_secret": SECRET,
            "core.simple_auth_manager_all_admins": True,
            "dag_processor.dag_file_processor_timeout": 300,
            "dag_processor.refresh_interval": 10,
            # The default of 5 seconds makes tasks fail on a busy machine.
            "workers.execution_api_timeout": 60,
        }

    def environment(self):
        settings = {f"AIRFLOW__{name.replace('.', '__').upper()}": str(value) for name, value in self.settings.items()}
        return settings | {"AIRFLOW_HOME": str(self.home), "SITUATIONS_STATE": str(self.home / "state")}

    def component(self, name, *arguments):
        pod = Pod("airflow", "airflow", f"airflow-{name}-0", name)
        return self.node.container(pod, f"{self.name}/{name}", [self.program, name, *arguments], self.environment())

    @contextlib.contextmanager
    def running(self, dag_files):
        """Runs the database and all components."""
        for directory in (self.dags, self.home / "state"):
            directory.mkdir(parents=True)
        for file in dag_files:
            shutil.copy(file, self.dags)
        (self.home / "webserver_config.py").write_text("AUTH_ROLE_PUBLIC = 'Admin'\n")
        with contextlib.ExitStack() as stack:
            self.settings["database.sql_alchemy_conn"] = stack.enter_context(postgres(self.home / "postgres.log"))
            migration = self.component("db", "migrate")
            assert migration.run() == 0, migration.log.read_text()[-2000:]
            for name in ("webserver",) if self.major == 2 else ("api-server", "dag-processor"):
                stack.enter_context(self.component(name))
            for name in ("scheduler", "triggerer"):
                # Their log servers would listen on all addresses.
                stack.enter_context(self.component(name, "--skip-serve-logs"))
            wait_until("Airflow's API", lambda: request(f"{self.api}/version").status == 200, PATIENCE_SECONDS, 1)
            if self.major == 3:
                self.headers["Authorization"] = "Bearer " + json.loads(request(f"{self.url}/auth/token").text)["access_token"]
            yield self

    def note(self, situation, what, **details):
        self.node.note(self.name, situation=situation, what=what, **details)

    def call(self, path, body=None, method=None):
        data = None if body is None else json.dumps(body).encode()
        with urllib.request.urlopen(urllib.request.Request(self.api + path, data, self.headers, method=method), timeout=300) as response:
            return json.load(response)

    def wait(self, what, condition):
        wait_until(what, condition, PATIENCE_SECONDS, 2)

    def unpause(self, dag):
        self.wait(f"the DAG {dag}", lambda: request(f"{self.api}/dags/{dag}", headers=self.headers).status == 200)
        self.call(f"/dags/{dag}", {"is_paused": False}, "PATCH")

    def pause(self, dag):
        self.call(f"/dags/{dag}", {"is_paused": True}, "PATCH")

    def trigger(self, dag, run_id=None):
        self.unpause(dag)
        body = ({"logical_date": None} if self.major == 3 else {}) | ({"dag_run_id": run_id} if run_id else {})
        run = DagRun(self, dag, self.call(f"/dags/{dag}/dagRuns", body)["dag_run_id"])
        self.note(dag, "triggered", run_id=run.run_id)
        return run

    def runs(self, dag):
        return [DagRun(self, dag, run["dag_run_id"]) for run in self.call(f"/dags/{dag}/dagRuns?order_by=id")["dag_runs"]]

    def import_errors(self):
        return self.call("/importErrors")["import_errors"]


class DagRun:
    """A run of a DAG, as Airflow's API shows it."""

    def __init__(self, airflow, dag, run_id):
        self.airflow = airflow
        self.dag = dag
        self.run_id = run_id
        self.path = f"/dags/{dag}/dagRuns/{urllib.parse.quote(run_id, safe='')}"

    def get(self, path=""):
        return self.airflow.call(self.path + path)

    def task_state(self, task):
        return self.get(f"/taskInstances/{task}")["state"]

    def wait_for_end(self, state):
        """Checks Airflow's verdict, and returns its time."""
        self.airflow.wait(f"the end of {self.dag}", lambda: self.get()["state"] in ("success", "failed"))
        verdict = self.get() | {"tasks": self.get("/taskInstances")["task_instances"]}
        self.airflow.note(self.dag, "ended", verdict=verdict)
        assert verdict["state"] == state, f"Airflow says {verdict['state']}, and not {state}"
        return datetime.fromisoformat(verdict["end_date"]).timestamp()

    def clear(self):
        self.airflow.call(f"{self.path}/clear", {"dry_run": False})
        self.airflow.note(self.dag, "cleared")

    def mark_failed(self, task=None):
        if task:
            body = {"new_state": "failed"} | ({"dry_run": False} if self.airflow.major == 2 else {})
            self.airflow.call(f"{self.path}/taskInstances/{task}", body, "PATCH")
        else:
            self.airflow.call(self.path, {"state": "failed"}, "PATCH")
        self.airflow.note(self.dag, "marked")
