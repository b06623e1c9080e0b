"""A peer remembers when it has last seen a node advance, and a rolled-back node dates its rollback by that time."""

from dataclasses import replace
from struct import pack
from zlib import crc32

import pytest

from kvbus.core.types import Position
from kvbus.identity.node_file import NodeIdentity
from kvbus.identity.peer_positions import PeerPositionsFile
from kvbus.identity.rollback_detector import RollbackDetector
from kvbus.sim.disk import MemoryDisk

STARTS = [Position(incarnation, 100 + incarnation, 0) for incarnation in (10, 11, 12, 13)]
PEER = Position(5, 50, 7)
IDENTITY = NodeIdentity(
    cluster="c", name="n1", layout="", node_id="id", incarnation=1, peer_positions={"n2": PEER},
    peers_seen_at_ms={"n2": 1000},
)  # fmt: skip


@pytest.mark.parametrize(
    ("since_ms", "seen", "seen_at_ms", "expected"),
    [
        pytest.param(1000, Position(11, 111, 9), 2000, (2000, 12), id="the image is of the start that was seen"),
        pytest.param(1000, Position(12, 999, 9), 2000, (2000, 12), id="a later start is lost"),
        pytest.param(1000, Position(20, 999, 9), 2000, (2000, 13), id="many later starts are lost"),
        pytest.param(1000, Position(10, 999, 9), 2000, (2000, 11), id="the clock was behind at the rollback"),
        pytest.param(1000, Position(20, 999, 9), 1000, (1000, 11), id="the period began after the rollback"),
        pytest.param(1000, Position(20, 999, 9), 0, (1000, 11), id="the peer reports no time"),
        pytest.param(0, Position(20, 999, 9), 2000, (0, 11), id="the next start begins the period"),
    ],
)
def test_unchecked_period_begins_after_the_lost_position(since_ms, seen, seen_at_ms, expected):
    detector = RollbackDetector(STARTS, unchecked_since_ms=since_ms, unchecked_incarnation=11)
    detector.date_rollback(seen, seen_at_ms)
    assert (detector.unchecked_since_ms, detector.unchecked_incarnation) == expected


@pytest.mark.parametrize(("start_id", "lsn", "expected"), [(50, 8, {"n2": 2000}), (50, 7, {}), (51, 8, {})])
def test_only_a_report_that_advances_the_position_is_dated(start_id, lsn, expected):
    detector = RollbackDetector(peers={"n2": PEER})
    detector.record_report(start_id, lsn, 2000)
    assert detector.seen_at_ms == expected


@pytest.mark.parametrize(("lsn", "is_newer"), [(8, True), (7, False)])
def test_file_adds_its_newer_reports_with_their_times(lsn, is_newer):
    disk, positions = MemoryDisk(), {"n2": PEER._replace(lsn=lsn)}
    PeerPositionsFile(disk).save(positions, {"n2": 2000})
    newer = replace(IDENTITY, peer_positions=positions, peers_seen_at_ms={"n2": 2000})
    assert PeerPositionsFile(disk).load(IDENTITY) == (newer if is_newer else IDENTITY)


@pytest.mark.parametrize(("damage", "lsn"), [(0, 8), (1, 7)])
def test_file_of_the_first_format_is_read_unless_it_is_corrupt(damage, lsn):
    disk, body = MemoryDisk(), pack("<IQQ", 1, PEER.start_id, 8)
    disk.replace("peers.state", body + pack("<I", crc32(body) ^ damage))
    assert PeerPositionsFile(disk).load(IDENTITY).peer_positions == {"n2": PEER._replace(lsn=lsn)}


def test_file_of_an_unknown_format_adds_nothing():
    disk, body = MemoryDisk(), pack("<IQQQ", 3, PEER.start_id, 8, 2000)
    disk.replace("peers.state", body + pack("<I", crc32(body)))
    assert PeerPositionsFile(disk).load(IDENTITY) == IDENTITY
