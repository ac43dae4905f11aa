"""A `logging` handler for machines without a collector.

It does not build on the OpenTelemetry SDK, whose batch processor discards a batch once its export has timed out.
"""

from __future__ import annotations

import logging
import multiprocessing.util
import os
import socket
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any

from skald import _environment
from skald._connection import Connection, Entry
from skald._formatter import formatted_fields, to_json
from skald._sender import Buffered, Sender, warn

# A longer field loses its middle, so that the line stays below the server's default limit of 256 KiB.
MAX_FIELD_CHARS = 30_000
FLUSH_SECONDS = 2
# A worker process waits for the delivery of its records this long in total, plus this share of its lifetime.
WORKER_WAIT_SECONDS = 1
WORKER_WAIT_SHARE = 0.01

_importing_process = os.getpid()

# The newest handler for each server and stream. Only it records exceptions, because reconfiguring leaves the old hooks installed.
_exception_recorders: dict[str, Handler] = {}


class Handler(logging.Handler):
    """Sends records as JSON from a background thread. Logging never raises, and only a worker process ever waits.

    Streams have the labels `app` (the script), `host` and `run_id`, which `labels` overrides or extends. The run and the
    `rank` come from MLflow, Slurm or torchrun. While the server is down, the newest `buffer_bytes` are kept. At exit, the
    handler waits up to `exit_timeout` seconds. With `capture_exceptions`, it also records uncaught exceptions.
    """

    def __init__(
        self,
        connection: Connection | str | None = None,
        *,
        labels: Mapping[str, str] | None = None,
        level: int | str = logging.NOTSET,
        buffer_bytes: int = 64 << 20,
        exit_timeout: float = 10,
        capture_exceptions: bool = True,
    ) -> None:
        self._connection = connection if isinstance(connection, Connection) else Connection(connection)
        self._labels = {"app": Path(sys.argv[0]).stem.lstrip("-") or "python", "host": socket.gethostname()}
        if run := _environment.launcher_run():
            self._labels["run_id"] = run
        self._labels |= {name: str(value) for name, value in (labels or {}).items()}
        self._follows_mlflow = "run_id" not in self._labels

        self._buffer_bytes = buffer_bytes
        self._exit_timeout = exit_timeout
        # By process ID. A forked process has neither the thread of its parent, nor the duty to send its entries.
        self._senders: dict[int, Sender] = {}
        self._drops_without_thread = 0
        self._last_time = 0
        self._finalizer: multiprocessing.util.Finalize[None] | None = None
        self._process = os.getpid()
        self._precedes_hydra = not _environment.is_in_hydra_job()
        self._stays_on_root = False
        # Whether a record has arrived since the handler was created, or since `logging.config` last replaced all handlers.
        self._is_in_use = False
        super().__init__(level)

        # Python starts no thread once it shuts down, which may be when the first record comes.
        self._sender()
        # `multiprocessing` forgets the finalizers that a child registered while it imported the program.
        multiprocessing.util.register_after_fork(self, Handler._register_exit)
        self._destination = f"{self._connection.address} {self._connection._tenant} {sorted(self._labels.items())}"
        if capture_exceptions:
            _exception_recorders[self._destination] = self
            self._install_hooks()

    @property
    def dropped(self) -> int:
        """The number of records of this process that were lost."""
        sender = self._senders.get(os.getpid())
        return self._drops_without_thread + (sender.dropped if sender else 0)

    def filter(self, record: logging.LogRecord) -> bool:
        # The HTTP library logs each push. This runs before the handler's lock is taken, which is held during a flush.
        return record.threadName != "skald-sender" and bool(super().filter(record))

    def emit(self, record: logging.LogRecord) -> None:
        self._is_in_use |= record.name != "uncaught"
        try:
            sender = self._sender()
        except RuntimeError:
            self._drops_without_thread += 1
            return

        is_worker = _is_worker()
        try:
            sender.add(self._convert(record), is_urgent=is_worker or record.levelno >= logging.ERROR)
        except Exception as error:
            sender.count_dropped(1, f"cannot format the record of {record.pathname}:{record.lineno}: {error!r}")

        # Pools end their workers with a signal or `os._exit`, so no hook can send the last records.
        if is_worker and not _is_configuring():
            sender.flush_within_budget(WORKER_WAIT_SECONDS, WORKER_WAIT_SHARE)

    def flush(self) -> None:
        """Waits up to two seconds until the records are sent, and not at all while the server is failing."""
        if not _is_configuring() and (sender := self._senders.get(os.getpid())):
            sender.flush(FLUSH_SECONDS, outlasts_outage=False)

    def wait_until_sent(self, timeout: float = 10) -> bool:
        """Returns whether the server has answered for all records within `timeout` seconds, even after an outage."""
        return self._sender().flush(timeout, outlasts_outage=True)

    def close(self) -> None:
        """Flushes. The handler stays usable, because `logging.config` closes handlers that are in use."""
        self.flush()
        super().close()

        if _is_configuring() and self._precedes_hydra and self in logging.root.handlers:
            self._is_in_use = False
            if "hydra" in sys.modules:
                self._stay_on_root()

    def _stay_on_root(self) -> None:
        """Undoes Hydra's removal of the root logger's handlers. The creation of a record is the first hook after it."""
        self._stays_on_root = True
        create = logging.getLogRecordFactory()

        def attach_and_create(*arguments: Any, **options: Any) -> logging.LogRecord:
            if self._stays_on_root and not any(isinstance(handler, Handler) for handler in logging.root.handlers):
                logging.root.addHandler(self)
            return create(*arguments, **options)

        logging.setLogRecordFactory(attach_and_create)

    def _warn_if_detached(self) -> None:
        loggers = [logging.root, *logging.root.manager.loggerDict.values()]
        is_attached = any(isinstance(handler, Handler) for logger in loggers for handler in getattr(logger, "handlers", ()))
        if not (is_attached or self._is_in_use or self._stays_on_root) and os.getpid() == self._process:
            warn(
                "the handler is attached to no logger and got no records, because `basicConfig` does nothing once logging is "
                "configured, as by Hydra, and `dictConfig` removes handlers; call `logging.getLogger().addHandler(handler)` afterward"
            )

    def _sender(self) -> Sender:
        if os.getpid() not in self._senders:
            sender = Sender(self._connection, self._buffer_bytes)
            sender.thread.start()
            self._senders[os.getpid()] = sender
            self._register_exit()
        return self._senders[os.getpid()]

    def _register_exit(self) -> None:
        if self._finalizer:
            self._finalizer.cancel()
        # Unlike `atexit`, this also runs in the children of `multiprocessing`.
        self._finalizer = multiprocessing.util.Finalize(None, self._exit, exitpriority=-100)
        if signals := sys.modules.get("celery.signals"):
            signals.worker_process_shutdown.connect(self._exit_celery_worker)

    def _exit_celery_worker(self, **_: object) -> None:
        self.flush()

    def _exit(self) -> None:
        sender = self._senders.get(os.getpid())
        if sender is None:
            return
        if multiprocessing.parent_process():
            # Training waits for a child such as a data loader.
            self.flush()
        else:
            self.wait_until_sent(self._exit_timeout)
        sender.report_losses()
        self._warn_if_detached()

    def _convert(self, record: logging.LogRecord) -> Buffered:
        metadata = {}
        if rank := _environment.rank():
            metadata["rank"] = rank
        if run := _environment.mlflow_run():
            metadata["mlflow_run_id"] = run
            # It stays after the run has ended, because an exception ends the run before it is recorded.
            if self._follows_mlflow and self._labels.get("run_id") != run:
                self._labels = self._labels | {"run_id": run}

        fields = formatted_fields(record, self.formatter)
        line = to_json(fields)
        if len(line) > MAX_FIELD_CHARS:
            line = to_json({name: _shorten(value) for name, value in fields.items()})

        # The server would take equal lines with equal times for one.
        self._last_time = max(self._last_time + 1, time.time_ns())
        return Buffered(self._labels, Entry(self._last_time, line, metadata))

    def _install_hooks(self) -> None:
        previous_hook = sys.excepthook
        previous_thread_hook = threading.excepthook

        def hook(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
            self._record_exception(logging.CRITICAL, "", error)
            previous_hook(kind, error, traceback)

        def thread_hook(arguments: threading.ExceptHookArgs) -> None:
            if isinstance(arguments.exc_value, Exception):
                self._record_exception(logging.ERROR, f"Exception in thread {threading.current_thread().name}", arguments.exc_value)
            previous_thread_hook(arguments)

        sys.excepthook = hook
        threading.excepthook = thread_hook

    def _record_exception(self, level: int, message: str, error: BaseException) -> None:
        if _exception_recorders[self._destination] is not self:
            return
        self.handle(logging.LogRecord("uncaught", level, "", 0, message, None, (type(error), error, error.__traceback__)))


def _is_worker() -> bool:
    """Returns whether this process was forked, or started by `multiprocessing` or Celery."""
    return os.getpid() != _importing_process or multiprocessing.current_process().name != "MainProcess"


def _is_configuring() -> bool:
    """Returns whether this thread holds the lock of `logging`, as `logging.config` does. The HTTP library needs it to send."""
    return bool(getattr(vars(logging).get("_lock"), "_is_owned", bool)())


def _shorten(value: object) -> object:
    text = value if isinstance(value, str) else to_json({"value": value})
    if len(text) <= MAX_FIELD_CHARS:
        return value
    half = MAX_FIELD_CHARS // 2
    return f"{text[:half]} … {len(text) - MAX_FIELD_CHARS} characters omitted … {text[-half:]}"
