"""Shows, confirms and performs a plan for the keyspaces, for ``kvbus keyspace apply`` and ``kvbus cluster up``."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import cast

from kvbus.cli.cluster.keyspace_request import set_keyspace
from kvbus.cli.cluster.switch import switch_keyspace
from kvbus.cli.confirmation import confirm
from kvbus.cli.connection import ClusterConnection
from kvbus.cli.output import print_stderr
from kvbus.config.keyspace_plan import Step, plan_keyspaces, setting_text
from kvbus.config.schema import KeyspaceSection
from kvbus.core.capabilities import BUILT_IN, reported_capabilities
from kvbus.plugins import installed_modes

Show = Callable[[str], object]


def plan(
    connection: ClusterConnection, wanted: Mapping[str, KeyspaceSection], *, keeps_omitted: bool = False
) -> list[Step]:
    """Return the steps that make the cluster match ``wanted``. See :func:`plan_keyspaces`."""
    reported = cast("Mapping[str, Mapping[str, object]]", connection.hello["modes"])
    modes = {mode: reported_capabilities(connection.hello, mode) for mode in (*BUILT_IN, *reported)}
    if any(section.mode not in modes for section in wanted.values()):
        modes = {**installed_modes(), **modes}
    needs_quorums = bool(connection.topology.get("needs_quorums"))
    return plan_keyspaces(wanted, connection.keyspaces, modes, keeps_omitted=keeps_omitted, needs_quorums=needs_quorums)


def show_plan(connection: ClusterConnection, steps: Sequence[Step], show: Show, *, keeps_newest: bool) -> None:
    """Check that each switch can begin, and then show all steps.

    Raises:
        KvbusError: A switch is refused.
    """
    for line in [line for step in steps for line in _describe(connection, step, keeps_newest)]:
        show(line)


def _describe(connection: ClusterConnection, step: Step, keeps_newest: bool) -> Iterator[str]:
    details: list[str] = []
    if step.action == "switch":
        _switch(connection, step, details.append, keeps_newest, is_preview=True)
    else:
        yield f"{'Add' if step.action == 'add' else 'Change'} keyspace {step.keyspace}:"
    yield from details
    for key, value in step.settings.items():
        if step.action == "set":
            yield f"  - {setting_text(key, value)} (now {step.previous[key]})"
        elif step.action == "add" or key != "mode":
            yield f"  - {setting_text(key, value)}"


def confirm_plan() -> None:
    confirm("Apply this plan?", "apply the plan")


def perform(connection: ClusterConnection, steps: Sequence[Step], show: Show, *, keeps_newest: bool) -> None:
    """Perform the steps in order, and show the result of each.

    Raises:
        KvbusError: A step has failed. The earlier steps remain in effect.
    """
    for done, step in enumerate(steps):
        try:
            if step.action == "switch":
                show(_switch(connection, step, lambda _: None, keeps_newest, is_preview=False))
            else:
                set_keyspace(connection, step.keyspace, step.settings)
                show(f"{'added' if step.action == 'add' else 'updated'} keyspace {step.keyspace}")
        except BaseException:
            print_stderr(
                f"stopped at keyspace {step.keyspace}, after {done} of {len(steps)} steps; the completed steps remain "
                "in effect"
            )
            raise


def _switch(connection: ClusterConnection, step: Step, show: Show, keeps_newest: bool, *, is_preview: bool) -> str:
    switched = switch_keyspace(
        connection,
        step.keyspace,
        str(step.settings["mode"]),
        settings={key: value for key, value in step.settings.items() if key != "mode"},
        keeps_newest=keeps_newest,
        is_confirmed=True,
        is_preview=is_preview,
        show=show,
    )
    return "" if switched is None else switched.describe()
