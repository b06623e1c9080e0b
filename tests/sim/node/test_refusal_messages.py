"""The errors of a former member and of a corrupt CP replica name the actual cause and a safe remedy."""

from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World
from kvbus_modes.cp.requests.engine_reads import read_from_engine
from kvbus_modes.cp.requests.group_request import Gets
from tests.sim.support.disk_faults import Damaged
from tests.sim.support.membership import changed_before, end_moves, world_of
from tests.sim.support.node_requests import ask, order, refusal


def test_former_member_reports_that_it_has_left():
    world = world_of(4, 0)
    assert ask(world, "n1", "admin.leave", name="n2")["ok"]
    end_moves(world)
    world.timeline.run(2)
    reason = "this node is no longer a member of the cluster"
    assert refusal(ask(world, "n2", "get", key=b"k")) == ("shutting_down", f"{reason}; try another node")
    assert world.processes["n2"].node.unready_reasons()["not_accepted"] == reason


def test_removed_node_does_not_deny_a_keyspace_that_it_has_missed():
    world = changed_before(4, 0)
    world.partition("n4 | n1,n2,n3")
    world.timeline.run(3)
    order(world, "n1", "leave", name="n4", lost=True)
    end_moves(world)
    order(world, "n1", "keyspace", name="orders", mode="ap")
    world.heal()
    world.timeline.run(5)
    assert "orders" not in world.processes["n4"].node.keyspaces
    for op, fields in {"get": {"key": b"k"}, "put": {"key": b"k", "value": b"v"}, "scan": {}}.items():
        assert refusal(ask(world, "n4", op, ks="orders", **fields))[0] == "shutting_down", op
        assert refusal(ask(world, "n1", op, ks="absent", **fields))[0] == "unknown_keyspace", op


def test_founder_that_waits_for_its_peers_denies_a_keyspace_so_that_a_program_creates_it():
    world = World(3)
    for name in ("n2", "n3"):
        world.kill(name)
    assert refusal(ask(world, "n1", "get", key=b"k"))[0] == "shutting_down"
    assert refusal(ask(world, "n1", "get", ks="orders", key=b"k"))[0] == "unknown_keyspace"


def test_corrupt_cp_read_does_not_advise_discarding_what_may_be_the_last_replica():
    (error,), _ = read_from_engine(Damaged(None), Gets(0, 0, 1000, [b"k"]), 0)
    assert "rebuilt automatically" in str(error)
    assert "empty data directory" not in str(error)


def test_new_group_names_the_absent_members_that_it_waits_for():
    world = World(5, partitions=1, raft_groups=1, keyspaces={"default": Keyspace(name="default", mode="cp")})
    owners = world.owners("default", b"k")
    for name in (absent := [name for name in world.names if name not in owners]):
        world.kill(name)
    world.timeline.run(5)
    code, message = refusal(ask(world, owners[0], "put", key=b"k", value=b"v"))
    assert (code, f"waiting for {', '.join(absent)} to start" in message) == ("no_quorum", True)
