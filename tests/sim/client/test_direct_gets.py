"""A lone get asks a read quorum directly, and falls back to a coordinator unless the replicas agree."""

from random import Random
from statistics import median

import pytest

from kvbus.client.api import requests
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import default_params
from kvbus.client.machine.direct_gets import DirectGets
from kvbus.client.machine.node_selection import NodeLinks, Reason
from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from kvbus.core.links import Links
from kvbus.errors import ClientError, RequestTimeout, Unsupported, WrongType
from kvbus.sim import network
from kvbus.sim.client import SimClient
from kvbus.sim.network import BadLine
from kvbus.sim.world import World
from kvbus.testing.visibility import visibility
from kvbus.torture.liveness.clients import CLIENTS_END
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.run import run_plan
from kvbus.torture.swarm.items import Items
from kvbus.torture.swarm.session import Session
from kvbus.torture.workloads.script import Runner
from kvbus.wire.cbor import decode_map, dumps
from kvbus.wire.client_replies import Refusal
from tests.sim.support.disk_faults import stall
from tests.sim.support.flushed import KEYS, damage, flushed, value_of
from tests.sim.support.node_requests import ask
from tests.sim.support.rebuilds import replace_disk
from tests.sim.support.switches import switch

both_modes = pytest.mark.parametrize("mode", ["ap", "cp"])
DIRECT, PARAMS = ["direct_get"] * 2, default_params("default", 5000)


class Cluster(World):
    """A settled cluster with one partition and the key ``k``. It records the operations and receivers of all gets."""

    def __init__(self, mode, nodes=3, settings=(), **options):
        self.ops, self.receivers, self.refusing = [], [], ()
        keyspace = Keyspace(name="default", mode=mode, **dict(settings))
        super().__init__(nodes, keyspaces={"default": keyspace}, partitions=1, **options)
        self.settle()
        self.client("n1").put(b"k", b"old")

    def deliver(self, node, client, session_number, body):
        fields = decode_map(body)
        if fields["op"].endswith("get"):
            self.ops.append(fields["op"])
            self.receivers.append(self.name_of(node))
        if fields["op"] == "direct_get" and self.name_of(node) in self.refusing:
            reply = Refusal("full").reply_to(dumps(fields["id"]))
            self._send_reply(node, b"%d:%d" % (client, session_number), reply)
        else:
            super().deliver(node, client, session_number, body)

    def connect(self, beside=None):
        """Return a client that knows the topology and the leader."""
        self.shell = self.open_shell(routing="topology", beside=beside)
        client = SimClient(self.shell, self._pass_time)
        for _ in range(2):
            self.timeline.run(0.5)
            client.get(b"k")
        self.ops.clear()
        self.receivers.clear()
        return client

    def leader(self, near="n1"):
        leader = self.processes[near].node.modes["cp"].leaders().get(0)
        return None if leader is None else self.name_of(leader)

    def ask_directly(self, name, *quorum, **fields):
        nodes = [self.topology.index[each] for each in quorum]
        return ask(self, name, "direct_get", **{"key": b"k", "epoch": self.topology.epoch, "nodes": nodes, **fields})

    def time_gets(self, client, count):
        seconds = []
        for _ in range(count):
            started_at = self.timeline.now
            assert client.get(b"k").value
            seconds.append(self.timeline.now - started_at)
        return sorted(seconds)

    def counted_gets(self, mode):
        metrics = [process.node.metrics for process in self.processes.values()]
        return sum(sum(each.requests("get", mode, "ok").counts) for each in metrics)


def disable_direct_gets(monkeypatch):
    monkeypatch.setattr(DirectGets, "start", lambda *arguments: [])


@pytest.mark.parametrize(
    ("mode", "settings"),
    [
        ("ap", {}),
        ("ap", {"typed": True}),
        ("ap", {"conflicts": "newest"}),
        ("ap", {"r": 1, "w": 3}),
        ("ap", {"r": 1, "w": 3, "typed": True}),
        ("cp", {"rev_base": 1000}),
        ("cp", {"typed": True}),
    ],
)
def test_direct_get_returns_the_same_reply_as_a_coordinator(mode, settings):
    world = Cluster(mode, 4, settings)
    single = world.client("n1")
    single.put(b"deleted", b"v")
    single.delete(b"deleted")
    single.put(b"empty", b"", ttl_ms=60_000)
    if mode == "ap" and "typed" not in settings:
        single.put(b"k", b"sibling", ctx=b"")
    client, keys = world.connect(), [b"k", b"deleted", b"empty", b"absent"]
    replies = [(reply, reply.rev) for reply in map(client.get, keys)]
    assert world.ops == ["direct_get"] * 4 * settings.get("r", 2)
    assert replies == [(reply, reply.rev) for reply in map(single.get, keys)]


@both_modes
@pytest.mark.parametrize("is_typed", [False, True])
def test_direct_get_returns_the_same_ttls_and_collections_as_a_coordinator(mode, is_typed):
    def described(reply):
        has_ttls = [ttl_ms is not None for ttl_ms in reply.ttls_ms]
        content = reply.typed_value if is_typed else reply.values
        return type(reply), reply, reply.rev, content, has_ttls, getattr(reply, "expires_at_ms", None)

    world = Cluster(mode, settings={"typed": is_typed})
    single, keys = world.client("n1"), [b"k", b"absent", b"brief", b"touched", b"other"]
    single.put(b"brief", b"v", ttl_ms=60_000)
    single.put(b"touched", b"v")
    single.touch(b"touched", ttl_ms=1 << 40)
    if is_typed:
        single.set_fields(b"other", {b"field": b"v"})
        single.touch(b"other", ttl_ms=60_000)
    elif mode == "ap":
        single.put(b"other", b"v", ttl_ms=60_000)
        single.put(b"other", b"sibling", ctx=b"")
    client = world.connect()
    replies = [client.get(key, with_ttl=True, any_type=is_typed) for key in keys]
    assert world.ops == DIRECT * len(keys)
    expected = [single.get(key, with_ttl=True, any_type=is_typed) for key in keys]
    assert [*map(described, replies)] == [*map(described, expected)]
    assert replies[2].ttl_ms == pytest.approx(expected[2].ttl_ms, abs=50)


@both_modes
def test_coordinator_refuses_any_type_in_an_untyped_keyspace(mode):
    with pytest.raises(Unsupported, match="only typed keyspaces"):
        Cluster(mode).connect().get(b"k", any_type=True)


@both_modes
def test_get_takes_one_round_trip_instead_of_two(mode, monkeypatch):
    monkeypatch.setattr(network, "_DELAY_SECONDS", 0.001)
    monkeypatch.setattr(network, "_DELAY_SPREAD_SECONDS", 0.0)
    world = Cluster(mode)
    client = world.connect()
    assert median(world.time_gets(client, 9)) == pytest.approx(0.002)
    disable_direct_gets(monkeypatch)
    assert median(world.time_gets(client, 9)) == pytest.approx(0.004)


@pytest.mark.parametrize("nodes", [1, 3])
def test_only_replica_of_a_read_quorum_counts_and_times_the_get_itself(nodes, monkeypatch):
    monkeypatch.setattr(network, "_DELAY_SECONDS", 0.001)
    world = Cluster("ap", nodes, {"n": nodes, "r": 1, "w": nodes})
    client = world.connect()
    latencies = [process.node.metrics.request_seconds["get", "ap", "ok"] for process in world.processes.values()]
    counted, seconds = world.counted_gets("ap"), sum(each.total for each in latencies)
    assert min(world.time_gets(client, 9)) >= 0.002
    assert world.ops == ["direct_get"] * 9
    assert world.counted_gets("ap") == counted + 9
    assert sum(each.total for each in latencies) - seconds < 0.002


def test_only_voter_of_a_raft_group_gets_no_direct_get():
    world = Cluster("cp", 1, {"n": 1})
    assert world.connect().get(b"k").value == b"old"
    assert world.ops == ["get"]


@both_modes
def test_coordinator_serves_options_batches_collections_and_large_values(mode):
    world = Cluster(mode, settings={"typed": True, "value_bytes": 65_536})
    client = world.connect()
    client.add(b"set", b"member")
    client.put(b"large", bytes(40_000))
    assert client.get(b"k", receipt=True).receipt
    client.get_many([b"k", b"absent"])
    assert world.ops == ["get", "mget"]
    with pytest.raises(WrongType):
        client.get(b"set")
    world.timeline.run(1)
    assert client.get(b"large").value == bytes(40_000)
    assert sorted(world.ops[2:]) == [*DIRECT, *DIRECT, "get", "get"]


@both_modes
def test_expired_value_is_absent_and_only_cp_needs_a_coordinator_for_it(mode):
    world = Cluster(mode)
    client = world.connect()
    client.put(b"k", b"brief", ttl_ms=20)
    world.timeline.run(0.025)
    assert client.get(b"k").value is None
    assert ("get" in world.ops) == (mode == "cp")


@pytest.mark.usefixtures("no_anti_entropy")
def test_replica_that_missed_a_touch_causes_a_fallback_which_is_counted_once():
    world = Cluster("ap")
    client = world.connect()
    client.put(b"k", b"touched", ttl_ms=2000, w=3)
    client.get(b"k", receipt=True)
    coordinator, counted = world.receivers[0], world.counted_gets("ap")
    writer = next(name for name in world.names if name != coordinator)
    world.rule([(writer, coordinator)], BadLine(loss=1.0))
    world.client(writer).touch(b"k", ttl_ms=60_000)
    world.timeline.run(2)
    assert client.get(b"k").value == b"touched"
    assert world.ops[1:] == [*DIRECT, "get"]
    world.heal()
    # The fallback may have gone to the writer, whose read repair was lost too.
    world.client(writer).get(b"k", r=3)
    world.timeline.run(1)
    loads = [process.node.metrics.keyspaces["default"].operations for process in world.processes.values()]
    load = sum(each["get"] for each in loads)
    world.time_gets(client, 3)
    assert sum(each["get"] for each in loads) == load + 2
    assert world.ops[5:] == DIRECT * 3
    assert world.counted_gets("ap") == counted + 5


@pytest.fixture
def late_reports(monkeypatch):
    """Clients stay with a deposed leader, as they do until its peers' reports reach them."""
    monkeypatch.setattr(NodeLinks, "avoid_exactly", lambda *arguments: None)


@pytest.mark.usefixtures("late_reports")
def test_value_of_a_deposed_leader_is_not_accepted(monkeypatch):
    world = Cluster("cp")
    client, deposed = world.connect(), world.leader()
    others = [name for name in world.names if name != deposed]
    world.processes[deposed].run_clock_at(0.01)
    world.rule([way for name in others for way in ((name, deposed), (deposed, name))], BadLine(clog=True))
    world.timeline.run(5, until=lambda: world.leader(others[0]) in others)
    world.client(others[0]).put(b"k", b"new")
    # A follower that has noticed the lost link reports no term, and the client would then compare nothing.
    monkeypatch.setattr(Links, "reachable", lambda self: world.topology.member_mask)
    outdated = world.ask_directly(deposed, deposed, others[0])
    assert outdated["values"] == [b"old"]
    assert all(world.ask_directly(name, deposed, name)["stamp"] > outdated["stamp"] for name in others)
    world.timeline.at(world.timeline.now + 0.1, world.heal)
    world.timeline.at(world.timeline.now + 0.1, lambda: world.processes[deposed].run_clock_at(1.0))
    assert client.get(b"k").value == b"new"
    assert ("direct_get", deposed) in zip(world.ops[1:], world.receivers[1:], strict=True)


@pytest.mark.usefixtures("late_reports")
def test_history_is_linearizable_while_a_deposed_leader_believes_that_it_leads():
    leader = Cluster("cp").owners("default", b"k")[0]
    faults = (
        Fault(1.0, "set_clock_rate", {"node": leader, "rate": 0.01}),
        Fault(1.0, "hold_messages", {"directions": f"* -> {leader}"}),
        Fault(1.0, "hold_messages", {"directions": f"{leader} -> *"}),
        Fault(5.0, "set_clock_rate", {"node": leader, "rate": 1.0}),
    )
    plan = Plan(
        seed=1, theme="swarm", mode="cp", nodes=3, partitions=1, raft_groups=1, seconds=6, keys=1, faults=faults,
        workloads=("registers", "direct_gets"),
    )  # fmt: skip
    assert not run_plan(plan).failed()


@pytest.mark.usefixtures("no_anti_entropy")
def test_rebuilding_replicas_do_not_agree_that_a_key_is_absent():
    world = Cluster("ap")
    rng, timeline = Random(1), world.timeline
    connections = {name: world.open_plain_client(name) for name in world.names}
    timeline.run(1)
    items = Items(Session(world, connections, rng, "default", "ap"), rng, ())
    items.load()
    timeline.run(3)
    assert {each.outcome for each in items.recorder.history().operations} == {"ok"}
    for name in ("n2", "n3"):
        replace_disk(world, name)
    world.settle()
    for _ in range(6):
        script = items.read_directly(rng, timeline.now + 2, has_majority_reads=True)
        Runner(timeline, world.open_shell(routing="topology"), script)
    timeline.run(3)
    assert "direct_get" in world.ops
    verdict = visibility(items.recorder.history())
    assert verdict.ok, verdict.reason


def test_raft_learner_confirms_no_term():
    world = Cluster("cp")
    leader = world.leader()
    learner = next(name for name in world.names if name != leader)
    assert "stamp" in world.ask_directly(learner, leader, learner)
    world.rule([(leader, learner)], BadLine(clog=True))
    replace_disk(world, learner)
    world.timeline.run(3)
    assert "stamp" not in world.ask_directly(learner, leader, learner)


def test_version_that_is_not_durable_is_declined():
    world = Cluster("ap")
    stall(world, "n2")
    world.client("n1").put(b"k", b"new")
    assert ["stamp" in world.ask_directly(name, "n1", "n2") for name in ("n1", "n2")] == [True, False]


@both_modes
def test_corrupt_replica_does_not_fail_gets(mode):
    world = flushed(3, mode=mode)
    damage(world, "n1", 0.2)
    for client in [world.client() for _ in range(3)]:
        assert [client.get(key).value for key in KEYS] == list(map(value_of, KEYS))


@both_modes
def test_node_declines_a_wrong_quorum_or_epoch_and_a_quorum_across_a_partition(mode):
    world = Cluster(mode, 4)
    first, second, third = owners = world.owners("default", b"k")
    stranger = next(name for name in world.names if name not in owners)
    world.timeline.run(3)
    declined = {"id", "ok", "node"}
    assert world.ask_directly(first, first, second)["values"] == [b"old"]
    assert world.ask_directly(first, first).keys() == declined
    assert world.ask_directly(first, first, stranger).keys() == declined
    assert world.ask_directly(stranger, stranger, first, second).keys() == declined
    assert world.ask_directly(first, first, second, ks="unknown").keys() == declined
    assert world.ask_directly(first, first, second, epoch=99).keys() == {*declined, "epoch"}
    world.cut([(first, third), (third, first)])
    world.timeline.run(3)
    assert world.ask_directly(first, first, third).keys() == declined


def test_malformed_direct_get_is_a_bad_request():
    world = Cluster("ap")
    bad_nodes = [None, [], [0, 0], [0, -1], [0, 1 << 60], [0, "n2"], list(range(300))]
    for fields in [*({"nodes": each} for each in bad_nodes), {"epoch": None}, {"key": "k"}, {"r": 1}, {"counted": 1}]:
        assert world.ask_directly("n1", "n1", "n2", **fields)["error"]["code"] == "bad_request"


@both_modes
def test_one_node_behind_two_addresses_does_not_count_twice(mode, monkeypatch):
    world = Cluster(mode)
    client, deliver = world.connect(), world.shell.deliver_reply

    def as_first_node(address, session_number, body):
        for node in (b"\x01", b"\x02"):
            body = body.replace(b"dnode" + node, b"dnode\x00")
        deliver(address, session_number, body)

    monkeypatch.setattr(world.shell, "deliver_reply", as_first_node)
    assert client.get(b"k").value == b"old"
    assert "get" in world.ops


@both_modes
def test_reads_stay_current_during_a_move_and_become_direct_again(mode):
    world = Cluster(mode, 4)
    client = world.connect()
    leaving, staying, _ = world.owners("default", b"k")
    writer = world.client(staying)
    world.change_members("admin.leave", {"name": leaving})
    for number in range(60):
        try:
            writer.put(b"k", b"%d" % number)
        except RequestTimeout:
            continue
        world.timeline.run(0.25)
        assert client.get(b"k").value == b"%d" % number
    assert leaving not in world.members()
    assert world.ops[-4:] == DIRECT * 2


def test_frozen_keyspace_declines_and_the_switched_one_serves_direct_gets(monkeypatch):
    world = Cluster("ap")
    client, node, frozen_quorums = world.connect(), world.processes["n1"].node, []
    step = node.step

    def observe(tick, out):
        step(tick, out)
        if node.topology.state.switch and node.topology.state.switch.frozen_in:
            frozen_quorums.append(node._direct_gets.quorum_sizes())

    monkeypatch.setattr(node, "step", observe)
    switch(world)
    assert frozen_quorums
    assert not any(frozen_quorums)
    for _ in range(4):
        assert client.get(b"k").rev
        world.timeline.run(1)
    assert world.ops[-2:] == DIRECT


@both_modes
@pytest.mark.parametrize("fault", [World.pause, World.kill, stall])
def test_faulty_replica_delays_less_than_one_percent_of_the_gets(mode, fault):
    world = Cluster(mode)
    client = world.connect()
    # The coordinator hedges only after 50 ms until it has measured the response times of both peers.
    for _ in range(80):
        client.get(b"k", receipt=True)
    needed = (world.receivers[0], mode == "cp" and world.leader())
    fault(world, next(name for name in world.names if name not in needed))
    client.put(b"k", b"new")
    seconds = world.time_gets(client, 400)
    assert seconds[-1] < 0.06
    assert world.ops.count("direct_get") // 2 + world.ops.count("get") - 480 < 4
    assert world.shell.machine.unmatched_replies == 0


def test_refused_direct_get_is_not_repeated_for_a_long_time():
    world = Cluster("ap")
    client, world.refusing = world.connect(), world.names
    for _ in range(10):
        assert client.get(b"k").value == b"old"
        world.timeline.run(1)
    assert sorted(world.ops) == DIRECT + ["get"] * 10


def test_busy_node_makes_the_client_use_its_coordinator():
    world = Cluster("ap")
    client = world.connect()
    shells = [world.shell]
    for _ in range(7):
        world.connect()
        shells.append(world.shell)
    for process in world.processes.values():
        process.pause()
    for shell in shells:
        shell.submit(requests.get(Operation, PARAMS, b"k", {}))
    world.timeline.run(0.005)
    for process in world.processes.values():
        process.resume()
    world.timeline.run(0.01)
    client.get(b"k")
    assert world.ops == DIRECT * 8 + ["get"]


@both_modes
def test_put_waits_for_a_direct_get_of_its_key_even_if_the_get_falls_back(mode):
    world = Cluster(mode)
    client, world.refusing = world.connect(), world.names
    world.shell.submit(get := requests.get(Operation, PARAMS, b"k", {}))
    client.put(b"k", b"new")
    assert (world.ops[0], get.outcome.value) == ("direct_get", b"old")


def test_closing_the_client_fails_its_direct_get():
    world = Cluster("ap")
    client = world.connect()
    world.shell.submit(get := requests.get(Operation, PARAMS, b"k", {}))
    world.timeline.run(1, until=lambda: bool(world.ops))
    client.close()
    assert isinstance(get.outcome, ClientError)
    assert not world.shell.machine.busy


@pytest.mark.parametrize(("r", "ops"), [("local_quorum", DIRECT), ("quorum", ["get"]), (1, ["direct_get"])])
def test_direct_get_stays_in_the_local_data_centre(r, ops):
    dcs = {f"n{number}": "dc1" if number <= 3 else "dc2" for number in range(1, 7)}
    world = Cluster("ap", 6, {"n": 6, "r": r}, sites=Sites(dcs=dcs, replicas={"dc1": 3, "dc2": 3}, witnesses=()))
    assert world.connect(beside="n4").get(b"k").value == b"old"
    assert world.ops == ops
    assert {dcs[name] for name in world.receivers} == {"dc2"}


def test_replica_that_knows_of_a_loss_leaves_the_get_to_a_coordinator():
    world = Cluster("ap")
    client = world.connect()
    for process in world.processes.values():
        process.node.topology.lost_partitions = frozenset({0})
    assert client.get(b"k").degraded
    assert world.ops == [*DIRECT, "get"]


def test_late_direct_gets_reveal_a_slow_link_to_a_replica():
    world = Cluster("ap")
    client = world.connect()
    client.get(b"k")
    # The first replica also coordinates the get that replaces a late direct get, so that get is prompt.
    _, slow = world.receivers
    world.network.colocate(world.shell.end, CLIENTS_END)
    ends = CLIENTS_END, world.processes[slow].index
    world.network.rule([ends, ends[::-1]], BadLine(delay=0.3))
    assert client.get(b"k").value == b"old"
    world.timeline.run(3)
    assert Reason.SLOW in world.shell.machine.links.rank(f"sim://{slow}", world.timeline.now)
