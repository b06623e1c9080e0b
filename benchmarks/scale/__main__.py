"""``python -m benchmarks.scale``: how a simulated cluster scales by whole machines.

``capacity`` compares 3 nodes, three machines, and the same machines after a fourth has joined. Each node has a core of
its own (:mod:`kvbus.sim.metered_process`), and closed loops saturate the nodes. ZeroMQ's threads, compactions, the
network's bandwidth and the clients cost nothing, so only the ratios are meaningful. ``changes`` adds, force-removes and
decommissions a machine under load.

With the same version of Python, the results repeat exactly. The exit status is 1 if a bound is missed.
"""

import sys
from collections.abc import Iterator
from typing import Annotated

import typer

from benchmarks.harness.measurement import BenchmarkError
from benchmarks.scale.capacity import LOADS, Capacity, measure_capacity
from benchmarks.scale.changes import measure_changes
from benchmarks.scale.cluster import Machines

_MIN_GAIN, _MIN_BATCH_GAIN = 1.15, 1.05
"""The factors by which a fourth machine must raise the capacity. The ideal is 4/3, but the machine also adds replica
sets, which split a batch into smaller requests.
"""
_MIN_EFFICIENCY = 0.6
_MAX_MOVES = 2


def _capacities(cluster: Machines, seconds: float) -> list[Capacity]:
    topology = cluster.world.topology
    print(
        f"{len(cluster.world.members())} nodes, {len(topology.groups)} replica sets, {topology.raft_groups} Raft groups"
    )
    results: list[Capacity] = []
    for load in LOADS:
        results.append(result := measure_capacity(cluster, load, seconds * load.duration_factor))
        busy = f"the busiest node is {result.busiest:.0%} busy, and the average node {result.mean:.0%}"
        print(f"  {load.name:17}{result.rate:10,.0f} keys/s; {busy}", flush=True)
    return results


def _capacity(per_machine: int, raft_groups: int | None, seconds: float) -> Iterator[str]:
    """Print the capacities, and yield the bounds that are missed."""
    small = _capacities(Machines(1), seconds)
    cluster = Machines(per_machine, raft_groups)
    large = _capacities(cluster, seconds)
    # The second cluster starts empty too, so that it has no data to move.
    cluster = Machines(per_machine, raft_groups)
    cluster.join("d")
    for load, base, before, after in zip(LOADS, small, large, _capacities(cluster, seconds), strict=True):
        ratios = f"{before.rate / base.rate:.1f} and {after.rate / base.rate:.1f} times the capacity of 3 nodes"
        print(f"{load.name}: {ratios}; the fourth machine adds {after.rate / before.rate - 1:.0%}")
        if before.rate < _MIN_EFFICIENCY * per_machine * base.rate:
            yield f"{load.name}: three machines reach less than {_MIN_EFFICIENCY:.0%} of the ideal capacity"
        min_gain = _MIN_GAIN if load.batch == 1 else _MIN_BATCH_GAIN
        if after.rate < min_gain * before.rate:
            yield f"{load.name}: the fourth machine adds less than {min_gain - 1:.0%}"


def _changes(per_machine: int, raft_groups: int | None, loses_power: bool) -> Iterator[str]:
    """Print the cost of each change, and yield the bounds that are missed."""
    for each in measure_changes(Machines(per_machine, raft_groups), loses_power=loses_power):
        last = f", the last of which started at {max(each.failed_at):.2f} s" if each.failed_at else ""
        print(
            f"{each.name} in {each.seconds:.0f} s: {each.moved} replicas move (minimum {each.minimum}), with "
            f"{each.topology_bytes / 1e6:.0f} MB of topology frames; {each.replica_sets} replica sets remain, each on "
            f"{each.racks} machines; {len(each.failed_at)} of {each.calls} calls fail{last}; "
            f"{each.lost} writes are lost",
            flush=True,
        )
        if each.moved > _MAX_MOVES * each.minimum:
            yield f"{each.name}: more than {_MAX_MOVES} times the minimum number of replicas move"
        if each.lost or each.has_avoidable_failures:
            yield f"{each.name}: calls fail or writes are lost"


def main(
    only: Annotated[str, typer.Option(description="Run only this part: capacity or changes.")] = "",
    per_machine: Annotated[int, typer.Option(ge=1, le=16, description="The number of nodes on each machine.")] = 8,
    raft_groups: Annotated[
        int | None, typer.Option(description="The default is the number that kvbus init chooses.")
    ] = None,
    seconds: Annotated[
        float, typer.Option(ge=0.01, description="Virtual seconds per measurement of single puts.")
    ] = 0.15,
    power_failure: Annotated[
        bool, typer.Option(description="The failing machine loses its power instead of crashing.")
    ] = False,
) -> None:
    """Measure the capacity of simulated machines, and the cost of adding and removing one."""
    parts = {
        "capacity": _capacity(per_machine, raft_groups, seconds),
        "changes": _changes(per_machine, raft_groups, power_failure),
    }
    if only and only not in parts:
        raise typer.BadParameter(f"there is no part {only!r}; the parts are: {', '.join(parts)}")
    if raft_groups not in (None, 1, 2, 4, 8, 16, 32, 64):
        raise typer.BadParameter("--raft-groups must be a power of two up to 64")
    try:
        missed = [bound for name, part in parts.items() if only in ("", name) for bound in part]
    except BenchmarkError as error:
        sys.exit(f"the benchmark failed: {error}")
    if missed:
        sys.exit("\n".join(missed))


if __name__ == "__main__":
    typer.run(main)
