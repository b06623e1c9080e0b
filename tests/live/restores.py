"""Observes a restore that runs in another process."""

from kvbus.backup.page_writer import BulkClient
from tests.live.polling import wait_for


def wait_for_restored_key(client, prefix):
    """Wait for a key that a restore has written. Only the reads of a restore pass the fence of an empty keyspace."""
    BulkClient.pass_fence(client, 1)
    wait_for(lambda: next(iter(client.scan(prefix, page_keys=1)), None))
    BulkClient.pass_fence(client, None)
