"""Invariants of every mode and workload: nodes can restart, only expected errors occur, and operations complete."""

from collections.abc import Collection, Container, Sequence

from kvbus.core.topology.changes import pending_moves
from kvbus.sim.world import World
from kvbus.testing.history import Operation
from kvbus.testing.verdict import Verdict
from kvbus.torture.fault_injector import FaultInjector

FAULT_ERRORS = ("timeout", "no_quorum", "unreachable", "read_only", "shutting_down", "overloaded")
"""The error codes that faults can cause in every workload."""


def verdict_of(checker: str, violations: Sequence[str], success: str, judged: int) -> Verdict:
    """Return a verdict whose reason is the first of ``violations``, or ``success`` if there is none."""
    return Verdict(checker=checker, ok=not violations, reason=violations[0] if violations else success, judged=judged)


def started(world: World, injector: FaultInjector) -> Verdict:
    """Check that every node recovered from its disk without unexplained corruption."""
    for name in world.names:
        injector.check_corruption(name)
    return verdict_of("recovery", injector.recovery_failures, "every node recovered from its disk", len(world.names))


def no_false_loss(world: World) -> Verdict:
    """Check that the cluster has recorded no loss. Call this only if the faults have spared a majority."""
    losses = world.topology.state.losses
    violations = [f"the cluster recorded a loss in epoch {losses.epoch}: {losses}"] if losses.epoch else []
    return verdict_of("losses", violations, "the cluster recorded no loss", 1)


def settled(world: World) -> Verdict:
    """Check that no node still has operations in flight after the clients have finished."""
    in_flight = {
        name: process.node.pending() or process.assembly.request_queue.in_flight
        for name, process in world.processes.items()
        if process.is_up
    }
    violations = [f"{name} still has {count} operations in flight" for name, count in in_flight.items() if count]
    reason = "; ".join(violations) or "no node has operations left in flight"
    return Verdict(checker="settled", ok=not violations, reason=reason, judged=len(in_flight))


def unfinished_change(world: World, waiting_partitions: Container[int] = ()) -> str:
    """Describe a start or a topology change that has not finished. Return an empty string if there is none."""
    if down := [name for name in world.members() if name not in world.processes or not world.processes[name].is_up]:
        return f"{', '.join(down)} did not start"
    if world.pending_admin_commands:
        return f"{world.pending_admin_commands} admin commands were neither applied nor refused"
    if world.topology.state.switch is not None:
        return "a switch of modes was neither committed nor cancelled"
    if moves := [move for move in pending_moves(world.topology.state) if move[0] not in waiting_partitions]:
        return f"rebalancing did not finish: {len(moves)} replicas have not moved"
    if leaving := world.leaving():
        return f"{', '.join(leaving)} did not finish leaving"
    return "" if world.is_agreed() else "the members have different topologies"


def expected_errors(operations: Sequence[Operation], errors: Collection[str]) -> Verdict:
    """Check that every error code is in ``errors``."""
    unexpected = [each for each in operations if each.error is not None and each.error not in errors]
    return verdict_of("honest", _described(unexpected), "every error is explained by the faults", len(operations))


def answered(operations: Sequence[Operation], max_seconds: float) -> Verdict:
    """Check that every operation completed within ``max_seconds``."""
    late = [each for each in operations if each.end is None or each.end - each.start > max_seconds]
    return verdict_of("answered", _described(late), "every operation had an outcome in time", len(operations))


def final_reads(operations: Sequence[Operation]) -> Verdict:
    """Check that every final read succeeded."""
    reads = [each for each in operations if each.final]
    failed = [each for each in reads if each.outcome != "ok"]
    return verdict_of("availability", _described(failed), "every final read succeeded", len(reads))


def _described(operations: Sequence[Operation]) -> list[str]:
    return [f"{each.key}: {each.describe()}" for each in operations]
