"""A restore may raise ``rev_base`` while a transaction is in flight."""

import pytest

from kvbus import TxnConflict
from kvbus.core.keyspace import Keyspace
from kvbus_modes.cp.requests import calls
from tests.sim.support.node_requests import ask
from tests.sim.support.transaction_cluster import cluster

BASE = 1 << 50


def test_a_conflict_under_the_old_base_is_reported_and_can_be_retried(monkeypatch):
    world = cluster({"default": Keyspace(name="default", mode="cp", placement="tags")})
    client = world.client()
    revision = client.put("{a}x", "1").rev + BASE
    ask(world, "n1", "admin.keyspace", name="default", rev_base=BASE)
    world.timeline.run(3)
    with monkeypatch.context() as patch:
        # The request is built with the old base of 0, and its result is converted with the new base.
        patch.setattr(calls, "expected_indexes", lambda revisions, base: revisions)
        with pytest.raises(TxnConflict, match="nothing was written") as raised:
            client.txn(expect={"{a}x": revision}, put={"{a}x": "2"})
    assert raised.value.current[b"{a}x"].rev == revision
    assert client.txn(expect={"{a}x": revision}, put={"{a}x": "2"}, get=["{a}x"]).reads[0].value == b"1"
