"""Log records as JSON."""

import json
import logging
import time
from typing import Any

from skald._environment import mlflow_run

# Built-in `LogRecord` attributes. Any other attribute was passed in `extra`.
STANDARD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON, with its `extra` fields and the `run_id` of the active MLflow run."""

    def format(self, record: logging.LogRecord) -> str:
        seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        fields = {"timestamp": f"{seconds}.{int(record.msecs):03}Z", **record_fields(record)}
        if run := mlflow_run():
            fields.setdefault("run_id", run)
        return to_json(fields)


def record_fields(record: logging.LogRecord) -> dict[str, Any]:
    """Returns the level, logger, message, extra fields and exception of `record`."""
    fields = {"level": record.levelname.lower(), "logger": record.name, "message": record.getMessage()}
    fields |= {name: value for name, value in vars(record).items() if name not in STANDARD_ATTRIBUTES}
    if record.exc_info:
        fields["exception"] = logging.Formatter().formatException(record.exc_info)
    return fields


def to_json(fields: dict[str, Any]) -> str:
    """Returns valid JSON. A value that JSON cannot represent, such as NaN, becomes a string."""
    try:
        return _dump(fields)
    except (TypeError, ValueError):
        return _dump({str(name): _representable(value) for name, value in fields.items()})


def _representable(value: Any) -> Any:
    try:
        _dump(value)
    except (TypeError, ValueError):
        return str(_scalar(value))
    return value


def _dump(value: Any) -> str:
    return json.dumps(value, default=_scalar, allow_nan=False, ensure_ascii=False)


def _scalar(value: Any) -> Any:
    """Unwraps the scalars of NumPy, PyTorch and JAX."""
    return value.item() if getattr(value, "ndim", None) == 0 else str(value)
