"""Read logs from Skald with `Client`, and send them with `Handler`."""

from typing import TYPE_CHECKING, Any

from skald._connection import Connection
from skald._errors import AccessDenied, Refused, SkaldError, SkaldWarning, Unavailable
from skald._formatter import JsonFormatter
from skald._handler import Handler
from skald._reports import Comparison, Diagnosis, Finding

if TYPE_CHECKING:
    from skald._client import Client, TailEntry

__version__ = "0.4.0"
__all__ = [
    "AccessDenied", "Client", "Comparison", "Connection", "Diagnosis", "Finding", "Handler", "JsonFormatter", "Refused",
    "SkaldError", "SkaldWarning", "TailEntry", "Unavailable",
]


def __getattr__(name: str) -> Any:
    # A process that only writes logs does not load Arrow.
    if name in ("Client", "TailEntry"):
        from skald import _client

        return getattr(_client, name)
    raise AttributeError(f"module 'skald' has no attribute {name!r}")
