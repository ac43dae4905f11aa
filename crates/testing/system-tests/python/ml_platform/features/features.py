"""Feature definitions for drivers, backed by a Parquet file."""

from __future__ import annotations

from datetime import timedelta

from feast import Entity, FeatureView, Field, FileSource
from feast.types import Float32

driver = Entity(name="driver", join_keys=["driver_id"])
statistics = FeatureView(
    name="driver_statistics",
    entities=[driver],
    ttl=timedelta(days=7),
    schema=[Field(name="rating", dtype=Float32)],
    source=FileSource(path="drivers.parquet", timestamp_field="event_timestamp"),
)
