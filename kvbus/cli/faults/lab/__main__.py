"""The entry point inside the lab's namespaces. It starts the nodes and runs the scenario or the user's command."""

import subprocess
from collections.abc import Callable
from typing import Annotated

import typer

from kvbus.cli.faults.lab.cluster import LabCluster
from kvbus.cli.faults.lab.namespaces import check_enclosed, ignore_interrupts
from kvbus.cli.faults.lab.report import LabFailed, Report
from kvbus.cli.faults.lab.scenario import run_scenario
from kvbus.cli.output import Output, report_errors, say, waiting

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command()
def inside(
    lifeline: int, nodes: int, output: Output, command: Annotated[list[str] | None, typer.Argument()] = None
) -> None:
    """Start ``nodes`` nodes and run the built-in scenario, or run ``command`` and exit with its status."""
    check_enclosed(lifeline)
    ignore_interrupts()
    with report_errors(output):
        cluster = LabCluster(nodes)
        with waiting("starting") as progress:
            cluster.start(progress)
        if command:
            raise typer.Exit(_run(command, cluster))
        _run_and_report(cluster, output)


def _run_and_report(cluster: LabCluster, output: Output) -> None:
    names = cluster.network.names
    # A progress line must not mix with JSON output.
    announce: Callable[[str], None] = say if output is Output.TABLE else lambda text: None
    announce(f"{len(names)} nodes, each in its own network namespace; N=3 R=2 W=2\n")
    report = Report()
    try:
        run_scenario(cluster, report, announce)
    except LabFailed:
        if output is Output.TABLE:
            report.show(names, output)
        raise
    report.show(names, output)


def _run(command: list[str], cluster: LabCluster) -> int:
    code = subprocess.run(command, env=cluster.environment(), check=False).returncode
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    app()
