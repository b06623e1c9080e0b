"""Reads the markers of unfinished restores, and deletes those that have outlived their restores."""

from collections.abc import Collection, Mapping, Sequence
from functools import partial

from kvbus.backup.driver import Driver
from kvbus.backup.page_writer import with_retries
from kvbus.backup.survey import survey_ready_members
from kvbus.client import AsyncClient
from kvbus.core.backup.marker import MARKER_KEY, Marker


async def read_markers(client: AsyncClient, keyspaces: Sequence[str]) -> dict[str, list[Marker]]:
    """Return the markers of the unfinished restores into each keyspace."""
    replies = await with_retries([partial(client.get, MARKER_KEY, keyspace=name) for name in keyspaces])
    values = [[] if reply is None else reply.values for reply in replies]
    return {name: [*filter(None, map(Marker.decode, each))] for name, each in zip(keyspaces, values, strict=True)}


async def delete_markers(client: AsyncClient, keyspaces: Collection[str]) -> None:
    await with_retries([partial(client.delete, MARKER_KEY, keyspace=name) for name in keyspaces])


async def delete_finished(
    driver: Driver, client: AsyncClient, markers: Mapping[str, Sequence[Marker]]
) -> dict[str, Marker]:
    """Delete the markers of the restores that were killed after they had lifted their fences, and return them."""
    fenced = {name: each for name, found in markers.items() for each in found if each.has_fence}
    # The fences are read after the markers, because another restore may be starting.
    fences = (await driver.run(survey_ready_members())).fences if fenced else []
    finished = {
        name: marker
        for name, marker in fenced.items()
        if not any(each.keyspace == name and each.guards(marker) for each in fences)
    }
    await delete_markers(client, finished)
    return finished
