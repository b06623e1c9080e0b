"""Abandons an unfinished restore: lifts its fence and deletes its markers, and leaves its keys as they are."""

from kvbus.backup.driver import Driver
from kvbus.backup.fence import lift_fences
from kvbus.backup.markers import delete_finished, read_markers
from kvbus.backup.survey import survey_ready_members
from kvbus.client import AsyncClient
from kvbus.errors import BadRequest, ClientError


async def abandon(driver: Driver, client: AsyncClient, restore_id: int) -> list[str]:
    """Abandon the restore whose fence has this id, and return its keyspaces.

    The fence is lifted first, because the outage that has stopped the restore may also keep its markers from being
    deleted. A repetition deletes the markers that are left.

    Raises:
        ClientError: There is no such restore, or a request has failed.
    """
    survey = await driver.run(survey_ready_members())
    if keyspaces := [each.keyspace for each in survey.fences if each.id == restore_id]:
        await driver.run(lift_fences(restore_id))
    try:
        stored = await read_markers(
            client, [name for name in keyspaces or survey.keyspaces if name in survey.keyspaces]
        )
        finished = await delete_finished(driver, client, stored)
    except ClientError as error:
        raise type(error)(
            f"restore {restore_id} no longer fences any key, but backups are degraded until its marker is deleted: "
            f"{error.message}; then run the same command again",
            definite=error.definite,
        ) from error
    if not (keyspaces or finished):
        others = ", ".join(dict.fromkeys(str(each.id) for each in survey.fences))
        state = f"kvbus status shows the unfinished ones: {others}" if others else "no keys are fenced"
        raise BadRequest(f"there is no unfinished restore {restore_id}; {state}")
    return keyspaces or finished
