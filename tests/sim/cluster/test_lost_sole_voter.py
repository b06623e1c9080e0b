"""A member whose vote every topology change needs can return with an empty or a restored data directory."""

from dataclasses import replace

import pytest

from kvbus.sim.chosen_documents import ChosenDocuments
from tests.sim.support.membership import SPACES, end_moves, missing, write
from tests.sim.support.node_requests import ask, order, refusal
from tests.sim.support.restarts import restart_with_backup
from tests.sim.support.worlds import settled_world


def two_nodes(founders):
    world = settled_world(founders, seed=1, keyspaces=SPACES, partitions=8, grows=True)
    if founders == 1:
        world.join("n2")
        world.timeline.run(10)
        end_moves(world)
    world.timeline.run(5)
    write(world, "n2", b"1")
    return world


@pytest.mark.parametrize("founders", [1, 2])
def test_a_required_voter_rejoins_and_registers_its_new_directory(founders):
    world = two_nodes(founders)
    world.kill("n1")
    world.skip_directory_wait()
    world.timeline.run(5)
    world.join("n1", via="n2")
    world.timeline.run(30)
    process = world.processes["n1"]
    assert process.is_up
    assert process.node.is_ready()
    assert world.topology.state.entries[0].voter == process.directory.paxos_state.voter
    assert missing(world, "n1", b"1") == []


def test_the_only_voter_waits_for_a_member_that_may_have_a_newer_topology():
    world = two_nodes(1)
    world.join("n3", lambda: world.kill("n3"))
    world.timeline.run(10)
    world.kill("n1")
    world.skip_directory_wait()
    world.timeline.run(5)
    world.join("n1", via="n2")
    world.timeline.run(30)
    assert not world.processes["n1"].is_up
    world.start("n3")
    world.timeline.run(90, until=lambda: world.processes["n1"].is_up)
    end_moves(world)
    world.timeline.run(10)
    assert missing(world, "n1", b"1") == []


def with_an_old_backup_of_the_only_voter():
    """Return two nodes that have the keyspace "second". n1 is down, and its directory predates that keyspace."""
    world = settled_world(2, seed=1, partitions=2)
    order(world, "n1", "keyspace", name="first")
    backup = restart_with_backup(world, "n1", "copy")
    order(world, "n1", "keyspace", name="second")
    world.timeline.run(1)
    world.kill("n1")
    world.processes["n1"].disk = backup
    world.skip_directory_wait()
    return world


@pytest.mark.parametrize("is_isolated", [False, True])
def test_the_restored_only_voter_does_not_decide_an_epoch_again(is_isolated):
    world = with_an_old_backup_of_the_only_voter()
    if is_isolated:
        world.partition("n1")
    world.start("n1")
    if is_isolated:
        code, message = refusal(ask(world, "n1", "admin.keyspace", name="third"))
        assert code == "no_quorum"
        assert "n2 may have a newer topology" in message
        world.heal()
    world.timeline.run(4)
    first, second = world.processes.values()
    assert first.topology.state == second.topology.state
    assert "second" in first.node.keyspaces
    assert world.topology.state.entries[0].voter == first.directory.paxos_state.voter


def test_the_restored_only_voter_needs_force_to_remove_a_lost_member():
    world = with_an_old_backup_of_the_only_voter()
    world.kill("n2")
    world.start("n1")
    assert "kvbus leave n2 --lost --force" in refusal(ask(world, "n1", "admin.leave", name="n2", lost=True))[1]
    order(world, "n1", "leave", name="n2", lost=True, force=True)
    order(world, "n1", "keyspace", name="third")


def test_the_restored_only_voter_admits_a_member_that_has_lost_its_directory():
    world = with_an_old_backup_of_the_only_voter()
    world.kill("n2")
    world.start("n1")
    world.join("n2", via="n1")
    world.timeline.run(15)
    assert world.processes["n2"].is_up
    order(world, "n2", "keyspace", name="third")


def with_a_member_that_missed_a_join():
    """Return three nodes. n1 is down, and n2 has been down since before n3 joined."""
    world = settled_world(2, seed=1, partitions=2, grows=True)
    order(world, "n1", "keyspace", name="first")
    world.timeline.run(1)
    world.kill("n2")
    world.join("n3", via="n1")
    world.timeline.run(5)
    world.kill("n1")
    return world


def test_a_member_learns_the_topology_from_a_member_that_it_does_not_know():
    world = with_a_member_that_missed_a_join()
    world.start("n2")
    world.timeline.run(3)
    assert world.processes["n2"].topology.state == world.processes["n3"].topology.state


@pytest.mark.parametrize("flaw", ["another directory", "another member", "no such member", "corrupt"])
def test_a_member_ignores_an_offered_topology_that_does_not_continue_its_own(flaw):
    world = with_a_member_that_missed_a_join()
    world.kill("n3")
    world.start("n2")
    world.timeline.run(1)
    process, newer = world.processes["n2"], world.processes["n3"].topology.state
    first, second, third = newer.entries
    entries = {
        "another directory": (first, replace(second, voter="other"), third),
        "another member": (replace(first, member=replace(first.member, name="other")), second, third),
        "no such member": (first,),
    }
    before = process.topology.state
    process.receive_offer(replace(newer, entries=entries[flaw]).encode() if flaw in entries else b"{")
    world.timeline.run(1)
    assert process.topology.state == before


def removal_of_the_only_voter():
    """Return two nodes, a function that asks n1 to force-remove itself, and the list that receives the replies."""
    world = settled_world(2, seed=1, partitions=2)
    order(world, "n1", "keyspace", name="first")
    client, replies = world.open_plain_client("n1"), []
    world.timeline.run(1)
    request = {"op": "admin.leave", "name": "n1", "lost": True, "force": True, "deadline_ms": 3000}
    return world, lambda: client.ask(dict(request), replies.append, patience=10), replies


@pytest.mark.parametrize("break_after_s", [0, 0.0002, 0.0005, 0.001, 0.002, 0.004, 5])
def test_the_only_voter_confirms_its_own_removal_only_if_the_other_member_knows(break_after_s):
    world, send, replies = removal_of_the_only_voter()
    send()
    world.timeline.run(break_after_s)
    world.partition("n1")
    world.timeline.run(5)
    assert replies[0]["ok"] or break_after_s < 5
    if replies[0]["ok"]:
        world.kill("n1")
    world.heal()
    world.timeline.run(5)
    assert ask(world, "n2", "admin.keyspace", name="second")["ok"]


def test_the_only_voter_refuses_its_own_removal_if_the_other_member_does_not_answer():
    world, send, replies = removal_of_the_only_voter()
    world.partition("n1")
    send()
    world.timeline.run(5)
    assert refusal(replies[0])[0] == "no_quorum"
    assert len(world.processes["n1"].topology.state.current_members()) == 2


def test_an_unconfirmed_removal_of_the_only_voter_times_out_also_when_it_is_repeated():
    world, send, replies = removal_of_the_only_voter()
    send()
    world.timeline.run(1, until=lambda: world.processes["n1"].topology.state.entries[0].is_gone)
    world.kill("n2")
    world.timeline.run(5)
    send()
    world.timeline.run(5)
    assert [reply["ok"] for reply in replies] == [False, False]
    assert refusal(replies[0])[0] == "timeout"
    world.start("n2")
    world.timeline.run(5)
    assert ask(world, "n2", "admin.keyspace", name="second")["ok"]


@pytest.mark.parametrize(("nodes", "emptied"), [(3, ["n2", "n3"]), (5, ["n3", "n4", "n5"])])
def test_a_majority_of_the_voters_rejoins_with_empty_directories(nodes, emptied):
    world = settled_world(nodes, seed=1, partitions=8)
    order(world, "n1", "keyspace", name="first")
    world.timeline.run(1)
    for name in emptied:
        world.kill(name)
    world.skip_directory_wait()
    world.timeline.run(5)
    for name in emptied:
        world.join(name, via="n1")
    processes = world.processes

    def is_registered():
        entries = processes["n1"].topology.state.entries
        return all(
            each.is_up and entries[each.index].voter == each.directory.paxos_state.voter for each in processes.values()
        )

    world.timeline.run(120, until=is_registered)
    assert is_registered()
    assert all("first" in each.node.keyspaces for each in processes.values())


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_snapshot_of_the_only_member_does_not_serve_beside_a_member_that_joined_later(is_copy):
    world = settled_world(1, seed=1, keyspaces=SPACES, partitions=2, grows=True)
    image = world.take_image("n1")
    world.join("n2")
    world.timeline.run(3)
    end_moves(world)
    if is_copy:
        image.restamp()
    world.roll_back("n1", image)
    world.timeline.run(10)
    assert not world.processes["n1"].node.is_ready()
    code, message = refusal(ask(world, "n1", "put", key=b"key", value=b"lost"))
    assert code == "shutting_down"
    assert "start n1 empty and with [cluster] join" in message


def restored_last_member(monkeypatch):
    """Return a cluster whose n1 has gone back to a time at which it was the last member."""
    # The copy registers its new voter id at once, in an epoch that the cluster has already used for the join.
    monkeypatch.setattr(ChosenDocuments, "record", lambda *_: None)
    world = two_nodes(1)
    world.kill("n2")
    world.timeline.run(5)
    order(world, "n1", "leave", name="n2", lost=True, force=True)
    image = world.take_image("n1")
    world.join("n3")
    world.timeline.run(3)
    end_moves(world)
    image.restamp()
    world.roll_back("n1", image)
    world.timeline.run(10)
    return world


def restart(world, name):
    world.kill(name)
    world.start(name)
    world.timeline.run(10)


def test_a_snapshot_of_the_last_remaining_member_does_not_serve_beside_a_later_member(monkeypatch):
    world = restored_last_member(monkeypatch)
    for _ in range(3):
        code, message = refusal(ask(world, "n1", "put", key=b"key", value=b"lost"))
        assert code == "shutting_down"
        assert "start n1 empty and with [cluster] join" in message
        restart(world, "n1")


def test_a_snapshot_of_the_last_remaining_member_serves_once_the_later_member_is_given_up(monkeypatch):
    world = restored_last_member(monkeypatch)
    assert "stop n3 permanently and restart n1" in refusal(ask(world, "n1", "put", key=b"key", value=b"lost"))[1]
    world.kill("n3")
    restart(world, "n1")
    assert ask(world, "n1", "put", key=b"key", value=b"kept")["ok"]


def test_the_last_remaining_member_serves_beside_a_left_over_node_whose_name_was_reused():
    world = two_nodes(1)
    first_directory = world.take_image("n2")
    for is_first in (True, False):
        world.kill("n2")
        world.timeline.run(5)
        order(world, "n1", "leave", name="n2", lost=True, force=True)
        if is_first:
            world.skip_directory_wait()
            world.join("n2")
            world.timeline.run(5)
            end_moves(world)
    restart(world, "n1")
    world.roll_back("n2", first_directory)
    world.timeline.run(10)
    assert ask(world, "n1", "put", key=b"key", value=b"kept")["ok"]
