"""Links MLflow runs to their logs: adds the run ID to each log line, and a log query link to the run."""

from __future__ import annotations

import json
import logging
import time
import urllib.parse

import mlflow

# Built-in `LogRecord` attributes. Any other attribute was passed in `extra`.
STANDARD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


class RunFormatter(logging.Formatter):
    """Formats each record as one line of JSON, including the ID of the active run."""

    converter = time.gmtime
    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"

    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "timestamp": self.formatTime(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if run := mlflow.active_run():
            fields["run_id"] = run.info.run_id
        fields |= {name: value for name, value in vars(record).items() if name not in STANDARD_ATTRIBUTES}
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=str)


def link_logs(page: str, selector: str = '{app="mlflow"}') -> str:
    """Adds a link to the active run's logs to its `logs` tag and its description, and returns the link.

    `page` is the URL of Skald's web UI as users reach it. `selector` is the LogQL stream selector for the run's logs.
    Raises `RuntimeError` if no run is active.
    """
    run = mlflow.active_run()
    if run is None:
        raise RuntimeError("no run is active: call this after mlflow.start_run()")
    query = f'{selector} |= "{run.info.run_id}"'
    # MLflow timestamps are in milliseconds; the web UI expects nanoseconds.
    parameters = {"query": query, "from": f"{run.info.start_time}000000", "to": "now"}
    link = f"{page.rstrip('/')}/?{urllib.parse.urlencode(parameters)}"
    description = run.data.tags.get("mlflow.note.content", "")
    mlflow.set_tags({"logs": link, "mlflow.note.content": f"{description}\n\n[Logs of this run]({link})".strip()})
    return link
