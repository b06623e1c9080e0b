"""The forms that version 0.3.0 offered to plug-ins keep their behaviour."""

import pytest

from kvbus.core import pacing
from kvbus.core.request import ClientOrigin
from kvbus.errors import Overloaded, ReadOnly
from kvbus.ports import Call, Links, Metrics
from kvbus.ports.disk_reserve import DiskReserve
from kvbus.ports.range_removal import RangeRemoval

MIB = 1 << 20


@pytest.mark.parametrize(("free_mib", "refusals"), [(30, 0), (15, 1), (8, 2), (4, 3)])
def test_reserve_refuses_clients_then_replication_then_deletes(free_mib, refusals):
    reserve = DiskReserve()
    reserve.update(free_mib * MIB, (100 - free_mib) * MIB)
    refused = [not reserve.admit(100), reserve.refuses_replication, reserve.refuses_deletes]
    assert refused == [True] * refusals + [False] * (3 - refusals)
    assert reserve.admit_replicated(100) == (refusals < 2)


def test_reserve_counts_the_pending_bytes_that_an_engine_sets():
    reserve = DiskReserve()
    reserve.update(30 * MIB, 70 * MIB)
    reserve.check_replication(100)
    reserve.pending_bytes += 28 * MIB
    with pytest.raises(ReadOnly):
        reserve.check_replication(100)


def test_drop_ranges_needs_no_earlier_step():
    dropped = []

    class IdleEngine:
        applied_lsn = durable_lsn = 0

        def drop_range(self, start, end):
            dropped.append((start, end))

    assert RangeRemoval(IdleEngine(), [(b"a", b"b")], 128, 4096).drop_ranges()
    assert dropped == [(b"a", b"b")]


def test_loads_of_keyspaces_count_replies_and_refusals():
    loads, call = Metrics().keyspaces, Call(ClientOrigin(b"c", False), 1, "mput", "put", 3, True)
    loads.set_keyspaces(["carts"])
    call.keyspace, call.errors = "carts", [(0, Overloaded("busy"))]
    loads.record_reply(call, 70)
    loads.record_refusal("carts", 4, 20)
    load = loads.by_name["carts"]
    assert (load.operations["put"], load.refused, load.received_bytes, load.sent_bytes) == (2, 5, 20, 70)


def test_transfer_throttle_follows_its_function():
    assert pacing.TransferThrottle().charge(MIB, 5.0) == 5.0
    assert pacing.TransferThrottle(lambda: 0.05).charge(MIB, 5.0) == pytest.approx(5.8, abs=0.05)


def test_peer_lags_while_its_write_is_late_but_not_hopeless():
    links = Links(0, 3)
    links.sent(1, 10.0, 100, 1)
    links.sent(2, 10.0)
    assert [links.lagging(now) for now in (10.1, 10.3, 10.6)] == [[], [1], []]
    links.record_write_ack(1, 1)
    links.settled(1)
    assert links.lagging(10.3) == []
