"""What ``node.json`` remembers, and what each kind of start does with it."""

import json
from dataclasses import fields, replace

import pytest

from kvbus.core.types import Position
from kvbus.errors import ConfigError
from kvbus.identity.handshake import INCARNATION_SECONDS, MAX_INCARNATIONS_AHEAD, Handshake, KnownPeer
from kvbus.identity.node_file import IDENTITY_NAME, IdentityFile, NodeIdentity
from kvbus.ports.raft_log import HardState
from kvbus.sim.disk import MemoryDisk
from tests.unit.identity.greetings import OWN

CLOCK, AHEAD = 1000, MAX_INCARNATIONS_AHEAD
"""The incarnation that the clock gives, and the most that a node with a correct clock can be ahead of it."""
WALL_MS = 1_735_689_600_000 + CLOCK * INCARNATION_SECONDS * 1000
MEMBER = NodeIdentity(
    cluster="c", name="n1", layout="three", node_id="id1", incarnation=10, joined=True, epoch_range_start=8,
    shutdown_lsn=7, starts=(Position(10, 1, 5),), rebuilt_in=4, has_met_founders=True,
)  # fmt: skip
EVERYTHING = NodeIdentity(
    cluster="c", name="n1", layout="three", node_id="id1", incarnation=9, stamp="s", epoch_range_start=8,
    shutdown_lsn=7, known_peers={"n2": KnownPeer("id2", 6, ("feature",))}, joined=True, is_rebuilding=True, copy_of=5,
    rebuilt_in=4, min_incarnation=10, must_join=True, former_ids=("id0",), modes={"a": "cp"}, typed=("a",),
    placements={"a": "tags"}, is_secured=True, has_topology=True, is_topology_saved=True, file_settings={"a": "b"},
    starts=(Position(9, 1, 2),), peer_positions={"n2": Position(6, 3, 4)}, loss="loss", divergence="divergence",
    votes={1: HardState(2, 3)}, lineage="ab", has_met_founders=True, unchecked_since_ms=11, unchecked_incarnation=3,
    first_epoch=12, has_copied_logs=True, expects_new_stamp=True, peers_seen_at_ms={"n2": 13},
)  # fmt: skip


def test_every_field_survives_a_restart():
    assert [each.name for each in fields(NodeIdentity) if not getattr(EVERYTHING, each.name)] == []
    disk = MemoryDisk()
    IdentityFile(disk, "data").save(EVERYTHING)
    assert IdentityFile(disk, "data").read() == EVERYTHING


def test_file_of_a_later_format_is_refused():
    disk = MemoryDisk()
    disk.replace(IDENTITY_NAME, json.dumps({"format": 3}).encode())
    with pytest.raises(ConfigError, match="upgrade kvbus"):
        IdentityFile(disk, "data").read()


def start(layout="three", **stored):
    file = IdentityFile(MemoryDisk(), "data")
    file.save(replace(MEMBER, **stored))
    return file.start("c", "n1", layout, WALL_MS)


@pytest.mark.parametrize(
    ("stored", "incarnation", "copy_of"),
    [
        ({}, 11, 0),
        # A peer has seen a later start of this directory, so the directory is an image.
        ({"min_incarnation": 20, "copy_of": 10}, CLOCK, 10),
        ({"min_incarnation": 5000, "copy_of": 10}, 5000, 10),
        # The directory replaces one that was ahead of the clock.
        ({"min_incarnation": 20}, CLOCK + AHEAD, 0),
        ({"min_incarnation": 5000}, 5000, 0),
        # The stamp shows that the files were copied.
        ({"stamp": "original"}, CLOCK + AHEAD, 10),
        ({"stamp": "original", "copy_of": 3}, CLOCK + AHEAD, 3),
        ({"stamp": "original", "incarnation": 5000}, 5000 + AHEAD, 5000),
    ],
)
def test_start_skips_every_incarnation_that_another_start_may_have_used(stored, incarnation, copy_of):
    started = start(**stored)
    assert (started.incarnation, started.copy_of, started.min_incarnation) == (incarnation, copy_of, 0)
    assert started.epoch_range_start == (None if stored else MEMBER.epoch_range_start)
    assert started.has_met_founders is not bool(copy_of)


def test_only_a_directory_that_must_join_takes_a_new_layout():
    assert start("four", must_join=True).layout == "four"
    with pytest.raises(ConfigError, match="was created for three"):
        start("four")


@pytest.mark.parametrize(
    ("stored", "lsn", "has_loss", "keeps_lease"),
    [
        ({}, 7, False, True),
        ({}, 8, False, False),
        ({}, 6, True, False),
        ({"shutdown_lsn": 0}, 5, False, False),
        ({"shutdown_lsn": 0}, 4, True, False),
    ],
)
def test_log_that_ends_before_a_recorded_lsn_needs_a_rebuild(stored, lsn, has_loss, keeps_lease):
    started = replace(MEMBER, **stored).with_start(2, lsn)
    assert (bool(started.loss), started.is_rebuilding) == (has_loss, has_loss)
    assert (started.epoch_range_start is not None) is keeps_lease


@pytest.mark.parametrize(
    ("was_required", "is_required", "joined", "must_join"),
    [(False, False, False, False), (False, True, False, True), (True, False, False, True), (True, False, True, False)],
)
def test_directory_must_join_until_a_peer_has_accepted_it(was_required, is_required, joined, must_join):
    handshake = Handshake(OWN, {}, {}, joined=joined)
    handshake.must_join = is_required
    assert replace(MEMBER, must_join=was_required).with_handshake_state(handshake).must_join is must_join


@pytest.mark.parametrize(("required", "stored"), [(20, 20), (1 << 26, 0)])
def test_required_incarnation_is_stored_unless_it_would_make_the_file_unreadable(required, stored):
    handshake = Handshake(OWN, {}, {}, joined=False)
    handshake.handle_min_incarnation(required)
    assert MEMBER.with_handshake_state(handshake).min_incarnation == stored


@pytest.mark.parametrize(
    ("stored", "has_copied_logs"),
    [
        pytest.param({"stamp": "original"}, True, id="a copy"),
        pytest.param({"has_copied_logs": True}, True, id="a copy that has restarted"),
        pytest.param({"stamp": "original", "has_copied_logs": True, "expects_new_stamp": True}, True, id="or crashed"),
        pytest.param({"copy_of": 3}, False, id="an only member that version 0.11.0 has started as a copy"),
        pytest.param({"stamp": "adopted", "expects_new_stamp": True}, False, id="an adopted node"),
    ],
)
def test_only_an_unexpected_stamp_marks_the_logs_as_copied(stored, has_copied_logs):
    started = start(**stored)
    assert (started.has_copied_logs, started.expects_new_stamp) == (has_copied_logs, False)


def test_crash_while_the_stamp_changes_does_not_mark_the_logs_as_copied(monkeypatch):
    file = IdentityFile(disk := MemoryDisk(), "data")
    file.save(MEMBER)

    def restamp_and_crash():
        disk.stamped = "new"
        raise SystemExit

    monkeypatch.setattr(disk, "restamp", restamp_and_crash)
    with pytest.raises(SystemExit):
        file.start("c", "n1", "three", WALL_MS)
    monkeypatch.undo()
    assert not file.start("c", "n1", "three", WALL_MS).has_copied_logs
    disk.stamped = "a copy"
    assert file.start("c", "n1", "three", WALL_MS).has_copied_logs


@pytest.mark.parametrize("has_lost_votes", [False, True])
def test_corrupt_end_of_the_log_is_stored_as_a_rollback(has_lost_votes):
    started = MEMBER.with_start(2, MEMBER.shutdown_lsn, has_lost_votes=has_lost_votes)
    assert (started.loss != "", started.is_rebuilding, started.epoch_range_start is None) == (has_lost_votes,) * 3
