"""Slow and failing members are avoided and named, and healthy members are not, however uneven their load is."""

from collections import Counter
from random import Random

import pytest

from kvbus.cli.status.findings import findings, member_state
from kvbus.client.api.options import default_params
from kvbus.client.machine.node_health import LAG_ID
from kvbus.config.data_centres import Sites
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.ports.mode import Limits
from kvbus.sim.cpu import TICK_COST
from kvbus.sim.network import BadLine
from kvbus.torture.checks.raft_invariants import raft_groups_of
from kvbus.torture.workloads.script import ScriptOperation
from kvbus.wire.peer_fragments import encode_congestion
from tests.sim.support.surveys import led_by, survey_of
from tests.sim.support.worlds import settled_world

CLIENTS = -2
"""The network endpoint whose links the clients share."""


class Traffic:
    """A cluster in which three routing clients each send ``rate`` puts per second."""

    def __init__(self, mode="ap", nodes=3, *, rate=3.0, keys=10_000, n=3, **options):
        keyspaces = {"default": Keyspace(name="default", mode=mode, n=n)}
        self.world = settled_world(
            nodes, seed=1, partitions=8, raft_groups=4, keyspaces=keyspaces, run_seconds=4, **options
        )
        self.run, self.rate, self._keys, self._rng = self.world.timeline.run, rate, keys, Random(1)
        self.receivers, self.seconds, self.errors = Counter(), [], []
        self.shells = [self.world.open_shell(routing="topology") for _ in range(3)]
        for shell in self.shells:
            self.world.network.colocate(shell.end, CLIENTS)
            shell.on_request = lambda address, body: self.receivers.update([address[6:]] * (b"key/" in body))
            self._put(shell)
        self.run(1)

    def _put(self, shell):
        timeline, key = self.world.timeline, b"key/%d" % self._rng.randrange(self._keys)
        start, operation = timeline.now, ScriptOperation("put", default_params("default", 5000), key, b"v" * 100)
        seconds, errors = self.seconds, self.errors
        operation.resume = lambda outcome: (
            errors.append(outcome) if isinstance(outcome, ClientError) else seconds.append(timeline.now - start)
        )
        shell.submit(operation)
        timeline.at(start + self._rng.uniform(0.5, 1.5) / self.rate, lambda: self._put(shell))

    def ways(self, name, *, peers=True, clients=True):
        me = self.world.processes[name].index
        ends = [each.index for each in self.world.processes.values() if peers and each.index != me] + [
            CLIENTS
        ] * clients
        return [way for end in ends for way in ((me, end), (end, me))]

    def cut(self, ways, seconds):
        self.world.network.cut(ways)
        self.run(seconds)
        self.world.network.mend(ways)

    def forget_calls(self):
        self.receivers, self.seconds, self.errors = Counter(), [], []

    def assert_prompt(self, seconds=3):
        """Check the calls that begin from now on."""
        self.forget_calls()
        self.run(seconds)
        assert not self.errors
        assert len(self.seconds) > 2 * self.rate * seconds
        assert max(self.seconds) < 0.1

    def named(self):
        return [each.message.partition(":")[0] for each in findings(survey_of(self.world)) if each.about != "copies"]

    def accused(self, seconds):
        """Return each member that any node calls slow or puts on probation during the next ``seconds``."""
        found = set()
        for _ in range(2 * seconds):
            self.run(0.5)
            for process in self.world.processes.values():
                for mask in process.node.outages.conditions(process.clock.read()[0]).values():
                    found.update(self.world.topology.names(mask))
        return found


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_member_with_a_mild_delay_is_named_and_loses_its_requests_and_groups(mode):
    traffic = Traffic(mode)
    traffic.world.network.rule(traffic.ways("n1"), BadLine(delay=0.1))
    traffic.run(6)
    traffic.assert_prompt()
    assert traffic.named() == ["n1 is slow"]
    assert mode == "ap" or not led_by(traffic.world, "n1")


def test_member_that_is_alone_in_its_data_centre_is_compared_with_its_own_past():
    traffic = Traffic(sites=Sites.read("east=1,west=1,south=1"))
    traffic.world.network.rule(traffic.ways("n1", clients=False), BadLine(delay=0.2))
    traffic.run(6)
    assert traffic.named() == ["n1 is slow"]


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_member_that_runs_for_100_ms_of_each_second_is_avoided(mode):
    traffic = Traffic(mode)
    world = traffic.world
    for second in range(20):
        world.timeline.at(world.timeline.now + second, lambda: world.hang("n1"))
        world.timeline.at(world.timeline.now + second + 0.9, lambda: world.resume("n1"))
    traffic.run(6)
    traffic.assert_prompt()
    assert traffic.named() == ["n1 is slow"]


@pytest.mark.parametrize("phase_seconds", [0.0, 0.25, 0.5, 0.75])
def test_starved_member_is_found_slow_by_the_other_replicas_of_an_idle_raft_group(phase_seconds):
    keyspaces = {"default": Keyspace(name="default", mode="cp", n=5)}
    world = settled_world(5, seed=1, replicas=5, partitions=8, raft_groups=8, keyspaces=keyspaces, run_seconds=4)
    world.timeline.run(phase_seconds)
    for _ in range(5):
        world.hang("n1")
        world.timeline.run(0.9)
        world.resume("n1")
        world.timeline.run(0.1)
    assert [name for name, process in world.processes.items() if not process.node.links.is_slow(0)] == ["n1"]


def test_followers_find_a_slightly_slow_leader_although_they_send_it_no_requests():
    keyspaces = {"default": Keyspace(name="default", mode="cp")}
    world = settled_world(3, seed=1, partitions=1, keyspaces=keyspaces, run_seconds=4)
    (leader,) = [name for name in world.names if led_by(world, name)]
    me, client = world.processes[leader].index, world.client(leader)
    followers = [each for each in world.processes.values() if each.index != me]
    world.network.rule([way for each in followers for way in ((me, each.index), (each.index, me))], BadLine(delay=0.08))
    deadline = world.timeline.now + 3.5
    while world.timeline.now < deadline:
        client.put(b"key", b"value")
    assert all(each.node.links.is_slow(me) for each in followers)


def test_clients_leave_a_node_while_only_their_link_to_it_is_slow():
    traffic = Traffic("cp")
    traffic.world.network.rule(traffic.ways("n1", peers=False), BadLine(delay=0.6))
    traffic.run(5)
    traffic.assert_prompt()
    traffic.world.heal()
    traffic.run(5)
    assert traffic.receivers["n1"]


def test_clients_notice_a_slow_link_to_a_node_that_they_are_not_using():
    traffic = Traffic("cp", keys=1, rate=10.0)
    traffic.assert_prompt()
    unused = next(name for name in traffic.world.names if not traffic.receivers[name])
    traffic.world.network.rule(traffic.ways(unused, peers=False), BadLine(delay=0.6))
    traffic.run(5)
    now = traffic.world.timeline.now
    assert not any(shell.machine.links.is_usable(f"sim://{unused}", now) for shell in traffic.shells)


@pytest.mark.parametrize("rate", [0.01, 0.2, 20.0], ids=["idle", "rarely used", "using every node"])
def test_clients_send_no_needless_pings(rate):
    traffic, bodies = Traffic("cp", rate=rate), []
    traffic.shells[0].on_request = lambda address, body: bodies.append(body)
    traffic.run(8)
    assert not [body for body in bodies if LAG_ID in body]


def test_followers_depose_a_leader_whose_links_are_saturated():
    traffic = Traffic("cp")
    traffic.world.network.limit_bandwidth(traffic.ways("n1", clients=False), 500)
    traffic.run(7)
    traffic.assert_prompt()


def test_followers_stop_deposing_if_every_leader_saturates_its_links():
    traffic = Traffic("cp", keys=1)
    world = traffic.world
    group = raft_groups_of(world.processes["n1"])[world.topology.raft_group_of[world.partition_of("default", b"key/0")]]
    terms = []
    for _ in range(60):
        world.heal()
        if group.leader is not None:
            ways = traffic.ways(world.name_of(group.leader), clients=False)
            world.network.rule(ways, BadLine(delay=0.3))
            for sender, receiver in ways:
                world.processes[world.name_of(receiver)].receive_frames(sender, [encode_congestion(0.3)])
        traffic.run(0.5)
        terms.append(group.log.term)
    assert terms[0] < terms[20] == terms[-1]


@pytest.mark.parametrize("fault", ["saturation", "outage"])
def test_member_with_saturated_links_is_flapping_only_if_they_also_fail(fault):
    traffic = Traffic(rate=1.0)
    world, ways = traffic.world, traffic.ways("n1", clients=False)
    for _ in range(3):
        world.network.rule(ways, BadLine(delay=0.3))
        for _ in range(8):
            for sender, receiver in ways:
                world.processes[world.name_of(receiver)].receive_frames(sender, [encode_congestion(0.3)])
            traffic.run(0.5)
        world.heal()
        traffic.run(5)
        if fault == "outage":
            traffic.cut(ways, 3)
            traffic.run(5)
    assert world.topology.names(world.processes["n2"].node.links.unreliable()) == ["n1"]
    assert traffic.named() == (["n1 is flapping"] if fault == "outage" else [])


def test_writes_that_a_deposed_leader_has_not_replicated_go_to_the_next_leader():
    traffic = Traffic("cp", rate=10.0)
    traffic._put(traffic.world.open_shell("n1"))
    traffic.world.network.rule(traffic.ways("n1", clients=False), BadLine(delay=0.3))
    traffic.run(8)
    assert not led_by(traffic.world, "n1")
    assert not traffic.errors


def test_second_outage_after_half_a_minute_fails_no_call():
    traffic = Traffic("cp", rate=2.0)
    traffic.cut(traffic.ways("n1"), 3)
    traffic.run(30)
    traffic.world.network.cut(traffic.ways("n1"))
    traffic.assert_prompt(6)


def test_clients_do_not_crowd_on_the_only_node_that_has_not_failed():
    traffic = Traffic("cp")
    traffic.cut(traffic.ways("n2") + traffic.ways("n3"), 2.5)
    traffic.run(5)
    traffic.assert_prompt()
    now = traffic.world.timeline.now
    for shell in traffic.shells:
        assert sum(shell.machine.links.is_usable(f"sim://{name}", now) for name in traffic.world.names) == 2


def test_crashes_are_blamed_on_the_crashed_members_and_not_on_their_only_observer():
    traffic = Traffic(rate=0.1)
    for name in ["n2", "n3"] * 3:
        traffic.world.kill(name)
        traffic.run(1)
        traffic.world.start(name)
        traffic.run(2)
    assert traffic.named() == ["n2 is flapping", "n3 is flapping"]
    survey = survey_of(traffic.world)
    assert all(member_state(node, survey.reports[node.name]).is_up for node in survey.members)


def test_outages_between_data_centres_are_blamed_on_no_member():
    traffic = Traffic(nodes=5, rate=0.1, n=4, sites=Sites.read("east=2,west=2,north=witness"))
    for _ in range(3):
        traffic.world.partition("n1,n2,n5 | n3,n4")
        traffic.run(3)
        traffic.world.heal()
        traffic.run(3)
    assert traffic.named() == ["the links to data centre west are flapping; check the network between the sites"]


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("load", ["overload", "hot key", "double weight"])
def test_busy_members_are_not_called_slow(load, mode):
    nodes, keys = 3 if load == "overload" else 5, 1 if load == "hot key" else 10_000
    # The model's CPU is a hundred times slower than a real one, so batches are scaled down as its ticks are.
    traffic = Traffic(mode, nodes, keys=keys, slow_cpus=True, limits=Limits(batch_keys=TICK_COST))
    if load == "double weight":
        traffic.world.change_members("admin.weigh", {"name": "n1", "weight": 2.0})
    # A node of the slow model serves about 100 puts per second.
    traffic.rate = 250.0
    assert traffic.accused(6) == set()
    assert traffic.errors or max(traffic.seconds) > 0.5, "the cluster is saturated"


def test_remote_members_are_not_called_slow():
    traffic = Traffic("cp", 5, n=4, sites=Sites.read("east=2,west=2,north=witness"))
    assert traffic.accused(10) == set()
