"""What the test makes the programs do, and what Skald must tell of it."""

import time
from collections.abc import Callable
from typing import NamedTuple

ODD_RUN_ID = """Bob's "re-run" #2, state=success [größe] <a&b>"""
# Long enough for a message about a failure to be made before the failure is mended.
REACTION_SECONDS = 75


class Situation(NamedTuple):
    # The DAG, the file, the Job or the pod. A message that has it in its summary or its labels is about this situation.
    name: str
    # Takes the platform and the name, makes it happen, and returns the time of the platform's verdict.
    drive: Callable
    # The numbers of messages about a problem that are right.
    counts: tuple[int, ...] = (0,)
    # The tasks that the message must name.
    tasks: tuple[str, ...] = ()
    # A pattern that the message must have if a program has printed it.
    cause: str | None = None
    # Whether it mostly waits, so that it can run beside all others.
    is_slow: bool = False


def succeed(airflow, dag):
    return airflow.trigger(dag).wait_for_end("success")


def fail(airflow, dag):
    return airflow.trigger(dag, ODD_RUN_ID if dag == "odd_run_id" else None).wait_for_end("failed")


def clear(airflow, dag):
    run = airflow.trigger(dag)
    verdict = run.wait_for_end("failed" if dag == "cleared_failure" else "success")
    time.sleep(REACTION_SECONDS)
    run.clear()
    run.wait_for_end("success")
    return verdict


def mark_failed(airflow, dag):
    run = airflow.trigger(dag)
    airflow.wait(f"the task of {dag}", lambda: run.task_state("train") == "running")
    time.sleep(5)
    run.mark_failed("train" if dag == "marked_task" else None)
    return run.wait_for_end("failed")


def fail_beside_another(airflow, dag):
    other = airflow.trigger("bystander")
    verdict = fail(airflow, dag)
    other.wait_for_end("success")
    return verdict


def follow_schedule(airflow, dag):
    airflow.unpause(dag)
    verdicts = []
    for number, state in enumerate(("failed", "failed", "failed", "success")):
        airflow.wait(f"the next run of {dag}", lambda: len(airflow.runs(dag)) > number)
        verdicts.append(airflow.runs(dag)[number].wait_for_end(state))
    airflow.pause(dag)
    return verdicts[0]


def break_import(airflow, name):
    def errors():
        return [error for error in airflow.import_errors() if error["filename"].endswith(f"{name}.py")]

    file = airflow.dags / f"{name}.py"
    good = f'from airflow import DAG\n\ndag = DAG("{name}", schedule=None)\n'
    file.write_text(good + ("import xgboost_ray\n" if name == "missing_module" else "def train(:\n    pass\n"))
    airflow.wait(f"the error of {name}", errors)
    verdict = time.time()
    airflow.note(name, "import error", verdict=errors()[0])
    time.sleep(REACTION_SECONDS + 30)
    file.write_text(good)
    airflow.wait(f"the import of {name}", lambda: not errors())
    airflow.note(name, "imports")
    return verdict


def failure(name, task, cause, drive=fail, is_slow=False):
    return Situation(name, drive, (1,), (task,) if task else (), cause, is_slow)


IMPORT_ERRORS = [
    failure("missing_module", None, "No module named 'xgboost_ray'", break_import, is_slow=True),
    failure("bad_syntax", None, "SyntaxError", break_import, is_slow=True),
]
AIRFLOW = [
    Situation("healthy", succeed),
    failure("no_retries", "train", "Input contains NaN"),
    failure("all_tries", "load", "the warehouse refused"),
    Situation("retry_succeeds", succeed),
    Situation("skipped", succeed),
    Situation("sensor_waits", succeed, is_slow=True),
    failure("sensor_timeout", "wait_for_data", "Sensor has timed out"),
    failure("cleared_failure", "publish", "the registry rejected", clear, is_slow=True),
    Situation("cleared_success", clear, is_slow=True),
    # A person did it, and the scheduler prints no verdict.
    Situation("marked_run", mark_failed, (0, 1)),
    failure("marked_task", "train", None, mark_failed),
    failure("task_timeout", "train", "AirflowTaskTimeout"),
    failure("run_timeout", None, "timed.out|dagrun_timeout"),
    failure("killed", "train", "SIGKILL|signal 9|by signal|code -9|zombie"),
    failure("bash_fails", "export", '"scores" does not exist|non-zero exit code 1'),
    failure("mapped", "evaluate", "division by zero"),
    failure("grouped", "features.validate", "customer_id"),
    Situation("parallel", fail_beside_another, (1,), ("left", "right"), "is missing|of the wrong type"),
    Situation("all_done", succeed),
    failure("every_minute", "refresh", "the feed is unavailable", follow_schedule, is_slow=True),
    failure("odd_run_id", "train", "the loss is not finite"),
    *IMPORT_ERRORS,
]


def train_well(mlflow, pod):
    return mlflow.experiment(pod, "bright-owl-17")


def train_badly(mlflow, pod):
    return mlflow.experiment(pod, "gentle-fox-42", "crash")


MLFLOW = [
    Situation("churn-healthy-x7k2p", train_well),
    failure("churn-crash-m4q9z", None, "X has 11 features", train_badly),
]


def apply(feast, job):
    feast.write_source()
    return feast.run(job, 0, "apply")


def materialize(feast, job):
    feast.write_source()
    return feast.materialize(job, 0)


def materialize_without_file(feast, job):
    feast.remove_source()
    return feast.materialize(job, 1)


def materialize_without_column(feast, job):
    feast.write_source(column="score")
    return feast.materialize(job, 1)


# The Jobs have names as those of a CronJob do. Each situation needs the first one.
FEAST = [
    Situation("feast-apply", apply),
    Situation("feast-materialize-29984600", materialize),
    failure("feast-materialize-29984610", None, "FileNotFoundError", materialize_without_file),
    failure("feast-materialize-29984620", None, r"\['rating'\] not in index", materialize_without_column),
]
