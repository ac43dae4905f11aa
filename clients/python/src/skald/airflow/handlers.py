"""Replacements for Airflow's handler of task logs."""

from __future__ import annotations

import sys
from datetime import datetime, timedelta, timezone
from pathlib import Path
from types import SimpleNamespace

from airflow.utils.log.file_task_handler import FileTaskHandler
from airflow.utils.log.logging_mixin import ExternalLoggingMixin

from skald._errors import Refused
from skald.airflow.logging_config import REMOTE_TASK_LOG

# How far back an earlier try is looked for. Servers limit a query to 30 days by default.
EARLIER_TRIES = timedelta(days=29)


class LinkingHandler(FileTaskHandler, ExternalLoggingMixin):
    """Gives Airflow's page of a task's log a link to the DAG run's page in Skald."""

    log_name = "Skald"
    supports_external_link = True

    def get_external_log_url(self, task_instance, try_number) -> str:
        return REMOTE_TASK_LOG.run_page(task_instance.dag_id, task_instance.run_id)


class Airflow2Handler(LinkingHandler):
    """Also sends and reads the logs, because Airflow 2 has no other interface for remote logs."""

    _followed: Path | None = None

    def set_context(self, ti, *, identifier: str | None = None):
        result = super().set_context(ti, **({"identifier": identifier} if identifier else {}))
        # The raw process, which runs the task, writes to the file that its parent sends. The scheduler passes an identifier, and
        # must not wait for an upload.
        is_sender = not getattr(ti, "raw", False) and not identifier
        self._followed = Path(self.handler.baseFilename) if is_sender else None
        if self._followed:
            REMOTE_TASK_LOG.follow(self._followed)
        return result

    def close(self) -> None:
        super().close()
        path, self._followed = self._followed, None
        if path:
            try:
                REMOTE_TASK_LOG.upload(path)
            except (OSError, Refused) as error:
                # `sys.stderr` may lead to this handler.
                print(f"failed to send {path} to Skald: {error}", file=sys.__stderr__)

    def _read_remote_logs(self, ti, try_number, metadata=None) -> tuple[list[str], list[str]]:
        # A task instance has only the times of its latest try.
        is_latest = try_number == ti.try_number and ti.end_date
        times = ti if is_latest else SimpleNamespace(start_date=datetime.now(timezone.utc) - EARLIER_TRIES)
        sources, streams = REMOTE_TASK_LOG.stream(self._render_filename(ti, try_number), times)
        return sources, ["\n".join(stream) for stream in streams]
