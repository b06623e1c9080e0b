"""Which force-removals can lose an acknowledged AP write, and what ``--force`` changes about them."""

from dataclasses import replace
from functools import partial

import pytest

from kvbus.cluster.force_remove import ForceRemoval, Report
from kvbus.core.links import Links
from kvbus.core.topology import Topology
from kvbus.core.topology.document import Move
from kvbus.errors import BadRequest
from kvbus.identity.loss_rules import with_consent
from tests.unit.core.members import member

EPOCH, MEMBERS = 5, 7
REPLACING, ADDING, MOVING = Move(2, None, EPOCH), Move(2, None, EPOCH - 1), Move(2, 4, EPOCH)


def without(nodes, document):
    entries = tuple(replace(each, is_gone=each.is_gone or at in nodes) for at, each in enumerate(document.entries))
    return replace(document, entries=entries)


def remove(removed, *, owners=3, gone=(), rebuilding=(), move=None, is_forced=False, has_ap=True, dcs=None):
    """Remove members of a cluster whose first members own the only partition. Return the next document.

    ``dcs`` names each member's data centre, which can then acknowledge writes alone.
    """
    topology = Topology.first(members=[member(f"n{i + 1}") for i in range(MEMBERS)], partitions=1, replicas=3)
    rows, moves = (tuple(range(owners)),), {0: move} if move else {}
    document = without(gone, replace(topology.state, epoch=EPOCH, grown=EPOCH - 1, owners=rows, goal=rows, moves=moves))
    if dcs:
        entries = zip(document.entries, dcs.ljust(MEMBERS, "z"), strict=True)
        document = replace(
            document, entries=tuple(replace(each, member=replace(each.member, dc=dc)) for each, dc in entries)
        )
    links = Links(0, MEMBERS)
    for peer in range(1, MEMBERS):
        links.set(peer, True)
    removal = ForceRemoval(
        lambda before: with_consent(without(removed, before.next()), [0], []), topology, links, {},
        raft_mode=lambda document: None, has_leaderless_keyspaces=partial(bool, has_ap), is_forced=is_forced,
        has_local_writes=partial(bool, dcs), query_id=1, now=0.0, deadline=0.0,
    )  # fmt: skip
    for node in range(MEMBERS):
        removal.record_report(node, Report(EPOCH, node in rebuilding, {}), 0.0)
    return removal.apply(document)


SAFE = [
    ({1}, {}),
    ({1, 5}, {}),
    ({1}, {"owners": 2}),
    ({1, 2}, {"owners": 4}),
    ({1}, {"rebuilding": {1, 5}}),
    ({5}, {"rebuilding": {1, 2}}),
    ({1}, {"move": MOVING}),
    ({4}, {"move": MOVING}),
    ({2}, {"move": REPLACING}),
    ({1}, {"move": ADDING}),
    ({1, 2}, {"has_ap": False}),
    ({3, 4, 5}, {"owners": 6}),
    ({2, 3}, {"owners": 6, "dcs": "aaabbb"}),
    ({2}, {"dcs": "aab"}),
    ({1}, {"owners": 5, "dcs": "baabb", "move": ADDING}),
]
UNSAFE = [
    ({1, 2}, {}, "n1"),
    ({1, 2, 3}, {"owners": 5}, "n1, n5"),
    ({1}, {"gone": {2}}, "n1"),
    ({1}, {"rebuilding": {2}}, "n3"),
    ({1}, {"move": REPLACING}, "n1, n3"),
    ({1, 4}, {"move": MOVING}, "n1, n3"),
    ({1, 4}, {"move": MOVING._replace(epoch=EPOCH - 1)}, "n1, n3"),
    ({4}, {"move": MOVING, "rebuilding": {1}}, "n2"),
    ({1, 2}, {"move": ADDING}, "n1"),
    ({1, 3}, {"owners": 4, "move": ADDING}, "n1, n3"),
    ({1, 2}, {"gone": {0}}, "n1, n2, n3"),
    ({3, 4}, {"owners": 6, "dcs": "aaabbb"}, "n1, n2, n3, n6"),
    ({3}, {"owners": 6, "dcs": "aaabbb", "rebuilding": {4}}, "n5"),
    ({1, 3}, {"owners": 7, "dcs": "aaaabbb", "move": ADDING}, "n1, n3, n5, n6, n7"),
]


@pytest.mark.parametrize(("removed", "options"), SAFE)
@pytest.mark.parametrize("is_forced", [False, True])
def test_removal_that_leaves_a_complete_replica_in_every_majority_records_no_loss(removed, options, is_forced):
    after = remove(removed, is_forced=is_forced, **options)
    assert (after.epoch, after.losses.epoch) == (EPOCH + 1, 0)


@pytest.mark.parametrize(("removed", "options", "names"), UNSAFE)
def test_removal_of_a_majority_needs_force_and_is_then_recorded_as_a_loss(removed, options, names):
    with pytest.raises(BadRequest, match=f"the replicas on {names} are not known to be complete; start .*--force"):
        remove(removed, **options)
    assert remove(removed, is_forced=True, **options).losses.epoch == EPOCH + 1
