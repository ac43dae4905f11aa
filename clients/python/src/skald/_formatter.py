"""Log records as JSON."""

import contextlib
import copy
import json
import logging
import time
from collections.abc import Callable
from typing import Any

from skald._environment import mlflow_run

# Built-in `LogRecord` attributes. Any other attribute was passed in `extra`.
STANDARD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
# `logging.basicConfig` sets one of these on every handler, by its `style`. They only repeat the other fields.
BASIC_FORMATS = (logging.BASIC_FORMAT, "{levelname}:{name}:{message}", "${levelname}:${name}:${message}")
# A message that shows what a formatter writes before and after any message.
PLACEHOLDER = "skald field"


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON, with its `extra` fields and the `run_id` of the active MLflow run."""

    def format(self, record: logging.LogRecord) -> str:
        seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        fields = {"timestamp": f"{seconds}.{int(record.msecs):03}Z", **record_fields(record)}
        if run := mlflow_run():
            fields.setdefault("run_id", run)
        return to_json(fields)


def record_fields(record: logging.LogRecord) -> dict[str, Any]:
    """Returns the level, logger, message, extra fields, exception and stack of `record`."""
    fields = {"level": record.levelname.lower(), "logger": record.name, "message": record.getMessage()}
    fields |= _extra(record)
    if record.exc_info:
        fields["exception"] = logging.Formatter().formatException(record.exc_info)
    elif record.exc_text:
        fields["exception"] = record.exc_text
    if record.stack_info:
        fields["stack"] = record.stack_info
    return fields


def formatted_fields(record: logging.LogRecord, formatter: logging.Formatter | None) -> dict[str, Any]:
    """Returns the fields of `record` as `formatter` writes them, so that what it removes is not sent."""
    if formatter is None or (type(formatter) is logging.Formatter and formatter._fmt in BASIC_FORMATS):
        return record_fields(record)

    def format_with(**parts: Any) -> str:
        return formatter.format(_copy(record, **parts))

    # Another handler's formatter may have cached its own text of the exception.
    exception = {"exc_info": record.exc_info} if record.exc_info else {"exc_text": record.exc_text}
    has_exception = record.exc_info or record.exc_text
    message = format_with()
    written = _parse_object(message) if message != record.getMessage() else None
    basics = {"level": record.levelname.lower(), "logger": record.name}
    if written is not None and (has_exception or record.stack_info):
        whole = _parse_object(format_with(**exception, stack_info=record.stack_info))
        if whole is not None:
            return basics | whole

    # The formatter appends the exception and the stack as text.
    appended = {}
    if has_exception:
        appended["exception"] = format_with(**exception).removeprefix(message).lstrip("\n")
    if record.stack_info:
        appended["stack"] = format_with(stack_info=record.stack_info).removeprefix(message).lstrip("\n")
    if written is not None:
        return basics | written | appended
    return basics | {"message": message} | _formatted_extra(record, formatter) | appended


def _formatted_extra(record: logging.LogRecord, formatter: logging.Formatter) -> dict[str, Any]:
    """Returns the extra fields of `record` without what `formatter` would remove from a message."""
    extra = _extra(record)
    if not extra or type(formatter) is logging.Formatter:
        return extra

    placeholder = _copy(record, msg=PLACEHOLDER, args=())
    before, message, after = formatter.format(placeholder).partition(PLACEHOLDER)
    if not message:
        return {}

    def rewrite(text: str) -> str:
        written = formatter.format(_copy(record, msg=text, args=())).removeprefix(before).removesuffix(after)
        return text if text in written else written

    # A formatter may also redact by changing or deleting the attributes of the record.
    remaining = {name: value for name, value in vars(placeholder).items() if name in extra}
    return dict(_rewrite_values("", json.loads(to_json(remaining)), rewrite))


def _rewrite_values(name: str, value: Any, rewrite: Callable[[str], str]) -> Any:
    """Rewrites each scalar of a JSON value as `name=value`, because many secrets are recognized only by their name."""
    if isinstance(value, dict):
        return {rewrite(key): _rewrite_values(key, item, rewrite) for key, item in value.items()}
    if isinstance(value, list):
        return [_rewrite_values(name, item, rewrite) for item in value]

    pair = f"{name}={value}"
    written = rewrite(pair)
    return value if written == pair else written.removeprefix(f"{rewrite(name)}=")


def _extra(record: logging.LogRecord) -> dict[str, Any]:
    return {name: value for name, value in vars(record).items() if name not in STANDARD_ATTRIBUTES}


def _copy(record: logging.LogRecord, **parts: Any) -> logging.LogRecord:
    """Returns `record` without its exception and stack, and with `parts`."""
    copied = copy.copy(record)
    vars(copied).update({"exc_info": None, "exc_text": None, "stack_info": None}, **parts)
    return copied


def _parse_object(text: str) -> dict[str, Any] | None:
    if text.startswith("{"):
        with contextlib.suppress(ValueError):
            return dict(json.loads(text))
    return None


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
