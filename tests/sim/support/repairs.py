"""Helpers that fill, repair and compare AP replicas."""

from typing import Any

from kvbus_modes.ap.repair.anti_entropy import ANTI_ENTROPY_JOB
from tests.sim.support.bench import Bench


def fill(world: Bench, count: int, node: int = 0, prefix: bytes = b"k", size: int = 100, **options: Any) -> None:
    for first in range(0, count, 500):
        keys = [prefix + b"%06d" % number for number in range(first, min(first + 500, count))]
        reply = world.ask(node, "mput", keys=keys, values=[bytes(size)] * len(keys), **options)
        assert reply["errors"] == []


def copies(world: Bench) -> list[list[tuple[bytes, bytes]]]:
    return [list(world.engines[node].scan(b"", b"\xff" * 40)) for node in range(len(world.nodes))]


def are_equal(world: Bench) -> bool:
    first, *others = copies(world)
    return all(other == first for other in others)


def repair(world: Bench) -> None:
    """Trigger the periodic anti-entropy job on all nodes."""
    for node in world.nodes:
        world.deliver(node, lambda tick: tick.jobs.append(ANTI_ENTROPY_JOB))
