"""``kvbus restore``: write a backup into a running cluster."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from kvbus.cli.backup.listing import LocationArgument
from kvbus.cli.connection import connected
from kvbus.cli.options import ConnectOption, FolderOption, OutputOption
from kvbus.cli.output import EXIT_NOT_FOUND, Output, print_json, print_stderr, report_errors, say
from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.errors import ConfigError, UnknownKeyspace

if TYPE_CHECKING:
    from kvbus.backup.manifest import Manifest
    from kvbus.backup.targets import Target

_TIME = re.compile(r"[0-9]{4}-?[0-9]{2}-?[0-9]{2}(?:[T ](?P<clock>[0-9:.]+)(?:Z|[+-][0-9:]+)?)?")
_SPAN_MS = {0: 86_400_000, 2: 3_600_000, 4: 60_000, 6: 1000}
"""Maps the number of digits after the date in ``--at`` to the length of a day, an hour, a minute or a second."""


def restore(
    location: LocationArgument,
    at: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="A backup's name, or a UTC time such as 2026-12-25T02:00 to use the newest backup up to then.",
            show_default="the newest",
        ),
    ] = None,
    ks: Annotated[
        list[str] | None,
        typer.Option("--ks", metavar="KEYSPACE", help="Restore only this keyspace. Can be repeated."),
    ] = None,
    into: Annotated[
        str | None, typer.Option(metavar="KEYSPACE", help="Restore the keyspace that --ks selects under this new name.")
    ] = None,
    prefix: Annotated[str, typer.Option(help="Restore only keys with this prefix.", show_default=False)] = "",
    if_absent: Annotated[
        bool, typer.Option("--if-absent", help="Restore only keys that are missing from the cluster.")
    ] = False,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace existing keys. Keys that are not in the backup are kept.")
    ] = False,
    folder: FolderOption = None,
    connect: ConnectOption = None,
    output: OutputOption = Output.TABLE,
) -> None:
    """Restore a backup into a cluster of any size.

    The command verifies the backup before it writes anything, and creates missing keyspaces. If the command is
    interrupted, run it again. Every key in a restored CP keyspace gets a new revision, so a cas with an earlier
    revision fails with a conflict.
    """
    if overwrite and if_absent:
        raise typer.BadParameter("--overwrite and --if-absent cannot be combined; omit one of them")
    if into is not None and len(ks or ()) != 1:
        raise typer.BadParameter("--into needs exactly one --ks, which names the keyspace in the backup")
    import asyncio

    from kvbus.cli.backup.repository import DamagedBackup, Repository
    from kvbus.cli.backup.restoration import Restoration

    with report_errors(output):
        repository = Repository(location)
        name = choose_backup(repository.names(), at, location)
        try:
            manifest = repository.read_manifest(name)
            restoration = Restoration(
                repository=repository,
                manifest=manifest,
                targets=_targets(manifest, ks or (), into),
                prefix=prefix.encode(errors="surrogateescape"),
                overwrite=overwrite,
                if_absent=if_absent,
            )
            with connected(folder, connect, DEFAULT_KEYSPACE, "topology") as link:
                counts = asyncio.run(restoration.run(link))
        except DamagedBackup as error:
            raise DamagedBackup(f"backup {name} is damaged: {error}; choose an earlier backup with --at") from error
    if output is Output.JSON:
        print_json({"backup": name, "keyspaces": {keyspace: asdict(each) for keyspace, each in counts.items()}})
    else:
        for keyspace, each in counts.items():
            skipped = [
                f", {n:,} {why}" for n, why in ((each.present, "already present"), (each.expired, "expired")) if n
            ]
            say(f"{keyspace}: {each.restored:,} keys restored from {name}{''.join(skipped)}")
    if degraded := [target.source for target in restoration.targets if target.backup.is_degraded]:
        print_stderr(f"the backup was degraded, so {', '.join(degraded)} may lack writes")
    if prefix and not any(each.restored or each.present or each.expired for each in counts.values()):
        print_stderr(f"no key in the backup starts with {prefix!r}")
        raise typer.Exit(EXIT_NOT_FOUND)


def choose_backup(names: Sequence[str], at: str | None, location: str) -> str:
    """Return the name of the newest backup that began no later than ``at``. ``names`` must be sorted.

    ``at`` stands for a whole period. For example, a date without a time includes all backups of that day.

    Raises:
        ConfigError: The time is invalid, or no backup is old enough.
    """
    from kvbus.backup.manifest import backup_name

    if not names:
        raise ConfigError(f"there is no complete backup in {location}; check the location")
    if at is None:
        return names[-1]
    invalid = ConfigError(f"--at {at!r} is not a time or the name of a backup; write it as in 2026-12-25T02:00")
    if (parts := _TIME.fullmatch(at)) is None:
        raise invalid
    try:
        time = datetime.fromisoformat(at)
        span_ms = _SPAN_MS.get(sum(map(str.isdecimal, parts["clock"] or "")), 1)
        last = backup_name(round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000) + span_ms - 1)
    except (ValueError, OverflowError) as error:
        raise invalid from error
    if names[0] > last:
        raise ConfigError(f"no backup in {location} is as old as {at}; the oldest is {names[0]}")
    return max(name for name in names if name <= last)


def _targets(manifest: Manifest, selected: Sequence[str], into: str | None) -> list[Target]:
    from kvbus.backup.targets import Target

    for name in selected:
        if name not in manifest.keyspaces:
            raise UnknownKeyspace(
                f"backup {manifest.name} has no keyspace {name!r}; it has: {', '.join(manifest.keyspaces)}"
            )
    sources = sorted({*selected} or manifest.keyspaces)
    return [Target(name if into is None else into, name, manifest.keyspaces[name]) for name in sources]
