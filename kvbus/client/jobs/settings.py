"""The settings of a queue, and the checks of its arguments."""

from typing import NamedTuple

from kvbus.client.api.options import RequestParams

_MIN_LEASE_MS = 5000
"""The cluster time of two nodes may differ by two seconds, which must not end a lease before its first renewal."""
_MAX_MS = 100 * 365 * 86_400_000


class QueueSettings(NamedTuple):
    """The validated arguments of ``queue``. ``params`` has the keyspace and the deadline of its requests."""

    prefix: str
    params: RequestParams
    lease_ms: int
    max_attempts: int


def queue_settings(prefix: str, params: RequestParams, lease_ms: int, max_attempts: int) -> QueueSettings:
    if type(prefix) is not str or type(max_attempts) is not int:
        raise TypeError("a queue's prefix must be a str, and max_attempts an int")
    if not prefix or "{" in prefix:
        raise ValueError("a queue needs a prefix without braces, such as 'mail/'; pass tag to put for a hash tag")
    if max_attempts < 1:
        raise ValueError("max_attempts must be at least 1")
    return QueueSettings(prefix, params, checked_ms("lease_ms", lease_ms, _MIN_LEASE_MS), max_attempts)


def checked_ms(name: str, duration_ms: int, least_ms: int = 0) -> int:
    if type(duration_ms) is not int:
        raise TypeError(f"{name} must be an int, not {type(duration_ms).__name__}")
    if not least_ms <= duration_ms <= _MAX_MS:
        raise ValueError(f"{name} must be at least {least_ms}, and at most 100 years")
    return duration_ms
