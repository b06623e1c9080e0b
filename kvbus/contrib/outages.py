"""The two ways in which a backend handles an outage: it waits for a failover, or it stops asking the cluster."""

import logging
from collections.abc import Callable
from contextlib import suppress
from threading import Thread
from time import monotonic, sleep

from kvbus.client import Client, Unreachable
from kvbus.client.failures import ClientOverloaded
from kvbus.client.transport.simulation import BlockingSimulation
from kvbus.errors import (
    ClientError,
    Conflict,
    Internal,
    NoQuorum,
    Overloaded,
    QuotaExceeded,
    ReadOnly,
    RequestTimeout,
    ShuttingDown,
    StaleEpoch,
)

OUTAGES = (
    Unreachable,
    RequestTimeout,
    NoQuorum,
    Overloaded,
    QuotaExceeded,
    ReadOnly,
    ShuttingDown,
    StaleEpoch,
    Internal,
)
"""The errors that may end without any change to the request."""
FAILOVER_SECONDS = 60.0
_PAUSE_SECONDS = 0.1
_NO_RESPONSE = (Unreachable, RequestTimeout, ClientOverloaded)
_PROBE_KEY = "cache probe"


logger = logging.getLogger("kvbus.contrib")


def through_failover[Result](call: Callable[[], Result], seconds: float = FAILOVER_SECONDS) -> Result:
    """Repeat an idempotent call while the cluster is unavailable. No attempt starts after ``seconds``.

    A write must have an idempotency key, or be harmless if it is applied twice or late.
    """
    deadline, unknown = monotonic() + seconds, None
    while True:
        try:
            return call()
        # A call that has waited in vain behind a stalled call on the same key raises ``Conflict``.
        except (*OUTAGES, Conflict) as error:
            unknown = unknown if error.definite else error
            if monotonic() >= deadline:
                # The caller must learn that an earlier attempt may have been applied.
                raise unknown or error from None
        sleep(_PAUSE_SECONDS)


class CircuitBreaker:
    """Skips all calls after one has found no responding node, until a background thread gets a response again."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._is_open: Callable[[], bool] = lambda: False

    def call[Result](self, call: Callable[[], Result], fallback: Result) -> Result:
        """Return the result of a call, or ``fallback`` if the call is skipped or fails because of an outage."""
        if self._is_open():
            return fallback
        try:
            return call()
        except OUTAGES as error:
            logger.warning("the cache is unavailable, so reads miss and writes are dropped: %s", error)
            if isinstance(error, _NO_RESPONSE) and not self._is_open():
                self._is_open = self._start_probe()
            return fallback

    def _start_probe(self) -> Callable[[], bool]:
        """Start probing, and return a function that reports whether the probe is still running."""
        simulation: BlockingSimulation | None = getattr(self._client, "_simulation", None)
        if simulation is not None:
            # A thread would outlive the test and ignore its seed.
            return simulation.start_probe(vars(self._client)["_defaults"], _PROBE_KEY, _PAUSE_SECONDS)
        # A forked child does not have this thread, so it finds out for itself whether the cluster responds.
        prober = Thread(target=self._probe, name="kvbus-cache-probe", daemon=True)
        prober.start()
        return prober.is_alive

    def _probe(self) -> None:
        # A closed client raises RuntimeError. The next call reports that, and any error from the cluster.
        with suppress(RuntimeError, ClientError):
            while True:
                with suppress(*_NO_RESPONSE):
                    self._client.exists(_PROBE_KEY)
                    break
                sleep(_PAUSE_SECONDS)
        logger.info("the cache responds again")
