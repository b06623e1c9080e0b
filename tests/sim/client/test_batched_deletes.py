"""Deletions that are issued together share a request."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.testing.harness.simulated import SimulatedCluster
from kvbus.wire.client_requests import RequestParser

KEYS = [f"k{number}" for number in range(50)]


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_batch_deletes_exactly_its_keys(monkeypatch, mode, typed):
    def parse(self, origin, request_id, fields):
        if fields["op"] == "mdelete":
            batches.append(len(fields["keys"]))
        return parse_batch(self, origin, request_id, fields)

    batches, parse_batch = [], RequestParser._batch
    monkeypatch.setattr(RequestParser, "_batch", parse)
    client = SimulatedCluster(3, {"default": Keyspace(name="default", mode=mode, typed=typed)}).client()
    client.put_many(dict.fromkeys(["kept", *KEYS], "v"))
    replies = client.delete_many([*KEYS, "missing"])
    assert batches == [len(KEYS) + 1]
    assert [entry.key for entry in client.scan()] == [b"kept"]
    for reply in replies:
        with pytest.raises(TypeError, match="whether the key existed"):
            bool(reply)
