"""A cluster refuses or reports the keys whose replicas are lost, and raises no alarm when nothing is lost."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.losses import NO_LOSSES, Outcome
from kvbus.errors import NoQuorum
from kvbus.identity.rollback_detector import MAX_STARTS
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from tests.sim.support import lost_data_commands
from tests.sim.support.log_tails import lose_tail
from tests.sim.support.lost_data_table import (
    ABSENT,
    ACCEPT,
    BEHIND,
    EMPTY,
    INTACT,
    OWNERS,
    RETURN,
    ROLLED_BACK,
    SNAPSHOTS,
    TRIMMED_WRITES,
    WITNESS,
    Cluster,
    case_id,
    run_case,
)
from tests.sim.support.operated_cluster import OperatedCluster
from tests.sim.support.rollback_matrix import await_ready
from tests.sim.support.worlds import founding_disk, settled_world

SAMPLE = [
    (OWNERS, (EMPTY, EMPTY, EMPTY), RETURN),
    (OWNERS, (BEHIND, EMPTY, EMPTY), RETURN),
    (OWNERS, (ABSENT, EMPTY, EMPTY), ACCEPT),
    (WITNESS, (ROLLED_BACK, ROLLED_BACK, INTACT), ACCEPT),
    (WITNESS, (EMPTY, EMPTY, ROLLED_BACK), RETURN),
]
KEYS = [b"key/%d" % number for number in range(20)]


@pytest.mark.parametrize("case", SAMPLE, ids=case_id)
def test_sample_of_the_table(case):
    run_case(*case)


@pytest.mark.parametrize(
    "case",
    [
        ("only_ap", (BEHIND, ABSENT, ABSENT), "remove", RETURN),
        ("only_ap", (BEHIND, EMPTY, ABSENT), "force", RETURN),
        ("only_ap", (EMPTY, EMPTY, EMPTY), "switch", RETURN),
        ("former_cp", (EMPTY, EMPTY, EMPTY), "join", RETURN),
        ("mixed", (EMPTY, EMPTY, EMPTY), "decommission", RETURN),
        ("mixed", (EMPTY, EMPTY, EMPTY), "outage", SNAPSHOTS),
    ],
    ids=lost_data_commands.case_id,
)
def test_sample_of_the_commands(case):
    lost_data_commands.run_case(*case)


def start_empty(world, names, new_disk=MemoryDisk):
    """Start the nodes on empty disks, and return their volumes."""
    for name in names:
        world.kill(name)
    volumes = {name: world.take_image(name) for name in names}
    world.skip_directory_wait()
    for name in names:
        world.roll_back(name, new_disk())
    world.timeline.run(8)
    return volumes


def lost_group(layout=OWNERS):
    cluster = Cluster(layout)
    assert cluster.write(3)
    volumes = start_empty(cluster.world, cluster.owners)
    assert cluster.loss.outcome is Outcome.LOST
    return cluster, volumes


def two_copysets(mode):
    """Return six nodes with ``KEYS``, the owners of one copyset, a member of the other, and the keys of the first."""
    keyspaces = {"default": Keyspace(name="default", mode=mode)}
    world = settled_world(6, partitions=4, raft_groups=4, copysets=True, keyspaces=keyspaces, tombstone_grace_seconds=4)
    await_ready(world)
    owners = sorted(world.owners("default", KEYS[0]))
    survivor = min({*world.names} - {*owners})
    world.client(survivor).put_many(dict.fromkeys(KEYS, b"kept"))
    world.timeline.run(3)
    return world, owners, survivor, [key for key in KEYS if sorted(world.owners("default", key)) == owners]


def losses_of(world, name):
    return world.processes[name].node.topology.state.losses


def read(world, name, keys):
    return [reply.values for reply in world.client(name).get_many(keys)]


# ── CP keyspaces ──


def test_lost_group_refuses_every_request_while_the_other_groups_serve():
    world, owners, survivor, lost = two_copysets("cp")
    start_empty(world, owners)
    await_ready(world)
    for name in (survivor, owners[0]):
        client = world.client(name)
        requests = [
            lambda client=client: client.get(lost[0]),
            lambda client=client: client.get(lost[0], stale=True),
            lambda client=client: client.put(lost[0], b""),
            lambda client=client: client.delete(lost[0]),
            lambda client=client: client.incr(lost[0]),
            lambda client=client: list(client.scan()),
        ]
        for request in requests:
            with pytest.raises(NoQuorum) as refusal:
                request()
            assert refusal.value.details["cause"] == "data_lost"
        healthy = [key for key in KEYS if key not in lost]
        assert read(world, name, healthy) == [[b"kept"]] * len(healthy) != []


def test_emptied_owners_found_no_new_group_before_they_have_met_the_other_members():
    world, owners, survivor, lost = two_copysets("cp")
    for name in world.names:
        world.kill(name)
    start_empty(world, owners, founding_disk)
    with pytest.raises(NoQuorum):
        world.client(owners[0]).get(lost[0])
    for name in {*world.names} - {*owners}:
        world.start(name)
    world.timeline.run(8)
    assert losses_of(world, survivor).groups_with(Outcome.LOST)


@pytest.mark.parametrize("ending", [RETURN, ACCEPT])
def test_loss_is_found_when_the_only_member_that_remembers_returns(ending):
    cluster = Cluster()
    assert cluster.write(3)
    world = cluster.world
    world.kill(cluster.bystander)
    volumes = start_empty(world, cluster.owners, founding_disk)
    for _ in range(10):
        world.client(cluster.owners[0]).put(b"interim", b"kept")
    world.start(cluster.bystander)
    cluster.run()
    assert cluster.missing().details["cause"] == "data_lost"
    if ending == ACCEPT:
        cluster.accept_loss()
        assert read(world, cluster.bystander, [b"interim"]) == [[b"kept"]]
    else:
        for name, volume in volumes.items():
            cluster.start_on(name, volume)
            cluster.run()
        cluster.accept_loss()
        assert cluster.missing() == set()
    assert cluster.write()


def test_new_cluster_serves_the_groups_that_do_not_need_its_one_missing_member():
    world = World(4, partitions=1, raft_groups=1, keyspaces={"default": Keyspace(name="default", mode="cp")})
    owners = world.owners("default", b"")
    world.kill(min({*world.names} - {*owners}))
    world.timeline.run(5)
    assert world.client(owners[0]).put(b"first", b"").rev < 10


def test_loss_outlives_a_restart_of_all_nodes():
    cluster, volumes = lost_group()
    for name in cluster.world.names:
        cluster.world.lose_power(name)
    for name in cluster.world.names:
        cluster.world.start(name)
    cluster.start_on(cluster.owners[0], volumes[cluster.owners[0]])
    cluster.run()
    assert cluster.missing().details["cause"] == "data_lost"


def test_accepted_loss_continues_from_a_single_volume_that_has_returned():
    cluster, volumes = lost_group()
    cluster.start_on(cluster.owners[0], volumes[cluster.owners[0]])
    cluster.run()
    cluster.accept_loss()
    assert cluster.missing() == set()
    assert cluster.write()


@pytest.mark.parametrize("layout", [OWNERS, WITNESS])
def test_consent_does_not_cover_the_next_loss(layout):
    cluster, _ = lost_group(layout)
    for _ in range(2):
        cluster.accept_loss()
        assert cluster.write()
        await_ready(cluster.world)
        start_empty(cluster.world, cluster.owners)
        assert cluster.loss.outcome is Outcome.LOST


def adopt(cluster):
    world = cluster.world
    for name in world.names:
        world.kill(name)
        world.adopt(name, "monday")
    for name in world.names:
        world.start(name)
    await_ready(world)


def test_consent_of_an_adoption_ends_with_it():
    cluster = Cluster(WITNESS)
    adopt(cluster)
    assert cluster.write()
    assert cluster.loss is None
    start_empty(cluster.world, cluster.owners)
    assert cluster.loss.outcome is Outcome.LOST


def rebuild_from_one_owner(cluster):
    survivor, *others = cluster.owners
    cluster.world.kill(survivor)
    volumes = start_empty(cluster.world, others)
    cluster.world.start(survivor)
    cluster.run()
    cluster.accept_loss()
    await_ready(cluster.world)
    return volumes


@pytest.mark.parametrize("remedy", [adopt, rebuild_from_one_owner])
def test_earlier_remedy_does_not_cover_the_loss_of_two_log_tails(remedy):
    cluster = Cluster()
    assert cluster.write()
    remedy(cluster)
    survivor, *others = cluster.owners
    cluster.world.kill(survivor)
    cluster.run()
    assert cluster.write(5)
    # The fourth member must have seen the positions that are lost.
    cluster.world.timeline.run(3)
    for name in others:
        lose_tail(cluster.world, name, 0.5, flushes=False)
    cluster.world.start(survivor)
    cluster.run()
    assert cluster.missing().details["cause"] == "data_lost"
    cluster.accept_loss()
    assert cluster.write()


def test_restarts_of_a_rolled_back_majority_are_no_returning_volumes():
    cluster = Cluster()
    world, (survivor, *others) = cluster.world, cluster.owners
    assert cluster.write()
    images = {name: world.take_image(name) for name in others}
    world.kill(survivor)
    cluster.run()
    assert cluster.write(5)
    world.timeline.run(3)
    for name, image in images.items():
        cluster.start_on(name, image)
    world.start(survivor)
    cluster.run()
    for _ in range(MAX_STARTS + 1):
        for name in others:
            world.kill(name)
            world.start(name)
        world.timeline.run(0.2)
    cluster.run()
    assert cluster.missing().details["cause"] == "data_lost"


def test_refusal_says_whether_a_replica_is_left():
    cluster, volumes = lost_group()
    name = cluster.owners[0]
    for disk, words in ((volumes[name], "may be lost"), (MemoryDisk(), "is lost")):
        cluster.start_on(name, disk)
        cluster.run()
        assert words in cluster.missing().message


def test_loss_of_the_last_replica_is_a_further_loss():
    cluster = Cluster()
    assert cluster.write(3)
    cluster.world.kill(cluster.owners[0])
    start_empty(cluster.world, cluster.owners[1:])
    cluster.world.start(cluster.owners[0])
    cluster.run()
    seen = losses_of(cluster.world, cluster.bystander).epoch
    start_empty(cluster.world, cluster.owners[:1])
    assert len(cluster.loss.directories) == 3
    assert losses_of(cluster.world, cluster.bystander).epoch > seen > 0


def test_volume_from_before_two_losses_keeps_its_writes():
    cluster = Cluster()
    cluster.world.kill(cluster.owners[0])
    cluster.run()
    assert cluster.write(3)
    name, volume = rebuild_from_one_owner(cluster).popitem()
    assert cluster.write(TRIMMED_WRITES)
    rebuild_from_one_owner(cluster)
    assert cluster.write(TRIMMED_WRITES)
    cluster.start_on(name, volume)
    cluster.run()
    assert cluster.is_diverged(name)


def test_consent_is_refused_for_a_loss_that_the_operator_has_not_seen():
    cluster, _ = lost_group()
    refusals = []
    seen = {"epoch": losses_of(cluster.world, cluster.bystander).epoch - 1}
    cluster.world.change_members("admin.accept_loss", seen, refused=lambda: refusals.append(seen))
    cluster.run()
    assert refusals == [seen]
    assert cluster.loss.outcome is Outcome.LOST
    cluster.world.change_members("admin.accept_loss", {"epoch": seen["epoch"] + 1})
    cluster.run()
    assert cluster.loss.outcome is Outcome.ACCEPTED


@pytest.mark.parametrize("layout", [OWNERS, WITNESS])
@pytest.mark.parametrize("via", ["owner", "bystander"])
@pytest.mark.parametrize("is_member_down", [False, True])
def test_one_request_gives_one_consent_and_the_group_continues_when_all_members_are_up(layout, via, is_member_down):
    cluster, _ = lost_group(layout)
    world, replies = cluster.world, []
    if is_member_down:
        world.kill(cluster.owners[1])
        world.timeline.run(3)
    receiver = cluster.owners[0] if via == "owner" else cluster.bystander
    world.change_members("admin.accept_loss", {}, replies.append, via=receiver)
    cluster.run()
    assert len(replies) == len(losses_of(world, receiver).consents) == 1
    if is_member_down:
        world.start(cluster.owners[1])
        cluster.run()
    assert cluster.loss.outcome is Outcome.ACCEPTED
    assert cluster.write()


def test_forced_removal_is_a_consent():
    cluster = Cluster()
    assert cluster.write(3)
    dead, *emptied = cluster.owners
    cluster.world.kill(dead)
    start_empty(cluster.world, emptied)
    cluster.world.change_members("admin.leave", {"name": dead, "lost": True, "force": True}, via=cluster.bystander)
    cluster.world.timeline.run(20)
    assert cluster.loss.outcome is Outcome.ACCEPTED
    assert cluster.write()


def test_forced_removal_that_shrinks_a_group_raises_the_revisions():
    world = settled_world(3, partitions=1, raft_groups=1, keyspaces={"default": Keyspace(name="default", mode="cp")})
    await_ready(world)
    world.kill("n1")
    world.timeline.run(4)
    revision = [world.client("n2").put(b"lock", b"").rev for _ in range(10)][-1]
    world.kill("n3")
    start_empty(world, ["n2"])
    world.start("n1")
    world.timeline.run(5)
    world.change_members("admin.leave", {"name": "n3", "lost": True, "force": True}, via="n1")
    world.timeline.run(10)
    assert world.client("n1").put(b"lock", b"").rev > revision


def test_volume_that_returns_without_further_writes_rejoins_its_group():
    cluster = Cluster()
    assert cluster.write(3)
    world = cluster.world
    survivor = world.name_of(world.processes[cluster.owners[0]].node.modes["cp"].groups[0].leader)
    world.timeline.run(1)
    # The other two elect a leader, whose first entry the survivor lacks.
    world.kill(survivor)
    world.timeline.run(5)
    volumes = start_empty(world, [name for name in cluster.owners if name != survivor])
    world.start(survivor)
    cluster.run()
    cluster.accept_loss()
    assert cluster.write()
    for name, volume in volumes.items():
        cluster.start_on(name, volume)
        await_ready(world)
    assert cluster.missing() == set()


def test_keyspace_that_reuses_a_name_repeats_no_revision_of_a_lost_group():
    cluster = Cluster()
    world = cluster.world
    assert cluster.write(10)
    world.change_members("admin.keyspace", {"name": "other", "mode": "cp"})
    world.timeline.run(2)
    world.change_members("admin.drop_keyspace", {"name": "default"})
    world.timeline.run(2)
    start_empty(world, cluster.owners)
    cluster.accept_loss()
    world.change_members("admin.keyspace", {"name": "default", "mode": "cp"})
    world.timeline.run(2)
    assert cluster.write()


# ── AP keyspaces ──


def test_emptied_ap_partitions_serve_and_are_reported_even_when_all_volumes_are_back():
    world, owners, survivor, lost = two_copysets("ap")
    volumes = start_empty(world, owners)
    await_ready(world)
    assert read(world, survivor, lost) == [[]] * len(lost)
    for name, volume in volumes.items():
        assert sorted(world.name_of(node) for node in losses_of(world, survivor).emptied) == owners
        world.skip_directory_wait()
        world.roll_back(name, volume)
        assert not world.processes[name].is_up or not world.processes[name].node.stats()["has_data_again"]
        world.timeline.run(8)
        assert world.processes[name].node.stats()["has_data_again"]
    assert losses_of(world, survivor).partitions
    assert read(world, survivor, KEYS) == [[b"kept"]] * len(KEYS)


def test_volumes_of_an_emptied_majority_bring_back_the_ap_writes_that_the_survivor_has_missed():
    world = settled_world(3, partitions=2, tombstone_grace_seconds=4)
    world.kill("n3")
    world.client("n1").put(b"missed", b"kept")
    world.timeline.run(5)
    volumes = start_empty(world, ["n1", "n2"])
    world.start("n3")
    world.timeline.run(5)
    assert losses_of(world, "n3").weakened == {0, 1}
    assert "writes_may_be_lost" in {event for _, name, event, _ in world.trace.events if name == "n3"}
    for name, volume in volumes.items():
        world.skip_directory_wait()
        world.roll_back(name, volume)
        world.timeline.run(8)
    assert read(world, "n3", [b"missed"]) == [[b"kept"]]


def test_volumes_of_rolled_back_ap_owners_bring_back_the_later_writes():
    world, owners, survivor, _ = two_copysets("ap")
    images = {name: world.take_image(name) for name in owners}
    world.client(survivor).put(KEYS[0], b"later")
    world.timeline.run(5)
    volumes = {name: world.take_image(name) for name in owners}
    for name, image in images.items():
        world.roll_back(name, image)
    world.timeline.run(8)
    assert losses_of(world, survivor).weakened
    for name, volume in volumes.items():
        world.skip_directory_wait()
        world.roll_back(name, volume)
        world.timeline.run(8)
    assert read(world, survivor, KEYS[:1]) == [[b"later"]]


def test_image_from_after_a_rebuild_from_one_ap_owner_brings_back_no_deleted_key():
    world = settled_world(3, partitions=2, tombstone_grace_seconds=4, run_seconds=1)
    start_empty(world, ["n1", "n2"])
    assert losses_of(world, "n3").weakened
    world.client("n3").put(b"deleted", b"")
    world.timeline.run(3)
    image = world.take_image("n1")
    world.client("n3").delete(b"deleted")
    world.timeline.run(40)
    world.roll_back("n1", image)
    world.timeline.run(15)
    assert read(world, "n1", [b"deleted"]) == [[]]


def test_ap_owners_that_are_rebuilt_from_one_become_ready_while_another_member_is_down():
    world = settled_world(4, partitions=1, run_seconds=1)
    _, *emptied = owners = world.owners("default", b"")
    world.kill(min({*world.names} - {*owners}))
    start_empty(world, emptied)
    assert all(world.processes[name].node.is_ready() for name in owners)


def test_ap_loss_is_found_if_the_emptied_owners_start_first():
    world, owners, survivor, _ = two_copysets("ap")
    for name in world.names:
        world.kill(name)
    start_empty(world, owners)
    for name in sorted({*world.names} - {*owners}):
        world.start(name)
    world.timeline.run(10)
    assert losses_of(world, survivor).partitions


def test_accepted_ap_loss_is_no_longer_reported():
    world, owners, survivor, _ = two_copysets("ap")
    start_empty(world, owners)
    world.change_members("admin.accept_loss", {})
    world.timeline.run(8)
    losses = losses_of(world, survivor)
    assert (losses.partitions, losses.epoch > 0) == (frozenset(), True)
    assert "data_loss_ended" in {event for _, name, event, _ in world.trace.events if name == survivor}


def test_two_disks_of_a_data_centre_are_a_loss_with_a_local_write_quorum():
    cluster = OperatedCluster("east=3,west=3,north=witness", {"default": "ap"}, partitions=1)
    cluster.await_ready()
    assert not cluster.admin("keyspace", name="default", r="local_quorum", w="local_quorum")
    east = [name for name, dc in cluster.world.dcs().items() if dc == "east"]
    for names, is_lost in ((east[:1], False), (east[1:], True)):
        cluster.start_empty(*names)
        cluster.run(3)
        cluster.await_ready()
        assert cluster.report.is_data_lost is is_lost


# ── no false alarms ──


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_replacing_all_owners_in_turn_is_no_loss(mode):
    world, owners, survivor, _ = two_copysets(mode)
    for name in owners:
        start_empty(world, [name])
        await_ready(world)
    assert losses_of(world, survivor) == NO_LOSSES
    assert read(world, survivor, KEYS) == [[b"kept"]] * len(KEYS)


def crash_times():
    """The nodes meet within the first milliseconds, and elect their leaders between one and two seconds."""
    return [0.0005 * step for step in range(1, 9)] + [1 + 0.1 * step for step in range(10)]


@pytest.mark.parametrize("seconds", crash_times())
def test_crash_of_a_new_cluster_is_no_loss(seconds):
    keyspaces = {"default": Keyspace(name="default", mode="cp"), "carts": Keyspace(name="carts")}
    world = World(4, partitions=2, raft_groups=2, keyspaces=keyspaces)
    world.timeline.run(seconds)
    for name in world.names:
        world.lose_power(name)
    for name in world.names:
        world.start(name)
    await_ready(world)
    assert world.client("n1").put(b"first", b"").rev < 10
    assert [losses_of(world, name) for name in world.names] == [NO_LOSSES] * 4


def test_first_cp_keyspace_beside_a_rebuilding_node_is_no_loss():
    world = settled_world(3, partitions=2, raft_groups=2, run_seconds=2)
    world.skip_directory_wait()
    world.roll_back("n3", MemoryDisk())
    world.change_members("admin.keyspace", {"name": "locks", "mode": "cp"}, via="n1")
    world.timeline.run(8)
    await_ready(world)
    assert world.client("n1").put(b"first", b"", keyspace="locks").rev < 10
    assert losses_of(world, "n1") == NO_LOSSES
