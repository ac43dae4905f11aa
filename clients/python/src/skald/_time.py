"""Time ranges."""

import re
import time
from datetime import date, datetime, timedelta

#: A `datetime`, which is local if it has no zone, a `date`, the same in ISO 8601, or Unix seconds.
Time = date | str | float
#: A `timedelta`, or text such as `90s`, `1h30m` or `7d`.
Duration = timedelta | str

UNIT_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400, "y": 365 * 86400}
TERM = r"(\d+(?:\.\d+)?)(ms|[smhdwy])"


def time_range(since: Duration, start: Time | None, end: Time | None) -> dict[str, int]:
    """Returns the parameters `start` and `end` in Unix nanoseconds, so that all pages of a result have the same range."""
    last = time.time_ns() if end is None else _nanoseconds(end)
    first = last - round(seconds(since) * 1e9) if start is None else _nanoseconds(start)
    return {"start": max(first, 0), "end": last}


def seconds(duration: Duration) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not re.fullmatch(f"(?:{TERM})+", str(duration)):
        raise ValueError(f"invalid duration {duration!r}: expected a timedelta, or text such as 90s, 1h30m or 7d")
    return sum(float(count) * UNIT_SECONDS[unit] for count, unit in re.findall(TERM, duration))


def _nanoseconds(moment: Time) -> int:
    if isinstance(moment, int | float):
        return round(moment * 10**9)
    if not isinstance(moment, datetime):
        moment = datetime.fromisoformat(str(moment).replace("Z", "+00:00"))
    # A float has no room for nanoseconds, which the timestamps of pandas have.
    whole = round(moment.timestamp() - moment.microsecond / 1e6)
    return whole * 10**9 + moment.microsecond * 1000 + int(getattr(moment, "nanosecond", 0))
