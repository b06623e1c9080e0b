"""A topology change is validated against the document that it changes, even if the receiving node is out of date."""

from collections.abc import Mapping
from dataclasses import replace
from itertools import count

import pytest

from kvbus.core.keyspace import Keyspace, space_of
from kvbus.sim.world import World
from tests.sim.support.membership import KEYS, world_of
from tests.sim.support.node_requests import ask, order, refusal
from tests.sim.support.restarts import restart


def added(**settings):
    """Return the keyspace that a command with these settings adds."""
    return Keyspace(**{"r": "quorum", "w": "quorum", **settings})


def isolated_n3() -> World:
    world = world_of(3, 1)
    order(world, "n1", "keyspace", name="first")
    world.timeline.run(2)
    world.partition("n3 | n1,n2")
    world.timeline.run(5)
    return world


def ask_n3_and_heal(world: World, op: str, **fields: object) -> Mapping[str, object]:
    """Send a request to n3 while it is still partitioned, and return the reply that it gives afterwards."""
    replies = []
    client = world.open_plain_client("n3")
    world.timeline.run(1)
    client.ask({"op": f"admin.{op}", "deadline_ms": 15_000, **fields}, replies.append, patience=20)
    world.timeline.run(0.3)
    world.heal()
    world.timeline.run(20, until=lambda: bool(replies))
    world.timeline.run(3)
    return replies[0]


def served(world: World, name: str) -> set[Keyspace]:
    return {process.node.keyspaces[name] for process in world.processes.values()}


def names_with_one_hash() -> tuple[str, str]:
    seen = {}
    for name in (f"k{number}" for number in count()):
        if (other := seen.setdefault(space_of(name), name)) != name:
            return other, name
    raise AssertionError


@pytest.mark.parametrize(
    ("mode", "late", "message"),
    [
        ("cp", {"mode": "ap"}, "has mode cp"),
        ("ap", {"mode": "cp"}, "has mode ap"),
        ("cp", {"w": 3}, "omit w"),
    ],
)
def test_request_that_conflicts_with_a_concurrently_added_keyspace_is_rejected(mode, late, message):
    world = isolated_n3()
    order(world, "n1", "keyspace", name="ledger", mode=mode)
    assert message in refusal(ask_n3_and_heal(world, "keyspace", name="ledger", **late))[1]
    assert served(world, "ledger") == {added(name="ledger", mode=mode)}


def test_a_request_without_a_mode_keeps_the_mode_of_a_concurrently_added_keyspace():
    world = isolated_n3()
    order(world, "n1", "keyspace", name="ledger", mode="cp")
    assert ask_n3_and_heal(world, "keyspace", name="ledger")["ok"]
    assert world.topology.state.keyspaces[-1] == added(name="ledger", mode="cp")


def test_two_names_with_one_hash_cannot_be_added_concurrently():
    world, (one, other) = isolated_n3(), names_with_one_hash()
    order(world, "n1", "keyspace", name=one)
    assert "same hash" in refusal(ask_n3_and_heal(world, "keyspace", name=other))[1]


def test_concurrent_changes_of_different_settings_both_take_effect():
    world = isolated_n3()
    order(world, "n1", "keyspace", name="first", w=3)
    assert ask_n3_and_heal(world, "keyspace", name="first", r=1)["ok"]
    assert served(world, "first") == {Keyspace(name="first", r=1, w=3)}


def test_a_change_that_looks_unnecessary_to_an_outdated_node_still_takes_effect():
    world = isolated_n3()
    order(world, "n1", "keyspace", name="first", w=3)
    assert ask_n3_and_heal(world, "keyspace", name="first", w=2)["ok"]
    assert served(world, "first") == {added(name="first", w=2)}


def test_a_change_that_looks_invalid_to_an_outdated_node_still_takes_effect():
    world = isolated_n3()
    world.join("n4", lambda: world.partition("n3 | n1,n2,n4"))
    world.timeline.run(60, until=lambda: "n4" in world.processes)
    assert len(world.processes["n3"].topology.members) == 3
    assert ask_n3_and_heal(world, "leave", name="n2")["ok"]
    assert world.topology.state.entries[1].is_leaving


@pytest.mark.parametrize("deadline_ms", [100, 60_000])
def test_a_minority_refuses_an_invalid_change_without_waiting_for_a_quorum(deadline_ms):
    reply = ask(isolated_n3(), "n3", "admin.leave", name="n2", deadline_ms=deadline_ms)
    assert refusal(reply) == ("bad_request", "without n2 each key would have 2 replicas instead of 3; add a node first")


def test_a_minority_does_not_report_success_from_its_outdated_document():
    world = isolated_n3()
    order(world, "n1", "weigh", name="n1", weight=2)
    assert refusal(ask(world, "n3", "admin.weigh", name="n1", weight=1))[0] == "no_quorum"


def test_a_cluster_whose_document_turned_a_cp_keyspace_into_ap_starts_with_its_cp_data():
    world = world_of(3, 1)
    order(world, "n1", "keyspace", name="ledger", mode="cp")
    world.client("n1", keyspace="ledger").put_many(dict.fromkeys(KEYS, b"100"))
    damaged = replace(world.topology.state.next(), keyspaces=(Keyspace(name="ledger", mode="ap"),))
    for name, process in world.processes.items():
        assert process.directory.save_topology(replace(process.directory.paxos_state, document=damaged))
        world.kill(name)
    for name in world.names:
        world.start(name)
    world.settle()
    world.timeline.run(5)
    assert served(world, "ledger") == {Keyspace(name="ledger", mode="cp")}
    # A new node has no record of the mode, so it depends on the repaired document.
    world.join("n4")
    world.timeline.run(30, until=lambda: "n4" in world.processes and not world.is_rebalancing())
    assert served(world, "ledger") == {Keyspace(name="ledger", mode="cp")}
    client = world.client("n4", keyspace="ledger")
    assert [client.get(key).values for key in KEYS] == [[b"100"]] * len(KEYS)


def test_the_recorded_mode_of_a_keyspace_that_no_longer_exists_does_not_apply_to_a_new_one():
    world = world_of(3, 1)
    directory = world.processes["n1"].directory
    directory.identity = directory._identity_file.record_keyspaces(
        directory.identity, lambda name: False, modes={"former": "cp"}, placements={}, typed={}
    )
    order(world, "n1", "keyspace", name="former", mode="ap")
    restart(world, "n1")
    assert served(world, "former") == {added(name="former", mode="ap")}
