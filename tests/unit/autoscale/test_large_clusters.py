"""The autoscaler keeps racks even, resizes to the need, and stops when further nodes bring no relief."""

from collections import Counter
from dataclasses import replace
from itertools import groupby

import pytest

from kvbus.autoscale.providers.command import CommandProvider
from kvbus.autoscale.view import Member, View
from tests.unit.autoscale.fake_cluster import RULES, FakeCluster, Process, by_command, controller


class Machines(FakeCluster):
    """Nodes that each serve a load of 1, of which at most ``usable`` get any work."""

    def __init__(self, names, usable=99):
        super().__init__()
        self.joined, self.usable = [Process(name) for name in names], usable
        self.running = {process.name: process for process in self.joined}

    def observe(self):
        view, served = super().observe(), min(self.traffic, self.usable, len(self.current))
        members = tuple(replace(each, rack=each.name[0]) for each in view.members)
        load, refused = served / len(self.current), 1 - served / self.traffic
        return replace(view, members=members, copysets=True, load=load, refused=refused)


def run(cluster, steps, traffic, turns=500):
    """Run under steady traffic, and return the sizes at which no resize was in progress and the last decision."""
    cluster.traffic, sizes = traffic, []
    for _ in range(turns):
        if (decision := steps.reconcile()).cause in ("pause", "on target", "at min", "at max", "no relief"):
            sizes.append(len(cluster.current))
        cluster.go_on()
    return [size for size, _ in groupby(sizes)], decision


def scaled(monkeypatch, nodes, usable=99):
    cluster = Machines([f"n-{number}" for number in range(nodes)], usable)
    return cluster, controller(cluster, by_command(cluster, monkeypatch)(), rules=replace(RULES, max=48))


def test_a_resize_goes_to_the_need_but_at_most_doubles_or_halves(monkeypatch):
    cluster, steps = scaled(monkeypatch, 12)
    assert run(cluster, steps, 10.5)[0] == [12, 18]
    assert run(cluster, steps, 1.0)[0] == [9, 6, 3]
    assert run(cluster, steps, 12.0)[0] == [6, 12, 21]


def test_a_long_scale_in_ends_when_the_load_returns(monkeypatch):
    cluster, steps = scaled(monkeypatch, 24)
    while len(cluster.current) > 23:
        run(cluster, steps, 1.0, turns=1)
    assert run(cluster, steps, 12.0)[0] == [21]


def test_scaling_stops_without_relief_and_resumes_when_the_load_spreads(monkeypatch):
    cluster, steps = scaled(monkeypatch, 3, usable=3)
    sizes, decision = run(cluster, steps, 10.0)
    assert (sizes, decision.cause) == ([3, 6], "no relief")
    assert "6 nodes refuse 70% of the operations, and serve no more than 3 nodes did" in decision.reason
    cluster.usable = 99
    assert run(cluster, steps, 10.0)[0][-1] == 18


@pytest.mark.parametrize("restarts", [False, True])
def test_racks_shrink_evenly_and_every_former_member_is_stopped(monkeypatch, restarts):
    cluster = Machines([f"{rack}-{number}" for rack in "abc" for number in range(1, 5)])
    provider, cluster.traffic = by_command(cluster, monkeypatch), 0.1
    steps = controller(cluster, provider(), rules=replace(RULES, min=6, max=12))
    for turn in range(600):
        if restarts and not turn % 11:
            steps = controller(cluster, provider(), rules=replace(RULES, min=6, max=12))
        steps.reconcile()
        cluster.go_on()
        sizes = Counter(name[0] for name in cluster.current).values()
        assert max(sizes) - min(sizes) <= 1
    assert list(cluster.running) == ["a-1", "a-2", "b-1", "b-2", "c-1", "c-2"]


def test_the_add_command_learns_the_smallest_rack(tmp_path):
    view = View(members=tuple(Member(name=f"n{at}", rack=rack) for at, rack in enumerate("aabcc")))
    CommandProvider(f"sh -c 'echo $KVBUS_RACK > {tmp_path}/rack'", "true").add("n5", view)
    assert (tmp_path / "rack").read_text() == "b\n"
