"""The log of refused Redis commands. Many libraries hide an error reply, so the operator must learn of it here."""

from __future__ import annotations

import structlog

from kvbus.gateway.redis.replies import RedisError


class RefusalLog:
    """Logs the first refusal of each kind in each keyspace. Clients cannot flood the log, because kinds are fixed."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()

    def record(self, keyspace: str, error: RedisError) -> None:
        """Log ``error`` if it is a refusal, and the first of its kind."""
        if error.kind and (keyspace, error.kind) not in self._logged:
            self._logged.add((keyspace, error.kind))
            structlog.get_logger().warning("redis_refused", keyspace=keyspace, kind=error.kind, reason=error.message)
