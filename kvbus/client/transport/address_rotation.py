"""Rotation through the IP addresses of a node's host name."""

from collections import Counter

from kvbus.client.url import has_host_name
from kvbus.core.addresses import split_address
from kvbus.system.dns import Resolver

_QUICK_SECONDS = 0.1
_LOOKUP_TIMEOUT_SECONDS = 1.0
_FIRST_PAUSE_SECONDS = 0.05
_LONGEST_PAUSE_SECONDS = 1.0
_LONGEST_AUTH_PAUSE_SECONDS = 8.0


class AddressRotation:
    """Tries each address of a disconnected node in turn, with a growing backoff between rounds.

    ``is_named`` is true if the address contains a host name. Otherwise there is only one endpoint to try.
    ``attempts`` counts how often each endpoint has been tried.
    """

    def __init__(self, resolver: Resolver, address: str, now: float, *, pause: float = 0.0) -> None:
        self.address = address
        self.is_named = has_host_name(address)
        self.attempts: Counter[str] = Counter()
        self._resolver = resolver
        self._host, self._port = split_address(address)
        self._started_at = now
        self._endpoints: list[str] = []
        self._tried: dict[str, None] = {}
        self._due = now + pause
        self._pause = _FIRST_PAUSE_SECONDS

    @property
    def has_more(self) -> bool:
        return any(endpoint not in self._tried for endpoint in self._endpoints)

    def next(self, now: float) -> str | None:
        """Return the endpoint to connect to now, or None if no attempt is due."""
        self._endpoints = self._resolve(now)
        if not (self._tried and self.has_more):
            if now < self._due:
                return None
            self._tried.clear()
        for endpoint in self._endpoints:
            if endpoint not in self._tried:
                self._tried[endpoint] = None
                self.attempts[endpoint] += 1
                self._due = now + self._pause
                self._pause = max(self._pause, min(self._pause * 2, _LONGEST_PAUSE_SECONDS))
                return endpoint
        return None

    def back_off(self, now: float, jitter: float) -> None:
        """Back off for longer after an authentication failure. ``jitter``, from 0 to 1, adds jitter."""
        self._pause = min(max(self._pause, _LONGEST_PAUSE_SECONDS) * 2, _LONGEST_AUTH_PAUSE_SECONDS)
        self._due = now + self._pause * (0.5 + jitter / 2)

    def is_lookup_recent(self, now: float) -> bool:
        """Return whether the DNS lookup started so recently that it may complete at any moment."""
        return not self._endpoints and now - self._started_at < _QUICK_SECONDS

    def failure_reason(self, now: float) -> str:
        """Return why there is no endpoint, or an empty string if there is one or the lookup may still succeed."""
        if self._endpoints:
            return ""
        no_answer = "the DNS lookup has not completed" if now - self._started_at >= _LOOKUP_TIMEOUT_SECONDS else ""
        return self._resolver.failure(self._host) or no_answer

    def _resolve(self, now: float) -> list[str]:
        if not self.is_named:
            return [self.address]
        self._resolver.look_up(self._host, now)
        return self._resolver.endpoints(self._host, self._port)
