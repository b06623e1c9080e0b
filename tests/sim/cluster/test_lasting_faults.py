"""Nodes and clients avoid a member that is connected but cannot serve, and they keep using one that is only slow."""

import pytest

from kvbus.config.data_centres import Sites
from kvbus.core.health.signals import PROBATION_SECONDS, Impairment
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.sim.network import BadLine
from tests.machine_steps import get, put
from tests.sim.support.backups import back_up, fill
from tests.sim.support.node_requests import ask, concurrently
from tests.sim.support.watchers import read, start
from tests.sim.support.worlds import settled_world

KEYS = [b"k%d" % number for number in range(12)]
MODES = pytest.mark.parametrize("mode", ["ap", "cp"])


def cluster(nodes=3, mode="ap", run_seconds=1):
    keyspaces = {"default": Keyspace(name="default", mode=mode)}
    return settled_world(nodes, seed=1, partitions=8, raft_groups=8, keyspaces=keyspaces, run_seconds=run_seconds)


def failures(world, shells, operation, seconds=0.2):
    """Let each client run one operation, and return the outcomes that are late, failed or degraded."""
    operations = [operation(key) for key in KEYS]
    for shell, each in zip(shells, operations, strict=True):
        shell.submit(each)
    world.timeline.run(seconds)
    outcomes = [each.outcome for each in operations]
    return [each for each in outcomes if each is None or isinstance(each, ClientError) or each.degraded]


def routing_clients(world):
    shells = [world.open_shell(routing="topology") for _ in KEYS]
    assert not failures(world, shells, put, seconds=1)
    return shells


def errors_through(world, names, op, keys=KEYS, **fields):
    replies = concurrently(world, *[(name, {"op": op, "key": key, **fields}) for name in names for key in keys])
    return [reply for reply in replies if not (reply and reply["ok"])]


def avoided_nodes(world, shell):
    ranks = shell.machine.watch_ranks(world.timeline.now)
    return [name for name, rank in ranks.items() if rank > min(ranks.values())]


def lost_links(world):
    return {name: process.node.links.lost_total for name, process in world.processes.items()}


@MODES
def test_healthy_nodes_stop_forwarding_to_a_hung_node(mode):
    world = cluster(5, mode)
    assert not errors_through(world, world.names, "put", value=b"v")
    world.hang("n1")
    world.timeline.run(4)
    assert not errors_through(world, world.names[1:], "put", value=b"v")
    topology = ask(world, "n2", "topology")
    assert (topology["hung"], topology["nodes"][0]["status"]) == (["n1"], "silent")
    world.resume("n1")
    assert "hung" not in ask(world, "n2", "topology")
    assert lost_links(world) == {"n1": 0, "n2": 1, "n3": 1, "n4": 1, "n5": 1}


@MODES
@pytest.mark.parametrize("fault", ["hung", "isolated"])
def test_idle_clients_leave_a_faulty_node_and_return_when_it_has_recovered(mode, fault):
    world = cluster(mode=mode)
    shells = routing_clients(world)
    world.hang("n3") if fault == "hung" else world.partition("n3 | n1,n2")
    for seconds in (5, 12):
        world.timeline.run(seconds)
        assert not failures(world, shells, put)
    world.resume("n3") if fault == "hung" else world.heal()
    world.timeline.run(PROBATION_SECONDS + 4)
    assert not any(avoided_nodes(world, shell) for shell in shells)


def test_read_in_flight_moves_away_from_a_hung_node():
    world = cluster()
    shells = routing_clients(world)
    world.hang("n3")
    assert not failures(world, shells, get, seconds=4.5)


def test_read_in_flight_moves_away_from_a_node_that_is_force_removed_before_it_is_reported_as_hung():
    world = cluster(4)
    shells = routing_clients(world)
    world.hang("n4")
    gets = [get(key) for key in KEYS]
    for shell, each in zip(shells, gets, strict=True):
        shell.submit(each)
    world.client("n1").admin("leave", {"name": "n4", "lost": True})
    world.timeline.run(1.5)
    assert [each.outcome and each.outcome.values for each in gets] == [[b"v"]] * len(KEYS)


def test_client_with_direct_routing_stays_on_its_isolated_node():
    world = cluster()
    shells = [world.open_shell("n3", "n1") for _ in KEYS]
    world.partition("n3 | n1,n2")
    world.timeline.run(5)
    assert [outcome.degraded for outcome in failures(world, shells, put)] == [True] * len(KEYS)


@pytest.mark.parametrize("fault", ["hung", "isolated"])
def test_watch_leaves_a_faulty_node(fault):
    world = cluster()
    watch = start(world.open_shell(routing="topology"))
    world.timeline.run(2)
    world.hang("n1") if fault == "hung" else world.partition("n1 | n2,n3")
    world.client("n2").put(b"key", b"value")
    world.timeline.run(5)
    assert read(watch) == [(b"key", b"value")]


def test_repeated_pauses_take_a_link_down_only_once():
    world = cluster(mode="cp")
    for _ in range(5):
        world.hang("n3")
        world.timeline.run(4)
        world.resume("n3")
        world.timeline.run(1)
    assert lost_links(world) == {"n1": 1, "n2": 1, "n3": 0}


@MODES
@pytest.mark.parametrize("slow", ["disk", "link"])
def test_slow_node_keeps_its_links(mode, slow):
    world = cluster(mode=mode)
    if slow == "disk":
        world.processes["n3"].set_sync_seconds((5.0, 5.0))
    else:
        world.rule([("n3", "n1"), ("n1", "n3"), ("n3", "n2"), ("n2", "n3")], BadLine(delay=0.6))
    for _ in range(6):
        errors_through(world, ["n1"], "put", value=b"v")
    assert not any(lost_links(world).values())


def test_forwarded_writes_avoid_a_full_coordinator():
    world = cluster(5)
    disk = world.processes["n1"].disk
    disk.capacity_bytes = sum(len(file.data) for file in disk.files.values())
    errors_through(world, ["n1"], "put", value=b"v")
    for _ in range(3):
        assert not errors_through(world, world.names[1:], "put", value=b"v")


def test_cp_requests_pass_over_a_replica_whose_source_has_died():
    world = cluster(5, "cp", run_seconds=None)
    world.join("n6")

    def sources():
        state = world.topology.state
        return [move.source for partition, move in state.moves.items() if state.owners[partition][0] == move.target]

    world.timeline.run(40, until=lambda: bool(sources()))
    world.kill(dead := world.name_of(sources()[0]))
    world.timeline.run(8)
    keys = {world.partition_of("default", key): key for key in (b"k%d" % number for number in range(100))}.values()
    assert not errors_through(world, [name for name in world.names if name != dead], "get", keys)


def test_clients_leave_a_node_whose_links_are_all_slow():
    world = cluster()
    shells = routing_clients(world)
    world.rule([("n3", "n1"), ("n1", "n3"), ("n3", "n2"), ("n2", "n3")], BadLine(delay=0.6))
    world.timeline.run(6)
    assert not failures(world, shells, put)
    world.heal()
    world.timeline.run(PROBATION_SECONDS + 5)
    assert not any(avoided_nodes(world, shell) for shell in shells)


@pytest.mark.parametrize("senders", [["n2"], ["n2", "n3"]])
def test_watch_leaves_a_node_that_misses_writes(senders):
    world = cluster()
    watch = start(world.open_shell(routing="topology"))
    world.timeline.run(2)
    world.firewall([(name, "n1") for name in senders])
    world.timeline.run(6)
    world.client("n2").put(b"key", b"value")
    world.timeline.run(0.05)
    assert read(watch) == [(b"key", b"value")]


def test_scan_does_not_wait_for_the_stalled_disk_of_its_coordinator():
    world = cluster()
    world.stall_disk("n1")
    client = world.client("n1", deadline_ms=1000)
    client.put(b"key", b"value")
    assert [entry.key for entry in client.scan()] == [b"key"]


@pytest.mark.parametrize("fault", ["partition", "stall_disk"])
def test_clients_avoid_a_faulty_node_that_has_been_force_removed(fault):
    world = cluster(4)
    shells = routing_clients(world)
    getattr(world, fault)("n4")
    world.timeline.run(3)
    world.client("n1").admin("leave", {"name": "n4", "lost": True})
    world.timeline.run(5)
    assert not failures(world, shells, put)


@pytest.mark.parametrize("is_isolated", [False, True])
def test_backup_leaves_an_owner_whose_disk_has_stalled(is_isolated):
    world = cluster()
    world.stall_disk("n1")
    rows = fill(world, "default", 8)
    if is_isolated:
        world.partition("n1")
        world.timeline.run(3)
    assert back_up(world, allows_stale=is_isolated)[1] == {"default": rows}


def test_added_replica_that_restarts_does_not_wait_for_a_dead_owner():
    keyspaces = {"default": Keyspace(name="default", r="quorum", w="quorum")}
    world = settled_world(4, seed=1, partitions=1, keyspaces=keyspaces)
    world.client().put(b"key", b"value")
    owners = world.owners("default", b"key")
    (added,) = set(world.names) - set(owners)
    world.change_members("admin.replicas", {"replicas": 4})
    world.timeline.run(20, until=lambda: bool(world.processes[added].topology.state.moves))
    world.kill(owners[0])
    world.kill(added)
    world.start(added)
    world.timeline.run(8)
    assert world.client(owners[1]).get(b"key", cl="quorum").value == b"value"


def test_cp_watch_leaves_a_node_whose_disk_has_stalled():
    world = cluster(mode="cp", run_seconds=8)
    watch = start(world.open_shell(routing="topology"))
    world.timeline.run(1)
    world.stall_disk("n1")
    client = world.client("n2")
    client.put_many(dict.fromkeys(KEYS, b"old"))
    # A new leader sends no further entries until the follower has acknowledged its first ones.
    world.hang("n1")
    world.timeline.run(1.9)
    world.resume("n1")
    world.timeline.run(5)
    client.put_many(dict.fromkeys(KEYS, b"new"))
    world.timeline.run(1)
    assert dict(read(watch)) == dict.fromkeys(KEYS, b"new")


def test_clients_avoid_a_hung_node_whose_peers_have_restarted():
    world = cluster()
    shells = routing_clients(world)
    world.hang("n3")
    for name in ("n1", "n2"):
        world.kill(name)
        world.start(name)
    world.timeline.run(5)
    assert not failures(world, shells, put)


def test_slow_requests_do_not_drive_a_client_to_an_isolated_node():
    world = cluster()
    shell = routing_clients(world)[0]
    world.partition("n3 | n1,n2")
    world.timeline.run(4)
    for name in ("n1", "n2"):
        world.processes[name].set_sync_seconds((4.0, 4.0))
    for key in KEYS[:2]:
        shell.submit(put(key))
        world.timeline.run(1.2)
    assert "n3" in avoided_nodes(world, shell)
    assert len(avoided_nodes(world, shell)) < 3


def test_cp_requests_are_not_forwarded_to_a_slow_former_leader():
    world = cluster(5, "cp")
    healthy = world.names[1:]
    world.hang("n1")
    world.timeline.run(4)
    world.rule([way for name in healthy for way in (("n1", name), (name, "n1"))], BadLine(delay=0.6))
    world.resume("n1")
    world.timeline.run(4)
    keys = [b"k%d" % number for number in range(40)]
    assert not errors_through(world, healthy, "put", keys, value=b"v", deadline_ms=1000)


def test_witness_relays_between_data_centres_whose_link_is_broken():
    keyspaces = {"default": Keyspace(name="default", mode="cp", n=2)}
    world = settled_world(3, keyspaces=keyspaces, sites=Sites.read("east=1,west=1,north=witness"), run_seconds=3)
    watch = start(world.open_shell(), initial=False)
    world.timeline.run(1)
    world.cut([("n1", "n2"), ("n2", "n1")])
    world.timeline.run(5)
    for name in ("n1", "n2", None):
        client = world.client(name)
        for key in map(str, range(20)):
            client.put(key, f"{name}")
            assert client.get(key).value == f"{name}".encode()
    world.timeline.run(3)
    assert dict(read(watch)) == {b"%d" % key: b"None" for key in range(20)}


def test_witness_relays_between_data_centres_whose_link_has_failed_recently():
    keyspaces = {"default": Keyspace(name="default", mode="cp", n=2)}
    world = settled_world(3, keyspaces=keyspaces, sites=Sites.read("east=1,west=1,north=witness"), run_seconds=3)
    link = [("n1", "n2"), ("n2", "n1")]
    world.cut(link)
    world.timeline.run(4)
    world.heal()
    world.timeline.run(4)
    world.cut(link)
    assert not errors_through(world, ["n1", "n2"], "put", value=b"v", deadline_ms=1000)


def test_probation_lasts_while_a_member_occasionally_responds_late():
    world = cluster()
    node = world.processes["n1"].node
    for seconds in (3, *[1.3] * 8):
        world.hang("n3")
        world.timeline.run(seconds)
        world.resume("n3")
        world.timeline.run(5)
        assert node.links.marked[Impairment.PROBATION]
    assert not node.outages.conditions(world.timeline.now)["flapping"]
    world.timeline.run(PROBATION_SECONDS)
    assert not node.links.marked[Impairment.PROBATION]


def test_node_avoids_only_the_peer_that_has_failed_last_if_both_are_on_probation():
    world = cluster()
    for name in ("n3", "n2"):
        world.kill(name)
        world.start(name)
        world.timeline.run(2)
    process = world.processes["n1"]
    assert process.node.links.ranked([1, 2], process.clock.read()[0]) == [2, 1]


def test_clients_prefer_restarted_nodes_to_one_that_those_nodes_have_seen_hang():
    world = cluster()
    shells = routing_clients(world)
    for name in ("n1", "n2"):
        world.kill(name)
    for name in ("n1", "n2"):
        world.start(name)
    world.timeline.run(1)
    world.hang("n3")
    world.timeline.run(3)
    world.resume("n3")
    world.timeline.run(5)
    world.hang("n3")
    assert not failures(world, shells, put)
