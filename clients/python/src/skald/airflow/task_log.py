"""Implements Airflow's remote task logging interface."""

from __future__ import annotations

import json
import os
import re
import time
import urllib.parse
from collections.abc import Iterator
from datetime import datetime, timezone
from itertools import chain
from pathlib import Path

from skald._errors import Refused
from skald._formatter import STANDARD_ATTRIBUTES
from skald.airflow.files import Follower, LogFile
from skald.airflow.server import Server

# How long the final upload retries if the server is unavailable.
UPLOAD_TIMEOUT_SECONDS = 60
HOUR_NANOS = 3600 * 1_000_000_000
# Log directories of Airflow components, which contain no task logs.
NON_TASK_DIRECTORIES = ("dag_processor", "scheduler")
# Kubernetes mounts this file into each pod that has a service account's token.
NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


def default_labels() -> dict[str, str]:
    """Returns the labels of task logs. Skald joins them with the scheduler's lines only within one namespace."""
    try:
        namespace = NAMESPACE_FILE.read_text().strip()
    except OSError:
        namespace = ""
    return {"namespace": namespace or "airflow", "app": "airflow"}


def add_extra(_logger, _method: str, event: dict) -> dict:
    """Copies the `extra` fields of a standard library log record into the event. Airflow would drop them."""
    record = event.get("_record")
    for name, value in vars(record).items() if record else ():
        if name not in STANDARD_ATTRIBUTES and name not in event and not name.startswith("_"):
            event[name] = value if isinstance(value, str | int | float | bool | None) else str(value)
    return event


class TaskLog:
    """Streams task logs to Skald or Loki as they are written, and reads them back.

    A log is identified by its path relative to Airflow's `base_log_folder`. The path contains the run ID, the attempt and
    the map index.
    """

    def __init__(self, server: Server, folder: Path, labels: dict[str, str], delete_local_copy: bool = False, ui_url: str = ""):
        self._ui_url = ui_url or server.url
        self._server = server
        self._folder = folder
        self._labels = labels
        self._delete_local_copy = delete_local_copy
        self._follower = Follower(server)

    @classmethod
    def from_config(cls) -> TaskLog:
        """Creates an instance from the `[skald]` section of Airflow's configuration."""
        from airflow.configuration import conf

        def get(name: str, fallback: str = "") -> str:
            return conf.get("skald", name, fallback=fallback) or fallback

        server = Server(get("url", "http://loki.logging:3100"), get("tenant"), get("user"), get("password"))
        labels = json.loads(get("labels")) if get("labels") else default_labels()
        folder = Path(conf.get("logging", "base_log_folder")).expanduser()
        return cls(server, folder, labels, conf.getboolean("skald", "delete_local_logs", fallback=False), get("ui_url"))

    def run_page(self, dag_id: str, run_id: str) -> str:
        """Returns the address of a DAG run's page in Skald."""
        page = f"{self._ui_url.rstrip('/')}/runs/{urllib.parse.quote(f'{dag_id}/{run_id}')}"
        return f"{page}?{urllib.parse.urlencode({'tenant': self._server.tenant})}" if self._server.tenant else page

    @property
    def processors(self) -> tuple:
        """The structlog processors that run on each event before it is written to the file."""
        return (add_extra, self._track_file)

    def _track_file(self, logger, _method: str, event: dict) -> dict:
        """Starts following the task log file that `logger` writes to. Returns the event unchanged."""
        name = getattr(getattr(logger, "_file", None), "name", None)
        if isinstance(name, str):
            self.follow(Path(name))
        return event

    def follow(self, path: Path) -> None:
        """Starts sending the file at the absolute `path` as it grows, if it is the log of a task."""
        if path.is_relative_to(self._folder):
            relative = path.relative_to(self._folder).as_posix()
            if not relative.startswith(NON_TASK_DIRECTORIES):
                self._follower.follow(relative, lambda: self._file(relative))

    def _file(self, path: str) -> LogFile:
        return LogFile(self._folder / path, self._stream_labels(path), {"filename": path})

    def upload(self, path: os.PathLike | str, ti=None) -> None:
        """Pushes the remainder of a log. Airflow calls this when the task has ended."""
        path = Path(path)
        if path.is_absolute():
            path = path.relative_to(self._folder)
        name = path.as_posix()
        if not (self._folder / path).exists():
            return
        file = self._follower.take(name) or self._file(name)
        file.send(self._server, final=True, deadline=time.monotonic() + UPLOAD_TIMEOUT_SECONDS)
        if file.refused:
            # Keep the local file: Airflow displays it while it exists.
            raise Refused(file.refused)
        if self._delete_local_copy:
            file.path.unlink()

    def read(self, relative_path: str, ti) -> tuple[list[str], list[str]]:
        """Returns the log's source descriptions and its full text."""
        sources, streams = self.stream(relative_path, ti)
        return sources, ["\n".join(line for stream in streams for line in stream)]

    def stream(self, relative_path: str, ti) -> tuple[list[str], list[Iterator[str]]]:
        """Returns the log's source descriptions and lazy iterators over its lines.

        The trigger of a deferred task writes a separate log, whose file name has a `.trigger.*` suffix.
        """
        trigger_pattern = json.dumps(re.escape(relative_path) + r"\.trigger\..+")
        sources, streams = [], []
        for condition in (f"filename={json.dumps(relative_path)}", f"filename=~{trigger_pattern}"):
            query = f"{self._selector(relative_path)} | {condition}"
            entries = self._server.query(query, *attempt_time_range(ti))
            try:
                # Fetch the first page eagerly, so that a failure is reported here and not during iteration.
                first = next(entries, None)
            except (OSError, Refused) as error:
                return [f"failed to read logs from Skald: {error}"], []
            if first:
                sources.append(f"{self._server.url}: {query}")
                streams.append(entry.line for entry in chain([first], entries))
        return sources or [f"{self._server.url} has no logs for this attempt"], streams

    def _selector(self, path: str) -> str:
        labels = (f"{name}={json.dumps(value)}" for name, value in self._stream_labels(path).items())
        return "{" + ", ".join(labels) + "}"

    def _stream_labels(self, path: str) -> dict[str, str]:
        """Returns the stream labels for a log. They omit the run, so all runs of a task share one stream."""
        parts = dict(part.split("=", 1) for part in path.split("/") if "=" in part)
        dag, task = parts.get("dag_id"), parts.get("task_id")
        # With a custom `log_filename_template`, treat the first directory as the DAG ID.
        dag = dag or path.split("/", 1)[0]
        job = "/".join([self._labels.get("namespace", "airflow"), dag] + ([task] if task else []))
        return self._labels | {"dag_id": dag, "job": job} | ({"task_id": task} if task else {})


def attempt_time_range(ti) -> tuple[int, int]:
    """Returns the time range that may contain a task attempt's logs, in Unix nanoseconds."""
    now = time.time_ns()

    def nanoseconds(name: str) -> int | None:
        value = getattr(ti, name, None)
        if not isinstance(value, datetime):
            return None
        if value.tzinfo is None:
            value = value.replace(tzinfo=timezone.utc)
        return int(value.timestamp() * 1e9)

    start_times = [nanos for nanos in (nanoseconds("queued_dttm"), nanoseconds("start_date")) if nanos]
    start = min(start_times) if start_times else now - 24 * HOUR_NANOS
    return start - HOUR_NANOS, min((nanoseconds("end_date") or now) + HOUR_NANOS, now + HOUR_NANOS)
