"""``kvbus adopt`` turns disk images of different ages into a cluster of their own, and a cluster is safe without it."""

from dataclasses import replace
from itertools import permutations

import pytest

from kvbus.errors import ConfigError, ShuttingDown
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.rebalancing import wait_for
from tests.sim.support.rollback_matrix import KEYS, Ledger, await_ready, cluster, restart
from tests.sim.support.surveys import survey_of


def events(world, event):
    return [name for _, name, each, _ in world.trace.events if each == event]


def ready(world):
    return [name for name, each in world.processes.items() if each.is_up and each.node.is_ready()]


def take_images(world, between=lambda name: None):
    """Image the members in order, under writes, and stop them. Return the ledger of the values that may survive."""
    ledger, images = Ledger(world), {}
    ledger.write(b"before the images")
    allowed = dict(ledger.allowed)
    for name in world.members():
        images[name] = world.take_image(name)
        ledger.write(b"after the image of %b" % name.encode())
        allowed = {key: values + ledger.allowed[key] for key, values in allowed.items()}
        between(name)
        world.timeline.run(3.5)
    for name, image in images.items():
        world.kill(name)
        world.processes[name].disk = image
    world.timeline.run(1)
    ledger.allowed = allowed
    return ledger


def adopt_and_start(world, names, token="monday", apart_seconds=0.0):
    for name in names:
        world.adopt(name, token)
        world.start(name)
        world.timeline.run(apart_seconds)


def change_keyspace(world, name, **fields):
    world.change_members("admin.keyspace", {"name": name, **fields})
    wait_for(world, lambda: not world.pending_admin_commands)


@pytest.mark.parametrize("order", list(permutations(("n1", "n2", "n3"))), ids="-".join)
def test_adopted_nodes_start_in_any_order_without_a_rebuild(order):
    world = cluster()
    ledger = take_images(world)
    adopt_and_start(world, order, apart_seconds=4)
    await_ready(world)
    ledger.check(order[0])
    assert not events(world, "fatal")
    assert not any(each.assembly.handshake.rebuilt_in for each in world.processes.values())


def test_adopted_node_serves_nobody_and_names_the_members_that_it_waits_for():
    world = cluster()
    take_images(world)
    adopt_and_start(world, ["n1", "n2"], apart_seconds=5)
    restart(world, "n1")
    assert "waiting for n3;" in world.processes["n1"].node.unready_reasons()["adopting"]
    with pytest.raises(ShuttingDown, match="adopted cluster is waiting"):
        world.client("n1").get(b"key")


def test_revisions_exceed_those_of_the_original_cluster_and_rise_only_once():
    world = cluster()
    change_keyspace(world, "locks", mode="cp")
    revs = []
    take_images(world, lambda _: revs.append(world.client("n1", keyspace="locks").put(b"lock", b"").rev))
    adopt_and_start(world, world.names)
    await_ready(world)
    first = world.client("n1", keyspace="locks").put(b"lock", b"").rev
    assert first > max(revs)
    world.kill("n1")
    files = {path: bytes(file.data) for path, file in world.processes["n1"].disk.files.items()}
    world.adopt("n1", "monday")
    assert files == {path: bytes(file.data) for path, file in world.processes["n1"].disk.files.items()}
    world.start("n1")
    await_ready(world)
    assert world.client("n1", keyspace="locks").get(b"lock").rev == first


@pytest.mark.parametrize("token", [None, "mistyped"])
def test_node_without_the_token_is_refused_until_it_is_adopted(token):
    world = cluster()
    ledger = take_images(world)
    adopt_and_start(world, ["n1", "n2"])
    if token:
        world.adopt("n3", token)
    world.start("n3")
    world.timeline.run(5)
    assert ready(world) == []
    assert not any(link.is_up for link in world.processes["n3"].peers.values())
    assert any("were not adopted with the same token" in event for _, _, event, _ in world.trace.events)
    assert "waiting for n3; run kvbus adopt with the same token" in survey_of(world).reports["n1"].hello["adopting"]
    with pytest.raises(ShuttingDown, match="run kvbus adopt with the same token"):
        world.client("n1").get(b"key")
    if token:
        assert "run kvbus adopt" in world.processes["n3"].node.unready_reasons()["not_accepted"]
    world.kill("n3")
    adopt_and_start(world, ["n3"])
    await_ready(world)
    ledger.check("n3")


def test_adopted_copy_that_dials_the_original_leaves_no_trace_there():
    world = cluster()
    copy = cluster(seed=2)
    copy.kill("n1")
    copy.processes["n1"].disk = world.take_image("n1")
    copy.adopt("n1", "staging")
    world.kill("n1")
    known = dict(world.processes["n2"].assembly.handshake.known_peers)
    clone = world.start_clone("n1", copy.processes["n1"].disk)
    world.timeline.run(5)
    assert "another cluster" in clone.node.unready_reasons()["not_accepted"]
    assert world.processes["n2"].assembly.handshake.known_peers == known
    assert ready(world) == ["n2", "n3"]


@pytest.mark.parametrize("remedy", ["empty directory", "force-removal"])
@pytest.mark.parametrize("has_changed", [False, True])
def test_adoption_completes_without_a_member_that_has_no_image(remedy, has_changed):
    world = cluster()
    if has_changed:
        change_keyspace(world, "other")
    ledger = take_images(world)
    adopt_and_start(world, ["n1", "n2"], apart_seconds=2)
    if remedy == "empty directory":
        world.skip_directory_wait()
        world.roll_back("n3", MemoryDisk())
    else:
        world.change_members("admin.leave", {"name": "n3", "lost": True, "force": True}, via="n1")
    world.timeline.poll(40, lambda: ready(world) == world.members())
    assert ready(world) == world.members()
    ledger.check("n1")
    assert world.client("n2", keyspace="ledger").put(b"key", b"").rev > 1 << 40


def test_adopted_cluster_rebuilds_an_emptied_member_and_can_be_adopted_again():
    world = cluster()
    take_images(world)
    adopt_and_start(world, world.names)
    await_ready(world)
    world.skip_directory_wait()
    world.roll_back("n2", MemoryDisk())
    await_ready(world)
    ledger = take_images(world)
    adopt_and_start(world, world.names, "tuesday")
    await_ready(world)
    ledger.check("n2")


def test_images_from_before_and_after_a_rebalance_hold_all_earlier_writes():
    world = cluster(groups=4)
    world.join("n4")
    wait_for(world, lambda: "n4" in world.processes and not world.is_rebalancing())
    await_ready(world)

    def rebalance(name):
        if name == "n2":
            world.change_members("admin.weigh", {"name": "n4", "weight": 0.01})
            wait_for(world, lambda: not (world.pending_admin_commands or world.is_rebalancing()))
            world.timeline.run(5)

    owners = world.topology.owners
    ledger = take_images(world, rebalance)
    assert world.topology.owners != owners
    adopt_and_start(world, world.names, apart_seconds=4)
    await_ready(world)
    assert world.processes["n1"].assembly.handshake.rebuilt_in
    for name in world.names:
        ledger.check(name)


def test_directory_that_cannot_be_adopted_is_refused_with_the_remedy():
    world = cluster()
    world.kill("n1")
    process = world.processes["n1"]
    process.config = replace(process.config, name="n2")
    with pytest.raises(ConfigError, match="belongs to node 'n1'"):
        world.adopt("n1", "monday")
    process.disk = MemoryDisk()
    with pytest.raises(ConfigError, match="nothing to adopt"):
        world.adopt("n1", "monday")


def accept_loss(world):
    """Give up the writes that the rolled-back majority lacks, for which its Raft groups wait."""
    assert world.processes["n1"].node.topology.lost_groups
    world.change_members("admin.accept_loss", {}, via="n1")
    world.timeline.poll(30, lambda: not world.topology.lost_groups)
    world.timeline.run(5)


@pytest.mark.parametrize(("seed", "late_seconds"), [(1, 10), (2, 1.5), (3, 1.5), (4, 2.0), (5, 1.2)])
def test_two_nodes_serve_if_the_newest_image_boots_late_without_adoption(seed, late_seconds):
    world = cluster(seed)
    ledger = Ledger(world)
    ledger.write(b"before the images")
    images = {name: world.take_image(name) for name in ("n1", "n2")}
    Ledger(world).write(b"only in the newest image", [b"new"])
    world.timeline.run(4)
    images["n3"] = world.take_image("n3")
    for name, image in images.items():
        world.kill(name)
        world.processes[name].disk = image
    world.start("n1")
    world.start("n2")
    world.timeline.run(late_seconds)
    world.start("n3")
    world.timeline.run(8)
    world.timeline.poll(40, lambda: len(ready(world)) >= 2)
    assert {"n1", "n2"} <= set(ready(world))
    accept_loss(world)
    ledger.check("n1")
    ledger.write(b"after the restore")
    if late_seconds == 10:
        assert "kvbus adopt" in world.processes["n3"].node.unready_reasons()["not_accepted"]
        world.kill("n3")
        with pytest.raises(ConfigError, match="restore the snapshots of all nodes again"):
            world.adopt("n3", "too late")


@pytest.mark.parametrize("elections", [0, 2])
@pytest.mark.parametrize("seed", [1, 2])
def test_majority_that_has_continued_outlasts_a_member_with_a_higher_log(seed, elections):
    world = cluster(seed)
    ledger = Ledger(world)
    ledger.write(b"before the images")
    images = {name: world.take_image(name) for name in ("n1", "n2")}
    for _ in range(1 + elections):
        for name in world.names:
            world.kill(name)
            world.start(name)
        await_ready(world)
    for _ in range(5):
        Ledger(world).write(b"lost")
    world.kill("n3")
    for name, image in images.items():
        world.roll_back(name, image)
    world.timeline.poll(20, lambda: ready(world) == ["n1", "n2"])
    ledger.write(b"after the restore")
    world.timeline.run(1)
    world.start("n3")
    world.timeline.run(15)
    assert (events(world, "fatal"), ready(world)) == (["n3"], ["n1", "n2"])
    accept_loss(world)
    assert world.client("n2", keyspace="ledger").get(KEYS[0]).values == [b"after the restore"]


@pytest.mark.parametrize("kind", ["image", "earlier image", "copy"])
def test_clone_never_displaces_a_running_member(kind):
    world = cluster()
    image = world.take_image("n1")
    if kind == "earlier image":
        restart(world, "n1")
    elif kind == "copy":
        image.stamped = "a copy"
    incarnation = world.processes["n1"].directory.identity.incarnation
    clone = world.start_clone("n1", image)
    world.timeline.run(5)
    assert "already running at the member's address" in clone.node.unready_reasons()["not_accepted"]
    clone.kill()
    assert world.processes["n1"].directory.identity.incarnation == incarnation
    restart(world, "n1")
    await_ready(world)
    assert not events(world, "restarting")


def test_member_returns_after_a_clone_has_booted_in_its_absence():
    world = cluster()
    ledger, image = Ledger(world), world.take_image("n1")
    ledger.write(b"value")
    image.stamped = "a copy"
    world.kill("n1")
    clone = world.start_clone("n1", image)
    world.timeline.run(5)
    world.start("n1")
    world.timeline.run(5)
    await_ready(world)
    assert world.is_linked()
    clone.kill()
    ledger.check("n1")


def test_replaced_node_stays_refused_although_another_peer_accepts_it():
    world = cluster()
    image = world.take_image("n1")
    world.skip_directory_wait()
    world.roll_back("n1", MemoryDisk())
    await_ready(world)
    old = world.start_clone("n1", image)
    world.timeline.run(3)
    # Another replaced node of the same machine would accept it.
    old.on_link_changed(world.processes["n2"].index, True)
    assert "not_accepted" in old.node.unready_reasons()


def test_replacement_does_not_inherit_flapping():
    world = cluster()

    def is_flapping():
        process = world.processes["n1"]
        return process.node.outages.conditions(process.clock.monotonic())["flapping"] != 0

    for _ in range(3):
        world.kill("n3")
        world.timeline.run(0.5)
        world.start("n3")
        world.timeline.run(1)
    assert is_flapping()
    world.skip_directory_wait()
    world.roll_back("n3", MemoryDisk())
    await_ready(world)
    assert not is_flapping()
