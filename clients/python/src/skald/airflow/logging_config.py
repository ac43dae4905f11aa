"""Target of `[logging] logging_config_class`: Airflow's default logging config, with task logs in Skald or Loki."""

from __future__ import annotations

from airflow import __version__ as airflow_version
from airflow.config_templates.airflow_local_settings import DEFAULT_LOGGING_CONFIG

from skald.airflow.task_log import TaskLog

_HANDLER = "Airflow2Handler" if airflow_version.startswith("2.") else "LinkingHandler"
_HANDLERS = DEFAULT_LOGGING_CONFIG["handlers"]

LOGGING_CONFIG = DEFAULT_LOGGING_CONFIG | {
    "handlers": _HANDLERS | {"task": _HANDLERS["task"] | {"class": f"skald.airflow.handlers.{_HANDLER}"}},
}
# Airflow 3 looks up the remote log backend by this name.
REMOTE_TASK_LOG = TaskLog.from_config()
