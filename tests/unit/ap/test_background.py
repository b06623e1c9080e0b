"""Scheduling of long-running background tasks."""

from __future__ import annotations

from kvbus.core.links import Links
from kvbus.core.pacing import Pacer
from kvbus.core.tick import Effects
from kvbus.core.topology import Member, Topology
from kvbus.core.types import BatchId, NodeIndex
from kvbus_modes.ap.repair.background import RELAXED_SECONDS, BackgroundTasks, Work

ME = NodeIndex(0)


def turns(count: int) -> Work:
    for _ in range(count):
        yield None
    return b""


def seconds_of_ten_turns(*, urgent: bool, beside: int) -> float:
    topology = Topology.first(members=[Member(name="n1", client="", peer="", gossip="")], partitions=2, replicas=1)
    pacer, now = Pacer(), 0.0
    pacer.record_operations(1)
    background = BackgroundTasks(links=Links(ME, 1), topology=topology, new_batch_id=lambda: BatchId(0), pacer=pacer)
    background.start("work", ME, turns(10), Effects(), urgent=urgent)
    for _ in range(beside):
        background.start("other", ME, turns(1000), Effects(), urgent=False)
    while background.peers("work"):
        now += 0.0001
        background.run_ready(now, Effects())
    return now


def test_urgent_task_is_not_delayed_by_the_pauses_of_other_tasks() -> None:
    assert seconds_of_ten_turns(urgent=True, beside=2) < 32 * 0.006
    assert seconds_of_ten_turns(urgent=False, beside=0) >= 10 * RELAXED_SECONDS
