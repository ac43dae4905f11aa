"""Exceptions and warnings."""


class SkaldError(Exception):
    """A request failed. The message is the server's, if it answered."""

    #: The HTTP status, or `None` without a response.
    status: int | None = None


class Refused(SkaldError):
    """The request is invalid or exceeds a limit, so repeating it would not help."""


class AccessDenied(Refused):
    """The credentials are missing or wrong, or the account lacks a permission."""


class Unavailable(SkaldError, OSError):
    """The server is unreachable or overloaded. The request may succeed later."""


class SkaldWarning(UserWarning):
    """A result is incomplete or approximate."""


def for_status(status: int, message: str) -> SkaldError:
    """Returns the exception for an error response."""
    message = message.strip() or f"the server returned {status}"
    error: SkaldError
    if status in (401, 403):
        error = AccessDenied(message)
    elif status in (408, 429) or status >= 500:
        error = Unavailable(message)
    else:
        error = Refused(message)
    error.status = status
    return error
