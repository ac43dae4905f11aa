"""Keeps the `extra` fields of a task's records in the versions of Airflow 3 that run a backend's processors only in the supervisor."""

from __future__ import annotations

import logging
import sys

from airflow.configuration import conf
from airflow.listeners import hookimpl
from airflow.plugins_manager import AirflowPlugin

from skald.airflow.task_log import add_extra


@hookimpl
def on_task_instance_running() -> None:
    """Airflow calls this in the process of a task, after it has configured logging there."""
    if not conf.get("logging", "logging_config_class", fallback="").startswith("skald."):
        return
    for handler in logging.root.handlers:
        chain = getattr(handler.formatter, "foreign_pre_chain", None)
        if chain is not None and add_extra not in chain:
            # It comes first, so that the masking of secrets covers these fields.
            handler.formatter.foreign_pre_chain = [add_extra, *chain]


class SkaldPlugin(AirflowPlugin):
    """Registers this module as a listener."""

    name = "skald"
    listeners = [sys.modules[__name__]]
