"""What ``node.json`` remembers, and what each kind of start does with it."""

from dataclasses import fields

from kvbus.cluster.rollback_detector import Position
from kvbus.node.identity import IdentityFile, NodeIdentity
from kvbus.ports.raft_log import HardState
from kvbus.sim.disk import MemoryDisk
from kvbus.wire.handshake import KnownPeer

EVERYTHING = NodeIdentity(
    cluster="c", name="n1", layout="three", node_id="id1", incarnation=9, stamp="s", epoch_range_start=8,
    shutdown_lsn=7, known_peers={"n2": KnownPeer("id2", 6, ("feature",))}, joined=True, is_rebuilding=True, copy_of=5,
    rebuilt_in=4, min_incarnation=10, must_join=True, former_ids=("id0",), modes={"a": "cp"}, typed=("a",),
    placements={"a": "tags"}, is_secured=True, has_topology=True, is_topology_saved=True, file_settings={"a": "b"},
    starts=(Position(9, 1, 2),), peer_positions={"n2": Position(6, 3, 4)}, loss="loss", divergence="divergence",
    votes={1: HardState(2, 3)}, lineage="ab", has_met_founders=True, unchecked_since_ms=11, unchecked_incarnation=3,
)  # fmt: skip


def test_every_field_survives_a_restart():
    assert [each.name for each in fields(NodeIdentity) if not getattr(EVERYTHING, each.name)] == []
    disk = MemoryDisk()
    IdentityFile(disk, "data").save(EVERYTHING)
    assert IdentityFile(disk, "data").read() == EVERYTHING
