"""Reads from the HTTP API. All analysis happens in the server."""

from __future__ import annotations

import functools
import json
import time
import warnings
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Any, Literal, get_args
from urllib.parse import urlencode

import pyarrow as pa
import pyarrow.compute as pc
from tqdm import tqdm
from websockets.exceptions import ConnectionClosed, InvalidStatus, WebSocketException
from websockets.sync.client import connect

from skald import _tables
from skald._connection import Connection, with_retries
from skald._errors import Refused, SkaldWarning, Unavailable, for_status
from skald._reports import Comparison, Diagnosis
from skald._time import Duration, Time, seconds, time_range

# The server's maximum.
PAGE_ENTRIES = 10_000
# Pages of long lines have fewer entries, so that they take about this much memory.
PAGE_BYTES = 16 << 20
# For how long a result that has begun outlasts an outage.
RETRY_SECONDS = 30
MAX_FRAME_BYTES = 64 << 20

Parser = Literal["json", "logfmt"]
Status = Literal["failed", "diverged", "stalled", "lost", "cancelled", "retrying", "waiting", "running", "stopped", "succeeded"]
GroupBy = Literal["node", "owner", "category"]


@dataclass(frozen=True)
class TailEntry:
    """An entry of a live tail."""

    timestamp: datetime
    line: str
    labels: dict[str, str]


class Client:
    """Reads logs, metrics and runs. Without an argument, it finds its server as the command line does.

    A `query` is LogQL, or words to search for. The time range is `since` before `end`, which is exclusive and defaults to
    now, unless there is a `start`. All methods raise `SkaldError`, and issue a `SkaldWarning` if a result is incomplete.
    """

    def __init__(self, connection: Connection | str | None = None) -> None:
        self.connection = connection if isinstance(connection, Connection) else Connection(connection)

    def query(
        self,
        query: str = "",
        *,
        since: Duration = "1h",
        start: Time | None = None,
        end: Time | None = None,
        parser: Parser | None = None,
        types: Mapping[str, pa.DataType] | None = None,
        limit: int | None = None,
        newest_first: bool = False,
        progress: bool = True,
    ) -> pa.Table:
        """Returns all entries, or the first `limit`: `timestamp` in UTC, `line`, and a column for each label and field.

        `parser` extracts fields, as a parser in LogQL does. A column has the type in `types`, or else the narrowest of
        integer, float, boolean and string that fits all its values. IDs and versions stay strings.
        """
        if limit is not None and limit < 1:
            raise ValueError("limit must be at least 1")
        selection = self._selection(query, since, start, end)
        pages = list(self._pages(selection, parser, limit, newest_first, progress))
        return _tables.with_types(_tables.concatenate(pages), types or {})

    def batches(
        self,
        query: str = "",
        *,
        since: Duration = "1h",
        start: Time | None = None,
        end: Time | None = None,
        parser: Parser | None = None,
        types: Mapping[str, pa.DataType] | None = None,
        newest_first: bool = False,
        progress: bool = True,
    ) -> Iterator[pa.Table]:
        """Like `query`, but yields up to about 10,000 entries at a time, in constant memory.

        Each batch has the columns of its own entries. Those in `types` are in all batches, with the same type.
        """
        selection = self._selection(query, since, start, end)
        pages = self._pages(selection, parser, None, newest_first, progress)
        return (_tables.with_types(page, types or {}) for page in pages if len(page))

    def metrics(
        self, query: str, *, since: Duration = "1h", start: Time | None = None, end: Time | None = None, step: Duration | None = None
    ) -> pa.Table:
        """Evaluates a LogQL metric query at each `step`. Returns `timestamp`, `value`, and a string column for each label."""
        parameters = {"query": query, "step": seconds(step) if step else None, **time_range(since, start, end)}
        result = self._json("/loki/api/v1/query_range", parameters)["data"]
        if result["resultType"] != "matrix":
            raise ValueError("expected a metric query, got a log query; use Client.query")
        return _tables.from_matrix(result["result"])

    def runs(
        self,
        query: str = "",
        *,
        since: Duration = "7d",
        start: Time | None = None,
        end: Time | None = None,
        status: Status | None = None,
        by: str | None = None,
        limit: int = 1000,
    ) -> pa.Table:
        """Returns the latest `limit` runs, or those of them with `status`. `by` is the label or field that identifies a run."""
        _check_choice("status", status, get_args(Status))
        response = self._json("/api/v1/runs", {**self._selection(query, since, start, end), "by": by, "limit": limit})
        runs = _tables.from_records(response["runs"], _tables.RUN_SCHEMA)
        return runs.filter(pc.equal(runs["status"], status)) if status else runs

    def runs_by(
        self,
        group: GroupBy,
        query: str = "",
        *,
        since: Duration = "30d",
        start: Time | None = None,
        end: Time | None = None,
        by: str | None = None,
    ) -> pa.Table:
        """Adds up failures, hangs and GPU hours by `group`. Suspect nodes come first, then the groups that lost the most."""
        _check_choice("group", group, get_args(GroupBy))
        response = self._json("/api/v1/runs/summary", {**self._selection(query, since, start, end), "group_by": group, "by": by})
        rows = [{**row, **(row["suspicion"] or {"is_suspect": False})} for row in response["groups"]]
        table = _tables.from_records(rows, _tables.NODE_SCHEMA if group == "node" else _tables.GROUP_SCHEMA)
        return table.rename_columns([group, *table.column_names[1:]])

    def diagnose(
        self, run: str, query: str = "", *, since: Duration = "7d", start: Time | None = None, end: Time | None = None, by: str | None = None
    ) -> Diagnosis:
        """Explains how the run with the ID or alias `run` ended."""
        return Diagnosis(self._json("/api/v1/runs/diagnosis", {**self._selection(query, since, start, end), "run": run, "by": by}))

    def curves(
        self,
        runs: str | Iterable[str] | Mapping[str, str],
        field: str | None = None,
        *,
        x: str = "step",
        since: Duration = "7d",
        start: Time | None = None,
        end: Time | None = None,
    ) -> pa.Table:
        """Returns a numeric field, by default the loss, of up to 20 runs: IDs, or a mapping from names to queries.

        The columns are `run`, the axis, the field, `min`, `max`, `count` and `timestamp`. A run has up to 1,000 points,
        each the mean of `count` values. For all values, use `query`.
        """
        if isinstance(runs, str):
            runs = [runs]
        if not isinstance(runs, Mapping):
            runs = {str(run): self.diagnose(str(run), since=since, start=start, end=end).query for run in runs}
        queries = [self._logql(query) for query in runs.values()]
        response = self._json("/api/v1/curves", {"query": queries, "field": field, "x": x, **time_range(since, start, end)})

        points = []
        for run, series in zip(runs, response["series"]):
            for point in series["points"]:
                value = float(point["y"])
                points.append({"min": value, "max": value, **point, "run": run, "y": value})
        table = _tables.from_records(points, _tables.CURVE_SCHEMA)
        return table.rename_columns(["run", response["x"], response["field"], *table.column_names[3:]])

    def compare(
        self,
        query: str,
        baseline: str | None = None,
        *,
        since: Duration = "1h",
        start: Time | None = None,
        end: Time | None = None,
        offset: Duration | None = None,
        limit: int = 20,
    ) -> Comparison:
        """Compares with the query `baseline`, with the same time `offset` earlier, or else with the period before."""
        parameters = {
            **self._selection(query, since, start, end),
            "baseline": None if baseline is None else self._logql(baseline),
            "baseline_offset": f"{round(seconds(offset) * 1000)}ms" if offset else None,
            "limit": limit,
        }
        return Comparison(self._json("/api/v1/compare", parameters))

    def tail(self, query: str = "", *, since: Duration = "0s") -> Iterator[TailEntry]:
        """Yields the last 100 entries of `since`, then new ones as they arrive. Raises `Unavailable` if the server goes away."""
        return self._follow({"start": time_range(since, None, None)["start"], "query": self._logql(query)})

    def _follow(self, parameters: Mapping[str, Any]) -> Iterator[TailEntry]:
        server = self.connection
        url = f"ws{server.address.removeprefix('http')}/loki/api/v1/tail?{urlencode(parameters)}"
        try:
            with connect(url, additional_headers=server.headers(), ssl=server.tls_context(), max_size=MAX_FRAME_BYTES) as socket:
                while True:
                    yield from _tail_entries(json.loads(socket.recv()))
        except InvalidStatus as error:
            raise for_status(error.response.status_code, bytes(error.response.body or b"").decode(errors="replace")) from None
        except (OSError, WebSocketException) as error:
            if isinstance(error, ConnectionClosed) and error.rcvd:
                raise Refused(error.rcvd.reason) from None
            raise Unavailable(f"the tail of {server.address} ended: {error}") from None

    def _pages(
        self, selection: dict[str, Any], parser: Parser | None, limit: int | None, newest_first: bool, progress: bool
    ) -> Iterator[pa.Table]:
        _check_choice("parser", parser, get_args(Parser))
        parameters = {**selection, "format": "parquet", "direction": "backward" if newest_first else "forward", "cursor": None}
        if parser:
            parameters["query"] += f"\n| {parser} | drop __error__, __error_details__"
        read = functools.partial(self.connection.read, "/api/v1/entries", parameters)

        remaining = limit
        page_entries = PAGE_ENTRIES
        with tqdm(total=limit, unit=" entries", unit_scale=True, delay=1, disable=not progress) as bar:
            while remaining != 0:
                parameters["limit"] = min(remaining or page_entries, page_entries)
                response = with_retries(read, time.monotonic() + RETRY_SECONDS) if parameters["cursor"] else read()
                if not parameters["cursor"] and (warning := response.headers.get("X-Skald-Warning")):
                    warnings.warn(warning, SkaldWarning, stacklevel=3)

                page = _tables.from_parquet(response.content)[:remaining]
                if page.nbytes:
                    page_entries = min(max(PAGE_BYTES * len(page) // page.nbytes, 1), PAGE_ENTRIES)
                bar.update(len(page))
                yield page

                parameters["cursor"] = response.headers.get("X-Next-Cursor")
                if not parameters["cursor"]:
                    return
                if remaining is not None:
                    remaining -= len(page)

    def _selection(self, query: str, since: Duration, start: Time | None, end: Time | None) -> dict[str, Any]:
        return {**time_range(since, start, end), "query": self._logql(query)}

    def _logql(self, text: str) -> str:
        return str(self._json("/api/v1/search", {"text": text})["query"])

    def _json(self, path: str, parameters: Mapping[str, Any]) -> dict[str, Any]:
        response: dict[str, Any] = json.loads(self.connection.read(path, parameters).content)
        for warning in response.get("warnings", []):
            warnings.warn(warning, SkaldWarning, stacklevel=3)
        return response


def _check_choice(name: str, value: str | None, choices: tuple[str, ...]) -> None:
    if value is not None and value not in choices:
        raise ValueError(f"invalid {name} {value!r}: expected one of {', '.join(choices)}")


def _tail_entries(frame: dict[str, Any]) -> list[TailEntry]:
    for warning in frame.get("warnings", []):
        warnings.warn(warning, SkaldWarning, stacklevel=3)
    if frame.get("dropped_entries"):
        warnings.warn("the tail was read too slowly and has skipped entries; Client.query returns them", SkaldWarning, stacklevel=3)
    entries = [
        TailEntry(datetime.fromtimestamp(int(value[0]) / 1e9, timezone.utc), value[1], stream["stream"])
        for stream in frame.get("streams") or []
        for value in stream["values"]
    ]
    return sorted(entries, key=lambda entry: entry.timestamp)
