"""Scheduling of long-running background tasks."""

from kvbus.core.links import Links
from kvbus.core.pacing import Pacer, WorkKind
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Member, Topology
from kvbus.core.types import BatchId, NodeIndex
from kvbus_modes.ap.repair.background import NEXT_STEP, BackgroundTasks, Work

ME = NodeIndex(0)


def turns(count: int) -> Work:
    for _ in range(count):
        yield None
    return b""


def busy_node(previous_step_seconds: float = 0.0) -> BackgroundTasks:
    topology = Topology.first(members=[Member(name="n1", client="", peer="", gossip="")], partitions=2, replicas=1)
    pacer, tick = Pacer(), Tick(previous_step_seconds, 0)
    tick.previous_step_seconds = previous_step_seconds
    pacer.record_operations(1)
    pacer.begin_step(tick)
    return BackgroundTasks(links=Links(ME, 1), topology=topology, new_batch_id=lambda: BatchId(0), pacer=pacer)


def seconds_of_ten_turns(kind: WorkKind, beside: int) -> float:
    background, now = busy_node(), 0.0
    background.start("work", ME, turns(10), Effects(), kind=kind)
    for _ in range(beside):
        background.start("other", ME, turns(1000), Effects(), kind=WorkKind.ANTI_ENTROPY)
    while background.peers("work"):
        now += 0.0001
        background.run_ready(now, Effects())
    return now


def test_transfer_is_not_delayed_by_the_pauses_of_other_tasks() -> None:
    assert seconds_of_ten_turns(WorkKind.TRANSFER, beside=2) < 0.03
    assert seconds_of_ten_turns(WorkKind.ANTI_ENTROPY, beside=0) >= 0.2


def test_long_step_is_followed_by_several_slices_but_by_only_one_poll() -> None:
    background, ran = busy_node(previous_step_seconds=0.25), []

    def forever(request) -> Work:
        while True:
            ran.append(request)
            yield request

    for request in (NEXT_STEP, None):
        background.start("work", ME, forever(request), Effects(), kind=WorkKind.TRANSFER)
    background.run_ready(0.25, Effects())
    assert (ran.count(NEXT_STEP), ran.count(None)) == (1, 31)
