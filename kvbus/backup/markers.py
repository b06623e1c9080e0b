"""The markers of unfinished restores.

A keyspace has one marker key, but several of its tenants can be restored at once. A restore with a fence therefore
keeps its marker in that fence. The key then shows only that such a restore has begun to write.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial

from kvbus.backup.driver import Driver
from kvbus.backup.page_writer import with_retries
from kvbus.backup.survey import survey_ready_members
from kvbus.client import AsyncClient
from kvbus.core.backup.marker import MARKER_KEY, Marker
from kvbus.core.topology.fences import RestoreFence

type Markers = Mapping[str, Sequence[Marker]]


async def read_markers(client: AsyncClient, keyspaces: Sequence[str]) -> dict[str, list[Marker]]:
    """Return the values of the marker key in each keyspace."""
    replies = await with_retries([partial(client.get, MARKER_KEY, keyspace=name) for name in keyspaces])
    values = [[] if reply is None else reply.values for reply in replies]
    return {name: [*filter(None, map(Marker.decode, each))] for name, each in zip(keyspaces, values, strict=True)}


def unfinished_runs(keyspace: str, stored: Markers, fences: Sequence[RestoreFence]) -> Iterator[tuple[int, Marker]]:
    """Yield the marker of each unfinished restore into ``keyspace``, after the id of its fence or 0."""
    yield from ((0, each) for each in stored.get(keyspace, ()) if not each.has_fence)
    for fence in fences:
        if fence.keyspace == keyspace and (marker := Marker.decode(fence.marker.encode())) is not None:
            yield fence.id, marker


async def write_markers(client: AsyncClient, markers: Mapping[str, Marker], *, is_exact: bool) -> None:
    """Store the marker of a restore in each keyspace, unless the key identifies a restore that must outlast it."""
    stored = await read_markers(client, [*markers])
    wanted = {name: each.encode(is_exact=is_exact) for name, each in markers.items() if _may_write(each, stored[name])}
    await with_retries([partial(client.put, MARKER_KEY, value, keyspace=name) for name, value in wanted.items()])


def _may_write(marker: Marker, stored: Sequence[Marker]) -> bool:
    unfenced = [each for each in stored if not each.has_fence]
    if marker.is_merge:
        return not (stored if marker.has_fence else unfenced)
    return all(map(marker.covers, unfenced))


async def release_markers(driver: Driver, client: AsyncClient, keyspaces: Sequence[str], marker: Marker) -> None:
    """Delete the marker keys after the restore of ``marker``, or pass them on to a restore that still has a fence."""
    stored = await read_markers(client, keyspaces)
    owned = [name for name in keyspaces if all(each.has_fence or marker.covers(each) for each in stored[name])]
    # The fences are read after the markers, because another restore may be starting.
    fences = (await driver.run(survey_ready_members())).fences
    heirs = {each.keyspace: each.marker for each in fences if each.keyspace in owned and each.marker}
    puts = {name: value for name, value in heirs.items() if not all(each.has_fence for each in stored[name])}
    await with_retries([partial(client.put, MARKER_KEY, value, keyspace=name) for name, value in puts.items()])
    await delete_markers(client, [name for name in owned if name not in heirs])


async def delete_markers(client: AsyncClient, keyspaces: Collection[str]) -> None:
    await with_retries([partial(client.delete, MARKER_KEY, keyspace=name) for name in keyspaces])


async def delete_finished(driver: Driver, client: AsyncClient, stored: Markers) -> list[str]:
    """Delete the marker keys that have outlived all fences of their keyspaces, and return those keyspaces."""
    names = [name for name, found in stored.items() if found and all(each.has_fence for each in found)]
    # The fences are read after the markers, because another restore may be starting.
    fenced = [each.keyspace for each in (await driver.run(survey_ready_members())).fences] if names else []
    await delete_markers(client, finished := [name for name in names if name not in fenced])
    return finished
