"""When a node lets a replica that may have lost data vote, and which reports it trusts for that."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvbus.cluster.loss_monitor import Directory, LossMonitor
from kvbus.cluster.loss_rules import DirectoryReport
from kvbus.core.keyspace import Keyspace
from kvbus.core.remains import Remains
from kvbus.core.topology import Topology
from kvbus.core.topology.losses import GroupLoss, Losses, Outcome
from kvbus.errors import BadRequest
from kvbus.plugins import capabilities_of, mode_plugin
from tests.unit.core.members import member

EPOCH, NOW_MS = 5, 1_800_000_000_000
INTACT = Remains(False, False, True, 3, 3, 200, 1)
NEW = Remains(True, False, False, 0, 0, 0, 1)
EMPTIED = NEW._replace(has_lost=True)


class Node:
    """The monitor of n1, one of three owners of one partition, and the facts that the monitor reads."""

    def __init__(self, remains, *, mode="cp", is_emptied=False, is_new=False, epoch=EPOCH, loss=None):
        self.topology = Topology.first(members=[member(f"n{i + 1}") for i in range(3)], partitions=1, replicas=3)
        losses = Losses(groups={0: loss}, epoch=loss.epoch) if loss else Losses()
        self.topology.update(replace(self.topology.state, epoch=epoch, losses=losses))
        self.links, self.unmet, self.is_adopting, self._remains = SimpleNamespace(diverged_peers=0), 0, False, remains
        keyspaces = {"default": Keyspace(name="default", mode=mode)}
        context = SimpleNamespace(me=0, topology=self.topology, links=self.links, keyspaces=keyspaces, is_copy=False)
        readiness = SimpleNamespace(
            is_rebuilding=is_emptied, is_adopting=lambda: self.is_adopting, unmet_members=lambda: self.unmet
        )
        directory = Directory("d0", int, is_new, False, lambda: False, lambda: is_emptied)
        capabilities = {mode: capabilities_of(mode_plugin(mode))}
        self.monitor = LossMonitor(context, {mode: self}, capabilities, readiness, directory, lambda: True)

    def remains(self):
        return {0: self._remains} if self._remains else {}

    def hear(self, peer, remains, *, epoch=EPOCH, is_emptied=False):
        has_lost, groups = is_emptied or bool(remains and remains.has_lost), {0: remains} if remains else {}
        self.monitor.record_report(peer, epoch, DirectoryReport(f"d{peer}", has_lost, has_lost, False, groups))

    def may_vote(self):
        return self.monitor.may_vote(0, self._remains)

    def recorded_loss(self):
        return self.monitor.record_losses(NOW_MS, self.topology.state).losses.groups.get(0)


@pytest.mark.parametrize("doubt", [None, "no poll", "earlier series", "earlier epoch", "reconnected", "emptied too"])
def test_emptied_replica_votes_only_on_current_reports_of_an_intact_majority(doubt):
    node = Node(NEW, is_emptied=True)
    if doubt not in ("no poll", "earlier series"):
        node.monitor.poll(0.0)
    node.hear(1, INTACT)
    node.hear(2, EMPTIED if doubt == "emptied too" else INTACT, epoch=EPOCH - (doubt == "earlier epoch"))
    if doubt == "earlier series":
        node.monitor.poll(0.0)
    if doubt == "reconnected":
        node.monitor.forget(2)
    assert node.may_vote() is (doubt is None)


@pytest.mark.parametrize(
    ("remains", "options", "unmet", "may_vote"),
    [
        (NEW, {"is_new": True}, 0b110, False),
        (NEW, {"epoch": 1}, 0b110, False),
        (NEW, {"is_new": True}, 0b100, True),
        (NEW, {"is_new": True}, 0, True),
        (NEW, {}, 0b110, True),
        (INTACT._replace(is_learner=True), {"is_new": True}, 0b110, True),
    ],
)
def test_directory_that_may_be_new_founds_no_group_while_two_members_are_unmet(remains, options, unmet, may_vote):
    node = Node(remains, **options)
    node.unmet = unmet
    assert node.may_vote() is may_vote


@pytest.mark.parametrize(
    ("remains", "outcome", "directory", "may_vote"),
    [
        (INTACT, Outcome.LOST, "own", False),
        (INTACT, Outcome.ACCEPTED, "earlier", True),
        (EMPTIED, Outcome.ACCEPTED, "own", True),
        (EMPTIED, Outcome.ACCEPTED, "earlier", False),
    ],
)
def test_decision_frees_only_the_directories_that_it_names(remains, outcome, directory, may_vote):
    directory_id = Node(remains).monitor.report().directory_id if directory == "own" else directory
    assert Node(remains, loss=GroupLoss(outcome, 4, {0: directory_id})).may_vote() is may_vote


@pytest.mark.parametrize(
    ("state", "is_recorded"),
    [("reported", True), ("silent", False), ("diverged", True), ("both diverged", False), ("adopting", False)],
)
def test_loss_is_recorded_only_when_every_member_has_reported_or_a_minority_abstains(state, is_recorded):
    node = Node(EMPTIED)
    node.links.diverged_peers = {"diverged": 0b100, "both diverged": 0b110}.get(state, 0)
    node.is_adopting = state == "adopting"
    if state != "both diverged":
        node.hear(1, EMPTIED)
    if state in ("reported", "adopting"):
        node.hear(2, EMPTIED)
    assert (node.recorded_loss() is not None) is is_recorded


def test_reports_are_not_applied_to_a_newer_document():
    node = Node(EMPTIED)
    for peer in (1, 2):
        node.hear(peer, EMPTIED)
    newer = node.topology.state.next()
    assert node.monitor.record_losses(NOW_MS, newer) is newer


@pytest.mark.parametrize(
    ("others", "may_end"), [([], False), ([False], False), ([False, False], True), ([True, True], False)]
)
def test_emptied_node_ends_its_rebuild_only_when_no_unrecorded_loss_is_possible(others, may_end):
    node = Node(None, mode="ap", is_emptied=True)
    for peer, is_emptied in enumerate(others, 1):
        node.hear(peer, None, is_emptied=is_emptied)
    assert node.monitor.may_end_rebuild() is may_end


def test_consent_covers_no_loss_that_the_operator_has_not_seen():
    node = Node(EMPTIED, loss=GroupLoss(Outcome.LOST, 4, {0: "d0"}))
    assert node.monitor.accept(4, node.topology.state).losses.consents
    with pytest.raises(BadRequest, match="further loss"):
        node.monitor.accept(3, node.topology.state)


def test_adoption_waits_for_the_reports_of_all_members():
    node = Node(INTACT)
    node.hear(1, INTACT)
    assert node.monitor.adopt(lambda document: document.next(), node.topology.state) is None
    node.hear(2, INTACT)
    assert node.monitor.adopt(lambda document: document.next(), node.topology.state).losses.consents
