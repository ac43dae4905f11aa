"""Checks Skald's provider: a DAG streams its logs to Skald, and Airflow shows them after the local files are deleted."""

import ast
import json
import shutil
import subprocess
import urllib.parse

from programs import ROOT

DAG = "ml_training"


def settings(skald):
    return {"logging.logging_config_class": "skald.airflow.logging_config.LOGGING_CONFIG", "skald.url": skald.url}


def run_unit_tests(table, environment, home):
    command = [environment / "bin/python", "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider", "tests/with_airflow"]
    tests = subprocess.run(command, cwd=ROOT / "clients/python", env={"AIRFLOW_HOME": str(home)}, capture_output=True, text=True)
    if tests.returncode:
        print(tests.stdout, tests.stderr)
    table.row("the provider's unit tests", tests.returncode and "failed")


def check(table, airflow, skald):
    run = airflow.trigger(DAG)

    def stored(task):
        file = f"dag_id={DAG}/run_id={run.run_id}/task_id={task}/attempt=1.log"
        return json.dumps(skald.streams(f'{{dag_id="{DAG}", task_id="{task}"}} | filename="{file}"'))

    def shown(task, attempt=1, map_index=-1):
        """Returns the events that Airflow's page shows for an attempt."""
        response = run.get(f"/taskInstances/{task}/logs/{attempt}?full_content=true&map_index={map_index}")
        if airflow.major == 2:
            # The content is the text of a Python list, with a host and its log.
            return [line.rpartition(" - ")[2] for _, log in ast.literal_eval(response["content"]) for line in log.splitlines()]
        return [event["event"] if isinstance(event, dict) else str(event) for event in response["content"]]

    def expect(name, has_passed, details=""):
        table.row(name, not has_passed and "no", "" if has_passed else details)

    airflow.wait("a line of the task", lambda: "epoch 0" in stored("train_model") or run.get()["state"] == "failed")
    expect("lines arrive while the task runs", run.task_state("train_model") == "running")
    run.wait_for_end("success")

    # The worker is lost.
    shutil.rmtree(airflow.logs / f"dag_id={DAG}")
    log = shown("train_model")
    expect("Airflow shows the log in order", [event for event in log if event.startswith("epoch")] == [f"epoch {n}" for n in range(6)], log)
    attempts = ["\n".join(shown("flaky", attempt)) for attempt in (1, 2)]
    is_separate = [f"attempt {n}" in attempts[n - 1] and f"attempt {3 - n}" not in attempts[n - 1] for n in (1, 2)]
    expect("attempts have separate logs", all(is_separate), attempts)
    folds = ["\n".join(shown("evaluate", map_index=n)) for n in range(3)]
    expect("mapped tasks have separate logs", all((f"fold {n}" in folds[m]) == (n == m) for n in range(3) for m in range(3)), folds)
    # Airflow 2 logs text without fields, and its API does not show the link.
    if airflow.major == 3:
        link = run.get("/taskInstances/train_model/externalLogUrl/1")["url"]
        expect("Airflow links to the run's page", link == f"{skald.url}/runs/{DAG}/{urllib.parse.quote(run.run_id)}", link)
        expect("extra fields are preserved", "exp_123" in stored("train_model"))
