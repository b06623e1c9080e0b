"""The interface through which ``from_url`` connects a client to the simulated cluster of a test."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import NamedTuple, Protocol

from kvbus.client.machine.state_machine import ClientMachine, Routing
from kvbus.client.transport.connection import DealerConnection


class Transport(Protocol):
    """The methods with which ``AsyncClient`` sends requests. ``SocketPool`` documents them."""

    machine: ClientMachine

    def reconcile(self) -> None: ...

    def transmit(self) -> Sequence[DealerConnection]: ...

    def poll_timeout(self) -> float: ...

    def close(self) -> None: ...


class Simulation(NamedTuple):
    """The replacements for the sockets, the clock and the randomness of an ``AsyncClient``.

    ``claim_loop`` puts the running event loop on ``clock``, or raises ``ConfigError``.
    """

    transport: Transport
    clock: Callable[[], float]
    rng: Random
    claim_loop: Callable[[], None]


class SimulatedUrl(NamedTuple):
    """The target of a simulated cluster's URL.

    Attributes:
        open_blocking: Opens a blocking client with the given ``deadline_ms`` and ``retry_writes``.
        connect: Connects an asyncio client with the given ``routing``, ``packing`` and ``retry_writes``.
    """

    keyspace: str
    open_blocking: Callable[..., object]
    connect: Callable[[Routing, bool, bool], Simulation]


simulated_urls: dict[str, SimulatedUrl] = {}
"""The URLs of the running simulated clusters."""
