"""Writes sample features, materializes them to the online store, and serves them on PORT until stopped."""

from __future__ import annotations

import os
from datetime import datetime, timedelta, timezone

import pandas as pd
from feast import FeatureStore

from features import driver, statistics

now = datetime.now(timezone.utc)
rows = {"driver_id": [1, 2, 3], "rating": [4.5, 3.9, 4.8], "event_timestamp": [now - timedelta(hours=1)] * 3}
pd.DataFrame(rows).to_parquet("drivers.parquet")
store = FeatureStore(".")
store.apply([driver, statistics])
store.materialize(now - timedelta(days=1), now)
print("Feast is ready", flush=True)
store.serve(host="127.0.0.1", port=int(os.environ["PORT"]), type_="http", no_access_log=False)
