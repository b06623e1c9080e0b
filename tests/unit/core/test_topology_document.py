"""The encoding and the file of the topology document, and the votes that decide the next document."""

import json
from dataclasses import replace
from functools import partial

import pytest

from kvbus.cluster.paxos import PaxosState
from kvbus.core.topology import Topology
from kvbus.core.topology.changes import add_member, force_remove_members, partitions_to_copy, transfer_ownership
from kvbus.core.topology.document import FIRST_EPOCH, Document, decode_document
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError
from kvbus.node.topology_file import TopologyFile
from kvbus.sim.disk import MemoryDisk
from tests.unit.core.members import member


def known(nodes: int) -> Document:
    """Return a document that records every member's voter id: ``v0``, ``v1`` and so on."""
    members = [member(f"n{i}") for i in range(nodes)]
    document = Topology.first(members=members, partitions=8, replicas=3, raft_groups=4).state
    for i, each in enumerate(members):
        document = add_member(document, each, f"v{i}")
    return document


def test_document_round_trips_after_joins_and_departures() -> None:
    document = add_member(force_remove_members(known(4), "n2"), member("n9"), "v9")
    document = transfer_ownership(document, NodeIndex(4), partitions_to_copy(document, NodeIndex(4))[:2])
    assert document.moves
    assert decode_document(document.encode()) == document


def test_a_corrupt_document_is_rejected_and_a_later_format_says_to_upgrade() -> None:
    data = known(3).encode()
    with pytest.raises(ValueError, match="checksum does not match"):
        decode_document(data.replace(b'"n1"', b'"n7"', 1))
    with pytest.raises(ValueError, match="format 3; upgrade kvbus"):
        decode_document(json.dumps({**json.loads(data), "format": 3}).encode())
    for broken in (data[:-9], b"[]", b"{}", b"\xff", b"[" * 100_000):
        with pytest.raises(ValueError, match=r".+"):
            decode_document(broken)


@pytest.mark.parametrize(
    ("answers", "is_decided"),
    [
        ({0: "v0", 1: "v1"}, True),
        ({0: "v0"}, False),
        # A member that has lost its Paxos state may already have voted for another document.
        ({0: "v0", 1: "new"}, False),
        ({0: "v0", 1: "new", 2: "newer"}, True),
        ({0: "v0", 1: "v1", 2: "new"}, True),
        ({0: "v0", 9: "v9"}, False),
    ],
)
def test_votes_from_a_new_voter_id_count_only_if_all_voters_have_voted(
    answers: dict[int, str], is_decided: bool
) -> None:
    assert known(3).is_decided_by({NodeIndex(node): voter for node, voter in answers.items()}, None) is is_decided


@pytest.mark.parametrize(
    ("size", "answers", "abstainers", "is_decided"),
    [
        (3, {0: "v0", 1: "new"}, 0b100, True),
        (3, {0: "v0", 1: "new"}, 0b010, False),
        (3, {0: "v0"}, 0b110, False),
        (5, {0: "v0", 1: "v1", 2: "new"}, 0b10000, False),
    ],
)
def test_all_voters_are_a_quorum_without_one_abstainer(size, answers, abstainers, is_decided):
    document = known(size)
    assert document.is_decided_by(answers, document.next(), abstainers=abstainers) is is_decided


@pytest.mark.parametrize(
    ("size", "is_first", "silent", "change", "is_decided"),
    [
        (3, False, [2], "removes", True),
        (3, False, [2], "replaces", True),
        (3, False, [2], "keeps", False),
        (3, False, [2], "keeps, and the write has failed", False),
        (3, True, [2], "keeps, and the write has failed", True),
        (5, False, [3, 4], "removes", False),
        (5, True, [3, 4], "removes", True),
        (4, True, [2, 3], "removes", False),
    ],
)
def test_unregistered_voters_decide_without_another_voter_only_if_the_change_gives_it_up(
    size, is_first, silent, change, is_decided
):
    document = replace(known(size), epoch=1 if is_first else 2, owners=(tuple(range(size)),))
    fields = {"removes": {"is_gone": True}, "replaces": {"voter": "next"}}.get(change, {})
    entries = tuple(replace(each, **fields) if node in silent else each for node, each in enumerate(document.entries))
    votes = {node: "new" for node in range(size) if node not in silent}
    write_failures = silent if "failed" in change else ()
    assert document.is_decided_by(votes, replace(document.next(), entries=entries), write_failures) is is_decided


def test_the_first_change_needs_all_members() -> None:
    first = Topology.first(members=[member(f"n{i}") for i in range(3)], partitions=8, replicas=3).state
    assert not first.is_decided_by({NodeIndex(0): "a", NodeIndex(1): "b"}, None)
    assert first.is_decided_by({NodeIndex(0): "a", NodeIndex(1): "b", NodeIndex(2): "c"}, None)


def test_restart_keeps_the_votes_and_a_copied_directory_gets_a_new_voter_id() -> None:
    disk, mint = MemoryDisk(), partial(next, iter(["first", "second"]))
    document = known(3)
    kept = PaxosState(document=document, voter="v0", promised=(3, 1), accepted=(2, 0), value=document.next())
    TopologyFile(disk, "data", mint).save(kept)
    again = TopologyFile(disk, "data", mint)
    assert again.read() == document
    assert again.start(document, is_copy=False) == kept
    assert again.start(document, is_copy=True) == PaxosState(document=document, voter="first")
    # Votes for an epoch that is already decided are obsolete.
    assert again.start(document.next(), is_copy=False) == PaxosState(document=document.next(), voter="v0")


@pytest.mark.parametrize("corrupted", [b'"n1"', b'"v0"'])
def test_a_corrupt_file_is_rejected_and_names_the_fix(corrupted) -> None:
    disk = MemoryDisk()
    TopologyFile(disk, "data").save(PaxosState(document=known(3), voter="v0"))
    disk.replace("topology.json", disk.read("topology.json").replace(corrupted, b'"n7"', 1))
    with pytest.raises(CorruptionError, match="copy the file from another node"):
        TopologyFile(disk, "data").read()


def test_epoch_1_follows_from_the_configuration_regardless_of_votes() -> None:
    disk = MemoryDisk()
    first = replace(known(3), epoch=FIRST_EPOCH)
    TopologyFile(disk, "data").save(PaxosState(document=first, voter="v0"))
    assert TopologyFile(disk, "data").read() is None


@pytest.mark.parametrize(
    ("defect", "message"),
    [
        (lambda document: {"entries": document.entries[:-1]}, "never reused"),
        (lambda document: {"entries": document.entries[::-1]}, "same member"),
        (lambda document: {"entries": known(4).entries}, "never returns"),
        (lambda document: {"owners": document.owners[1:]}, "partitions is fixed"),
        (lambda document: {"features": ()}, "never removed"),
    ],
)
def test_invalid_successor_fails_an_assertion(defect, message):
    document = replace(force_remove_members(known(4), "n2"), features=("copysets",))
    document.check_successor(document.next())
    with pytest.raises(AssertionError, match=message):
        document.check_successor(replace(document.next(), **defect(document)))


def test_goal_that_includes_a_removed_member_fails_an_assertion():
    document = force_remove_members(known(4), "n2")
    document.check_invariants()
    with pytest.raises(AssertionError, match="members that stay"):
        replace(document, goal=known(4).goal).check_invariants()
