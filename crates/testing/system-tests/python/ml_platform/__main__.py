"""Drives the real Airflow, MLflow and Feast through failures and through harmless events, and checks what Skald tells of them.

The programs keep their default logging, and only their standard output reaches Skald, as it does through a plain Promtail. Skald has
the rules of deploy/rules and a webhook. The test prints a row for each situation in situations.py, and fails unless all of this holds:

- Each failure is told exactly once, within 60 s of Airflow's verdict, or within 90 s of a crash on which no platform reports. The
  message names the DAG or the pod, the task, and the cause if a program has printed it. It may then
  wait a minute for its turn in the channel.
- Nothing else is told.
- MLflow's ID of a run finds it, and so does its name.
- A search for status:500 finds the failed requests of the servers.

Requires Python 3.11 and PostgreSQL's server programs.
"""

import argparse
import contextlib
import re
import shutil
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import provider
import situations
from mlflow_and_feast import Feast, Mlflow
from programs import HERE, ROOT, Node, install
from real_airflow import Airflow
from watcher import CHANNEL_SECONDS, DEADLINE_SECONDS, Skald, Table

PLATFORMS = ["airflow", "mlflow", "feast"]
# Each program has its own virtual environment, because their dependencies conflict.
REQUIREMENTS = {
    "airflow2": ["apache-airflow>=2.10,<3", "psycopg2-binary"],
    "airflow3": ["apache-airflow>=3.2,<4", "psycopg2-binary", "asyncpg"],
    "mlflow": ["mlflow>=3,<4", "gunicorn"],
    "feast": ["feast>=0.50,<1"],
}
REQUIREMENTS |= {f"{name}-provider": [*REQUIREMENTS[name], "pytest", "-e", ROOT / "clients/python"] for name in ("airflow2", "airflow3")}


def parse_options():
    parser = argparse.ArgumentParser(prog="ml_platform", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path, help="skald, with skald-collector beside it")
    parser.add_argument("--airflow", choices=["2", "3"], default="3", help="its major version")
    parser.add_argument("--provider", action="store_true", help="add Skald's provider to Airflow, and check it too")
    parser.add_argument("--set", action="append", default=[], metavar="SECTION.KEY=VALUE", help="a setting of Airflow")
    names = PLATFORMS + [situation.name for situation in situations.AIRFLOW]
    parser.add_argument("--only", nargs="+", choices=names, default=PLATFORMS, metavar="NAME", help="airflow, mlflow, feast or a DAG")
    parser.add_argument("--environments", type=Path, default=ROOT / "target/ml-platform", help="virtual environments to reuse or to make")
    parser.add_argument("--record", type=Path, metavar="DIR", help="keep the programs' output, their verdicts and Skald's messages")
    parser.add_argument("--stay", action="store_true", help="keep Skald, Airflow and MLflow running afterwards, until interrupted")
    return parser.parse_args()


class Test:
    """Servers run until `stack` closes. `verdicts` pairs each situation that has happened with the time of its verdict."""

    def __init__(self, options, work, stack):
        self.options = options
        self.stack = stack
        self.node = Node(work, (options.record or work / "recordings").resolve())
        self.skald = stack.enter_context(Skald(options.binary.resolve(), work).running())
        stack.enter_context(self.skald.collector())
        self.table = Table()
        self.verdicts = []
        self.mlflow_runs = {}
        self.servers = []
        print(f"Skald is at {self.skald.url}", flush=True)

    def environment(self, name):
        return install(self.options.environments.resolve() / name, REQUIREMENTS[name])

    def drive(self, platform, situation):
        try:
            self.verdicts.append((situation, situation.drive(platform, situation.name)))
        except Exception as error:
            self.table.row(situation.name, "did not happen", repr(error))

    def run_airflow(self, chosen):
        has_provider = self.options.provider
        name = f"airflow{self.options.airflow}{'-provider' if has_provider else ''}"
        environment = self.environment(name)
        settings = (provider.settings(self.skald) if has_provider else {}) | dict(pair.split("=", 1) for pair in self.options.set)
        airflow = Airflow(self.node, environment, name, settings)
        self.stack.enter_context(airflow.running([HERE / "dags/situations.py", *([HERE / "dags/ml_training.py"] if has_provider else [])]))
        print(f"Airflow is at {airflow.url}", flush=True)
        if has_provider:
            provider.run_unit_tests(self.table, environment, self.node.work / "pytest")
            provider.check(self.table, airflow, self.skald)
        with ThreadPoolExecutor(len(chosen)) as slow, ThreadPoolExecutor(3) as quick:
            for situation in chosen:
                (slow if situation.is_slow else quick).submit(self.drive, airflow, situation)
        shutil.copytree(airflow.logs, self.node.recordings / name / "logs", ignore=shutil.ignore_patterns("latest"), dirs_exist_ok=True)

    def run_mlflow(self):
        mlflow = Mlflow(self.node, self.environment("mlflow"))
        with mlflow.serving("gunicorn"):
            mlflow.request_well_and_badly()
        self.stack.enter_context(mlflow.serving("uvicorn"))
        print(f"MLflow is at {mlflow.url}", flush=True)
        mlflow.request_well_and_badly()
        for situation in situations.MLFLOW:
            self.drive(mlflow, situation)
        self.mlflow_runs = mlflow.runs
        self.servers += ["mlflow-gunicorn-0", "mlflow-uvicorn-0"]

    def run_feast(self):
        feast = Feast(self.node, self.environment("feast"))
        for situation in situations.FEAST:
            self.drive(feast, situation)
        feast.serve_well_and_badly("feast-server-0")
        self.servers.append("feast-server-0")

    def check_messages(self):
        # A late or a repeated message needs its time to show.
        time.sleep(DEADLINE_SECONDS + CHANNEL_SECONDS)
        for notification in self.skald.notifications.values():
            self.node.note("skald", arrived=notification.arrived, alert=notification.alert)
        output = self.node.output()
        if self.options.provider:
            output += str(self.skald.streams('{dag_id=~".+"}'))
        verdicts = []
        for situation, verdict in self.verdicts:
            if situation in situations.IMPORT_ERRORS and f"{situation.name}.py" not in output:
                print(f"{'-':7}{situation.name:44}Airflow does not print it with these settings")
            else:
                verdicts.append((situation, verdict))
        self.skald.judge(self.table, verdicts, output)

    def check_aliases(self):
        for situation in situations.MLFLOW:
            if run := self.mlflow_runs.get(situation.name):
                for field in ("run_id", "run_name"):
                    found = self.skald.command("runs", run[field])
                    is_right = situation.name in found.stdout and re.search(situation.cause or "", found.stdout)
                    first_line = (found.stdout + found.stderr).partition("\n")[0]
                    self.table.row(f"skald runs {run[field]}", not is_right and "not explained", first_line)

    def check_requests(self):
        for pod in self.servers:
            lines = self.skald.command("query", f"pod:{pod} status:500").stdout.splitlines()
            self.table.row(f"status:500 in {pod}", not (len(lines) == 1 and '" 500' in lines[0]) and f"{len(lines)} lines", " ".join(lines))


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="skald-ml-") as work, contextlib.ExitStack() as stack:
        test = Test(options, Path(work), stack)
        if chosen := [situation for situation in situations.AIRFLOW if {"airflow", situation.name} & set(options.only)]:
            test.run_airflow(chosen)
        if "mlflow" in options.only:
            test.run_mlflow()
        if "feast" in options.only:
            test.run_feast()
        test.check_messages()
        test.check_aliases()
        test.check_requests()
        print(f"{test.table.failures} checks failed", flush=True)
        if options.stay:
            with contextlib.suppress(KeyboardInterrupt):
                while True:
                    signal.pause()
        return 1 if test.table.failures else 0


if __name__ == "__main__":
    sys.exit(main())
