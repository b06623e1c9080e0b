"""The cost of a backup follows its data, and not the number of keyspaces multiplied by partitions or timeouts."""

from collections import Counter
from itertools import accumulate, takewhile
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.backup.procedure import _CONCURRENT_KEYSPACES
from kvbus.core.keyspace import Keyspace
from kvbus.errors import CorruptionError
from kvbus.node.backup.pins import Pin
from kvbus.ports.export import Prepared
from tests.sim.support.backups import back_up, fill
from tests.sim.support.worlds import settled_world

NAMES = ["default", *(f"tenant{number}" for number in range(7))]
NODES, KEYS = 3, 2
PARTITIONS = st.sets(st.integers(1, 9), max_size=5)


def filled_world(mode, nodes=NODES):
    keyspaces = {name: Keyspace(name=name, mode=mode) for name in NAMES}
    world = settled_world(nodes, partitions=32, keyspaces=keyspaces, run_seconds=3)
    rows = {name: fill(world, name, KEYS) for name in NAMES}
    world.timeline.run(1)
    return world, rows


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_empty_partitions_cost_no_requests(mode):
    (world, rows), requests = filled_world(mode), Counter()
    assert back_up(world, lambda request: requests.update([request.operation]))[1] == rows
    # Each node exports its first partition, and then only those that have a key.
    assert requests["export"] <= len(NAMES) * (NODES + KEYS)


def test_several_ap_keyspaces_are_exported_at_a_time():
    (world, _), requests = filled_world("ap"), []
    back_up(world, requests.append)
    changes = [{"pin": 1, "unpin": -1}.get(each.operation, 0) for each in requests if each.node == "n1"]
    assert 1 < max(accumulate(changes)) <= _CONCURRENT_KEYSPACES


def test_a_backup_is_complete_if_nodes_report_no_empty_partitions(monkeypatch):
    world, rows = filled_world("cp")
    monkeypatch.setattr(Pin, "empty_after", lambda *_: [])
    assert back_up(world)[1] == rows


@given(PARTITIONS, PARTITIONS, PARTITIONS, PARTITIONS)
def test_only_partitions_without_stored_unapplied_or_corrupt_records_are_empty(pinned, stored, unapplied, corrupt):
    keyspace = Keyspace(name="default")

    def scan(start, end):
        for partition in sorted(stored | corrupt):
            if start <= (key := keyspace.engine_head(partition) + b"k") < end:
                if partition in corrupt:
                    raise CorruptionError("a block is corrupt", path="table", offset=0)
                yield key, b"record"

    pin = Pin(exporter=None, used_at=0, prepared=Prepared([0, *pinned]), snapshot=SimpleNamespace(scan=scan))
    pin.unapplied = {keyspace.engine_head(partition) + b"u": b"record" for partition in unapplied}
    expected = [*takewhile(lambda each: each not in stored | unapplied | corrupt, sorted(pinned))]
    empty = pin.empty_after(keyspace, 0)
    assert empty == (expected[: len(empty)] if corrupt else expected)


def test_later_keyspaces_do_not_wait_for_a_member_that_fails_during_the_backup():
    (world, rows), pinned = filled_world("ap"), []

    def fail_at_first_pin(request):
        if request.operation == "pin" and request.node == "n3":
            pinned.append(request.fields["ks"])
            if world.processes["n3"].is_up:
                world.kill("n3")

    assert back_up(world, fail_at_first_pin)[1] == rows
    assert sorted(set(pinned)) == NAMES[:_CONCURRENT_KEYSPACES]


def test_a_salvage_asks_the_lost_members_for_their_ranks_only_once():
    (world, _), asked = filled_world("ap", nodes=5), []
    for name in ("n2", "n3", "n4", "n5"):
        world.kill(name)

    def observe(request):
        if request.operation == "backup" and request.fields.get("salvage"):
            asked.append(request.node)

    entries, _ = back_up(world, observe, allows_stale=True)
    assert [name for name, entry in entries.items() if entry.missing_partitions] == NAMES
    assert asked.count("n2") == 1
