"""``kvbus partition`` and ``kvbus heal``: create network partitions and remove all injected faults."""

from collections.abc import Mapping
from typing import Annotated

import typer

from kvbus.cli.admin_requests import broadcast, current_and_former_members, failures, members, require_accepted
from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import Target
from kvbus.cli.options import OutputOption
from kvbus.cli.output import EXIT_ERROR, Output, print_json, print_stderr, report_errors, say
from kvbus.core.faults.partition_spec import LinkDirection, parse_partition

SidesArgument = Annotated[
    str,
    typer.Argument(
        metavar="SIDES",
        description='The sides ("n1 | n2,n3"), one direction ("n1 -> n2"), or a single node to isolate ("n1").',
        show_default=False,
    ),
]


def partition(
    sides: SidesArgument,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Create a network partition between nodes. Network partitions add up until you run "kvbus heal".

    Both nodes of a link block its traffic. The link stays cut if one of them restarts, but not if both do.
    """
    with report_errors(output):
        ways, accepted, failed = partition_nodes(members(cluster), sides)
    if output is Output.JSON:
        print_json({"sides": sides, "ways": ways, "kept_by": accepted, "failed": failed})
    else:
        say(f"partition: {sides} (applied by {', '.join(accepted)})")
        say("  links go down within 2 s; run kvbus heal to remove the network partition")
        if failed:
            reasons = "; ".join(each["message"] for each in failed)
            print_stderr(f"kvbus: some nodes did not apply the network partition: {reasons}; retry when they respond")
    if failed:
        raise typer.Exit(EXIT_ERROR)


def heal(cluster: ClusterOptions = FROM_ENVIRONMENT, output: OutputOption = Output.TABLE) -> None:
    """Remove all network partitions and injected faults from all nodes. Links recover within a few seconds."""
    with report_errors(output):
        healed, stopped, failed = heal_nodes(current_and_former_members(cluster))
    if output is Output.JSON:
        print_json({"healed": healed, "not_running": stopped, "failed": failed})
    else:
        say(f"healed: {', '.join(healed)}" + (f"; not running: {', '.join(stopped)}" if stopped else ""))
        if failed:
            reasons = "; ".join(each["message"] for each in failed)
            print_stderr(f"kvbus: some nodes were not healed: {reasons}; retry when they respond")
    if failed:
        raise typer.Exit(EXIT_ERROR)


def partition_nodes(
    nodes: Mapping[str, Target], sides: str
) -> tuple[list[LinkDirection], list[str], list[dict[str, str]]]:
    """Create a network partition. Return the blocked directions, the nodes that applied it, and the failures.

    Raises:
        ConfigError: ``sides`` is invalid.
        ClientError: No node applied the network partition.
    """
    ways = parse_partition(sides, [*nodes])
    ends = {name: nodes[name] for name in nodes if any(name in way for way in ways)}
    results = broadcast(ends, "partition", {"sides": sides})
    return ways, require_accepted(results), failures(results)


def heal_nodes(nodes: Mapping[str, Target]) -> tuple[list[str], list[str], list[dict[str, str]]]:
    """Remove all injected faults. Return the healed nodes, the nodes that are not running, and the failures.

    Raises:
        ClientError: No node was healed.
    """
    results = broadcast(nodes, "heal", {})
    stopped = [result.node for result in results if result.is_stopped]
    # A node has no faults to remove if it is not running or was started without [faults] enabled.
    failed = [each for each in failures(results) if each["code"] != "unsupported" and each["node"] not in stopped]
    return require_accepted(results), stopped, failed
