"""The request that adds a keyspace or changes its settings, for ``kvbus keyspace`` and ``kvbus cluster up``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import cast

from kvbus.cli.connection import ClusterConnection
from kvbus.cli.output import print_stderr
from kvbus.cli.status.findings import replica_set
from kvbus.cli.status.guarantees import reads_see_writes
from kvbus.core.capabilities import reported_capabilities
from kvbus.core.keyspace import Keyspace

DEADLINE_MS = 15_000


def set_keyspace(connection: ClusterConnection, name: str, settings: Mapping[str, object]) -> None:
    """Add a keyspace or change its settings, and warn if a new keyspace gets a default quorum that is too small."""
    # These are fetched first, so that the command cannot fail after the change has been made.
    is_new, topology = name not in connection.keyspaces, connection.topology
    connection.client.admin("keyspace", {"name": name, **settings}, deadline_ms=DEADLINE_MS)
    if not is_new or {"r", "w"} <= settings.keys():
        return
    owners = cast("Sequence[Sequence[int]]", topology["owners"])[0]
    replicas = replica_set(owners, cast("Sequence[Mapping[str, object]]", topology["nodes"]))
    default = Keyspace(name=name).with_replicas(len(owners))
    r, w = cast("int | str", settings.get("r", default.r)), cast("int | str", settings.get("w", default.w))
    uses_quorums = reported_capabilities(connection.hello, str(settings["mode"])).uses_quorums
    if uses_quorums and not reads_see_writes(r, w, replicas):
        print_stderr(
            f"kvbus: keyspace {name} has r = {r} and w = {w} with {len(owners)} replicas, so a read can miss an "
            f"acknowledged write; to prevent that, run: kvbus keyspace set {name} --r quorum --w quorum"
        )
