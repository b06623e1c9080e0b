"""What becomes of a Raft group or an AP partition, for each kind of evidence that its members can report."""

from dataclasses import replace

import pytest

from kvbus.cluster.force_remove import Report, decode_report
from kvbus.core.keyspace import Keyspace
from kvbus.core.remains import Remains
from kvbus.core.topology import Member, Topology
from kvbus.core.topology.document import Move, decode_document
from kvbus.core.topology.losses import NO_LOSSES, Consent, GroupLoss, Losses, Outcome
from kvbus.identity.loss_rules import (
    DirectoryReport,
    GroupEvidence,
    PartitionEvidence,
    record,
    with_accepted_loss,
    with_consent,
    with_unused_groups,
)

LOST, RETURNED, INCOMPLETE, ACCEPTED = Outcome
EPOCH = 7


def replica(last_index, *, is_learner=False, has_lost=False, has_data=True, first_index=1, term=3):
    last_term = term if last_index else 0
    return Remains(
        is_learner or has_lost, has_lost, has_data and last_index > 0, term, last_term, last_index, first_index
    )


INTACT, BEHIND, UNUSED_VOTER = replica(200), replica(50), replica(0)
NEW, EMPTIED = replica(0, is_learner=True), replica(0, has_lost=True)
ROLLED_BACK, VOLUME = replica(50, has_lost=True), replica(200, has_lost=True)
RECEIVING_SNAPSHOT = replica(200, has_data=False, first_index=201)


def witness(first_index):
    return replica(200, has_data=False, first_index=first_index)


def evidence(replicas, losses=NO_LOSSES, size=None):
    """The directory of member N has the id ``vN``, and has lost data if its replica has."""
    reports = {
        node: DirectoryReport(f"v{node}", each.has_lost, False, False, {0: each}) for node, each in enumerate(replicas)
    }
    return GroupEvidence(0, losses, reports, size or len(replicas))


def decide(replicas, losses=NO_LOSSES, witnesses=(), has_keyspaces=True):
    return evidence(replicas, losses).decide(EPOCH, witnesses, has_keyspaces=has_keyspaces)


def outcome(*arguments, **options):
    loss = decide(*arguments, **options)
    return loss and Outcome(loss.outcome)


def recorded(outcome, directory_ids, term=1000, position=(0, 0)):
    return Losses(groups={0: GroupLoss(outcome, 5, dict(enumerate(directory_ids)), term, position)})


def consent(*directory_ids, epoch=6, partition=0, is_adoption=False):
    return (Consent(epoch, frozenset({partition}), directory_ids, is_adoption),)


@pytest.mark.parametrize(
    ("replicas", "expected"),
    [
        ([NEW, NEW, NEW], None),
        ([EMPTIED, EMPTIED, NEW], None),
        ([EMPTIED, UNUSED_VOTER, UNUSED_VOTER], None),
        ([EMPTIED, INTACT, BEHIND], None),
        ([EMPTIED, INTACT], None),
        ([EMPTIED, EMPTIED, INTACT, BEHIND], None),
        ([EMPTIED, EMPTIED, INTACT], LOST),
        ([EMPTIED, VOLUME, NEW], LOST),
        ([EMPTIED, EMPTIED, ROLLED_BACK], LOST),
        ([EMPTIED, EMPTIED, EMPTIED, INTACT, INTACT], LOST),
        ([EMPTIED], LOST),
        ([EMPTIED, EMPTIED, EMPTIED], LOST),
        ([EMPTIED, EMPTIED, UNUSED_VOTER], LOST),
        ([EMPTIED, BEHIND, RECEIVING_SNAPSHOT], LOST),
        ([EMPTIED, BEHIND, RECEIVING_SNAPSHOT._replace(first_index=51)], LOST),
    ],
)
def test_outcome_of_a_first_loss(replicas, expected):
    assert outcome(replicas) is expected


@pytest.mark.parametrize(
    ("owners", "first_index", "expected"),
    [
        ([EMPTIED, BEHIND], 51, None),
        ([EMPTIED, BEHIND], 52, LOST),
        ([replica(10), BEHIND], 51, None),
        ([EMPTIED, ROLLED_BACK], 51, LOST),
        ([EMPTIED, EMPTIED], 1, LOST),
    ],
)
def test_group_is_lost_unless_an_owner_can_get_the_entries_of_the_witness(owners, first_index, expected):
    assert outcome([*owners, witness(first_index)], witnesses=[2]) is expected


@pytest.mark.parametrize(
    ("replicas", "size", "expected"),
    [([EMPTIED, INTACT], 3, False), ([EMPTIED, NEW], 3, False), ([INTACT] * 2, 3, True)],
)
def test_silent_member_counts_as_having_lost_its_entries(replicas, size, expected):
    assert evidence(replicas, size=size).keeps_committed_entries() is expected


@pytest.mark.parametrize(
    ("replicas", "witnesses"),
    [
        ([VOLUME, EMPTIED, EMPTIED], ()),
        ([VOLUME, VOLUME, VOLUME], ()),
        ([VOLUME, INTACT, INTACT], ()),
        ([VOLUME, VOLUME, witness(100)], [2]),
    ],
)
def test_no_volume_ends_the_loss_of_a_group_without_a_consent(replicas, witnesses):
    losses = recorded(LOST, "abc", position=(1, 1))
    assert outcome(replicas, losses, witnesses) is None
    accepted = decide(replicas, replace(losses, consents=consent("v0", "v1", "v2")), witnesses)
    assert (accepted.outcome, accepted.position) == (ACCEPTED, VOLUME.position)


def test_data_that_emptied_owners_have_written_is_not_taken_for_the_original():
    group = evidence([VOLUME] * 3)
    reports = {node: report._replace(is_emptied=True) for node, report in group.reports.items()}
    loss = replace(group, reports=reports).decide(EPOCH, (), has_keyspaces=False)
    assert (loss.outcome, loss.has_replica) == (LOST, False)
    assert outcome([VOLUME] * 3, recorded(LOST, ["a", "b", "v2"], position=VOLUME.position)) is None


def test_consent_keeps_the_data_that_emptied_owners_have_written():
    group = evidence([VOLUME] * 3, Losses(consents=consent("v0", "v1", "v2")))
    reports = {node: report._replace(is_emptied=True) for node, report in group.reports.items()}
    assert replace(group, reports=reports).decide(EPOCH, (), has_keyspaces=True).position == VOLUME.position


def test_replica_that_an_emptied_directory_has_rebuilt_has_the_original_data():
    group = evidence([EMPTIED, EMPTIED, INTACT])
    reports = {node: report._replace(has_lost=True, is_emptied=True) for node, report in group.reports.items()}
    assert replace(group, reports=reports).decide(EPOCH, (), has_keyspaces=True).has_replica


def test_record_of_a_lost_group_follows_its_last_replica():
    without, with_replica = recorded(LOST, "abc"), recorded(LOST, "abc", position=VOLUME.position)
    assert decide([VOLUME, EMPTIED, EMPTIED], without) == with_replica.groups[0]
    loss = decide([EMPTIED] * 3, with_replica)
    assert (loss.outcome, loss.epoch, loss.has_replica) == (LOST, EPOCH, False)


def test_group_that_an_earlier_version_has_continued_needs_a_consent_for_its_next_loss():
    losses = decode_document(document(recorded(RETURNED, ["v0", "interim"], position=VOLUME.position)).encode()).losses
    assert outcome([VOLUME, INTACT, BEHIND], losses) is None
    assert outcome([VOLUME, VOLUME, BEHIND], losses) is LOST


def test_decision_is_made_once_for_each_set_of_directories():
    assert outcome([EMPTIED, EMPTIED], recorded(ACCEPTED, ["v0", "v1"])) is None
    assert outcome([EMPTIED, EMPTIED, INTACT], recorded(INCOMPLETE, ["v0", "v1"], term=3)) is None
    assert outcome([EMPTIED, EMPTIED, INTACT], recorded(INCOMPLETE, ["v0", "earlier"])) is LOST
    assert outcome([EMPTIED, BEHIND, witness(100)], recorded(INCOMPLETE, ["v0"], term=3), [2]) is LOST
    assert outcome([EMPTIED, BEHIND, witness(100)], recorded(ACCEPTED, ["v0"]), [2]) is None


def test_decision_names_the_lost_directories_and_the_newest_entry_and_skips_all_terms():
    loss = decide([ROLLED_BACK, EMPTIED, INTACT], recorded(INCOMPLETE, ["a", "b"], term=1 << 30))
    assert (loss.epoch, loss.directories, loss.position) == (EPOCH, {0: "v0", 1: "v1"}, INTACT.position)
    assert loss.term > (1 << 30) + 1_000_000
    assert decide([EMPTIED, EMPTIED, replica(200, term=1 << 30)]).term > (1 << 30) + 1_000_000


@pytest.mark.parametrize(
    ("consents", "expected"),
    [
        (consent("v0", "v1", "v2"), ACCEPTED),
        (consent("v0", "v1"), None),
        (consent("v0", "v1", "v2", partition=1), None),
        (consent("v0", "v1", "v2", epoch=5), None),
    ],
    ids=["covered", "a further directory", "another partition", "given before the loss"],
)
def test_consent_covers_only_the_loss_for_which_it_was_given(consents, expected):
    assert outcome([EMPTIED] * 3, replace(recorded(LOST, "abc"), consents=consents)) is expected


def test_accepted_loss_keeps_only_the_entries_that_an_owner_can_get():
    losses = Losses(consents=consent("v0", "v1"))
    assert decide([ROLLED_BACK, EMPTIED, witness(100)], losses, [2]).position == ROLLED_BACK.position


@pytest.mark.parametrize(("is_adoption", "expected"), [(False, ACCEPTED), (True, None)])
def test_group_that_a_force_removal_has_shrunk_needs_a_decision(is_adoption, expected):
    losses = Losses(consents=consent("v0", is_adoption=is_adoption))
    assert outcome([EMPTIED, BEHIND], losses) is expected
    assert evidence([EMPTIED, BEHIND], losses).is_restored() is is_adoption
    assert outcome([INTACT, BEHIND], losses) is None


@pytest.mark.parametrize(("is_adoption", "expected"), [(False, ACCEPTED), (True, LOST)])
def test_only_a_force_removal_covers_replicas_in_directories_that_it_does_not_list(is_adoption, expected):
    group = evidence([EMPTIED, EMPTIED, INTACT], Losses(consents=consent("other", is_adoption=is_adoption)))
    intact_directories = {node: report._replace(has_lost=False) for node, report in group.reports.items()}
    assert replace(group, reports=intact_directories).decide(EPOCH, (), has_keyspaces=True).outcome is expected


@pytest.mark.parametrize(
    ("replicas", "copies", "losses", "expected"),
    [
        ([VOLUME, VOLUME, VOLUME], {0, 1, 2}, NO_LOSSES, ACCEPTED),
        ([VOLUME, VOLUME, INTACT], {0, 1}, NO_LOSSES, ACCEPTED),
        ([VOLUME, INTACT, INTACT], {0}, NO_LOSSES, None),
        ([VOLUME, VOLUME, ROLLED_BACK], {0, 1}, NO_LOSSES, LOST),
        ([VOLUME, VOLUME, VOLUME], {0, 1, 2}, recorded(LOST, "abc", position=(3, 200)), None),
    ],
)
def test_majority_of_copies_continues_without_consent_unless_a_loss_is_known(replicas, copies, losses, expected):
    group = evidence(replicas, losses)
    reports = {
        node: each._replace(has_lost=False, is_plain_copy=node in copies) for node, each in group.reports.items()
    }
    loss = replace(group, reports=reports).decide(EPOCH, (), has_keyspaces=True)
    assert (loss and loss.outcome) is expected


@pytest.mark.parametrize(
    ("replicas", "earlier"),
    [
        ([EMPTIED, EMPTIED, replica(200, term=1001)], ((1000, (0, 0)),)),
        ([EMPTIED, EMPTIED, replica(200, term=1000)], ((1000, (0, 0)),)),
        ([EMPTIED, EMPTIED, EMPTIED], ((1000, (0, 0)),)),
        ([EMPTIED, EMPTIED, INTACT], ()),
    ],
    ids=["continued", "continued in that term", "lost", "never acted on"],
)
def test_decision_remembers_where_the_group_has_continued_before(replicas, earlier):
    consents = consent("v0", "v1") if replicas[2].has_data else ()
    loss = decide(replicas, replace(recorded(INCOMPLETE, "ab"), consents=consents))
    assert loss.earlier == earlier
    assert decode_document(document(Losses(groups={0: loss})).encode()).losses.groups == {0: loss}


def test_group_has_not_continued_from_the_decision_that_it_is_lost():
    returned = replica(200, has_lost=True, term=1000)
    loss = decide([returned, returned, EMPTIED], replace(recorded(LOST, "abc"), consents=consent("v0", "v1", "v2")))
    assert (loss.outcome, loss.earlier) == (ACCEPTED, ())


def test_group_without_keyspaces_waits_for_its_volumes_but_reports_no_missing_writes():
    assert outcome([EMPTIED] * 3, has_keyspaces=False) is LOST
    assert outcome([INTACT, EMPTIED, EMPTIED], has_keyspaces=False) is ACCEPTED


def test_unused_group_does_not_take_further_empty_directories_for_its_volumes():
    assert outcome([EMPTIED] * 3, recorded(LOST, "abc"), has_keyspaces=False) is None


# ── partitions without Raft groups ──


def document(losses=NO_LOSSES, size=3, removed=(), **fields):
    """Return a topology in which, by default, the first two members own the only partition."""
    members = [Member(name=f"n{node + 1}", client="", peer="", gossip="") for node in range(size)]
    first = Topology.first(members=members, partitions=1, replicas=2).state
    entries = tuple(replace(each, is_gone=node in removed) for node, each in enumerate(first.entries))
    return replace(first, **{"entries": entries, "owners": ((0, 1),), "goal": ((0, 1),), "losses": losses, **fields})


def directories(*states):
    return {
        node: DirectoryReport(f"v{node}", state in ("emptied", "restored"), state == "emptied", state == "new", {})
        for node, state in enumerate(states)
        if state != "silent"
    }


def with_emptied_partitions(document, reports, by_dc=False):
    return PartitionEvidence(document, reports, 0, by_dc).losses()


def is_accounted_for(document, partition, node, reports, diverged, by_dc=False):
    return PartitionEvidence(document, reports, diverged, by_dc).is_accounted_for(partition, node)


def may_take_over(document, partition, target, reports, diverged):
    return PartitionEvidence(document, reports, diverged, False).may_take_over(partition, target)


def lost_partition(*directory_ids):
    return Losses(partitions=frozenset({0}), emptied=dict(enumerate(directory_ids)), epoch=1)


@pytest.mark.parametrize(
    ("other", "is_lost", "may_forget"),
    [
        ("emptied", True, False),
        ("intact", False, True),
        ("new", False, False),
        ("silent", False, False),
    ],
)
def test_partition_is_lost_only_if_all_owners_are_emptied(other, is_lost, may_forget):
    reports = directories("emptied", other, "intact")
    losses = with_emptied_partitions(document(), reports)
    assert losses == (replace(lost_partition("v0", "v1"), epoch=2) if is_lost else NO_LOSSES)
    assert is_accounted_for(document(), 0, 0, reports, diverged=0) is may_forget


def test_partition_whose_majority_is_emptied_is_recorded_once_for_each_set_of_directories():
    def of_three(losses):
        return replace(document(losses), owners=((0, 1, 2),))

    reports = directories("emptied", "emptied", "intact")
    weakened = with_emptied_partitions(of_three(NO_LOSSES), reports)
    assert weakened == Losses(weakened=frozenset({0}), weakened_by={0: "v0", 1: "v1"}, epoch=2)
    assert [is_accounted_for(of_three(each), 0, 0, reports, 0) for each in (NO_LOSSES, weakened)] == [False, True]
    assert with_emptied_partitions(of_three(replace(weakened, epoch=1)), reports).epoch == 1
    earlier = replace(weakened, weakened_by={0: "a", 1: "v1"}, epoch=1)
    assert not is_accounted_for(of_three(earlier), 0, 0, reports, 0)
    assert with_emptied_partitions(of_three(earlier), reports) == weakened
    assert with_emptied_partitions(of_three(NO_LOSSES), directories("emptied", "intact", "intact")) == NO_LOSSES
    assert with_emptied_partitions(of_three(NO_LOSSES), directories("emptied", "emptied", "new")) == NO_LOSSES
    assert decode_document(of_three(weakened).encode()).losses == weakened
    assert with_consent(of_three(weakened), [0], []).losses.weakened == frozenset()


def test_partition_whose_owners_are_restored_from_images_is_only_weakened():
    losses = with_emptied_partitions(document(), directories("emptied", "restored"))
    assert losses == Losses(weakened=frozenset({0}), weakened_by={0: "v0", 1: "v1"}, epoch=2)
    assert is_accounted_for(document(lost_partition("a", "b")), 0, 1, directories("intact", "restored"), diverged=0)


def test_source_of_a_move_and_a_diverged_owner_still_have_the_partition():
    moving = document(moves={0: Move(target=1, source=2, epoch=1)})
    assert with_emptied_partitions(moving, directories("emptied", "emptied", "intact")) == NO_LOSSES
    assert is_accounted_for(document(), 0, 0, directories("emptied"), diverged=0b10)


@pytest.mark.parametrize(
    ("removed", "emptied", "is_lost"),
    [
        ((), {0, 1}, True),
        ((), {0, 2}, False),
        ((), {0, 3}, False),
        ((), {0, 2, 3}, True),
        ((3,), {0, 2}, True),
        ((1, 2, 3), {0}, True),
    ],
)
def test_moving_replica_is_lost_with_both_ends_and_a_removed_member_has_no_replica(removed, emptied, is_lost):
    """The third owner is taking its replica over from n4."""
    moving = document(size=4, removed=removed, owners=((0, 1, 2),), moves={0: Move(target=2, source=3, epoch=1)})
    reports = directories(*("emptied" if node in emptied else "intact" for node in range(4)))
    assert (with_emptied_partitions(moving, reports) != NO_LOSSES) is is_lost
    assert is_accounted_for(moving, 0, 0, reports, diverged=0) is not is_lost


@pytest.mark.parametrize(
    ("dcs", "emptied", "by_dc", "is_lost"),
    [
        ("aaabbb", {0, 1}, True, True),
        ("aaabbb", {4, 5}, True, True),
        ("aaabbb", {0, 1}, False, False),
        ("aaabbb", {0, 3}, True, False),
        ("aabb", {0}, True, False),
        ("aabb", {0, 1}, True, True),
        ("aab", {2}, True, False),
        ("abc", {0, 1}, True, True),
    ],
)
def test_majority_of_a_data_centre_with_several_replicas_counts_if_it_can_acknowledge_writes(
    dcs, emptied, by_dc, is_lost
):
    first = document(size=len(dcs) + 1, owners=(tuple(range(len(dcs))),))
    # The last member owns no replica.
    entries = zip(first.entries, dcs + dcs[-1], strict=True)
    sites = replace(first, entries=tuple(replace(each, member=replace(each.member, dc=dc)) for each, dc in entries))
    reports = directories(*("emptied" if node in emptied else "intact" for node in range(len(dcs))))
    assert with_emptied_partitions(sites, reports, by_dc).weakened == ({0} if is_lost else set())
    assert is_accounted_for(sites, 0, min(emptied), reports, 0, by_dc) is not is_lost


def test_partition_whose_owners_are_all_removed_has_no_directory_to_record():
    assert with_emptied_partitions(document(removed=(0, 1)), directories(*["intact"] * 3)) == NO_LOSSES


def test_record_of_one_partition_does_not_cover_another_one_of_the_same_directories():
    losses, reports = Losses(weakened=frozenset({1}), weakened_by={0: "v0", 1: "v1"}), directories(*["restored"] * 2)
    before = document(losses, owners=((0, 1), (0, 1)))
    assert not is_accounted_for(before, 0, 0, reports, diverged=0)
    assert with_emptied_partitions(before, reports).weakened == {0, 1}
    assert with_consent(before, [0], []).losses.weakened_by == losses.weakened_by


def test_lost_partition_is_recorded_once():
    losses = lost_partition("v0", "v1")
    assert with_emptied_partitions(document(losses), directories("emptied", "emptied")) == losses


def test_known_loss_counts_even_if_the_directory_has_not_met_all_members():
    reports = {node: each._replace(is_unconfirmed=True) for node, each in directories("emptied", "emptied").items()}
    assert with_emptied_partitions(document(), reports).partitions == {0}


def test_consent_covers_an_emptied_partition():
    consented, reports = (
        with_consent(document(lost_partition("v0", "v1")), [0], ["v0", "v1"]),
        directories("emptied", "emptied"),
    )
    assert (consented.losses.partitions, consented.losses.emptied) == (frozenset(), {})
    assert with_emptied_partitions(consented, reports) == consented.losses
    assert is_accounted_for(consented, 0, 0, reports, diverged=0)


@pytest.mark.parametrize(
    "losses", [lost_partition("a", "b"), Losses(weakened=frozenset({0}), weakened_by={0: "a", 1: "b"}, epoch=1)]
)
def test_no_volume_ends_the_loss_of_a_partition_without_a_consent(losses):
    assert with_emptied_partitions(document(losses), directories("intact", "intact")) == losses
    assert (losses.lost_partitions, losses.awaited_members()) == ({0}, [0, 1])
    for partition, expected in ((0, (set(), [])), (1, ({0}, [0, 1]))):
        after = with_consent(document(losses), [partition], []).losses
        assert (after.lost_partitions, after.awaited_members()) == expected


def test_member_that_has_received_a_lost_partition_can_be_rebuilt():
    moved = document(lost_partition("v0", "v1"), owners=((0, 2),))
    assert is_accounted_for(moved, 0, 2, directories("intact", "intact", "emptied"), diverged=0)


@pytest.mark.parametrize(
    ("other", "is_shown"), [("emptied", True), ("intact", False), ("new", False), ("silent", False)]
)
def test_only_reports_of_lost_data_show_a_loss(other, is_shown):
    assert PartitionEvidence(document(), directories("emptied", other), 0, False).shows_loss(0) is is_shown


@pytest.mark.parametrize(
    ("states", "losses", "may_move"),
    [
        (("silent", "intact"), NO_LOSSES, True),
        (("emptied", "intact"), NO_LOSSES, True),
        (("intact", "silent"), NO_LOSSES, False),
        (("intact", "emptied"), NO_LOSSES, True),
        (("emptied", "emptied"), NO_LOSSES, False),
        (("emptied", "emptied"), lost_partition("v0", "v1"), True),
    ],
)
def test_replica_moves_only_if_that_hides_no_loss(states, losses, may_move):
    """The second owner is the source, and the third member is the target."""
    assert may_take_over(document(losses, goal=((0, 2),)), 0, 2, directories(*states), diverged=0) is may_move


def test_replica_of_an_intact_source_moves_without_the_other_owners():
    moving = document(size=4, owners=((0, 1, 2),), goal=((0, 1, 3),))
    assert may_take_over(moving, 0, 3, directories("silent", "silent", "intact"), diverged=0)


def test_replica_without_a_source_needs_no_report():
    assert may_take_over(document(goal=((0, 1, 2),)), 0, 2, {}, diverged=0)


def test_accepted_loss_is_recorded_only_if_all_members_can_read_it():
    consented = with_consent(document(epoch=5), [0], [])
    assert with_accepted_loss(consented).losses == replace(consented.losses, epoch=5)
    assert with_accepted_loss(document()) == document()


def test_directory_that_is_emptied_again_is_recorded_before_it_forgets_its_loss():
    before, reports = document(lost_partition("a", "v1")), directories("emptied", "intact")
    after = document(with_emptied_partitions(before, reports))
    assert [is_accounted_for(each, 0, 0, reports, diverged=0) for each in (before, after)] == [False, True]


# ── documents and frames ──


def test_record_raises_the_revisions_in_one_epoch_and_needs_the_feature():
    losses = recorded(INCOMPLETE, "ab")
    after = record(document(), losses, [Keyspace(name=name, mode="cp", rev_base=7) for name in "xy"])
    assert (after.epoch, after.losses, "data_loss" in after.features) == (2, losses, True)
    assert [each.rev_base for each in after.keyspaces] == [7, 7]


def test_consent_dismisses_a_note_but_leaves_a_lost_group_to_its_members():
    outcomes = [with_consent(document(recorded(each, "ab")), [0], []).losses.groups[0].outcome for each in Outcome]
    assert outcomes == [LOST, RETURNED, ACCEPTED, ACCEPTED]
    assert with_consent(document(recorded(INCOMPLETE, "ab")), [1], []).losses.groups[0].outcome is INCOMPLETE


def test_losses_and_reports_survive_their_encodings():
    losses = replace(lost_partition("a", "b"), groups=recorded(LOST, "ab").groups, consents=consent("a", partition=70))
    assert decode_document(document(losses).encode()).losses == losses
    assert b"losses" not in document().encode()
    report, directory = Report(EPOCH, False, {}), DirectoryReport("v0", True, False, True, {4: ROLLED_BACK}, True)
    assert decode_report(report.encode(9, directory)) == (9, report, directory)


MOVED_HERE = "a replica that replaces a removed member, in an intact directory"


@pytest.mark.parametrize(
    ("replicas", "unused", "expected"),
    [
        ([UNUSED_VOTER, MOVED_HERE, MOVED_HERE], {0}, None),
        ([UNUSED_VOTER, MOVED_HERE, MOVED_HERE], {1}, LOST),
        ([UNUSED_VOTER, MOVED_HERE, EMPTIED], {0}, LOST),
        ([MOVED_HERE, MOVED_HERE, MOVED_HERE], {0}, LOST),
        ([BEHIND, MOVED_HERE, MOVED_HERE], {0}, LOST),
    ],
)
def test_group_that_lost_its_majority_before_it_had_a_keyspace_starts_only_while_it_is_new(replicas, unused, expected):
    reports = {
        node: DirectoryReport(f"v{node}", each is EMPTIED, False, False, {0: EMPTIED if each is MOVED_HERE else each})
        for node, each in enumerate(replicas)
    }
    losses = Losses.from_fields(Losses(unused=frozenset(unused)).to_fields())
    loss = GroupEvidence(0, losses, reports, 3).decide(EPOCH, (), has_keyspaces=True)
    assert (loss and loss.outcome) is expected


def test_consent_ends_the_exception_for_an_unused_group():
    assert with_consent(document(Losses(unused=frozenset({0}))), [0], ()).losses.unused == frozenset()


@pytest.mark.parametrize(
    ("owners", "removed", "target", "is_unused"),
    [
        ((0, 1, 2), (1, 2), None, True),
        ((0, 1, 2), (1,), 2, True),
        ((0, 1, 2), (1,), None, False),
        ((0, 1, 2), (), 2, False),
        ((0, 1), (1,), None, False),
    ],
)
def test_group_counts_as_unused_only_if_a_majority_is_being_replaced(owners, removed, target, is_unused):
    moves = {} if target is None else {0: Move(target=target, source=None, epoch=1)}
    after = with_unused_groups(document(removed=removed, owners=(owners,), moves=moves))
    assert (after.losses.unused, "data_loss" in after.features) == ({0} if is_unused else set(), is_unused)
