"""Placement with few replica sets: its rules, its bounds, and its effect on existing clusters."""

from collections import Counter
from dataclasses import replace
from hashlib import sha256
from math import ceil
from random import Random
from statistics import mean

import pytest

from kvbus.config.loader import load_config
from kvbus.core.placement.copysets import place_copysets
from kvbus.core.placement.load_bound import rack_rule
from kvbus.core.placement.table import load_bounds
from kvbus.core.topology import Member, Topology, changes
from kvbus.core.topology.document import decode_document
from kvbus.core.topology.replication_factor import raise_replicas
from kvbus.node.assembly import layout
from kvbus.node.data_directory import topology_of
from kvbus.torture.plan import read_plan
from kvbus.torture.swarm.draw import draw_swarm_plan

pytestmark = pytest.mark.tier("data")


def member(n, racks=1, dcs=1, weight=1.0):
    place = {"dc": f"dc{n % dcs}", "rack": f"r{n % racks}", "weight": weight}
    return Member(name=f"n{n}", **place, client=f"c{n}", peer=f"p{n}", gossip=f"g{n}")


def placed(previous, members, replicas=3, partitions=64, raft_groups=8):
    """Place the replicas, and check the rack rule and the load bound."""
    table = place_copysets(previous, members, partitions=partitions, replicas=replicas, raft_groups=raft_groups)
    for dc, count in ({None: replicas} if isinstance(replicas, int) else replicas).items():
        rack_of = {each.name: (each.dc, each.rack) for each in members if dc in (None, each.dc)}
        sizes, count = Counter(rack_of.values()), min(count, len(rack_of))
        rule = rack_rule(list(sizes.values()), count)
        for row in table:
            held = Counter(rack_of[name] for name in set(row) if name in rack_of)
            assert held.total() == count
            assert all(rule.floors[at] <= held[rack] <= rule.ceilings[at] for at, rack in enumerate(sizes))
    loads = Counter(name for row in table for name in row)
    for name, bound in load_bounds(members, partitions=partitions, replicas=replicas).items():
        assert loads[name] <= max(ceil(bound.ruled_share), 1.25 * bound.ruled_share)
    return table


def sets(table):
    return len({frozenset(row) for row in table})


def moved(table, new):
    return sum(len(set(row) - set(old)) for old, row in zip(table, new, strict=True))


def step(table, before, after, ratios):
    """Place the replicas after one join or leave, and record the moves as a multiple of the minimum."""
    (changed,) = set(before) ^ set(after)
    new = placed(table, after)
    ratios.append(moved(table, new) / sum(changed.name in row for row in (*table, *new)))
    return new


def digest(*tables):
    return sha256(repr(tables).encode()).hexdigest()[:16]


@pytest.mark.parametrize("racks", [1, 2, 3, 4, 30])
def test_single_joins_to_30_nodes_and_random_leaves_keep_the_bounds(racks):
    rng, members = Random(racks), [member(n, racks) for n in range(3)]
    table, ratios = placed(None, members), []
    for n in range(3, 30):
        table = step(table, members, members := [*members, member(n, racks)], ratios)
        if len(members) % 3 == 0 and racks in (1, 3, 30):
            assert sets(table) == len(members) // 3
        assert sets(table) <= 1.25 * len(members)
    while len(members) > 3:
        table = step(table, members, members := rng.sample(members, len(members) - 1), ratios)
    assert mean(ratios) <= 2
    # With two or four racks, a leave can leave a lane without a partner of the right rack, so that several must change.
    assert max(ratios) <= (4.5 if racks in (2, 4) else 3)


@pytest.mark.parametrize("racks", [1, 3])
def test_alternating_joins_and_leaves_keep_the_bounds(racks):
    rng, members = Random(racks), [member(n, racks) for n in range(12)]
    table, ratios = placed(None, members), []
    for n in range(12, 42):
        gone = rng.choice(members)
        table = step(table, members, members := [each for each in members if each != gone], ratios)
        table = step(table, members, members := [*members, replace(member(n), rack=gone.rack)], ratios)
    assert sets(table) == 4
    assert max(ratios) <= 2


@pytest.mark.parametrize("seed", range(30))
def test_any_weights_racks_and_data_centres_give_a_valid_table(seed):
    rng, table = Random(seed), None
    partitions = rng.choice((1, 4, 16, 64))
    replicas = rng.choice((1, 2, 3, 5, {"dc0": 3, "dc1": 2}))
    for _ in range(4):
        names = [0, 1, *rng.sample(range(2, 14), rng.randint(0, 10))]
        members = [member(n, rng.randint(1, 4), 2, rng.choice((0.2, 1.0, 1.0, 5.0))) for n in names]
        options = {"partitions": partitions, "replicas": replicas, "raft_groups": min(4, partitions)}
        previous, table = table, placed(table, members, **options)
        assert table == place_copysets(previous, members[::-1], **options)


def test_equal_weights_share_a_set():
    assert sets(placed(None, [member(n, 3, weight=1.0 + n % 2) for n in range(12)])) == 4


def test_sets_of_data_centres_are_aligned():
    assert sets(placed(None, [member(n, dcs=2) for n in range(24)], {"dc0": 3, "dc1": 3})) == 4


def test_raft_groups_stay_balanced_while_the_cluster_grows():
    table = None
    for size in range(3, 13):
        table = placed(table, [member(n, 3) for n in range(size)])
    assert Counter(name for row in table[::8] for name in row) == {f"n{n}": 2 for n in range(12)}


def test_raising_the_replication_factor_keeps_the_sets_few():
    first = Topology.first(members=[member(n) for n in range(12)], partitions=64, replicas=2, copysets=True).state
    raised = raise_replicas(decode_document(first.encode()), 3, [])
    assert {len(row) for row in raised.goal} == {3}
    assert sets(raised.goal) == 4


def test_replicas_stay_in_distinct_racks_between_the_moves_of_a_partition():
    document = Topology.first(members=[member(n, 3) for n in range(3)], partitions=8, replicas=3, copysets=True).state
    for n in (3, 4, 5):
        document = changes.add_member(document, member(n, 3), "voter")
    for target in (5, 3, 4):
        document = changes.finish_moves(changes.transfer_ownership(document, target, range(8)), target, range(8))
        assert all(len({node % 3 for node in row}) == 3 for row in document.owners)
    assert not changes.pending_moves(document)


@pytest.mark.parametrize(
    ("nodes", "racks", "dcs", "raft_groups", "released", "with_copysets"),
    [
        (3, 1, 1, 8, "859db267d021d21b", "551b78f630c47ac3"),
        (5, 1, 1, None, "a38988ffc3ed495f", "58472f34b3a4aa76"),
        (12, 3, 1, 32, "686d63a7c232dfb0", "45c3906e101b0e20"),
        (8, 3, 2, 8, "7e10b3b6cbe993d0", "069171ddc1f67b37"),
    ],
)
def test_the_owners_that_follow_from_a_configuration_never_change(
    nodes, racks, dcs, raft_groups, released, with_copysets
):
    """``released`` was recorded with commit 6b94003. It covers the first table and the table after a join."""
    members, replicas = [member(n, racks, dcs) for n in range(nodes)], 3 if dcs == 1 else {"dc0": 3, "dc1": 2}
    settings = {"members": members, "partitions": 64, "replicas": replicas, "raft_groups": raft_groups}
    first = Topology.first(**settings).state
    assert digest(first.owners, changes.add_member(first, member(nodes, racks, dcs), "v").goal) == released
    assert digest(Topology.first(**settings, copysets=True).owners) == with_copysets


def test_members_and_data_directories_must_agree_on_the_setting(tmp_path):
    path, text = tmp_path / "kvbus.toml", '[node]\nname = "n1"\ndata_dir = "data"\n'
    path.write_text(text)
    without = load_config(path, {})
    path.write_text(text + "[cluster]\ncopysets = true\n")
    config = load_config(path, {})
    assert config.settings_fingerprint() != without.settings_fingerprint()
    assert layout(config) != layout(without)
    document = topology_of(config, None).state
    assert document.features == ("copysets",)
    assert without.with_topology(document).settings_fingerprint() == config.settings_fingerprint()


def test_about_half_of_the_swarm_plans_use_copysets():
    plans = [draw_swarm_plan(seed) for seed in range(60)]
    assert 20 <= sum(read_plan(plan.to_json()).copysets for plan in plans) <= 40
