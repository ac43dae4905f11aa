"""HTTP client for the Loki push and query APIs. Uses only the standard library."""

from __future__ import annotations

import base64
import gzip
import json
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from typing import NamedTuple

TIMEOUT_SECONDS = 30


class Entry(NamedTuple):
    """A log entry. `time` is in Unix nanoseconds."""

    time: int
    line: str
    metadata: dict[str, str]


class Refused(Exception):
    """The server rejected the request with a non-retryable status."""


class Server:
    """A client for one tenant of a Skald or Loki server."""

    def __init__(self, url: str, tenant: str = "", user: str = "", password: str = ""):
        self.url = url.rstrip("/")
        self._headers = {"User-Agent": "airflow-provider-skald"}
        if tenant:
            self._headers["X-Scope-OrgID"] = tenant
        if user:
            secret = base64.b64encode(f"{user}:{password}".encode()).decode()
            self._headers["Authorization"] = f"Basic {secret}"
        elif password:
            self._headers["Authorization"] = f"Bearer {password}"

    def push(self, labels: dict[str, str], entries: list[Entry]) -> None:
        """Pushes entries and waits for the acknowledgment.

        Retries are safe, because Skald and Loki deduplicate identical entries.
        """
        values = [[str(entry.time), entry.line, entry.metadata] for entry in entries]
        body = json.dumps({"streams": [{"stream": labels, "values": values}]}).encode()
        headers = {"Content-Type": "application/json", "Content-Encoding": "gzip"}
        self._send("/loki/api/v1/push", gzip.compress(body, 3), headers)

    def query(self, query: str, start: int, end: int, page: int = 5000) -> Iterator[Entry]:
        """Yields the entries of a log query, oldest first."""
        seen: list[Entry] = []
        while start < end:
            parameters = {"query": query, "start": start, "end": end, "limit": page, "direction": "forward"}
            response = json.loads(self._send("/loki/api/v1/query_range?" + urllib.parse.urlencode(parameters)))
            entries = [
                Entry(int(value[0]), value[1], stream["stream"])
                for stream in response["data"]["result"]
                for value in stream["values"]
            ]
            entries.sort(key=lambda entry: entry.time)
            new = [entry for entry in entries if entry not in seen]
            yield from new
            if len(entries) < page or not new:
                return
            # Start the next page at the last timestamp, which more entries may share, and skip those already yielded.
            start = entries[-1].time
            seen = [entry for entry in entries if entry.time == start]

    def _send(self, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> bytes:
        request = urllib.request.Request(self.url + path, body, self._headers | (headers or {}))
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
                return response.read()
        except urllib.error.HTTPError as error:
            message = error.read(500).decode(errors="replace").strip()
            if error.code < 500 and error.code not in (408, 429):
                raise Refused(f"{self.url} returned {error.code}: {message}") from error
            raise OSError(f"{self.url} returned {error.code}: {message}") from error


def with_retries(action, deadline: float):
    """Retries `action` on `OSError` with exponential backoff until `deadline`, a `time.monotonic` value."""
    backoff = 0.5
    while True:
        try:
            return action()
        except OSError:
            if time.monotonic() + backoff > deadline:
                raise
            time.sleep(backoff)
            backoff = min(2 * backoff, 10)
