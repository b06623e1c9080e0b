"""``kvbus restore --abandon``: lift the fence of an unfinished restore, and leave its keys as they are."""

import asyncio

from kvbus.backup.abandon import abandon
from kvbus.cli.backup.connections import open_client, open_driver
from kvbus.cli.cluster_options import ClusterOptions
from kvbus.cli.connection import ClusterConnection, connected
from kvbus.cli.output import Output, print_json, report_errors, say


def abandon_restore(restore_id: int, cluster: ClusterOptions, output: Output) -> None:
    with report_errors(output), connected(cluster, routing="topology") as connection:
        keyspaces = asyncio.run(_abandon(connection, restore_id))
    if output is Output.JSON:
        print_json({"abandoned": restore_id, "keyspaces": keyspaces})
    else:
        say(f"restore {restore_id} is abandoned; its keys in {', '.join(keyspaces)} may be only partly restored")


async def _abandon(connection: ClusterConnection, restore_id: int) -> list[str]:
    async with open_driver(connection) as driver, open_client(connection) as client:
        return await abandon(driver, client, restore_id)
