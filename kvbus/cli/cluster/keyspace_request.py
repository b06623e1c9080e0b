"""The admin request that adds a keyspace or changes its settings."""

from collections.abc import Mapping

from kvbus.cli.connection import ClusterConnection

DEADLINE_MS = 15_000


def set_keyspace(connection: ClusterConnection, name: str, settings: Mapping[str, object]) -> None:
    connection.client.admin("keyspace", {"name": name, **settings}, deadline_ms=DEADLINE_MS)
