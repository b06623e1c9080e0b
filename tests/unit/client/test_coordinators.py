"""A client sends a batch to few coordinators, each of which is a replica of its keys."""

from collections import Counter

import pytest

from kvbus.client.machine.coordinators import Coordinators
from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.routing import RoutingTable
from kvbus.core.placement.copysets import place_copysets
from kvbus.core.placement.grouped import place_grouped
from kvbus.core.placement.table import PlacedNode
from tests.machine_steps import QuietMachine, answer, body, get, sent, topology, up

NODES = [f"tcp://n{number}:1" for number in range(12)]
KEYS = [b"%d" % number for number in range(200)]


def reply(place=place_grouped):
    members = [PlacedNode(name=name, rack=f"r{at % 3}") for at, name in enumerate(NODES)]
    rows = place(None, members, partitions=64, replicas=3, raft_groups=None)
    return topology([[NODES.index(name) for name in row] for row in rows], NODES)


def connected():
    machine = QuietMachine(NODES[:1])
    up(machine, NODES[0])
    for send in machine.flush(0.0):
        answer(machine, send, **reply())
    up(machine, *NODES)
    return machine


def coordinators(sends):
    """Return the coordinator of each key, and check that it is a replica."""
    found = {key: send.address for send in sends for key in body(send).get("keys") or [body(send)["key"]]}
    table = RoutingTable.from_reply(reply())
    assert all(address in table.groups[table.group_of("default", key)] for key, address in found.items())
    return found


def test_a_batch_needs_one_frame_for_each_of_a_few_coordinators():
    sends = sent(connected(), *map(get, KEYS))
    assert coordinators(sends).keys() == set(KEYS)
    assert len(sends) == len({send.address for send in sends}) <= 6


def test_a_single_operation_has_the_same_coordinator_as_in_a_batch():
    machine = connected()
    singly = [send for key in KEYS for send in sent(machine, get(key))]
    assert coordinators(singly) == coordinators(sent(connected(), *map(get, KEYS)))


@pytest.mark.parametrize("is_down", [True, False])
def test_other_replicas_replace_a_coordinator_that_is_down_or_avoided(is_down):
    machine, lost = connected(), sent(connected(), get(KEYS[0]))[0].address
    if is_down:
        machine.links.set(lost, LinkState.DOWN)
    else:
        machine.links.avoid(lost, 1.0)
    found = coordinators(sent(machine, *map(get, KEYS)))
    assert found.keys() == set(KEYS)
    assert lost not in found.values()


def test_replica_sets_have_separate_frames_while_any_owner_is_down():
    machine, table = connected(), RoutingTable.from_reply(reply())
    used = {send.address for send in sent(connected(), *map(get, KEYS))}
    machine.links.set(min(set(NODES) - used), LinkState.DOWN)
    assert len(sent(machine, *map(get, KEYS))) == len({table.group_of("default", key) for key in KEYS})


def test_local_replicas_are_preferred():
    near = frozenset(NODES[::3])
    assert set(Coordinators(RoutingTable.from_reply(reply()), near, 5).of_group.values()) == near


@pytest.mark.parametrize("place", [place_grouped, place_copysets])
def test_many_clients_spread_their_load_over_all_nodes(place):
    table, load = RoutingTable.from_reply(reply(place)), Counter()
    for offset in range(240):
        for group, address in Coordinators(table, frozenset(), offset).of_group.items():
            load[address] += table.sizes[group]
    assert max(load.values()) <= 1.25 * load.total() / len(NODES)
