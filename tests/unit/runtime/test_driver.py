"""The driver shares the event loop, so links, HTTP and signals are served under any load."""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import sleep
from types import SimpleNamespace
from typing import cast

import pytest

from kvbus.core.metrics import Metrics
from kvbus.core.tick import Tick, TickSource
from kvbus.node.machine import Node
from kvbus.ports.engine import Engine
from kvbus.runtime.disk.sync_thread import SyncThread
from kvbus.runtime.driver import Driver
from kvbus.runtime.memory import Reclaimer
from kvbus.runtime.transport.zmq_transport import ZmqTransport

ROUND_SECONDS = 0.001
MOST_ROUNDS_A_TURN = 20


class EndlessTransport:
    """A transport with endless input, whose descriptors are always readable."""

    has_pending_input = True

    def __init__(self, descriptor: int) -> None:
        self.rounds = 0
        self._descriptor = descriptor

    def receive(self, tick: Tick) -> None:
        self.rounds += 1
        sleep(ROUND_SECONDS)

    def set_wake_callback(self, alarm: Callable[[float], None]) -> None:
        pass

    def poll(self, now: float) -> bool:
        return False

    def is_settled(self) -> bool:
        return True

    def data_descriptors(self) -> list[int]:
        return [self._descriptor]

    def control_descriptors(self) -> list[int]:
        return []


class IdleEngine:
    """An engine with nothing to commit."""

    durable_lsn = 0

    def commit(self) -> int:
        return 0


@contextmanager
def readable() -> Iterator[int]:
    read, write = os.pipe()
    os.write(write, b"x")
    try:
        yield read
    finally:
        os.close(read)
        os.close(write)


async def _rounds_between_turns(transport: EndlessTransport) -> list[int]:
    """Run the driver for some loop iterations and return the number of rounds that it made in each."""
    driver = Driver(
        cast("Node", SimpleNamespace(modes={}, metrics=Metrics(), ticks=TickSource(may_reuse=True))),
        cast("ZmqTransport", transport),
        cast("Engine", IdleEngine()),
        SyncThread(),
        trace=lambda event, fields: None,
        fatal=lambda error: None,
    )
    driver.start()
    counts: list[int] = []
    for _ in range(30):
        before = transport.rounds
        await asyncio.sleep(0)
        counts.append(transport.rounds - before)
    driver.stop()
    return counts


def test_loop_iteration_stays_short_under_any_load() -> None:
    with readable() as descriptor:
        counts = asyncio.run(_rounds_between_turns(EndlessTransport(descriptor)))
    assert max(counts) <= MOST_ROUNDS_A_TURN
    assert sum(counts) > 30, "and the driver goes on without a new event"


@pytest.mark.parametrize("flood_bytes", [0, 1000])
def test_engine_lends_the_memory_that_a_flood_needs(flood_bytes, monkeypatch) -> None:
    lent: list[int] = []
    releases: list[None] = []
    monkeypatch.setattr(Reclaimer, "release_now", lambda self: releases.append(None))
    monkeypatch.setattr(IdleEngine, "lend_memory", lent.append, raising=False)
    monkeypatch.setattr(EndlessTransport, "flood_bytes", lambda self, now: flood_bytes, raising=False)
    with readable() as descriptor:
        asyncio.run(_rounds_between_turns(EndlessTransport(descriptor)))
    assert set(lent) == {flood_bytes}
    assert len(releases) == (len(lent) if flood_bytes else 0)
