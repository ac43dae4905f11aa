"""Delivers the entries of one process from a background thread."""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections import deque
from typing import NamedTuple

from skald._connection import Connection, Entry

BATCH_BYTES = 1 << 20
BATCH_WAIT_SECONDS = 0.5
MAX_BACKOFF_SECONDS = 5
# The estimated memory of a buffered entry, in addition to its line.
ENTRY_OVERHEAD_BYTES = 400


class Buffered(NamedTuple):
    labels: dict[str, str]
    entry: Entry

    @property
    def size(self) -> int:
        return sys.getsizeof(self.entry.line) + ENTRY_OVERHEAD_BYTES


class Sender:
    """A bounded buffer and the thread that drains it. If it is full, the oldest entries go, as the newest explain a failure."""

    def __init__(self, connection: Connection, max_bytes: int) -> None:
        self.dropped = 0
        self.thread = threading.Thread(target=self._run, name="skald-sender", daemon=True)
        self._connection = connection
        self._max_bytes = max_bytes
        # Reentrant, because a signal handler may log. It is never held during I/O.
        self._changed = threading.Condition(threading.RLock())
        self._buffer: deque[Buffered] = deque()
        self._bytes = 0
        self._batch: list[Buffered] = []
        self._is_failing = False
        self._flushes = 0
        self._problem = ""
        self._started = time.monotonic()
        self._waited_seconds = 0.0

    def add(self, item: Buffered, is_urgent: bool) -> None:
        with self._changed:
            self._buffer.append(item)
            self._bytes += item.size
            while self._bytes > self._max_bytes:
                self._pop()
                self.dropped += 1
            if not self._batch and (is_urgent or self._bytes >= BATCH_BYTES):
                self._changed.notify_all()

    def count_dropped(self, entries: int, reason: str) -> None:
        with self._changed:
            self.dropped += entries
        self._report(reason)

    def flush(self, timeout: float, outlasts_outage: bool) -> bool:
        """Returns whether the buffer became empty within `timeout` seconds."""
        with self._changed:
            if self._is_failing and not outlasts_outage:
                return False
            self._flushes += 1
            self._changed.notify_all()
            try:
                self._changed.wait_for(lambda: not self._unsent() or (self._is_failing and not outlasts_outage), timeout)
            finally:
                self._flushes -= 1
            self._is_failing = self._unsent() > 0
            return not self._is_failing

    def flush_within_budget(self, seconds: float, share: float) -> None:
        """Flushes, unless these calls have together waited for `seconds` plus a `share` of the sender's lifetime."""
        began = time.monotonic()
        remaining = seconds + share * (began - self._started) - self._waited_seconds
        # A timeout marks the server as failing, so each wait gets the whole time, and may overdraw the budget.
        if remaining > 0:
            self.flush(seconds, outlasts_outage=False)
            self._waited_seconds += time.monotonic() - began

    def report_losses(self) -> None:
        """Says how many entries are lost if the process exits now."""
        if lost := self.dropped + self._unsent():
            warn(f"dropped {lost} log records: {self._problem or 'the server was too slow'}")

    def _unsent(self) -> int:
        return len(self._buffer) + len(self._batch)

    def _run(self) -> None:
        wait = BATCH_WAIT_SECONDS
        while True:
            batch = self._next_batch()
            try:
                rejection = self._connection.push(batch[0].labels, [item.entry for item in batch])
            except Exception as error:
                self._report(str(error))
                with self._changed:
                    self._is_failing = True
                    self._changed.notify_all()
                    self._changed.wait(BATCH_WAIT_SECONDS if self._flushes else wait)
                wait = min(2 * wait, MAX_BACKOFF_SECONDS)
                continue

            wait = BATCH_WAIT_SECONDS
            if rejection:
                self.count_dropped(rejection.entries, rejection.reason)
            with self._changed:
                self._batch = []
                self._is_failing = False
                self._changed.notify_all()

    def _next_batch(self) -> list[Buffered]:
        """Returns the batch that failed, or waits for entries of one stream."""
        with self._changed:
            while not self._batch:
                if not self._buffer or not self._is_due():
                    self._changed.wait(BATCH_WAIT_SECONDS)
                end = self._bytes - BATCH_BYTES
                while self._buffer and self._bytes > end and (not self._batch or self._buffer[0].labels == self._batch[0].labels):
                    self._batch.append(self._pop())
            return self._batch

    def _is_due(self) -> bool:
        return self._flushes > 0 or self._bytes >= BATCH_BYTES or self._buffer[0].labels != self._buffer[-1].labels

    def _pop(self) -> Buffered:
        item = self._buffer.popleft()
        self._bytes -= item.size
        return item

    def _report(self, problem: str) -> None:
        if not self._problem:
            warn(f"cannot send some logs: {problem}")
        self._problem = problem


def warn(message: str) -> None:
    with contextlib.suppress(Exception):
        sys.stderr.write(f"skald: {message}\n")
