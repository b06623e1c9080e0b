"""Opens and lifts the fence of a restore. :mod:`kvbus.core.topology.fences` explains why a restore needs one."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import count

from kvbus.backup.driver import Driver
from kvbus.backup.page_writer import with_retries
from kvbus.backup.steps import Procedure
from kvbus.backup.survey import Survey, survey_ready_members
from kvbus.backup.targets import change_topology
from kvbus.client import AsyncClient
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.core.placement.ring import partition_shift
from kvbus.core.placement.tags import key_partition, prefix_partition
from kvbus.core.topology.fences import FENCE_LIFTED, RestoreFence, restore_write_error
from kvbus.core.types import Epoch
from kvbus.errors import BadRequest, ClientError, ConfigError, Unsupported

_UNUSED_REVISION = 1


def require_upgraded_members(survey: Survey) -> None:
    """Raise ``Unsupported`` if a member has neither fences nor the AP put that loses against concurrent writes."""
    if outdated := [name for name, reply in survey.replies.items() if "fences" not in reply]:
        raise Unsupported(
            f"{', '.join(outdated)} cannot protect other clients' writes from this restore, so nothing was restored; "
            "upgrade kvbus there"
        )


def open_fences(wanted: Sequence[RestoreFence], *, replaces: Sequence[RestoreFence]) -> Procedure[int]:
    """Open fences that differ only in their keyspaces, and return their id once the members know them.

    ``replaces`` must be exactly those fences that the new ones cover.

    Raises:
        ClientError: The change has failed, or has not reached a member that responds.
    """
    first = wanted[0]
    fields = {
        "keyspaces": [each.keyspace for each in wanted],
        "unreadable": [each.keyspace for each in wanted if each.refuses_reads],
        "prefix": first.selection.prefix,
        "tag": first.selection.tag,
        "partitions": sorted(first.partitions),
        "markers": [each.marker for each in wanted],
        "command": first.command,
        "replaces": [each.id for each in replaces],
        "with_markers": [each.id for each in replaces if each.marker],
    }
    survey = yield from change_topology("fence", fields, has_epoch=True)
    for each in survey.fences:
        if each.covers(first) and first.covers(each):
            return each.id
    raise BadRequest("another command has abandoned this restore or taken it over; see kvbus status")


def set_markers(restore_id: int, fences: Sequence[RestoreFence]) -> Procedure[None]:
    """Store the markers of ``fences`` in the open fences of a restore.

    Raises:
        ClientError: Another command has lifted them, or the change has failed.
    """
    markers = {each.keyspace: each.marker for each in fences}
    yield from change_topology(
        "mark_fence", {"fence": restore_id, "keyspaces": [*markers], "markers": [*markers.values()]}
    )


def lift_fences(restore_id: int) -> Procedure[None]:
    """Lift the fences of a restore, and wait until the members know that.

    Raises:
        ClientError: Another command has lifted them, or the change has failed.
    """
    survey = yield from survey_ready_members()
    if (error := restore_write_error(restore_id, survey.fences, Epoch(survey.epoch))) is not None:
        raise error
    yield from change_topology("lift_fence", {"fence": restore_id})


async def await_earlier_writes(client: AsyncClient, fence: RestoreFence, survey: Survey) -> None:
    """Wait until no write from before the fence can still commit, if its keyspace is a CP keyspace.

    A read does not wait for the entries that a leader has proposed. The restore could therefore miss a key, or undo
    half of a transaction. A ``cas`` that fails changes nothing, but follows all those entries in its group's log.
    """
    keyspace = survey.keyspaces[fence.keyspace]
    keys = _one_key_per_partition(fence, keyspace["placement"], survey.partitions) if keyspace["mode"] == "cp" else ()
    await with_retries([partial(client.cas, key, None, rev=_UNUSED_REVISION, keyspace=fence.keyspace) for key in keys])


@asynccontextmanager
async def opened_fence(
    driver: Driver, wanted: Sequence[RestoreFence], survey: Survey, warn: Callable[[str], object]
) -> AsyncGenerator[RestoreFence]:
    """Open fences, and yield the first. ``survey`` is the one on which the restore has based its checks.

    The block precedes the first key. If it fails, the fences are therefore lifted again, unless they have taken over
    keys that an earlier run has left half restored.
    """
    replaces = [old for old in survey.fences if any(new.covers(old) for new in wanted)]
    with advice_on_failure(None, warn):
        fence = wanted[0]._replace(id=await driver.run(open_fences(wanted, replaces=replaces)))
    with advice_on_failure(fence, warn):
        try:
            yield fence
            return
        except ClientError as error:
            if replaces:
                raise
            failure = error
        await driver.run(lift_fences(fence.id))
    raise failure


@contextmanager
def advice_on_stray_marker(fence: RestoreFence) -> Generator[None]:
    """Add the remedy for a marker that was stored although its write has failed."""
    try:
        yield
    except ClientError as error:
        advice = f"no key was restored; if backups now report an unfinished restore, run: {fence.abandon_command}"
        raise type(error)(f"{error.message}; {advice}", definite=error.definite, details=error.details) from error


@contextmanager
def advice_on_failure(fence: RestoreFence | None, warn: Callable[[str], object]) -> Generator[None]:
    """Add the next step to the error or the interruption of a restore that has begun to change the cluster."""
    advice = "the restore is unfinished, so run the same command again"
    if fence is not None:
        advice += f"; until then, its keys stay fenced, unless you abandon it with: {fence.abandon_command}"
    try:
        yield
    except ClientError as error:
        # Another command has lifted the fence, or the nodes have refused to open it.
        if error.details.get("cause") == FENCE_LIFTED or (not fence and isinstance(error, BadRequest | Unsupported)):
            raise
        raise type(error)(f"{error.message}; {advice}", definite=error.definite) from error
    except ConfigError as error:
        raise ConfigError(f"{error}; {advice}") from error
    except asyncio.CancelledError:
        warn(f"interrupted; {advice}")
        raise


def _one_key_per_partition(fence: RestoreFence, placement: str, partitions: int) -> Collection[bytes]:
    """Return a key that does not exist for each partition in which ``fence`` can have keys."""
    name, (prefix, tag), shift = fence.keyspace, fence.selection, partition_shift(partitions)
    only = prefix_partition(name, placement, b"{%b}" % tag if tag else prefix, shift)
    wanted = {only} if only is not None else fence.partitions or range(partitions)
    keys: dict[int, bytes] = {}
    for number in count():
        key = b"%b{%d}" % (MARKER_KEY, number)
        if (partition := key_partition(name, placement, key, shift)) in wanted:
            keys[partition] = key
        if len(keys) == len(wanted):
            break
    return keys.values()
