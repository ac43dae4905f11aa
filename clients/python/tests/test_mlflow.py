"""Tests for the run ID in log lines and the log link on runs."""

from __future__ import annotations

import json
import logging
import urllib.parse

import mlflow
import pytest
import skald.mlflow


@pytest.fixture(autouse=True)
def tracking(tmp_path):
    mlflow.set_tracking_uri(f"sqlite:///{tmp_path}/runs.db")


def test_formatter_adds_run_id():
    record = logging.makeLogRecord({"name": "train", "levelname": "INFO", "msg": "epoch %s", "args": (3,), "loss": 0.5})
    with mlflow.start_run() as run:
        line = json.loads(skald.JsonFormatter().format(record))
    assert line.items() >= {"message": "epoch 3", "level": "info", "loss": 0.5, "run_id": run.info.run_id}.items()
    assert "run_id" not in json.loads(skald.JsonFormatter().format(record))


def test_link_logs_tags_run():
    with mlflow.start_run(description="A forest.") as run:
        link = skald.mlflow.link_logs("http://skald:3100/", '{app="mlflow"}')
    tags = mlflow.get_run(run.info.run_id).data.tags
    assert tags["logs"] == link and tags["mlflow.note.content"] == f"A forest.\n\n[Logs of this run]({link})"
    parameters = urllib.parse.parse_qs(urllib.parse.urlsplit(link).query)
    assert (parameters["tab"], parameters["run"], parameters["query"]) == (["runs"], [run.info.run_id], ['{app="mlflow"}'])
    assert parameters["from"] == [f"{run.info.start_time}000000"]


def test_link_logs_logs_the_address_of_the_run(caplog, monkeypatch):
    with mlflow.start_run(run_name="forest") as run, monkeypatch.context() as patch:
        patch.setattr(mlflow, "get_tracking_uri", lambda: "https://ada:secret@example.com/mlflow/")
        skald.mlflow.link_logs("http://skald:3100")
    assert f"View run forest at: https://example.com/mlflow/#/experiments/{run.info.experiment_id}/runs/{run.info.run_id}" in caplog.messages


def test_link_logs_requires_active_run():
    with pytest.raises(RuntimeError):
        skald.mlflow.link_logs("http://skald:3100")
