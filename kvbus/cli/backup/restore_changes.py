"""Adds the later changes to the keyspaces of a restore, and reports the state that each of them gets."""

from base64 import urlsafe_b64encode
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, closing

from kvbus.backup.change_table import ChangeTable
from kvbus.backup.driver import Driver
from kvbus.backup.manifest import Manifest
from kvbus.backup.recovery import Recovery, UnreachableTime, archived_until_ms
from kvbus.backup.repository import Repository
from kvbus.backup.targets import Target
from kvbus.cli.backup.progress import reported_progress
from kvbus.cli.output import print_stderr
from kvbus.client.api.feed import encode_cursor
from kvbus.core.history_positions import Anchor, position_of
from kvbus.core.placement.ring import partition_shift
from kvbus.core.placement.tags import key_partition
from kvbus.errors import ConfigError
from kvbus.system.time_text import local_text, utc_text


async def add_changes(
    driver: Driver, recovery: Recovery, targets: Sequence[Target], times: Mapping[str, float], tables: AsyncExitStack
) -> list[Target]:
    """Return the targets with their changes up to ``times``. ``tables`` frees the temporary files."""
    recovered, unreachable, reached = {each.name: each for each in targets}, list[UnreachableTime](), list[str]()
    for name, until_ms in times.items():
        table = tables.enter_context(closing(ChangeTable()))
        with reported_progress(f"reading the changes of {recovered[name].source}", "objects") as progress:
            try:
                recovered[name] = await driver.run(recovery.run(recovered[name], until_ms, table, progress))
            except UnreachableTime as error:
                unreachable.append(error)
            else:
                reached.append(f"--ks {recovered[name].source}")
    if unreachable:
        latest_ms = min(each.latest_ms for each in unreachable)
        latest = f"time is --until {utc_text(latest_ms)}" if latest_ms else f"state is --at {recovery.base.name}"
        problems = "; ".join(map(str, unreachable))
        alone = "".join(f"--ks {each.source} " for each in targets if each.name not in times)
        rest = f", and {alone}--at {recovery.base.name} without --until restores the keyspaces that have no history"
        others = f"{' '.join(reached)} can reach that time{rest if alone else ''}; otherwise " if reached else ""
        advice = f"{others}from backup {recovery.base.name}, the latest possible {latest}"
        raise ConfigError(f"{problems}; nothing was restored; {advice}")
    return [*recovered.values()]


def report_times(repository: Repository, manifest: Manifest, targets: Sequence[Target]) -> None:
    """Print the time of each keyspace."""
    for target in targets:
        if (recovered := target.recovered) is not None:
            state = (
                "every archived change, which is complete until" if recovered.has_later_changes else "the state before"
            )
            print_stderr(
                f"{target.name}: {state} {utc_text(recovered.time_ms)} ({local_text(recovered.time_ms)} local time), "
                f"from backup {manifest.name} and {recovered.changes:,} change{'s' * (recovered.changes != 1)}"
            )
        else:
            end_ms = archived_until_ms(repository.store, manifest, target.source)
            later = f"; the archive lets --until reach {utc_text(end_ms)}" if end_ms else ""
            print_stderr(f"{target.name}: the state of backup {manifest.name}, without later changes{later}")


def feed_cursor(target: Target) -> str | None:
    """Return the cursor after which a feed of the original keyspace has the changes that the restore has omitted."""
    if (cut := target.backup.cut) is None:
        return None
    groups = sorted(cut.positions)
    if target.backup.placement == "one" and len(groups) > 1:
        partition = key_partition(target.source, "one", b"", partition_shift(len(groups) * groups[1]))
        groups = [partition - partition % groups[1]]
    positions = [
        position_of(index, started_ms, Anchor(index, time_ms) if time_ms else None)
        for started_ms, index, time_ms in map(cut.positions.__getitem__, groups)
    ]
    return urlsafe_b64encode(encode_cursor(cut.origin, b"", positions)).decode()
