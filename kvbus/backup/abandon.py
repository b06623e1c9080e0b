"""Abandons an unfinished restore: deletes its markers and lifts its fence, and leaves its keys as they are."""

from kvbus.backup.driver import Driver
from kvbus.backup.fence import lift_fences
from kvbus.backup.markers import delete_markers, read_markers
from kvbus.backup.survey import survey_ready_members
from kvbus.client import AsyncClient
from kvbus.errors import BadRequest


async def abandon(driver: Driver, client: AsyncClient, restore_id: int) -> list[str]:
    """Abandon the restore whose fence has this id, and return its keyspaces.

    Raises:
        ClientError: There is no such restore, or a request has failed.
    """
    survey = await driver.run(survey_ready_members())
    fences = survey.fences
    if not (keyspaces := [each.keyspace for each in fences if each.id == restore_id]):
        others = ", ".join(dict.fromkeys(str(each.id) for each in fences))
        state = f"kvbus status shows the unfinished ones: {others}" if others else "no keys are fenced"
        raise BadRequest(f"there is no unfinished restore {restore_id}; {state}")
    # A marker without its fence would stand for a restore that has finished, so the markers are deleted first.
    markers = await read_markers(client, [name for name in keyspaces if name in survey.keyspaces])
    kept = [each for each in fences if each.id != restore_id]
    needed = [each.keyspace for each in kept if any(map(each.guards, markers.get(each.keyspace, ())))]
    own = [name for name in markers if name not in needed]
    await delete_markers(client, own)
    await driver.run(lift_fences(restore_id))
    return keyspaces
