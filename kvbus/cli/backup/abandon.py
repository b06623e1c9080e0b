"""``kvbus restore --abandon``: lift the fence of an unfinished restore, and leave its keys as they are."""

import asyncio

from kvbus.backup.fence import lift_fences
from kvbus.backup.markers import delete_markers, read_markers
from kvbus.backup.survey import survey_ready_members
from kvbus.cli.backup.connections import open_client, open_driver
from kvbus.cli.cluster_options import ClusterOptions
from kvbus.cli.connection import ClusterConnection, connected
from kvbus.cli.output import Output, print_json, report_errors, say
from kvbus.errors import BadRequest


def abandon_restore(restore_id: int, cluster: ClusterOptions, output: Output) -> None:
    with report_errors(output), connected(cluster, routing="topology") as connection:
        keyspaces = asyncio.run(_abandon(connection, restore_id))
    if output is Output.JSON:
        print_json({"abandoned": restore_id, "keyspaces": keyspaces})
    else:
        say(f"restore {restore_id} is abandoned; its keys in {', '.join(keyspaces)} may be only partly restored")


async def _abandon(connection: ClusterConnection, restore_id: int) -> list[str]:
    async with open_driver(connection) as driver, open_client(connection) as client:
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
