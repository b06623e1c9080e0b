"""A node exports in smaller slices while it serves clients."""

import pytest

from kvbus.node.backup.pins import PageReader
from tests.sim.support.backups import back_up, cluster, fill

pytestmark = pytest.mark.tier("nightly")


def test_slices_shrink_under_client_load_and_the_backup_stays_complete(monkeypatch):
    world = cluster(1, partitions=1)
    rows, client, sizes = fill(world, "default", 600), world.open_plain_client("n1"), []
    read_slice = PageReader.read_slice

    def counted(reader, *arguments):
        before = len(reader._page.keys)
        has_records = read_slice(reader, *arguments)
        sizes.append(len(reader._page.keys) - before)
        return has_records

    def get(request):
        client.ask({"op": "get", "key": b"k1"}, lambda reply: None, patience=1)

    monkeypatch.setattr(PageReader, "read_slice", counted)
    assert back_up(world, get, keyspaces=["default"])[1] == {"default": rows}
    # The first slice may be read before the get arrives.
    busy = max(sizes[1:])
    sizes.clear()
    world.timeline.run(2)
    assert back_up(world, keyspaces=["default"])[1] == {"default": rows}
    assert 4 * busy <= max(sizes)
