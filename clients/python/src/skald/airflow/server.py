"""The push and query APIs that Skald and Loki have in common."""

from __future__ import annotations

from collections.abc import Iterator

from skald._connection import Connection, Entry
from skald._errors import Refused

TIMEOUT_SECONDS = 30


class Server:
    """A client for one tenant of a Skald or Loki server."""

    def __init__(self, url: str, tenant: str = "", user: str = "", password: str = ""):
        token = None if user else password
        self._connection = Connection(url, tenant=tenant, username=user, password=password, token=token, timeout=TIMEOUT_SECONDS)
        self.url = self._connection.address
        self.tenant = tenant

    def push(self, labels: dict[str, str], entries: list[Entry]) -> None:
        """Pushes entries and waits for the acknowledgment.

        Retries are safe, because Skald and Loki deduplicate identical entries.
        """
        if rejection := self._connection.push(labels, entries):
            raise Refused(rejection.reason)

    def query(self, query: str, start: int, end: int, page: int = 5000) -> Iterator[Entry]:
        """Yields the entries of a log query, oldest first."""
        seen: list[Entry] = []
        while start < end:
            parameters = {"query": query, "start": start, "end": end, "limit": page, "direction": "forward"}
            response = self._connection.read("/loki/api/v1/query_range", parameters).json()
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
