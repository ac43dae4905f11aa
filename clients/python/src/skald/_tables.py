"""Converts responses into Arrow tables. No Python code runs for each log entry."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

TIMESTAMP = pa.timestamp("ns", tz="UTC")
RUN_SCHEMA = pa.schema({
    "id": pa.string(), "status": pa.string(), "category": pa.string(), "cause": pa.string(), "first": TIMESTAMP, "last": TIMESTAMP,
    "duration_seconds": pa.float64(), "loss": pa.float64(), "lines": pa.int64(), "errors": pa.int64(), "restarts": pa.int64(),
    "ranks": pa.int64(), "service": pa.string(), "signature": pa.string(), "settings": pa.map_(pa.string(), pa.string()),
    "query": pa.string(), "context_query": pa.string(), "confidence": pa.string(), "node": pa.string(), "nodes": pa.list_(pa.string()),
    "owner": pa.string(), "account": pa.string(), "job_name": pa.string(), "gpus": pa.int64(), "gpu_hours": pa.float64(),
    "lost_gpu_hours": pa.float64(), "hung_gpu_hours": pa.float64(), "failed_nodes": pa.list_(pa.string()),
    "verdict": pa.string(), "advice": pa.string(), "link": pa.string(),
    "task": pa.string(), "aliases": pa.list_(pa.string()), "links": pa.map_(pa.string(), pa.string()),
    "platform": pa.struct({
        "name": pa.string(), "id": pa.string(), "state": pa.string(), "reason": pa.string(), "message": pa.string(), "exit_code": pa.int64(),
        "needs_action": pa.bool_(), "schedule": pa.string(),
    }),
    "command_id": pa.string(), "total_executions": pa.int64(),
    "executions": pa.list_(pa.struct({
        "id": pa.string(), "name": pa.string(), "job": pa.string(), "command_id": pa.string(), "attempt": pa.int64(), "status": pa.string(),
        "category": pa.string(), "cause": pa.string(), "exit_code": pa.int64(), "is_retried": pa.bool_(), "first": TIMESTAMP, "last": TIMESTAMP,
        "query": pa.string(),
    })),
})
GROUP_SCHEMA = pa.schema({
    "name": pa.string(), "runs": pa.int64(), "failed": pa.int64(), "hung": pa.int64(), "unmetered": pa.int64(), "gpu_hours": pa.float64(),
    "lost_gpu_hours": pa.float64(), "hung_gpu_hours": pa.float64(),
})
NODE_SCHEMA = pa.schema([*GROUP_SCHEMA, ("is_suspect", pa.bool_()), ("expected", pa.float64()), ("chance", pa.float64())])
CURVE_SCHEMA = pa.schema({
    "run": pa.string(), "x": pa.float64(), "y": pa.float64(), "min": pa.float64(), "max": pa.float64(), "count": pa.int64(),
    "timestamp": TIMESTAMP,
})


def from_records(records: Sequence[Mapping[str, Any]], schema: pa.Schema) -> pa.Table:
    """Converts JSON objects, whose times are RFC 3339."""
    as_json = pa.schema(field.with_type(_json_type(field.type)) for field in schema)
    return pa.Table.from_pylist(records, as_json).cast(schema)


def _json_type(kind: pa.DataType) -> pa.DataType:
    if pa.types.is_list(kind):
        return pa.list_(_json_type(kind.value_type))
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(_json_type(field.type)) for field in kind])
    return pa.string() if kind == TIMESTAMP else kind


def from_matrix(matrix: Sequence[Mapping[str, Any]]) -> pa.Table:
    """Converts the series of a metric query."""
    tables = [pa.schema({"timestamp": TIMESTAMP, "value": pa.float64()}).empty_table()]
    for series in matrix:
        columns = {
            "timestamp": pa.array([round(time * 1000) * 10**6 for time, _ in series["values"]], TIMESTAMP),
            "value": pa.array([float(value) for _, value in series["values"]], pa.float64()),
        }
        for name, value in series["metric"].items():
            columns[f"{name}_extracted" if name in columns else name] = pa.repeat(value, len(series["values"]))
        tables.append(pa.table(columns))
    return concatenate(tables)


def from_parquet(content: bytes) -> pa.Table:
    """Returns `timestamp`, `line`, and one string column for each label."""
    file = pq.ParquetFile(pa.BufferReader(content), read_dictionary=["labels.key_value.key"])
    groups = [file.read_row_group(index, use_threads=False) for index in range(file.num_row_groups)]
    return concatenate([_flatten(group) for group in groups or [file.schema_arrow.empty_table()]])


def concatenate(tables: Sequence[pa.Table]) -> pa.Table:
    """A column that a table lacks is null in its rows."""
    return pa.concat_tables(tables, promote_options="default")


def _flatten(table: pa.Table) -> pa.Table:
    columns = {"timestamp": table["timestamp"].cast(TIMESTAMP), "line": table["line"]}
    if not len(table):
        return pa.table(columns)

    # Sorting the pairs by name takes one pass, whereas looking up each name would take one for each.
    labels = table["labels"].chunk(0)
    names = labels.keys.dictionary
    order = pc.sort_indices(labels.keys.indices)
    ends = pc.run_end_encode(labels.keys.indices.take(order))
    rows = None

    start = 0
    for name, end in zip(names.take(ends.values).to_pylist(), ends.run_ends.to_pylist()):
        pairs = order[start:end]
        start = end
        if len(pairs) != len(table):
            if rows is None:
                rows = pc.list_parent_indices(pa.ListArray.from_arrays(labels.offsets, order))
            row_numbers = pc.cumulative_sum(pa.repeat(1, len(table)), start=-1)
            pairs = pairs.take(pc.index_in(row_numbers, rows.take(pairs)))
        while name in columns:
            name += "_extracted"
        columns[name] = labels.items.take(pairs)
    return pa.table(columns)


def with_types(table: pa.Table, types: Mapping[str, pa.DataType]) -> pa.Table:
    """Converts the label columns to `types`, and the others to the narrowest type that loses nothing."""
    columns = dict(zip(table.column_names, table.columns))
    for name in table.column_names[2:]:
        is_identifier = name == "id" or name.endswith(("_id", "Id", "ID", "version", "commit", "sha", "hash"))
        if name not in types and not is_identifier:
            columns[name] = _infer(columns[name])

    for name, kind in types.items():
        try:
            columns[name] = columns[name].cast(kind) if name in columns else pa.nulls(len(table), kind)
        except pa.ArrowInvalid as error:
            raise ValueError(f"column {name}: {error}") from None
    return pa.table(columns)


def _infer(text: pa.ChunkedArray) -> pa.ChunkedArray:
    integers = _cast(text, pa.int64())
    if integers is not None:
        # `007` is a name.
        return integers if integers.cast(pa.string()).equals(text) else text

    floats = _cast(text, pa.float64())
    if floats is not None:
        is_long_integer = pc.all(pc.ascii_is_decimal(text)).as_py()
        return text if is_long_integer else floats

    booleans = _cast(text, pa.bool_())
    return text if booleans is None else booleans


def _cast(text: pa.ChunkedArray, kind: pa.DataType) -> pa.ChunkedArray | None:
    try:
        # Arrow formats an error for every invalid value, so a short attempt comes first.
        text[:16].cast(kind)
        return text.cast(kind)
    except pa.ArrowInvalid:
        return None
