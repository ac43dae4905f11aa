"""Links MLflow runs to their logs."""

from __future__ import annotations

import logging
import urllib.parse

import mlflow

_logger = logging.getLogger(__name__)
# Its one record ties the logs to the run, so the level of the root logger must not drop it.
_logger.setLevel(logging.INFO)


def link_logs(page: str, selector: str | None = None) -> str:
    """Adds a link to the active run's page in Skald to its `logs` tag and its description, and returns the link.

    `page` is the URL of Skald's web UI as users reach it. `selector` is a LogQL stream selector for the run's lines, which makes
    the page quicker on a large server. The function also logs the run's name and address, so that Skald's page links back.

    Raises `RuntimeError` if no run is active.
    """
    run = mlflow.active_run()
    if run is None:
        raise RuntimeError("no run is active: call this after mlflow.start_run()")

    # MLflow timestamps are in milliseconds; the web UI expects nanoseconds.
    parameters = {"tab": "runs", "run": run.info.run_id, "from": f"{run.info.start_time}000000", "to": "now"}
    if selector:
        parameters["query"] = selector
    link = f"{page.rstrip('/')}/?{urllib.parse.urlencode(parameters)}"
    description = run.data.tags.get("mlflow.note.content", "")
    mlflow.set_tags({"logs": link, "mlflow.note.content": f"{description}\n\n[Logs of this run]({link})".strip()})

    server = urllib.parse.urlsplit(mlflow.get_tracking_uri())
    if server.scheme in ("http", "https"):
        # MLflow prints this line only when the run ends, and where no handler sees it.
        address = f"{server.scheme}://{server.netloc.rpartition('@')[2]}{server.path.rstrip('/')}"
        _logger.info("View run %s at: %s/#/experiments/%s/runs/%s", run.info.run_name, address, run.info.experiment_id, run.info.run_id)
    else:
        _logger.info("This is the MLflow run %s", run.info.run_name)
    return link
