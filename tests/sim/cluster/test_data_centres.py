"""Two data centres with a round-trip time of 80 ms, and a witness in a third data centre."""

from statistics import median
from typing import Any

import pytest

from kvbus.config.data_centres import Sites
from kvbus.core.health.signals import PROBATION_SECONDS
from kvbus.core.keyspace import Keyspace
from kvbus.core.types import NodeIndex
from kvbus.errors import ConfigError, NoQuorum
from kvbus.sim.client import SimClient
from kvbus.sim.world import World
from kvbus.testing.harness.simulated import SimulatedCluster
from kvbus_modes.ap.repair.anti_entropy_frames import ROOTS, URGENT
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


EAST, WEST = ("n1", "n2"), ("n3", "n4")


def far_apart(mode: str, repair_far_bytes_s: int = 0, **settings: Any) -> World:
    counts = {"east": 3, "west": 3} if mode == "ap" else {"east": 2, "west": 2, "north": "witness"}
    sites = Sites.of(counts)
    copies = sum(sites.replicas.values())
    keyspace = Keyspace(name="default", mode=mode, n=copies, **settings)
    return settled_world(
        len(sites.dcs), sites=sites, keyspaces={"default": keyspace}, seed=7, repair_seconds=10.0,
        repair_far_bytes_s=repair_far_bytes_s, run_seconds=5.0,
    )  # fmt: skip


@pytest.fixture
def crossed(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Record the frames that are sent between the first three nodes and the other nodes."""
    found: list[bytes] = []
    send = World._send_peer

    def sent(world: World, me: NodeIndex, peer: NodeIndex, frames: list[bytes]) -> None:
        found.extend(frames if (me < 3) != (peer < 3) else ())
        send(world, me, peer, frames)

    monkeypatch.setattr(World, "_send_peer", sent)
    return found


def are_equal(world: World, *names: str) -> bool:
    digests = world.digests("default")
    return len({str(digests[name]) for name in names or digests}) == 1


def with_relays(**settings: Any) -> tuple[World, SimClient]:
    """Return a cluster whose first node has discovered its relays, and a client of that node."""
    world = far_apart("ap", **settings)
    client = world.client("n1")
    client.put(b"first", b"value")
    world.timeline.run(0.2)
    return world, client


def typical_ms(world: World, client: SimClient, *, writes: bool) -> float:
    times: list[float] = []
    for number in range(30):
        begun, key = world.timeline.now, b"key%d" % number
        if writes:
            client.put(key, b"value")
        else:
            client.get(key)
        times.append((world.timeline.now - begun) * 1000)
    return median(times)


@pytest.mark.parametrize("node", ["n1", "n6", None])
def test_writes_and_reads_wait_only_for_local_replicas(node: str | None) -> None:
    world = far_apart("ap")
    client = world.client(node)
    assert typical_ms(world, client, writes=True) < 10
    assert typical_ms(world, client, writes=False) < 10


def test_writes_wait_only_for_local_replicas_soon_after_a_heal() -> None:
    world = far_apart("ap")
    client = world.client("n1")
    world.partition("n1,n2,n3 | n4,n5,n6")
    world.timeline.run(3.0)
    typical_ms(world, client, writes=True)
    world.heal()
    world.timeline.run(55.0)
    assert typical_ms(world, client, writes=True) < 10


def test_writes_missed_by_a_data_centre_cross_the_wan_once(crossed: list[bytes]) -> None:
    world = far_apart("ap")
    client, values = world.client("n1"), {b"%d" % number: bytes(1000) for number in range(1000)}
    for name in ("n4", "n5", "n6"):
        world.kill(name)
    client.put_many(values)
    crossed.clear()
    for name in ("n4", "n5", "n6"):
        world.start(name)
    world.timeline.run(60.0)
    assert are_equal(world)
    assert 1_000_000 < sum(map(len, crossed)) < 1_200_000


@pytest.mark.parametrize(("has_hints", "seconds"), [(True, 4), (False, 18)])
@pytest.mark.parametrize(("writer", "lost"), [("n1", ("n4", "n5", "n6")), ("n4", ("n1", "n2", "n3"))])
def test_data_centre_catches_up_as_a_transfer(crossed, writer, lost, has_hints, seconds) -> None:
    world = far_apart("ap")
    for name in lost:
        world.kill(name)
    world.client(writer).put_many({b"%d" % number: bytes(1000) for number in range(1000)})
    if not has_hints:
        world.kill(writer)
        world.start(writer)
    crossed.clear()
    for name in lost:
        world.start(name)
    world.timeline.run(seconds)
    assert are_equal(world)
    assert sum(map(len, crossed)) < 1_600_000
    # The first request of each exchange shows its priority.
    roots = [frame for frame in crossed if frame[0] == ROOTS]
    assert all(frame[1] & URGENT for frame in roots[:9])
    world.timeline.run(10)
    crossed.clear()
    world.timeline.run(10)
    assert {frame[1] & URGENT for frame in crossed if frame[0] == ROOTS} == {0}


@pytest.mark.parametrize(
    ("options", "times"), [({}, 1), ({"cl": "local_quorum"}, 1), ({"cl": "each_quorum"}, 3), ({"w": 2}, 3)], ids=str
)
def test_write_crosses_the_wan_once_unless_remote_replicas_count_for_a_strict_quorum(
    crossed: list[bytes], options: dict[str, Any], times: int
) -> None:
    world, client = with_relays()
    crossed.clear()
    for number in range(10):
        client.put(b"%d" % number, bytes(10_000), **options)
    world.timeline.run(0.1)
    assert are_equal(world)
    assert sum(map(len, crossed)) // 100_000 == times


@pytest.mark.parametrize("lost", ["n4", "n5", "n6"])
def test_remote_replicas_get_a_write_that_was_in_flight_to_a_killed_node(lost: str) -> None:
    world, client = with_relays()
    client.put(b"key", b"value")
    world.kill(lost)
    world.timeline.run(12.0)
    assert are_equal(world, *{"n1", "n4", "n5", "n6"} - {lost})


def test_relay_forwards_its_merged_record_instead_of_the_received_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    inside: list[bytes] = []
    send = World._send_peer

    def sent(world: World, me: NodeIndex, peer: NodeIndex, frames: list[bytes]) -> None:
        inside.extend(frames if min(me, peer) >= 3 else ())
        send(world, me, peer, frames)

    monkeypatch.setattr(World, "_send_peer", sent)
    world, east = with_relays()
    world.client("n4").put(b"key", b"of the west", ctx=b"")
    east.put(b"key", b"of the east", ctx=b"")
    world.timeline.run(0.2)
    assert [b"of the west" in frame for frame in inside if b"of the east" in frame] == [True, True]


def test_repairs_between_data_centres_respect_the_rate_limit_and_finish(crossed: list[bytes]) -> None:
    world = far_apart("ap", repair_far_bytes_s=64 << 10)
    for name in ("n4", "n5", "n6"):
        world.kill(name)
    world.client("n1").put_many({b"%d" % number: bytes(1000) for number in range(3000)})
    crossed.clear()
    for name in ("n4", "n5", "n6"):
        world.start(name)
    world.timeline.run(15.0)
    assert 10 * (64 << 10) < sum(map(len, crossed)) < 17 * (64 << 10)
    world.timeline.run(120.0)
    assert are_equal(world)
    assert sum(map(len, crossed)) < 2 * 3_000_000


def test_keyspace_accepts_consistency_levels_for_r_and_w() -> None:
    world = far_apart("ap", r="each_quorum", w="local_quorum")
    client = world.client("n1")
    assert typical_ms(world, client, writes=True) < 10
    assert typical_ms(world, client, writes=False) > 80
    world.partition("n1,n2,n3 | n4,n5,n6")
    world.timeline.run(3.0)
    assert client.get(b"key1").degraded
    assert not client.put(b"key1", b"value").degraded


def test_entries_held_only_by_the_witness_survive_the_loss_of_a_data_centre() -> None:
    world = far_apart("cp")
    world.partition("n3,n4 | n1,n2,n5")
    world.timeline.run(3.0)
    for number in range(20):
        world.client("n1").put(b"key%d" % number, b"new")
    for name in EAST:
        world.kill(name)
    world.heal()
    world.timeline.run(6.0)
    for number in range(20):
        assert world.client("n3").get(b"key%d" % number).values == [b"new"]
    assert not any(world.processes["n5"].engine.scan(b"", b"\xff" * 8))


def test_leaders_return_to_their_data_centre_when_one_of_its_nodes_is_back() -> None:
    world = far_apart("cp")
    for name in WEST:
        world.kill(name)
    world.timeline.run(8.0)
    world.start("n4")
    for name in (*EAST, "n4", "n5"):
        topology = world.processes[name].node.topology
        topology.leader_dc = "west"
        topology.update(topology.state)
    world.timeline.run(PROBATION_SECONDS + 15.0)
    assert {world.name_of(leader) for leader in world.processes["n1"].node.modes["cp"].leaders().values()} == {"n4"}


def test_isolated_data_centre_without_the_witness_rejects_writes() -> None:
    world = far_apart("cp")
    world.partition("n3,n4 | n1,n2 | n5")
    world.timeline.run(5.0)
    with pytest.raises(NoQuorum):
        world.client("n1").put(b"key", b"value")


def test_witness_catches_up_without_data_and_cannot_be_decommissioned() -> None:
    world = far_apart("cp")
    world.kill("n5")
    for number in range(50):
        world.client("n1").put(b"key%d" % number, b"x" * 1000)
    world.processes["n5"].disk.files.clear()
    world.processes["n5"].clock.jump_ms(4_000_000)
    world.start("n5")
    world.timeline.run(10.0)
    assert not any(world.processes["n5"].engine.scan(b"", b"\xff" * 8))
    assert world.processes["n5"].node.modes["cp"].status()["learners"] == 0
    client = world.open_plain_client("n1")
    refused: list[object] = []
    world.timeline.run(1.0)
    client.ask({"op": "admin.leave", "name": "n5", "deadline_ms": 5000}, refused.append, patience=6.0)
    world.timeline.run(6.0)
    assert "witness" in str(refused)


def test_node_added_to_the_fixture_gets_data_and_the_latency_of_its_data_centre() -> None:
    spaces = {"default": Keyspace(name="default", n=2)}
    cluster = SimulatedCluster(Sites.of({"east": 1, "west": 1}), spaces, delay_ms=80)
    added = cluster.add()
    client = cluster.client(added)
    for number in range(10):
        client.put(b"key%d" % number, b"value")
    begun = cluster.now()
    assert not client.put(b"key", b"value", cl="all").degraded
    assert cluster.now() - begun > 0.08
    with cluster.partition("east | west"):
        cluster.sleep(3)
        with pytest.raises(NoQuorum):
            client.put(b"key", b"value", cl="all")
    cluster.wait_converged()
    assert {name for name, copies in cluster.world.digests("default").items() if copies} == {"n1", "n2", added}
    cluster.leave("n1")
    with cluster.partition("east | west"):
        cluster.sleep(3)
        assert client.get(b"key").degraded


@pytest.mark.parametrize("counts", [{"east": 0}, {"east": "many"}, {"east coast": 3}, {"north": "witness"}], ids=str)
def test_invalid_sites_are_rejected(counts: dict[str, object]) -> None:
    with pytest.raises(ConfigError):
        Sites.of(counts)
