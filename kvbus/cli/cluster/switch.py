"""Switches a keyspace to another mode for ``kvbus keyspace set --mode``: describes the switch, confirms and runs it."""

import asyncio
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from time import monotonic
from typing import cast

from kvbus.backup.driver import Driver
from kvbus.backup.steps import Discover, Procedure
from kvbus.cli.backup.connections import open_driver
from kvbus.cli.confirmation import confirm
from kvbus.cli.connection import ClusterConnection
from kvbus.cli.output import print_stderr, waiting
from kvbus.core.capabilities import keeps_siblings, reported_capabilities
from kvbus.errors import BadRequest
from kvbus.switch.procedure import ModeSwitch, Phase, SiblingsFound, SwitchOptions
from kvbus.system.byte_text import readable

_TO_LINEARIZABLE = (
    "Reads and writes become linearizable, and cas, increments, locks and transactions become available.",
    "A request fails unless a majority of the key's replicas can be reached.",
    "Requests with r, w or cl are refused. A write with an outdated ctx fails instead of adding a sibling.",
)
_TO_MERGING = (
    "The keyspace stays available during network partitions, but a read can miss the last write.",
    "Locks, transactions and cas stop working, so a lock that is held now no longer protects anything.",
    "Requests with rev or with an increment's id are refused. Only a typed keyspace keeps serving increments.",
)
_TO_SIBLINGS = (
    "The cache backends and the Redis gateway refuse a keyspace that keeps siblings. Give them a keyspace of their "
    "own, in mode cp or with --conflicts newest."
)
_AP_DEFAULTS = {
    "r": "the default r",
    "w": "the default w",
    "availability": 'availability = "always"',
    "conflicts": 'conflicts = "siblings"',
}
_SHOWN_SIBLINGS = 20


@dataclass(frozen=True, kw_only=True, slots=True)
class Switched:
    """The result of a switch.

    Attributes:
        keys: The number of keys that the pass over the keyspace has copied.
        pause_seconds: An upper bound of the time for which the last freeze held requests.
    """

    keyspace: str
    mode: str
    keys: int
    seconds: float
    pause_seconds: float

    def describe(self) -> str:
        """Return the result as one line for people."""
        keys = "1 key" if self.keys == 1 else f"{self.keys:,} keys"
        return (
            f"switched keyspace {self.keyspace} to mode {self.mode}: {keys} in {self.seconds:.1f} s, with "
            f"a pause of {self.pause_seconds:.2f} s"
        )


def describe_switch(
    connection: ClusterConnection, name: str, mode: str, *, settings: Mapping[str, object], keeps_newest: bool = False
) -> list[str]:
    """Return the lines that say what a switch changes. ``settings`` has the settings that the command provides."""
    current, target = connection.facts.keyspaces[name], reported_capabilities(connection.hello, mode)
    lines = list[str](_TO_LINEARIZABLE if target.is_linearizable else _TO_MERGING if target.merges_writes else ())
    if keeps_siblings(target, {"typed": current.is_typed, **settings}):
        lines.append(_TO_SIBLINGS)
    if current.keeps_siblings and keeps_newest:
        lines.append("A key with siblings keeps only its last write.")
    elif current.keeps_siblings:
        lines.append("The switch stops and changes nothing if a key has siblings.")
    ignored = [*settings, *(["conflicts"] if current.is_typed else [])]
    if target.uses_quorums and (defaults := [text for key, text in _AP_DEFAULTS.items() if key not in ignored]):
        lines.append(f"Earlier AP settings do not return. The keyspace gets {', '.join(defaults)}.")
    lines.append("The nodes store the data twice during the copy. Requests wait during a short pause at the end.")
    return [f"Switch keyspace {name} from mode {current.mode} to mode {mode}:", *(f"  - {line}" for line in lines)]


def switch_keyspace(
    connection: ClusterConnection,
    name: str,
    mode: str,
    *,
    settings: Mapping[str, object] | None = None,
    keeps_newest: bool = False,
    is_confirmed: bool = False,
    is_preview: bool = False,
    show: Callable[[str], object] = print_stderr,
) -> Switched | None:
    """Check and describe a switch, ask for confirmation, and perform the switch.

    Args:
        connection: A connection whose ``hello`` describes the keyspace.
        name: The keyspace, which must have another mode.
        mode: The new mode.
        settings: The values of ``r``, ``w``, ``availability`` and ``conflicts`` in the new mode.
        keeps_newest: Whether the last write wins among siblings. Otherwise siblings stop the switch.
        is_confirmed: Whether to proceed without asking.
        is_preview: Whether to stop after the checks and the description.
        show: Receives each line of the description.

    Returns:
        The result, or None for a preview.

    Raises:
        KvbusError: The switch was refused or has failed. Unless the error says otherwise, the keyspace is unchanged.
    """
    if name not in connection.keyspaces:
        raise BadRequest(f"there is no keyspace {name}; add it with kvbus keyspace add")
    current = connection.keyspaces[name]
    options = SwitchOptions(
        run_id=os.urandom(16).hex(),
        keyspace=name,
        generation=cast("int", current.get("generation", 0)),
        mode=mode,
        settings=settings or {},
        keeps_newest=keeps_newest,
    )
    asyncio.run(_perform(open_driver(connection), ModeSwitch(options, lambda phase, done, total: None).check()))
    for line in describe_switch(connection, name, mode, settings=options.settings, keeps_newest=keeps_newest):
        show(line)
    if is_preview:
        return None
    if not is_confirmed:
        confirm("Switch it?", f"confirm the switch of {name} to mode {mode}, which changes its guarantees")
    try:
        return _run(connection, options)
    except SiblingsFound as error:
        keys = error.details["keys"] = [readable(key) for key in cast("list[bytes]", error.details["keys"])]
        for key in keys[:_SHOWN_SIBLINGS]:
            print_stderr(f"siblings: {key}")
        if len(keys) > _SHOWN_SIBLINGS:
            print_stderr("… and more; -o json lists up to 1,000 keys")
        raise


def _run(connection: ClusterConnection, options: SwitchOptions) -> Switched:
    started_at, reached_at = monotonic(), dict[Phase, float]()
    with waiting(f"switching {options.keyspace}", "partitions") as show_progress:

        def progress(phase: Phase, done: int, total: int) -> None:
            reached_at[phase] = monotonic()
            show_progress(done, total)

        switch = ModeSwitch(options, progress)
        try:
            asyncio.run(_perform(open_driver(connection), switch.run()))
        except KeyboardInterrupt:
            has_switched = asyncio.run(_perform(open_driver(connection), _after_discovery(switch.cancel())))
            outcome = {True: "was switched", False: "keeps its mode", None: "may have been switched; see kvbus status"}
            print_stderr(f"interrupted; keyspace {options.keyspace} {outcome[cast('bool | None', has_switched)]}")
            raise
    return Switched(
        keyspace=options.keyspace,
        mode=options.mode,
        keys=switch.copied,
        seconds=round(monotonic() - started_at, 3),
        pause_seconds=round(monotonic() - reached_at["freeze"], 3),
    )


def _after_discovery(procedure: Procedure[object]) -> Procedure[object]:
    yield Discover()
    return (yield from procedure)


async def _perform(driver: Driver, procedure: Procedure[object]) -> object:
    async with driver:
        return await driver.run(procedure)
