"""Tests for stream labels, task file detection and `extra` fields."""

from __future__ import annotations

import logging
from pathlib import Path

from skald.airflow.files import parse_timestamp
from skald.airflow.server import Server
from skald.airflow.task_log import TaskLog, add_extra, default_labels

PATH = "dag_id=train/run_id=manual__1/task_id=fit/map_index=3/attempt=2.log"


def task_log() -> TaskLog:
    return TaskLog(Server("http://skald"), Path("/logs"), {"namespace": "airflow", "app": "airflow"})


def test_derives_labels_from_path():
    labels = task_log()._stream_labels(PATH)
    assert labels == {"namespace": "airflow", "app": "airflow", "dag_id": "train", "task_id": "fit", "job": "airflow/train/fit"}
    assert task_log()._stream_labels("other/template/1.log")["job"] == "airflow/other"


def test_default_namespace_is_that_of_the_pod(tmp_path, monkeypatch):
    monkeypatch.setattr("skald.airflow.task_log.NAMESPACE_FILE", tmp_path / "namespace")
    assert default_labels()["namespace"] == "airflow"
    (tmp_path / "namespace").write_text("pipelines")
    assert default_labels() == {"namespace": "pipelines", "app": "airflow"}


def test_links_to_the_page_of_the_run():
    assert task_log().run_page("train", "a+b?") == "http://skald/runs/train/a%2Bb%3F"
    log = TaskLog(Server("http://skald", "ml"), Path("/logs"), {}, ui_url="https://example.com/logs/")
    assert log.run_page("train", "a") == "https://example.com/logs/runs/train/a?tenant=ml"


def test_reads_the_time_of_airflow_2():
    line = "[2027-01-04T15:23:54.276+0000] {taskinstance.py:2885} INFO - Starting attempt 1 of 3"
    assert parse_timestamp(line) == 1799076234_276_000_000
    assert parse_timestamp("[rank0]: step 1") is None


def test_follows_only_task_logs(tmp_path):
    followed = []
    log = TaskLog(Server("http://skald"), tmp_path, {})
    log._follower.follow = lambda name, factory: followed.append(name)
    for name in (PATH, "dag_processor/dag.py.log"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        with (tmp_path / name).open("w") as file:
            log._track_file(type("Logger", (), {"_file": file}), "info", {})
    assert followed == [PATH]


def test_preserves_extra_fields():
    record = logging.makeLogRecord({"msg": "done", "accuracy": 0.95, "path": Path("/model"), "_private": 1})
    assert add_extra(None, "info", {"event": "done", "_record": record}).items() >= {"accuracy": 0.95, "path": "/model"}.items()
    assert add_extra(None, "info", {"event": "done"}) == {"event": "done"}
