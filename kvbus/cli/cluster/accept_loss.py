"""``kvbus accept-loss``: continue without the data that the lost volumes had."""

from collections.abc import Sequence
from time import monotonic, sleep
from typing import Annotated, cast

import typer

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.confirmation import confirm
from kvbus.cli.connection import connected
from kvbus.cli.options import OutputOption
from kvbus.cli.output import EXIT_ERROR, Output, print_json, print_stderr, report_errors, say
from kvbus.cli.status.losses import ClusterLosses
from kvbus.cli.status.survey import Survey, survey_cluster
from kvbus.errors import ClientError
from kvbus.system.shell_quoting import shell_word

_POLL_SECONDS = 0.5
_DEADLINE_MS, _SURVEY_DEADLINE_MS = 15_000, 2000
_IRREVERSIBLE = "if the original volumes still exist, mount them instead; accepting the loss cannot be undone"


def accept_loss(
    yes: Annotated[bool, typer.Option("--yes", "-y", description="Do not ask for confirmation.")] = False,
    timeout: Annotated[
        float, typer.Option("--timeout", ge=0.0, description="Seconds to wait until the lost CP keys are served again.")
    ] = 60.0,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Give up the data that "kvbus check" reports as lost, so that its keys can be written again.

    Use this command only if the lost volumes cannot be mounted again. It lists what is lost and asks for confirmation.
    Keys that have a replica left continue from it. For the others, the command prints how to restore them from a
    backup. Every key in a CP keyspace gets a higher revision. The command also dismisses the note that writes may be
    lost.
    """
    with report_errors(output):
        survey = _survey(cluster)
        losses = ClusterLosses.of(survey.hello, survey.topology)
        descriptions = [*filter(None, (losses.lost_text(), losses.incomplete_text()))]
        for text in descriptions:
            (print_stderr if output is Output.JSON else say)(text)
        obstacle = ""
        if descriptions:
            if not yes:
                if losses.report.is_data_lost:
                    print_stderr(_IRREVERSIBLE)
                confirm("Accept the loss?", "accept the loss")
            with connected(cluster) as connection:
                # The node refuses the request if it has found a loss that the operator has not seen.
                reply = connection.client.admin("accept_loss", {"epoch": losses.report.epoch}, deadline_ms=_DEADLINE_MS)
            refused = losses.report.refused if losses.raft_keyspaces else ()
            obstacle = _wait_for_groups(cluster, cast("int", reply["epoch"]), refused, timeout)
    restore = restore_command(losses)
    if output is Output.JSON:
        print_json({**losses.as_map(), "accepted": bool(descriptions), "done": not obstacle, "restore": restore})
    elif not descriptions:
        say("no data is lost, so nothing was changed")
    elif not obstacle:
        say("the loss is accepted, and all keys can be read and written")
    if obstacle:
        print_stderr(f"the loss is accepted, but {obstacle}")
    if losses.report.surviving and output is not Output.JSON:
        say("the remaining replicas may lack the latest writes, so check those of your applications")
    if restore and output is not Output.JSON:
        say("to restore the lost keys, find the last complete backup from before the loss, and restore it:")
        say("  kvbus backups LOCATION")
        say(f"  {restore}")
        say("this restore changes no existing key, but it also brings back the keys that were deleted since the backup")
    if obstacle:
        raise typer.Exit(EXIT_ERROR)


def restore_command(losses: ClusterLosses) -> str | None:
    """Return the command that restores the lost keys, with placeholders for the backup, or None if none are lost."""
    keyspaces = " ".join(f"--ks {shell_word(name)}" for name in losses.to_restore)
    return f"kvbus restore LOCATION --at BACKUP --if-absent {keyspaces}" if keyspaces else None


def _survey(cluster: ClusterOptions) -> Survey:
    """Ask all members, because one that has just started without its data may not know of the loss yet."""
    with connected(cluster) as connection:
        return survey_cluster(connection, _SURVEY_DEADLINE_MS)


def _wait_for_groups(cluster: ClusterOptions, epoch: int, partitions: Sequence[int], timeout: float) -> str:
    """Wait for a topology of at least ``epoch`` without lost data, and for the Raft leaders of ``partitions``.

    After a timeout, return what is in the way.
    """
    deadline = monotonic() + timeout
    while True:
        try:
            survey = _survey(cluster)
        except ClientError as error:
            obstacle = f"the cluster has stopped answering ({error.message}); run kvbus check"
        else:
            if cast("int", survey.topology["epoch"]) < epoch or survey.losses.is_data_lost:
                obstacle = _obstacle(survey)
            elif survey.led_partitions.issuperset(partitions):
                return ""
            else:
                obstacle = "some of the lost CP keys have no Raft leader yet; run kvbus check"
        if monotonic() >= deadline:
            return obstacle
        sleep(_POLL_SECONDS)


def _obstacle(survey: Survey) -> str:
    absent = [node.name for node in survey.members if node.status != "up" or not survey.reports[node.name].stats]
    if absent:
        return f"the lost CP keys are refused until all their members are up; start {', '.join(absent)}"
    return "some keys are still reported as lost; run kvbus check"
