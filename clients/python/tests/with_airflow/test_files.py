"""Tests that log files are delivered completely, in order and without duplicates, despite server failures."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from skald.airflow.files import Follower, LogFile, parse_timestamp
from skald.airflow.server import Entry, Refused


class FakeServer:
    """A fake server that deduplicates entries like Skald and fails the first `failures` pushes."""

    def __init__(self, failures: int = 0, rejects: bool = False):
        self.entries: dict[tuple[int, str], None] = {}
        self.failures = failures
        self.rejects = rejects

    def push(self, _labels: dict, entries: list[Entry]) -> None:
        if self.rejects:
            raise Refused("no")
        self.entries.update({(entry.time, entry.line): None for entry in entries})
        if self.failures:
            # Simulate a lost response: the entries are already stored.
            self.failures -= 1
            raise OSError("lost")

    def lines(self) -> list[str]:
        return [line for _, line in sorted(self.entries)]


def log_file(path: Path) -> LogFile:
    return LogFile(path, {"app": "airflow"}, {"filename": path.name})


def event(second: int, text: str) -> str:
    return json.dumps({"timestamp": f"2026-01-15T10:00:{second:02}.000123Z", "event": text})


def deadline() -> float:
    return time.monotonic() + 5


def test_parses_line_timestamp():
    assert parse_timestamp(event(7, "x")) == 1768471207_000123000
    assert parse_timestamp("no JSON") is None and parse_timestamp("[]") is None and parse_timestamp('{"timestamp": 5}') is None


def test_preserves_order_and_identical_lines(tmp_path):
    lines = [event(5, "same"), event(5, "same"), event(3, "from another process"), "plain", event(6, "last")]
    (tmp_path / "log").write_text("\n".join(lines))
    server = FakeServer()
    log_file(tmp_path / "log").send(server, final=True, deadline=deadline())
    assert server.lines() == lines


def test_holds_back_partial_line(tmp_path):
    path, server = tmp_path / "log", FakeServer()
    file = log_file(path)
    path.write_text(event(1, "whole") + "\n" + '{"half')
    file.send(server, final=False, deadline=deadline())
    assert server.lines() == [event(1, "whole")]
    path.write_text(event(1, "whole") + "\n" + event(2, "now whole") + "\n")
    file.send(server, final=True, deadline=deadline())
    assert server.lines() == [event(1, "whole"), event(2, "now whole")]


def test_resend_is_idempotent(tmp_path):
    path, server = tmp_path / "log", FakeServer(failures=2)
    path.write_text("".join(event(n % 60, str(n)) + "\n" for n in range(50)))
    log_file(path).send(server, final=True, deadline=deadline())
    # Simulate another process that sends the file from the start.
    log_file(path).send(server, final=True, deadline=deadline())
    assert len(server.entries) == 50


def test_batches_end_on_line_boundaries(tmp_path, monkeypatch):
    monkeypatch.setattr("skald.airflow.files.BATCH_BYTES", 100)
    path, server = tmp_path / "log", FakeServer()
    lines = [event(n, "x" * n * 7) for n in range(40)]
    path.write_text("\n".join(lines) + "\n")
    log_file(path).send(server, final=False, deadline=deadline())
    assert server.lines() == lines


def test_records_rejection(tmp_path):
    (tmp_path / "log").write_text("x\n")
    file = log_file(tmp_path / "log")
    file.send(FakeServer(rejects=True), final=True, deadline=deadline())
    assert file.refused == "no"


def test_thread_exits_after_last_file(tmp_path):
    path, server = tmp_path / "log", FakeServer()
    path.write_text("x\n")
    follower = Follower(server)
    follower.follow("log", lambda: log_file(path))
    thread = follower._thread
    assert thread.is_alive()
    assert follower.take("log").path == path
    assert not thread.is_alive()


def test_raises_after_retry_deadline(tmp_path):
    (tmp_path / "log").write_text("x\n")
    with pytest.raises(OSError):
        log_file(tmp_path / "log").send(FakeServer(failures=99), final=True, deadline=time.monotonic())
