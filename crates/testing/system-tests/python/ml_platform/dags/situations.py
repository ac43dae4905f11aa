"""One DAG for each situation of `../situations.py`. Airflow 2 and 3 both load this file."""

import builtins
import os
import signal
import time
from datetime import datetime, timedelta
from pathlib import Path

try:
    from airflow.providers.standard.operators.bash import BashOperator
    from airflow.providers.standard.sensors.python import PythonSensor
    from airflow.sdk import DAG, TaskGroup, task
    from airflow.sdk.exceptions import AirflowSkipException
except ImportError:
    from airflow import DAG
    from airflow.decorators import task
    from airflow.exceptions import AirflowSkipException
    from airflow.operators.bash import BashOperator
    from airflow.sensors.python import PythonSensor
    from airflow.utils.task_group import TaskGroup


def dag(name, schedule=None, **options):
    defaults = {"owner": "alice", "retry_delay": timedelta(seconds=5)}
    return DAG(name, schedule=schedule, start_date=datetime(2024, 1, 1), catchup=False, default_args=defaults, **options)


def count_call(name):
    """Returns how often this has been called with `name`, by any process."""
    path = Path(os.environ["SITUATIONS_STATE"]) / name
    with path.open("a") as calls:
        calls.write(".")
    return path.stat().st_size


@task
def work(seconds=0):
    print("processing 1200 rows")
    time.sleep(seconds)


@task
def fail(kind, message, times=None, ti=None):
    """Raises the built-in exception `kind`: always, or in the first `times` calls."""
    print("processing 1200 rows")
    if times is None or count_call(ti.dag_id) <= times:
        raise getattr(builtins, kind)(message)


def named(function, name, **options):
    return function.override(task_id=name, **options)


with dag("healthy"):
    named(work, "extract")() >> named(work, "train")()

with dag("no_retries"):
    named(work, "extract")() >> named(fail, "train")("ValueError", "Input contains NaN in column age") >> named(work, "publish")()

with dag("all_tries"):
    named(fail, "load", retries=2)("ConnectionError", "the warehouse refused the connection")

with dag("retry_succeeds"):
    named(fail, "fetch", retries=2)("ConnectionResetError", "the bucket reset the connection", times=1)

with dag("skipped"):

    @task.branch
    def choose():
        return "incremental"

    @task
    def incremental():
        raise AirflowSkipException("no new rows")

    choose() >> [incremental(), named(work, "full")()]

with dag("sensor_waits"):
    # On a busy machine, Airflow has failed a sensor that was rescheduled after only 5 seconds.
    for mode, seconds in (("poke", 5), ("reschedule", 25)):
        PythonSensor(task_id=mode, mode=mode, poke_interval=seconds, python_callable=lambda name: count_call(name) > 2, op_args=[mode])

with dag("sensor_timeout"):
    PythonSensor(task_id="wait_for_data", poke_interval=2, timeout=5, python_callable=lambda: False)

with dag("cleared_failure"):
    named(fail, "publish")("PermissionError", "the registry rejected the token", times=1)

with dag("cleared_success"):
    named(work, "report")()

for name in ("marked_run", "marked_task"):
    with dag(name):
        named(work, "train")(45)

with dag("task_timeout"):
    named(work, "train", execution_timeout=timedelta(seconds=4))(60)

with dag("run_timeout", dagrun_timeout=timedelta(seconds=25)):
    named(work, "train")(45)

with dag("killed"):

    @task
    def train():
        print("loading the data set", flush=True)
        os.kill(os.getpid(), signal.SIGKILL)

    train()

with dag("bash_fails"):
    BashOperator(task_id="export", bash_command="echo 'ERROR: relation \"scores\" does not exist' >&2; exit 1")

with dag("mapped"):

    @task
    def evaluate(rows):
        print("accuracy", 90 / rows)

    evaluate.expand(rows=[100, 0, 120])

with dag("grouped"), TaskGroup("features"):
    named(fail, "validate")("KeyError", "customer_id")

with dag("parallel"):
    named(fail, "left")("FileNotFoundError", "left.parquet is missing")
    named(fail, "right")("TypeError", "right has a column of the wrong type")

with dag("bystander"):
    named(work, "train")(15)

with dag("all_done"):
    named(fail, "optional")("LookupError", "the cache is cold") >> named(work, "clean_up", trigger_rule="all_done")()

with dag("every_minute", schedule="* * * * *", max_active_runs=1):
    named(fail, "refresh")("OSError", "the feed is unavailable", times=3)

with dag("odd_run_id"):
    named(fail, "train")("RuntimeError", "the loss is not finite")
