"""Helpers that fill, back up and compare real clusters."""

import os

from kvbus import Client

BANK = '[keyspaces.default]\nmode = "ap"\n[keyspaces.bank]\nmode = "cp"\n'


def partitions(number):
    return f"[cluster]\npartitions = {number}\n"


def contents(cluster, keyspace, prefix=b""):
    with Client(cluster.addresses, keyspace=keyspace) as client:
        return {entry.key: sorted(entry.values) for entry in client.scan(prefix, with_values=True)}


def fill(cluster, keyspace, number, prefix=b"key"):
    items = {prefix + b"%d" % each: os.urandom(50) for each in range(number)}
    with Client(cluster.addresses, keyspace=keyspace, deadline_ms=30_000) as client:
        client.put_many(items, raise_on_error=True)
    return {key: [value] for key, value in items.items()}
