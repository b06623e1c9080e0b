"""Indexes in a simulated cluster."""

import json

from kvbus import IndexNotReady
from kvbus.core.indexes.definition import Definition, Field
from kvbus.core.keyspace import Keyspace
from kvbus.testing.harness.simulated import SimulatedCluster

BY_RANK = Definition("t/{", [Field.plain("number:rank")])
BY_STATUS = Definition("t/{", [Field.plain("text:status"), Field.plain("number:rank")], per_tag=True)


def cp_cluster(nodes=1, **settings):
    settings = {"mode": "cp", "placement": "tags", **settings}
    return SimulatedCluster(nodes, {"default": Keyspace(name="default", **settings)})


def ticket(rank, status="open", **others):
    return json.dumps({"status": status, "rank": rank, **others}).encode()


def tickets(count, tags=5, **others):
    """Return tickets whose order by rank differs from their order by key."""
    return {b"t/{%d}/%d" % (rank % tags, rank * 7919 % 10007): ticket(rank, **others) for rank in range(count)}


def add_index(client, definition=BY_RANK, keyspace="default"):
    client.admin("keyspace", {"name": keyspace, "add_index": definition.text})


def drop_index(client, definition=BY_RANK, keyspace="default"):
    client.admin("keyspace", {"name": keyspace, "drop_index": definition.id})


def is_ready(client, definition=BY_RANK, **options):
    try:
        client.index_page(definition.id, definition.prefix, limit=1, **options)
    except IndexNotReady:
        return False
    return True


def wait_for_index(cluster, definition=BY_RANK, **options):
    with cluster.client() as client:
        for _ in range(100):
            if is_ready(client, definition, **options):
                return
            cluster.sleep(0.2)
    raise AssertionError("the index is still incomplete")


def build_index(cluster, definition=BY_RANK):
    add_index(cluster.client(), definition)
    wait_for_index(cluster, definition)


def pages(client, definition=BY_RANK, prefix=None, **arguments):
    found, cursor = [], None
    while not found or cursor:
        found.append(client.index_page(definition.id, prefix or definition.prefix, cursor=cursor, **arguments))
        cursor = found[-1].cursor
    return found


def rows(client, *arguments, **named):
    """Return the keys and values of all pages of a query."""
    return [row for page in pages(client, *arguments, **named) for row in zip(page.keys, page.values, strict=True)]


def index_keys(world, name):
    """Return the keys of a node's index entries and markers, in all keyspaces."""
    pairs = world.processes[name].engine.scan(b"", b"\xff" * 8)
    return [key for key, record in pairs if record and key[4] & 0x80 and key[6:8] == b"\xff\xff"]
