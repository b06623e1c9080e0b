"""Invariants of every mode and workload: nodes can restart, only expected errors occur, and operations complete."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from kvbus.sim.world import World
from kvbus.testing.history import Operation
from kvbus.testing.verdict import Verdict
from kvbus.torture.fault_injector import FaultInjector


def started(world: World, trouble: FaultInjector) -> Verdict:
    """Check that every node recovered from its disk without unexplained corruption."""
    for name in world.names:
        trouble.check_corruption(name)
    refused = trouble.recovery_failures
    reason = refused[0] if refused else "every node recovered from its disk"
    return Verdict(checker="recovery", ok=not refused, reason=reason, judged=len(world.names))


def settled(world: World) -> Verdict:
    """Check that no node still has operations in flight after the clients have finished."""
    left = {name: process.node.pending() for name, process in world.processes.items() if process.is_up}
    open_at = [f"{name} still has {count} operations in flight" for name, count in left.items() if count]
    reason = "; ".join(open_at) or "no node has operations left in flight"
    return Verdict(checker="settled", ok=not open_at, reason=reason, judged=len(left))


def expected_errors(operations: Sequence[Operation], errors: Collection[str]) -> Verdict:
    """Check that every error code is in ``errors``."""
    odd = [each for each in operations if each.error is not None and each.error not in errors]
    reason = f"{odd[0].key}: {odd[0].describe()}" if odd else "every error is explained by the faults"
    return Verdict(checker="honest", ok=not odd, reason=reason, judged=len(operations))


def answered(operations: Sequence[Operation], latest_seconds: float) -> Verdict:
    """Check that every operation completed within ``latest_seconds``."""
    late = [each for each in operations if each.end is None or each.end - each.start > latest_seconds]
    reason = f"{late[0].key}: {late[0].describe()}" if late else "every operation had an outcome in time"
    return Verdict(checker="answered", ok=not late, reason=reason, judged=len(operations))
