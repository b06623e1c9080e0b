"""``kvbus lab``: run the built-in scenario or a user's command, and create network partitions inside the lab."""

from typing import Annotated, NamedTuple, cast

import typer

from kvbus.cli.faults.lab.namespaces import run_in_namespaces
from kvbus.cli.faults.lab.network import current_network
from kvbus.cli.options import OutputOption
from kvbus.cli.output import Output, print_result, report_errors
from kvbus.core.faults.partition_spec import parse_partition

# The scenario needs three nodes, so that one side of a network partition can reach a write quorum of two and the other
# side cannot. The upper limit exists because each node is a separate process.
MIN_NODES, MAX_NODES = 3, 9

app = typer.Typer(
    invoke_without_command=True,
    # --run is a subcommand, so the parser must not reject it as an unknown option.
    context_settings={"ignore_unknown_options": True},
)


class _LabOptions(NamedTuple):
    """The options that precede the subcommand."""

    nodes: int
    output: Output


@app.callback()
def lab(
    context: typer.Context,
    nodes: Annotated[int, typer.Option(ge=MIN_NODES, le=MAX_NODES, description="The number of nodes.")] = MIN_NODES,
    output: OutputOption = Output.TABLE,
) -> None:
    """Test real network partitions, with each node in its own network namespace. Needs Linux and root.

    The lab is a temporary cluster in these namespaces. It leaves nothing behind, even after SIGKILL.

    By default, the lab runs a built-in scenario and checks each result. The scenario shows which requests succeed, are
    degraded or are rejected on each side of a network partition, and how long detection and recovery take.

    To run your own command instead, use: kvbus lab --run -- COMMAND
    """
    context.obj = _LabOptions(nodes, output)
    if context.invoked_subcommand is None:
        _enter(context.obj, [])


# This subcommand is named like an option because it appears among the options. All arguments after it belong to the
# user's command.
@app.command("--run", context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
def run(
    context: typer.Context,
    command: Annotated[
        list[str], typer.Argument(metavar="COMMAND", description="A program and its arguments, after --.")
    ],
) -> None:
    """Run your own command in the lab.

    KVBUS_CONNECT holds the nodes' addresses. Your command can call "kvbus lab cut" and "kvbus lab heal".
    """
    _enter(cast("_LabOptions", context.obj), command)


@app.command()
def cut(
    sides: Annotated[
        str, typer.Argument(metavar="SIDES", description='The sides ("n1 | n2,n3") or one direction ("n1 -> n2").')
    ],
    output: OutputOption = Output.TABLE,
) -> None:
    """Create a network partition. Use this in a command started by "kvbus lab --run".

    Network partitions add up until you run "kvbus lab heal".
    """
    with report_errors(output):
        network = current_network()
        ways = parse_partition(sides, network.names)
        network.cut(ways)
        print_result(output, {"cut": ways}, f"cut: {', '.join(f'{sender} → {receiver}' for sender, receiver in ways)}")


@app.command()
def heal(output: OutputOption = Output.TABLE) -> None:
    """Remove all network partitions. Use this in a command started by "kvbus lab --run".

    The nodes reconnect within a few seconds.
    """
    with report_errors(output):
        current_network().heal()
        print_result(output, {"cut": []}, "healed")


def _enter(options: _LabOptions, command: list[str]) -> None:
    with report_errors(options.output):
        code = run_in_namespaces(options.nodes, options.output, command)
    raise typer.Exit(code)
