"""Creates the driver and the clients of a backup or a restore from a command's connection to the cluster."""

from collections.abc import Mapping

from kvbus.backup.driver import Driver, Endpoint
from kvbus.backup.page_writer import BulkClient
from kvbus.backup.repository import Repository
from kvbus.cli.connection import ClusterConnection
from kvbus.client import AsyncClient
from kvbus.client.facts import typed_topology

_DEADLINE_MS = 15_000


def open_driver(connection: ClusterConnection, repository: Repository | None = None) -> Driver:
    """Return a driver that discovers the members through ``connection``, and refreshes that connection's topology."""

    def discover() -> tuple[Mapping[str, object], dict[str, Endpoint]]:
        connection.topology = typed_topology(connection.client.topology())
        return connection.topology, {node.name: Endpoint(*connection.target(node)) for node in connection.members}

    return Driver(discover, repository)


def open_client(connection: ClusterConnection, client_class: type[AsyncClient] = AsyncClient) -> AsyncClient:
    """Return a client that is connected to all members. A write without a fence needs an id to be repeated safely."""
    members = {target.address: target.member for target in map(connection.target, connection.members)}
    return client_class(
        list(members),
        deadline_ms=_DEADLINE_MS,
        expected=members,
        key=connection.key,
        retry_writes=client_class is not BulkClient,
    )
