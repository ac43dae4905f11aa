"""Links MLflow runs to their logs."""

from __future__ import annotations

import urllib.parse

import mlflow


def link_logs(page: str, selector: str | None = None) -> str:
    """Adds a link to the active run's logs to its `logs` tag and its description, and returns the link.

    `page` is the URL of Skald's web UI as users reach it. `selector` is the LogQL stream selector for lines from
    `skald.JsonFormatter`. Without it, the link is for those of `skald.Handler`.

    Raises `RuntimeError` if no run is active.
    """
    run = mlflow.active_run()
    if run is None:
        raise RuntimeError("no run is active: call this after mlflow.start_run()")
    query = f'{selector} |= "{run.info.run_id}"' if selector else f'{{app=~".+"}} | mlflow_run_id="{run.info.run_id}"'
    # MLflow timestamps are in milliseconds; the web UI expects nanoseconds.
    parameters = {"query": query, "from": f"{run.info.start_time}000000", "to": "now"}
    link = f"{page.rstrip('/')}/?{urllib.parse.urlencode(parameters)}"
    description = run.data.tags.get("mlflow.note.content", "")
    mlflow.set_tags({"logs": link, "mlflow.note.content": f"{description}\n\n[Logs of this run]({link})".strip()})
    return link
