"""A restored cluster is an ordinary cluster, for its members and for the clients that have outlived the restore."""

import re
from dataclasses import replace

import pytest

from kvbus.backup.survey import survey_members
from kvbus.cli.status.survey import _authority
from kvbus.client.api.options import default_params
from kvbus.client.api.watch import Watch
from kvbus.client.machine import discovery
from kvbus.core.topology import changes
from kvbus.errors import ConfigError
from kvbus.sim.client import SimClient
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from kvbus.torture.swarm.config_files import list_members
from tests.sim.support.backups import perform
from tests.sim.support.rebalancing import wait_for
from tests.sim.support.rollback_matrix import KEYSPACES, Ledger, await_ready, cluster
from tests.sim.support.surveys import survey_of


@pytest.fixture
def low_epochs(monkeypatch):
    """Let an adoption raise the epoch only by one, so that the abandoned documents have the higher epochs."""
    monkeypatch.setattr(changes, "_YEAR_2025_SECONDS", 1 << 40)


def images_of(world):
    return {name: world.take_image(name) for name in world.members()}


def change(world, op, name, **fields):
    world.change_members(op, {"name": name, **fields})
    wait_for(world, lambda: not world.pending_admin_commands and world.is_agreed())


def grow(world, name):
    world.join(name)
    wait_for(world, lambda: name in world.processes and not world.is_rebalancing() and world.is_agreed())


def restore(world, images, token="monday"):
    for name, image in images.items():
        world.kill(name)
        world.processes[name].disk = image
    for name in images:
        world.adopt(name, token)
        world.start(name)
    wait_for(world, lambda: all(world.processes[name].node.is_ready() for name in images))


def advice_to_empty(world):
    """Return the nodes whose data directories any refusal has advised to empty."""
    events = [event for _, _, event, _ in world.trace.events if event.startswith("refused") and "empty" in event]
    return {re.search(r"start (\w+)", event)[1] for event in events}


def test_late_volume_changes_nothing_and_is_told_to_start_empty(low_epochs):
    world = cluster()
    ledger = Ledger(world)
    ledger.write(b"before the images")
    images = images_of(world)
    for name in "abc":
        change(world, "admin.keyspace", name)
    change(world, "admin.leave", "n1", lost=True, force=True)
    change(world, "admin.drop_keyspace", "ledger")
    world.client("n3").put(b"00", b"undone by the restore", w=2)
    newest = world.take_image("n3")
    restore(world, images)
    document = world.topology.state
    world.kill("n3")
    world.processes["n3"].disk = newest
    world.adopt("n3", "monday")
    world.start("n3")
    world.timeline.run(8)
    assert world.processes["n3"].topology.epoch > document.epoch
    reasons = world.processes["n3"].node.unready_reasons()
    assert "adopting" not in reasons
    assert "start n3 with an empty one" in reasons["not_accepted"]
    assert all(world.processes[name].topology.state == document for name in ("n1", "n2"))
    ledger.check("n1")
    assert list(perform(world, survey_members()).replies) == ["n1", "n2"]
    assert max(survey_of(world).reports.values(), key=_authority).epoch == document.epoch
    world.roll_back("n3", MemoryDisk())
    await_ready(world)
    ledger.check("n3")
    assert advice_to_empty(world) == {"n3"}


def test_volume_of_a_node_that_joined_after_the_images_learns_the_cause():
    world = cluster()
    images = images_of(world)
    grow(world, "n4")
    world.kill("n4")
    restore(world, images)
    world.adopt("n4", "monday")
    world.start("n4")
    world.timeline.run(3)
    assert "without this data directory of n4" in world.processes["n4"].node.unready_reasons()["not_accepted"]
    assert advice_to_empty(world) == {"n4"}
    grow(world, "n4")
    await_ready(world)


def test_member_that_has_missed_only_the_last_document_catches_up():
    world = cluster()
    images = images_of(world)
    for name, image in images.items():
        world.kill(name)
        world.processes[name].disk = image
        world.adopt(name, "monday")
    for name in images:
        world.start(name)
    world.timeline.run(10, until=lambda: world.topology.state.lineage != "")
    name = next(name for name, each in world.processes.items() if not each.topology.state.lineage)
    world.kill(name)
    world.timeline.run(2)
    world.start(name)
    assert world.processes[name].node.adoption_wait()
    await_ready(world)
    assert not advice_to_empty(world)


@pytest.mark.parametrize("has_unseen_start", [False, True])
def test_emptied_node_is_rebuilt_at_once_above_all_incarnations_of_the_copy(has_unseen_start):
    world = cluster()
    ledger = Ledger(world)
    ledger.write(b"value")
    restore(world, images_of(world))
    world.kill("n3")
    if has_unseen_start:
        world.start("n3")
    used = world.processes["n3"].directory.identity.incarnation
    world.roll_back("n3", MemoryDisk())
    await_ready(world)
    assert world.processes["n3"].directory.identity.incarnation > used
    ledger.check("n3")


def test_emptied_node_is_rebuilt_although_a_newer_member_accepts_it_first():
    world = cluster()
    restore(world, images_of(world))
    world.kill("n3")
    world.join("n4")
    wait_for(world, lambda: "n4" in world.processes)
    world.partition("n1,n2|n3")
    world.join("n3", via="n4")
    wait_for(world, lambda: world.processes["n3"].is_up and world.processes["n3"].directory.identity.joined)
    world.heal()
    await_ready(world)
    wait_for(world, world.is_linked)


def test_node_is_rebuilt_with_the_file_of_the_adoption_although_its_short_id_differs():
    world = cluster()
    grow(world, "n4")
    change(world, "admin.leave", "n1")
    wait_for(world, lambda: world.members() == ["n2", "n3", "n4"])
    world.kill("n1")
    del world.processes["n1"]
    ledger = Ledger(world)
    ledger.write(b"value", via="n2")
    for name in world.members():
        list_members(world, name, world.topology.members[1:])
    restore(world, images_of(world))
    for name in ("n2", "n4"):
        world.roll_back(name, MemoryDisk())
        wait_for(world, world.is_agreed)
        await_ready(world)
        ledger.check(name)
    assert not world.processes["n2"].directory.identity.must_join


@pytest.mark.parametrize("older", [["n3"], ["n1", "n2"]], ids="-".join)
@pytest.mark.parametrize("joiner", ["n", "n4"])
def test_file_of_an_adoption_may_list_a_member_whose_join_was_the_first_change_after_the_image(older, joiner):
    world = World(3, seed=1, partitions=4, raft_groups=2, keyspaces=KEYSPACES)
    await_ready(world)
    ledger = Ledger(world)
    ledger.write(b"value")
    early = {name: world.take_image(name) for name in older}
    assert world.topology.epoch == 1
    grow(world, joiner)
    images = images_of(world) | early
    for name in images:
        list_members(world, name, world.topology.members)
    restore(world, images)
    assert sorted(world.members()) == sorted(images)
    for name in images:
        ledger.check(name)


def test_file_with_a_further_founder_is_refused_without_an_adoption():
    world = World(3, seed=1, partitions=4)
    await_ready(world)
    world.kill("n1")
    list_members(world, "n1", [*world.topology.members, replace(world.topology.members[2], name="n4")])
    with pytest.raises(ConfigError, match="was created for members"):
        world.start("n1")


def test_only_member_that_is_killed_during_the_first_join_is_not_rebuilt():
    world = World(1, seed=1, partitions=2, grows=True)
    world.timeline.run(3)
    world.join("n2", lambda: world.firewall([("n1", "n2")]))
    wait_for(world, lambda: "n2" in world.processes and "n1" in world.processes["n2"].assembly.handshake.known_peers)
    world.kill("n1")
    world.heal()
    world.start("n1")
    await_ready(world)
    handshake = world.processes["n1"].assembly.handshake
    assert (handshake.is_rebuilding, handshake.rebuilt_in) == (False, 0)


def long_lived_client(world, *seeds):
    shell = world.open_shell(*seeds, routing="topology")
    client = SimClient(shell, lambda until: world.timeline.run(20, until), keyspace="ledger", deadline_ms=2000)
    client.put(b"key", b"")
    world.timeline.run(1)
    return client, shell


def keep_writing(world, client, seconds):
    """Return the outcome of the last write."""
    end = world.timeline.now + seconds
    while world.timeline.now < end:
        (outcome,) = client.put_many({b"key": b""}, raise_on_error=False)
        world.timeline.run(0.2)
    return outcome


@pytest.mark.parametrize("seeds", [("n1",), ("n1", "n2", "n3")])
def test_client_accepts_a_restored_topology_with_a_lower_epoch(low_epochs, seeds):
    world = cluster()
    images = images_of(world)
    for name in "abc":
        change(world, "admin.keyspace", name)
    client, shell = long_lived_client(world, *seeds)
    restore(world, images)
    keep_writing(world, client, 3)
    assert sorted(shell.machine.connected_members()) == world.members()
    world.hang("n1")
    assert keep_writing(world, client, 6).rev


def test_client_leaves_a_running_node_that_the_restore_has_left_behind():
    world = cluster()
    images = images_of(world)
    grow(world, "n4")
    client, shell = long_lived_client(world)
    restore(world, images)
    assert keep_writing(world, client, 5).rev
    assert sorted(shell.machine.connected_members()) == ["n1", "n2", "n3"]


def test_client_follows_no_learned_address_into_another_lineage():
    world = cluster()
    client, shell = long_lived_client(world, "n1")
    images = images_of(world)
    world.kill("n1")
    world.change_members("admin.leave", {"name": "n1", "lost": True, "force": True}, via="n2")
    del images["n1"]
    restore(world, images)
    assert isinstance(keep_writing(world, client, 5), Exception)
    assert shell.machine.connected_members() == {}


def test_client_accepts_the_topology_of_a_second_restore_with_the_same_token():
    world = cluster()
    images = images_of(world)
    restore(world, {name: image.kill() for name, image in images.items()})
    for name in "abcdefghij":
        change(world, "admin.keyspace", name)
        world.timeline.run(1)  # A real cluster has fewer epochs than seconds.
    client, shell = long_lived_client(world)
    restore(world, images)
    grow(world, "n4")
    keep_writing(world, client, discovery._REFRESH_SECONDS + 3)
    assert sorted(shell.machine.connected_members()) == world.members()


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_watch_delivers_the_restored_state_and_later_changes(keyspace):
    world = cluster()
    writer = world.client(keyspace=keyspace)
    writer.put(b"kept", b"old")
    world.timeline.run(1)
    images = images_of(world)
    writer.put_many({b"kept": b"undone", b"new": b"undone"})
    shell = world.open_shell(routing="topology")
    watch = Watch(default_params(keyspace, 2000), b"", None, initial=True, beat_s=60)
    shell.machine.watches.add(watch)
    shell.wake()

    def state():
        return {each.key: each.value for each in watch.changes if each.key}

    wait_for(world, lambda: state() == {b"kept": b"undone", b"new": b"undone"})
    restore(world, images)
    writer.put(b"later", b"value")
    world.timeline.run(15, until=lambda: state() == {b"kept": b"old", b"new": None, b"later": b"value"})
    assert state() == {b"kept": b"old", b"new": None, b"later": b"value"}
