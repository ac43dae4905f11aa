"""Target of `[logging] logging_config_class`: Airflow's default logging config, with task logs in Skald or Loki."""

from __future__ import annotations

from airflow.config_templates.airflow_local_settings import DEFAULT_LOGGING_CONFIG

from skald.airflow.task_log import TaskLog

LOGGING_CONFIG = DEFAULT_LOGGING_CONFIG
# Airflow looks up the remote log backend by this name.
REMOTE_TASK_LOG = TaskLog.from_config()
