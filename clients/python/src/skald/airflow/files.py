"""Tails log files and pushes new lines. The file is the buffer: its offset advances only after the server responds."""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

from skald._connection import Entry, with_retries
from skald._errors import Refused
from skald.airflow.server import Server

BATCH_BYTES = 1 << 20
MAX_READ_BYTES = 16 << 20
# Servers reject lines longer than 256 KB by default.
MAX_LINE_BYTES = 250_000
POLL_INTERVAL_SECONDS = 1.0
JOIN_TIMEOUT_SECONDS = 5.0
# Stop following a file that was never uploaded and has not grown for this long.
IDLE_TIMEOUT_SECONDS = 6 * 3600

log = logging.getLogger(__name__)


class LogFile:
    """A log file and its upload progress.

    Timestamps are strictly increasing and derived from the file's content, so the server deduplicates a line that is sent
    again and returns lines in file order. The current time is used only if the first line has no timestamp.
    """

    def __init__(self, path: Path, labels: dict[str, str], metadata: dict[str, str]):
        self.path = path
        self.last_progress = time.monotonic()
        self.refused: str | None = None
        self._labels = labels
        self._metadata = metadata
        self._offset = 0
        self._last_timestamp = 0
        # Serializes `send` between the follower thread and the final upload.
        self._send_lock = threading.Lock()

    def send(self, server: Server, final: bool, deadline: float) -> None:
        """Pushes new lines, retrying until `deadline`. An unterminated last line is sent only if `final` is set."""
        with self._send_lock:
            while chunk := self._read(final):
                self._push(server, chunk, deadline)
                self.last_progress = time.monotonic()

    def _read(self, final: bool) -> bytes:
        with self.path.open("rb") as file:
            file.seek(self._offset)
            chunk = file.read(BATCH_BYTES)
            if len(chunk) == BATCH_BYTES:
                chunk += file.readline(MAX_READ_BYTES)
        return chunk if final else chunk[: chunk.rfind(b"\n") + 1]

    def _push(self, server: Server, chunk: bytes, deadline: float) -> None:
        entries, last = [], self._last_timestamp
        for line in chunk.splitlines():
            if line:
                text = line[:MAX_LINE_BYTES].decode(errors="replace")
                last = max(parse_timestamp(text) or last or time.time_ns(), last + 1)
                entries.append(Entry(last, text, self._metadata))
        if entries:
            try:
                with_retries(lambda: server.push(self._labels, entries), deadline)
            except Refused as error:
                self.refused = str(error)
        self._offset += len(chunk)
        self._last_timestamp = last


class Follower:
    """Tails files in a background thread, which runs only while at least one file is followed."""

    def __init__(self, server: Server):
        self._server = server
        self._files: dict[str, LogFile] = {}
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None

    def follow(self, name: str, factory: Callable[[], LogFile]) -> None:
        """Starts tailing the file `name`. Calls `factory` to create it if it is not followed yet."""
        with self._changed:
            if name not in self._files:
                self._files[name] = factory()
            # Threads do not survive a fork, so check that this one is alive.
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name="skald-task-logs", daemon=True)
                self._thread.start()

    def take(self, name: str) -> LogFile | None:
        """Stops following a file and returns it.

        Removing the last file also joins the thread: Airflow forks a process for the next task, and forking is safe only
        without other threads.
        """
        with self._changed:
            file = self._files.pop(name, None)
            self._changed.notify()
            thread = None if self._files else self._thread
        if thread and thread is not threading.current_thread():
            thread.join(JOIN_TIMEOUT_SECONDS)
        return file

    def _run(self) -> None:
        while True:
            with self._changed:
                if self._files:
                    self._changed.wait(POLL_INTERVAL_SECONDS)
                if not self._files:
                    self._thread = None
                    return
                files = list(self._files.items())
            for name, file in files:
                try:
                    file.send(self._server, final=False, deadline=time.monotonic())
                except OSError as error:
                    log.debug("failed to send %s, will retry: %s", name, error)
                if time.monotonic() - file.last_progress > IDLE_TIMEOUT_SECONDS:
                    self.take(name)


def parse_timestamp(line: str) -> int | None:
    """Returns the timestamp of a line of Airflow 3 (JSON) or Airflow 2 in Unix nanoseconds, or `None` if it has none."""
    try:
        if line.startswith("["):
            parsed = datetime.strptime(line[1 : line.index("]")], "%Y-%m-%dT%H:%M:%S.%f%z")
        else:
            parsed = datetime.fromisoformat(json.loads(line)["timestamp"].replace("Z", "+00:00"))
    except (ValueError, KeyError, TypeError, AttributeError):
        return None
    return int(parsed.replace(microsecond=0).timestamp()) * 1_000_000_000 + parsed.microsecond * 1000
