"""When a node lets a replica that may have lost data vote, and which reports it trusts for that."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvbus.core.backup.revisions import rev_base_after_copy
from kvbus.core.keyspace import Keyspace
from kvbus.core.placement.tags import key_partition
from kvbus.core.remains import Remains
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology, switch
from kvbus.core.topology.changes import force_remove_members
from kvbus.core.topology.losses import Consent, GroupLoss, Losses, Outcome
from kvbus.errors import BadRequest
from kvbus.identity.loss_monitor import DirectoryFacts, LossMonitor, trace_losses
from kvbus.identity.loss_rules import DirectoryReport
from kvbus.plugins import capabilities_of, mode_plugin
from kvbus.ports.mode import DataState
from tests.unit.core.members import member

EPOCH, NOW_MS = 5, 1_800_000_000_000
INTACT = Remains(False, False, True, 3, 3, 200, 1)
NEW = Remains(True, False, False, 0, 0, 0, 1)
EMPTIED = NEW._replace(has_lost=True)


class Node:
    """The monitor of n1, one of the owners of one partition, and the facts that the monitor reads."""

    def __init__(
        self,
        remains,
        *,
        mode="cp",
        is_emptied=False,
        is_new=False,
        epoch=EPOCH,
        loss=None,
        size=3,
        partition_count=1,
        restore=None,
        w=2,
        placement="keys",
        has_copied_logs=False,
        **losses,
    ):
        """``restore`` is "copy" for a directory that knows that it is one, and "rollback" if a peer has noticed it."""
        members = [member(f"n{i + 1}") for i in range(size)]
        self.topology = Topology.first(members=members, partitions=partition_count, replicas=size)
        losses = Losses(groups={0: loss}, epoch=loss.epoch, **losses) if loss else Losses(**losses)
        self.topology.update(replace(self.topology.state, epoch=epoch, losses=losses))
        self.links, self.unmet, self.is_adopting, self._remains = SimpleNamespace(diverged_peers=0), 0, False, remains
        keyspaces = self.keyspaces = {"default": Keyspace(name="default", mode=mode, w=w, placement=placement)}
        context = SimpleNamespace(
            me=0, topology=self.topology, links=self.links, keyspaces=keyspaces, is_copy=restore == "copy"
        )
        context.confirmed_ms, context.all_support = lambda time_ms: time_ms, lambda feature: self.is_upgraded
        self.is_upgraded = True
        self.readiness = SimpleNamespace(
            is_rebuilding=is_emptied or restore is not None,
            is_adopting=lambda: self.is_adopting,
            unmet_members=lambda: self.unmet,
        )
        has_replacements = is_emptied or restore == "copy"
        directory = DirectoryFacts(
            "d0", int, is_new, False, lambda: restore == "rollback", lambda: has_replacements, has_copied_logs,
            lambda: self.events.append("rejoined"),
        )  # fmt: skip
        self.events, self.state = [], DataState.CURRENT
        capabilities = {mode: capabilities_of(mode_plugin(mode))}
        self.monitor = LossMonitor(context, {mode: self}, capabilities, self.readiness, directory)

    def remains(self):
        return {0: self._remains} if self._remains else {}

    def data_state(self):
        return self.state

    def hear(self, peer, remains, *, epoch=EPOCH, is_emptied=False):
        has_lost, groups = is_emptied or bool(remains and remains.has_lost), {0: remains} if remains else {}
        self.monitor.record_report(peer, epoch, DirectoryReport(f"d{peer}", has_lost, has_lost, False, groups))

    def may_vote(self):
        return self.monitor.may_vote(0, self._remains)

    def next_document(self):
        return self.monitor.record_losses(NOW_MS, self.topology.state)

    def recorded_loss(self):
        return self.next_document().losses.groups.get(0)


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


def test_half_of_a_group_records_no_loss_without_the_diverged_half():
    node = Node(EMPTIED, size=2)
    node.links.diverged_peers = 0b10
    assert node.recorded_loss() is None


def test_member_whose_replica_has_a_leader_has_not_reported_on_its_group():
    node = Node(EMPTIED)
    node.hear(1, EMPTIED)
    node.hear(2, None)
    assert node.next_document() is node.topology.state


ADOPTION = Consent(4, frozenset({0}), ("d0/0", "d1"), is_adoption=True)


@pytest.mark.parametrize(
    ("third", "consents", "outcome", "is_raised"),
    [
        (INTACT, (), Outcome.LOST, False),
        (INTACT, (ADOPTION._replace(is_adoption=False),), Outcome.ACCEPTED, True),
        (INTACT, (ADOPTION,), Outcome.ACCEPTED, False),
        (EMPTIED, (), Outcome.LOST, False),
    ],
)
def test_group_that_continues_without_some_writes_repeats_no_revision(third, consents, outcome, is_raised):
    node = Node(EMPTIED, consents=consents)
    node.hear(1, EMPTIED)
    node.hear(2, third)
    after = node.next_document()
    assert (after.losses.groups[0].outcome, after.losses.epoch) == (outcome, EPOCH + 1)
    assert any(each.rev_base for each in after.keyspaces) is is_raised


@pytest.mark.parametrize(("position", "third", "epoch"), [((0, 0), INTACT, 0), (INTACT.position, EMPTIED, EPOCH + 1)])
def test_lost_group_has_a_further_loss_only_if_its_last_replica_is_gone(position, third, epoch):
    node = Node(EMPTIED, groups={0: GroupLoss(Outcome.LOST, 2, {0: "d0/0", 1: "d1"}, position=position)})
    node.hear(1, EMPTIED)
    node.hear(2, third)
    losses = node.next_document().losses
    assert (losses.groups[0].has_replica, losses.epoch) == (third is INTACT, epoch)


@pytest.mark.parametrize(
    ("options", "has_lost", "is_emptied"),
    [
        ({}, False, False),
        ({"is_emptied": True}, True, True),
        ({"restore": "copy"}, True, False),
        ({"restore": "rollback"}, True, False),
    ],
)
def test_directory_reports_whether_it_was_emptied_or_restored(options, has_lost, is_emptied):
    report = Node(NEW, **options).monitor.report()
    assert (report.has_lost, report.groups[0].has_lost, report.is_emptied) == (has_lost, has_lost, is_emptied)


@pytest.mark.parametrize(
    ("remains", "outcome", "directory", "has_lost"),
    [
        (NEW, Outcome.LOST, "earlier", True),
        (NEW, Outcome.ACCEPTED, "d0/0", True),
        (NEW, Outcome.ACCEPTED, "earlier", False),
        (INTACT, Outcome.ACCEPTED, "d0/0", False),
    ],
)
def test_learner_of_a_recorded_loss_is_not_taken_for_a_new_replica(remains, outcome, directory, has_lost):
    node = Node(remains, loss=GroupLoss(outcome, 4, {0: directory}))
    assert node.monitor.report().groups[0].has_lost is has_lost


@pytest.mark.parametrize(
    ("remains", "options", "needs_reports"),
    [
        (INTACT, {}, False),
        (NEW, {}, False),
        (EMPTIED, {}, True),
        (INTACT, {"loss": GroupLoss(Outcome.LOST, 4, {})}, True),
        (NEW, {"consents": (ADOPTION,)}, True),
        (INTACT, {"consents": (ADOPTION,)}, False),
        (None, {"mode": "ap"}, False),
        (None, {"mode": "ap", "is_emptied": True}, True),
        (None, {"mode": "cp", "is_emptied": True}, False),
    ],
)
def test_node_asks_for_reports_while_a_loss_may_have_to_be_recorded_or_ended(remains, options, needs_reports):
    assert Node(remains, **options).monitor.poll(0.0) is needs_reports


@pytest.mark.parametrize(
    ("third", "outcome", "epoch"), [(INTACT, Outcome.ACCEPTED, 0), (EMPTIED, Outcome.LOST, EPOCH + 1)]
)
def test_group_without_keyspaces_is_no_loss_if_it_continues(third, outcome, epoch):
    node = Node(EMPTIED, mode="ap")
    for peer, remains in ((1, EMPTIED), (2, third)):
        node.monitor.record_report(peer, EPOCH, DirectoryReport(f"d{peer}", False, False, False, {0: remains}))
    losses = node.next_document().losses
    assert (losses.groups[0].outcome, losses.epoch) == (outcome, epoch)


def test_loss_of_an_ap_partition_is_recorded():
    node = Node(None, mode="ap", is_emptied=True)
    for peer in (1, 2):
        node.hear(peer, None, is_emptied=True)
    assert node.next_document().losses.partitions == {0}


@pytest.mark.parametrize(("seconds", "may_end"), [(1, False), (600, True)])
def test_directory_that_may_be_new_is_not_trusted_at_once(seconds, may_end):
    node = Node(None, mode="ap", is_emptied=True)
    for now in (1000, 1000 + seconds):
        node.monitor.poll(now)
    for peer in (1, 2):
        node.monitor.record_report(peer, EPOCH, DirectoryReport(f"d{peer}", False, False, True, {}))
    assert node.monitor.may_end_rebuild() is may_end


def test_forced_removal_consents_only_to_the_partitions_of_the_removed_member():
    node = Node(INTACT)
    before = replace(node.topology.state, owners=((0, 1), (1, 2)), goal=((0, 1), (1, 2)))
    after = node.monitor.force_remove(lambda document: force_remove_members(document, "n3"), before)
    assert [each.partitions for each in after.losses.consents] == [{1}]
    assert node.monitor.force_remove(lambda document: document, after) is after


@pytest.mark.parametrize(("mode", "unused"), [("ap", {0}), ("cp", set())])
def test_removal_without_force_is_no_consent_and_marks_only_groups_without_keyspaces_as_unused(mode, unused):
    node = Node(None, mode=mode, size=5)
    before = replace(node.topology.state, replicas=3, owners=((0, 1, 2),), goal=((0, 1, 2),))
    after = node.monitor.remove_safely(lambda document: force_remove_members(document, "n2,n3"), before)
    assert (after.losses.unused, after.losses.consents) == (unused, ())
    assert node.monitor.remove_safely(lambda document: document, after) is after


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


@pytest.mark.parametrize(
    ("consent", "is_repeated"),
    [
        (Consent(5, frozenset({0}), ("d0/0", "d1")), False),
        (Consent(4, frozenset({0}), ("d0/0", "d1")), True),
        (Consent(5, frozenset(), ("d0/0", "d1")), True),
        (Consent(5, frozenset({0}), ("d0/0",)), True),
        (Consent(5, frozenset({0}), ("d0/0", "d1"), is_adoption=True), True),
    ],
    ids=["the same", "older than the loss", "other partitions", "other directories", "adoption"],
)
def test_consent_is_given_again_only_if_the_latest_one_does_not_cover_the_loss(consent, is_repeated):
    node = Node(EMPTIED, is_emptied=True, loss=GroupLoss(Outcome.LOST, 4, {0: "d0/0", 1: "d1"}), consents=(consent,))
    assert (node.monitor.accept(None, node.topology.state) is not node.topology.state) is is_repeated


@pytest.mark.parametrize("kind", ["partitions", "weakened"])
def test_consent_ends_the_loss_of_an_ap_partition(kind):
    node = Node(None, mode="ap", **{kind: frozenset({0})})
    assert node.topology.lost_partitions == {0}
    assert node.monitor.accept(None, node.topology.state).losses.lost_partitions == set()


@pytest.mark.parametrize(
    ("mode", "w", "expected"),
    [
        ("ap", "local_quorum", True),
        ("ap", "local_one", True),
        ("ap", "quorum", False),
        ("ap", 1, False),
        ("cp", "local_quorum", False),
    ],
)
def test_only_a_local_w_of_an_ap_keyspace_lets_a_data_centre_acknowledge_writes(mode, w, expected):
    assert Node(None, mode=mode, w=w).monitor.has_local_writes() is expected


@pytest.mark.parametrize(
    ("remains", "options", "expected"),
    [
        (None, {"emptied": {0: "interim/1"}}, True),
        (None, {"weakened_by": {0: "interim/1"}}, True),
        (None, {"emptied": {1: "interim/1"}}, False),
        (None, {"emptied": {0: "d0/7"}, "weakened_by": {0: "interim/1"}}, False),
        (None, {"emptied": {0: "interim/1"}, "restore": "rollback"}, False),
        (INTACT._replace(last_index=1), {"loss": GroupLoss(Outcome.LOST, 4, {0: "interim/1"})}, True),
        (NEW, {"loss": GroupLoss(Outcome.LOST, 4, {0: "interim/1"})}, False),
        (NEW, {"emptied": {0: "interim/1"}}, True),
    ],
)
def test_member_has_data_again_on_another_volume_that_has_been_rebuilt_and_is_not_empty(remains, options, expected):
    assert Node(remains, **options).monitor.has_data_again() is expected


def test_no_consent_is_given_without_a_loss():
    node = Node(INTACT)
    assert node.monitor.accept(None, node.topology.state) is node.topology.state


def test_consent_covers_the_recorded_directory_of_a_member_only_if_that_member_is_silent():
    node = Node(EMPTIED, is_emptied=True, size=4, loss=GroupLoss(Outcome.LOST, 4, dict(enumerate("abcd"))))
    node.hear(1, EMPTIED)
    node.hear(2, INTACT)
    (consent,) = node.monitor.accept(None, node.topology.state).losses.consents
    assert sorted(consent.directory_ids) == ["d", "d0/0", "d1"]


def test_member_that_starts_late_gets_the_whole_wait_to_learn_of_its_loss_from_the_newer_topology():
    def is_complete_at(now):
        monitor.poll(now)
        return monitor.adopt(lambda document: document.next(), node.topology.state) is not None

    node = Node(INTACT)
    node.is_adopting, monitor = True, node.monitor
    monitor.poll(0.0)
    node.hear(1, INTACT)
    assert not is_complete_at(10.0)
    monitor.record_report(2, EPOCH - 1, DirectoryReport("d2", False, False, False, {}))
    assert [is_complete_at(now) for now in (10.5, 14.5, 15.0)] == [False, False, True]


def test_adoption_waits_for_the_reports_of_all_members():
    node = Node(INTACT)
    node.hear(1, INTACT)
    assert node.monitor.adopt(lambda document: document.next(), node.topology.state) is None
    node.hear(2, INTACT)
    assert node.monitor.adopt(lambda document: document.next(), node.topology.state).losses.consents


def test_adoption_that_is_complete_gives_no_further_consent():
    node = Node(INTACT)
    for peer in (1, 2):
        node.hear(peer, INTACT)
    assert node.monitor.adopt(lambda document: document, node.topology.state) is node.topology.state


@pytest.mark.parametrize("step", ["prepare", "freeze", "commit", "cancel"])
@pytest.mark.parametrize(("mode", "lost"), [("ap", {0}), ("ap", set()), ("cp", {0})])
@pytest.mark.parametrize("kind", ["partitions", "weakened"])
def test_switch_neither_begins_nor_commits_while_its_keyspace_reports_lost_keys_as_absent(step, mode, lost, kind):
    node = Node(None, mode=mode, **{kind: frozenset(lost)})
    source, target = Keyspace(name="default", mode=mode), Keyspace(name="default", mode="other", generation=1)
    before = node.topology.state
    prepared = switch.prepare(before, target, "run")
    frozen = switch.freeze(prepared, "default", 1)
    document, after = {
        "prepare": (before, prepared),
        "freeze": (prepared, frozen),
        "commit": (frozen, switch.commit(frozen, source, 1, frozen.switch.frozen_in)),
        "cancel": (frozen, switch.cancel(frozen, "default", 1)),
    }[step]
    if mode == "ap" and lost and step in ("prepare", "commit"):
        with pytest.raises(BadRequest, match="accept-loss"):
            node.monitor.spare_volumes(lambda _: after, document)
    else:
        assert node.monitor.spare_volumes(lambda _: after, document) is after


@pytest.mark.parametrize("is_own_partition", [True, False])
def test_switch_of_a_keyspace_in_one_partition_is_refused_only_if_that_partition_is_lost(is_own_partition):
    node = Node(None, mode="ap", placement="one", partition_count=2)
    own = key_partition("default", "one", b"", node.topology.shift)
    before = replace(node.topology.state, losses=Losses(partitions=frozenset([own if is_own_partition else 1 - own])))
    after = switch.prepare(before, Keyspace(name="default", mode="other", generation=1), "run")
    if is_own_partition:
        with pytest.raises(BadRequest, match="accept-loss"):
            node.monitor.spare_volumes(lambda _: after, before)
    else:
        assert node.monitor.spare_volumes(lambda _: after, before) is after


@pytest.mark.parametrize(
    "losses", [{"emptied": {1: "d1"}}, {"weakened_by": {1: "d1"}}, {"loss": GroupLoss(Outcome.LOST, 3, {1: "d1"})}]
)
def test_only_the_decommission_of_an_awaited_member_is_refused(losses):
    node = Node(None, **losses)

    def leaving(member):
        document = node.topology.state
        return replace(
            document, entries=document.with_entry(member, replace(document.entries[member], is_leaving=True))
        )

    with pytest.raises(BadRequest, match="volume of n2"):
        node.monitor.spare_volumes(lambda _: leaving(1), node.topology.state)
    assert node.monitor.spare_volumes(lambda _: leaving(2), node.topology.state) == leaving(2)
    assert node.monitor.spare_volumes(lambda _: leaving(1), leaving(1)) == leaving(1)


@pytest.mark.parametrize(
    ("peers", "may_end", "is_unrecorded"), [([], False, False), ([False, False], True, False), ([True], False, True)]
)
def test_rebuild_waits_for_a_record_only_if_the_reports_show_a_loss(peers, may_end, is_unrecorded):
    node = Node(None, mode="ap", is_emptied=True)
    for peer, is_emptied in enumerate(peers, start=1):
        node.hear(peer, None, is_emptied=is_emptied)
    assert (node.monitor.has_unrecorded_loss(), node.monitor.may_end_rebuild()) == (is_unrecorded, may_end)


@pytest.mark.parametrize(("mode", "waits"), [("ap", True), ("cp", False)])
def test_only_ap_data_waits_for_reports(mode, waits):
    node = Node(None, mode=mode, is_emptied=True)
    node.topology.update(replace(node.topology.state, owners=((1, 2),), goal=((0, 2),)))
    assert node.monitor.movable([0]) == ([] if waits else [0])
    node.topology.update(replace(node.topology.state, owners=((0, 2),)))
    assert node.monitor.may_end_rebuild() is not waits


LOST_GROUP = Losses(groups={0: GroupLoss(Outcome.LOST, 3, {1: "d1"})})
LOST_PARTITION = Losses(partitions=frozenset([0]), emptied={1: "d1"})


@pytest.mark.parametrize(
    ("before", "after", "events"),
    [
        pytest.param(Losses(), Losses(), [], id="no loss"),
        pytest.param(Losses(), LOST_GROUP, ["data_lost"], id="group is lost"),
        pytest.param(Losses(), LOST_PARTITION, ["data_lost"], id="partition is lost"),
        pytest.param(LOST_GROUP, LOST_GROUP, [], id="group stays lost"),
        pytest.param(LOST_PARTITION, LOST_PARTITION, [], id="partition stays lost"),
        pytest.param(LOST_GROUP, Losses(), ["data_loss_ended"], id="loss of a group ends"),
        pytest.param(LOST_PARTITION, Losses(), ["data_loss_ended"], id="loss of a partition ends"),
    ],
)
def test_log_reports_only_the_beginning_and_the_end_of_a_loss(before, after, events):
    document, out = Node(None).topology.state, Effects()
    trace_losses(replace(document, losses=before), replace(document, losses=after), out)
    assert [event for event, _ in out.traces] == events


# ── copies ──

COPIED = INTACT._replace(is_learner=True)


@pytest.mark.parametrize(
    ("remains", "has_copied_logs", "has_lost"),
    [
        (COPIED, True, True),
        (COPIED._replace(has_data=False), True, True),
        (COPIED, False, False),
        (NEW, True, False),
        (INTACT, True, False),
    ],
)
def test_copied_log_counts_as_lost_until_it_has_its_vote_again(remains, has_copied_logs, has_lost):
    assert Node(remains, has_copied_logs=has_copied_logs).monitor.report().groups[0].has_lost is has_lost


@pytest.mark.parametrize(
    ("has_copied_logs", "restore", "is_plain"),
    [(True, None, True), (False, None, False), (True, "copy", False), (True, "rollback", False)],
)
def test_copy_is_plain_until_it_learns_that_it_is_outdated(has_copied_logs, restore, is_plain):
    assert Node(COPIED, has_copied_logs=has_copied_logs, restore=restore).monitor.report().is_plain_copy is is_plain


@pytest.mark.parametrize(
    ("remains", "has_copied_logs", "unmet", "diverged", "is_reported"),
    [
        (COPIED, True, 0b0100, 0, False),
        (COPIED, True, 0b0100, 0b100, True),
        (COPIED, True, 0b1000, 0, True),
        (COPIED, False, 0b0100, 0, True),
        (INTACT, True, 0b0100, 0, True),
    ],
)
def test_copy_reports_a_replica_only_when_it_has_met_its_group(remains, has_copied_logs, unmet, diverged, is_reported):
    node = Node(remains, has_copied_logs=has_copied_logs)
    node.unmet, node.links.diverged_peers = unmet, diverged
    assert (0 in node.monitor.report().groups) is is_reported


def test_copy_that_has_gone_back_is_not_plain_outside_a_rebuild():
    node = Node(COPIED, has_copied_logs=True, restore="rollback")
    node.readiness.is_rebuilding = False
    assert not node.monitor.report().is_plain_copy


def test_group_whose_copies_have_no_data_counts_as_a_new_loss():
    remains = COPIED._replace(has_data=False, has_lost=True)
    node = Node(remains, has_copied_logs=True)
    for peer in (1, 2):
        node.monitor.record_report(peer, EPOCH, DirectoryReport(f"d{peer}", False, False, False, {0: remains}, True))
    losses = node.next_document().losses
    assert (losses.groups[0].outcome, losses.epoch) == (Outcome.LOST, EPOCH + 1)


def test_copies_continue_with_the_margin_of_a_restore_and_record_no_loss():
    node = Node(COPIED, has_copied_logs=True)
    for peer in (1, 2):
        report = DirectoryReport(f"d{peer}", False, False, False, {0: COPIED._replace(has_lost=True)}, True)
        node.monitor.record_report(peer, EPOCH, report)
    after = node.next_document()
    assert (after.losses.groups[0].outcome, after.losses.epoch) == (Outcome.ACCEPTED, 0)
    assert after.keyspaces[0].rev_base == rev_base_after_copy(0, NOW_MS)


def test_revisions_get_the_larger_margin_if_copies_and_an_accepted_loss_continue_together():
    node = Node(COPIED, has_copied_logs=True, partition_count=2, consents=(Consent(EPOCH, frozenset([1]), ()),))
    node.remains = lambda: {0: COPIED, 1: COPIED}
    lost = COPIED._replace(has_lost=True)
    node.monitor.record_report(1, EPOCH, DirectoryReport("d1", False, False, False, {0: lost, 1: lost}, True))
    node.monitor.record_report(2, EPOCH, DirectoryReport("d2", False, False, False, {0: INTACT, 1: lost}))
    after = node.next_document()
    assert after.losses.groups_with(Outcome.ACCEPTED) == [0, 1]
    assert after.keyspaces[0].rev_base == rev_base_after_copy(0, NOW_MS)


@pytest.mark.parametrize(
    ("leaderless", "state", "has_rejoined"),
    [(None, DataState.CURRENT, True), (None, DataState.INCOMPLETE, False), (INTACT, DataState.CURRENT, False)],
)
def test_node_stops_counting_as_a_copy_when_every_replica_has_a_leader_and_a_vote(leaderless, state, has_rejoined):
    node = Node(leaderless, has_copied_logs=True)
    node.state = state
    node.monitor.check_copied_logs()
    assert (node.monitor.has_copied_logs, node.events) == (not has_rejoined, ["rejoined"] * has_rejoined)


HOUR_MS, BEYOND_THE_CLOCK = 3_600_000, 2 * NOW_MS * 1000


def beyond_the_clock(open_times, **options):
    node = Node(COPIED, **options)
    node.keyspaces["default"] = replace(node.keyspaces["default"], rev_base=BEYOND_THE_CLOCK)
    node.topology.update(replace(node.topology.state, epoch=EPOCH + 1, open_times=open_times))
    return node


def test_open_time_is_recorded_only_if_all_members_support_it():
    node = beyond_the_clock({})
    after = node.monitor.record_open_times(NOW_MS, node.topology.state)
    assert ([*after.open_times], after.features) == (["default"], ("open_times",))
    node.is_upgraded = False
    assert node.monitor.record_open_times(NOW_MS, node.topology.state) is node.topology.state


@pytest.mark.parametrize("is_copy", [False, True])
def test_open_time_is_renewed_neither_by_a_copy_nor_soon_after_a_start(is_copy):
    node = beyond_the_clock({"default": NOW_MS - 48 * HOUR_MS}, has_copied_logs=is_copy)
    documents = [node.monitor.record_open_times(NOW_MS + hours * HOUR_MS, node.topology.state) for hours in (0, 1)]
    assert [each is not node.topology.state for each in documents] == [False, not is_copy]


def test_copies_add_the_time_since_they_were_open_only_once():
    node = beyond_the_clock({"default": NOW_MS - HOUR_MS}, has_copied_logs=True)
    for peer in (1, 2):
        report = DirectoryReport(f"d{peer}", False, False, False, {0: COPIED._replace(has_lost=True)}, True)
        node.monitor.record_report(peer, EPOCH + 1, report)
    after = node.next_document()
    assert (after.keyspaces[0].rev_base, after.open_times) == (BEYOND_THE_CLOCK + HOUR_MS * 1000, {"default": NOW_MS})
