"""Which backups ``--keep`` deletes, when a restore asks for ``--at``, and which quorums a restored keyspace gets."""

import json
from dataclasses import replace
from hashlib import sha256
from itertools import permutations
from types import SimpleNamespace

import pytest

from kvbus.backup.catalog import Catalog
from kvbus.backup.manifest import KeyspaceBackup, Manifest, StoredPage
from kvbus.backup.target_settings import with_overlapping_quorums
from kvbus.backup.targets import Target
from kvbus.cli.backup.restore import _confirm

NOW_MS = 1_000_000


def entry(keys, **fields):
    defaults = {"mode": "ap", "settings": {}, "max_rev": 0, "is_degraded": False}
    return KeyspaceBackup(**defaults | fields, objects=[StoredPage("0", 1, keys)])


def backup(at, nodes="abc", *, cluster="kv", is_degraded=False, **keys):
    keyspaces = {name: entry(count, is_degraded=is_degraded) for name, count in (keys or {"default": 100}).items()}
    return Manifest(cluster=cluster, node_ids=tuple(nodes), taken_at_ms=at, is_point_in_time=True, keyspaces=keyspaces)


def retention(new, *others, keep=1, unselected=()):
    return Catalog([new, *others]).retention(new, keep, [each.name for each in others], [*new.keyspaces, *unselected])


@pytest.mark.parametrize(
    ("old", "reason"),
    [
        (backup(1, "xyz"), "from another cluster, kv (x)"),
        (backup(1, "", cluster="staging"), "from another cluster, staging"),
        (backup(1, "", default=201), "possibly from another cluster of the same name"),
        (backup(1, default=1, bank=1), "with keyspaces that the new backup lacks (bank)"),
        (backup(1, "", default=1, bank=1), "with keyspaces that the new backup lacks (bank)"),
        (backup(9), "dated in the future"),
    ],
)
def test_keep_spares_a_backup_that_the_new_one_does_not_replace(old, reason):
    deleted, spared = retention(backup(5), old)
    ((given, names),) = spared.items()
    assert (deleted, given[: len(reason)], names) == ([], reason, [old.name])


@pytest.mark.parametrize("old", [backup(1), backup(1, "cde"), backup(1, default=9999), backup(1, "", default=200)])
def test_keep_deletes_an_older_backup_of_the_same_cluster(old):
    assert retention(backup(5, default=100, added=0), old) == ([old.name], {})


def test_keep_counts_only_the_backups_that_the_new_one_replaces():
    first, second, foreign = backup(1), backup(2), backup(3, "x")
    assert retention(backup(5), first, second, foreign, keep=2).deleted == [first.name]


@pytest.mark.parametrize("keep", [1, 2, 3])
def test_keep_leaves_only_the_last_backup_of_a_dropped_keyspace(keep):
    nights = [backup(at, default=1, **({f"week{at // 3}": 1} if at < 6 else {})) for at in range(10)]
    left = []
    for new in nights:
        deleted = retention(new, *left, keep=keep).deleted
        left = [each for each in (*left, new) if each.name not in deleted]
        assert left[-keep:] == nights[: new.taken_at_ms + 1][-keep:]
    assert left == [nights[2], nights[5], *nights[-keep:]]


def test_last_backup_of_a_dropped_keyspace_is_a_complete_one_of_this_cluster():
    complete, degraded, foreign = backup(1, bank=1), backup(2, is_degraded=True, bank=1), backup(3, "x", bank=1)
    assert retention(backup(5), complete, degraded, foreign).deleted == [degraded.name]
    assert retention(backup(5), degraded, foreign).deleted == []


def test_backups_of_a_dropped_keyspace_do_not_displace_other_backups():
    own, first, last = backup(1), backup(2, bank=1), backup(3, bank=1)
    assert retention(backup(5), own, first, last, keep=2).deleted == [first.name]


@pytest.mark.parametrize("dropped", [{}, {"bank": 1}])
def test_automatic_backups_do_not_displace_scheduled_ones(dropped):
    nightly = [backup(at, default=1, **dropped) for at in range(3)]
    automatic = [Manifest.decode(replace(backup(at), is_automatic=True).encode()) for at in range(3, 7)]
    deleted = retention(backup(9), *nightly, *automatic, keep=3).deleted
    assert deleted == [each.name for each in (nightly[0], *automatic[:2])]


@pytest.mark.parametrize(("nodes", "unselected"), [("abc", ["bank"]), ("", [])])
def test_keep_spares_all_backups_of_a_keyspace_that_may_not_have_been_dropped(nodes, unselected):
    older = [backup(at, nodes, default=1, bank=1) for at in range(3)]
    assert retention(backup(5), *older, unselected=unselected).deleted == []


def test_cluster_keeps_its_identity_while_all_its_nodes_are_replaced():
    chain = [backup(at, nodes) for at, nodes in enumerate(["abc", "bcd", "cde", "def"])]
    assert retention(chain[-1], *chain[:-1], keep=3) == ([chain[0].name], {})
    assert {Catalog(chain).cluster_id(each) for each in chain} == {"a"}


@pytest.mark.parametrize("at", [1, 9])
def test_keep_spares_an_overlapping_run_whatever_its_date(at):
    new, other = backup(5), backup(at)
    assert Catalog([new, other]).retention(new, 1, [], new.keyspaces) == (
        [],
        {"taken while this backup was running": [other.name]},
    )


def in_sequence(*backups):
    """Return the backups with the sequence numbers that they get if each begins after the previous one has ended."""
    taken = []
    for each in backups:
        taken.append(replace(each, sequence=Catalog(taken).next_sequence))
    return taken


@pytest.mark.parametrize("dates", [*permutations([10, 20, 30, 40])])
def test_dates_change_neither_the_order_nor_the_retention(dates):
    first, last, later, new = taken = in_sequence(
        *(backup(at, default=1, **({"dropped": 1} if number < 2 else {})) for number, at in enumerate(dates))
    )
    assert Catalog(reversed(taken)).manifests == taken
    assert Catalog(taken).ambiguity((), "abc", NOW_MS) == ""
    assert retention(new, first, last, later).deleted == [first.name, later.name]
    assert retention(new, first, last, later, keep=2).deleted == [first.name]


def test_overlapping_runs_both_stay_as_the_last_backup_of_a_dropped_keyspace():
    first, one = in_sequence(backup(1, bank=1), backup(7, bank=1))
    other = replace(one, taken_at_ms=3)
    assert retention(in_sequence(first, one, backup(9))[-1], first, one, other).deleted == [first.name]


def test_backups_of_earlier_versions_and_other_locations_are_ordered_by_their_dates():
    first, second = in_sequence(backup(10), backup(30))
    (copied,), before, between, after = in_sequence(backup(40)), backup(5), backup(20), backup(50)
    catalog = Catalog([after, between, before, copied, second, first])
    assert catalog.manifests == [before, first, between, second, copied, after]
    assert catalog.ambiguity((), "abc", NOW_MS) == ""


def test_backup_that_an_earlier_version_adds_after_a_fast_clock_is_in_doubt():
    _, second, new = in_sequence(backup(900), backup(10, bank=1), backup(30))
    added = backup(20, bank=1)
    assert "contradict their order" in Catalog([second, added]).ambiguity((), "abc", NOW_MS)
    assert retention(new, second, added).deleted == []


def test_time_is_ambiguous_if_a_past_date_contradicts_the_order():
    first, slow, third, fast, last = taken = in_sequence(*map(backup, [20, 10, 30, 2 * NOW_MS, 40]))
    doubts = [bool(Catalog(taken).ambiguity_of_time(each, "abc", NOW_MS)) for each in (first, slow, third, fast, last)]
    assert doubts == [True, True, False, True, False]


def test_degraded_backup_replaces_nothing():
    assert retention(backup(5, is_degraded=True), backup(1)).deleted == []


def test_manifest_of_an_earlier_version_has_no_lineage():
    new = replace(backup(1), replicas=3, selection=("default",), sequence=7)
    fields = json.loads(new.encode().splitlines()[0])
    del fields["node_ids"], fields["replicas"], fields["selection"], fields["sequence"]
    del fields["keyspaces"]["default"]["is_restoring"], fields["keyspaces"]["default"]["missing_partitions"]
    body = json.dumps(fields).encode()
    assert Manifest.decode(b"%b\n%b\n" % (body, sha256(body).hexdigest().encode())) == backup(1, "")
    assert Manifest.decode(new.encode()) == new


@pytest.mark.parametrize(
    ("backups", "target", "ambiguity"),
    [
        ([backup(1, "x"), backup(2)], "n", "more than one cluster"),
        ([backup(1, "", cluster="production"), backup(2, "")], "n", "more than one cluster"),
        ([backup(1, ""), backup(2, default=3)], "a", "more than one cluster"),
        ([backup(1), backup(2, is_degraded=True)], "n", "degraded"),
        ([backup(1), backup(NOW_MS + 3_600_000)], "n", "in the future"),
        ([backup(1), backup(2, default=0)], "a", "while it was empty"),
    ],
)
def test_doubtful_choice_is_explained(backups, target, ambiguity):
    assert ambiguity in Catalog(backups).ambiguity((), target, NOW_MS)


@pytest.mark.parametrize(
    "backups",
    [
        [backup(1), backup(2)],
        [backup(1, ""), backup(2, "", default=3)],
        [backup(1, ""), backup(2)],
        [backup(1, is_degraded=True), backup(NOW_MS + 1000)],
        [backup(2, is_degraded=True)],
        [backup(1, default=0), backup(2, default=0)],
    ],
)
def test_clear_choice_needs_no_question(backups):
    assert Catalog(backups).ambiguity((), "abc", NOW_MS) == ""


@pytest.mark.parametrize(
    ("r", "w", "before", "after", "is_raised"),
    [
        (1, 1, 1, 3, True),
        (2, 2, 3, 5, True),
        (1, 3, 3, 4, True),
        ("one", "quorum", 2, 3, True),
        (2, 2, 1, 3, False),
        (1, 1, 3, 5, False),
        (1, "all", 3, 5, False),
        (1, 1, None, 3, False),
    ],
)
def test_restored_keyspace_keeps_overlapping_quorums(r, w, before, after, is_raised):
    target = Target("carts", "carts", entry(1, settings={"r": r, "w": w, "conflicts": "newest"}))
    quorums = {"r": "quorum", "w": "quorum"} if is_raised else {"r": r, "w": w}
    assert with_overlapping_quorums(target, before, after).backup.settings == {**quorums, "conflicts": "newest"}


def test_newest_backup_that_lacks_the_keyspace_is_not_called_empty():
    catalog = Catalog([backup(1, default=30, bank=5), backup(2, bank=5)])
    assert catalog.ambiguity(["default"], "a", NOW_MS) == "the newest backup lacks keyspace default"


@pytest.mark.parametrize(
    ("others", "target", "is_ambiguous"),
    [
        ([backup(2, "x", cluster="staging")], "n", True),
        ([backup(1), backup(2, "x")], "n", True),
        # The other cluster is the predecessor, or it began after the chosen time.
        ([backup(1, "x"), backup(2)], "n", False),
        ([backup(4, "x", cluster="staging")], "n", False),
        ([backup(2, "x", cluster="staging")], "a", False),
    ],
)
def test_time_is_ambiguous_if_another_cluster_shared_the_location(others, target, is_ambiguous):
    chosen = backup(3)
    assert bool(Catalog([chosen, *others]).ambiguity_of_time(chosen, target, NOW_MS)) is is_ambiguous


def after_loss(epoch, manifest):
    return replace(manifest, loss_epoch=epoch)


@pytest.mark.parametrize("keep", [1, 2, 3])
@pytest.mark.parametrize("first_loss", range(1, 5))
def test_keep_never_deletes_the_last_complete_backup_from_before_a_loss(keep, first_loss):
    kept, second_loss = [], first_loss + 3
    for at in range(12):
        epoch = (at >= first_loss) * 5 + (at >= second_loss) * 4
        new = after_loss(epoch, backup(at, is_degraded=at == first_loss))
        deleted = retention(new, *kept, keep=keep).deleted
        kept = [each for each in (*kept, new) if each.name not in deleted]
    assert [each.taken_at_ms for each in kept] == [first_loss - 1, second_loss - 1, *range(12 - keep, 12)]
    assert Catalog(kept).before_losses(kept[-1]) == kept[:2]


def test_keep_spares_the_last_backup_of_each_keyspace_from_before_a_loss():
    older, whole, partial = backup(1, default=1, bank=1), backup(2, default=1, bank=1), backup(3, bank=1)
    salvage, new = backup(4, default=1, bank=1, is_degraded=True), after_loss(7, backup(5, default=1, bank=1))
    deleted, spared = retention(new, older, whole, partial, salvage)
    assert (deleted, [*spared.values()]) == ([older.name, salvage.name], [[whole.name, partial.name]])


def remaining(new, *others, keep=1):
    left = Catalog([new, *others]).remaining(new, keep, [each.name for each in others], new.keyspaces)
    return [" ".join(each.keyspaces) for each in left[:-1]]


def test_backup_is_reduced_to_the_dropped_keyspaces_of_which_it_is_the_last():
    older = backup(1, default=1, a=1, b=1), backup(2, default=1, b=1)
    assert remaining(backup(5), *older) == ["a", "b"]
    assert remaining(backup(5), *older, keep=2) == ["a", "default b"]
    assert remaining(backup(5, "xyz"), *older) == remaining(backup(5, is_degraded=True), *older)
    assert remaining(backup(5, "xyz"), *older) == ["default a b", "default b"]


def test_backup_from_before_a_loss_is_reduced_only_if_no_existing_keyspace_needs_it():
    older = backup(1, default=1, a=1), backup(2, default=1, b=1)
    assert remaining(after_loss(7, backup(5)), *older) == ["a", "default b"]


def test_only_the_first_complete_backup_after_a_loss_is_in_doubt():
    later = [after_loss(7, backup(at, is_degraded=at == 2)) for at in (2, 3, 4)]
    catalog = Catalog([backup(1), *later])
    assert [bool(catalog.shortfall(each, ())) for each in catalog.manifests] == [False, True, True, False]


def test_selection_is_in_doubt_only_if_it_lacks_a_keyspace_that_may_still_exist():
    partial = replace(backup(5, default=1), selection=("default",))
    with_bank = backup(1, default=1, bank=1)
    assert "lacks bank" in Catalog([with_bank, partial]).shortfall(partial, ())
    assert Catalog([with_bank, backup(2), partial]).shortfall(partial, ()) == ""
    assert Catalog([backup(1, "xyz", bank=1), partial]).shortfall(partial, ()) == ""


@pytest.mark.parametrize(("keys", "is_ambiguous"), [(100, True), (0, False)])
def test_time_is_ambiguous_if_the_target_has_an_earlier_backup_with_keys(keys, is_ambiguous):
    chosen = backup(3, "x")
    assert bool(Catalog([backup(1, default=keys), chosen]).ambiguity_of_time(chosen, "a", NOW_MS)) is is_ambiguous


def test_own_backup_counts_although_the_base_of_a_time_precedes_it():
    chosen = backup(1, "x")
    assert Catalog([chosen, backup(2), backup(3, "x", is_degraded=True)]).ambiguity_of_time(chosen, "a", NOW_MS, 4)


def test_a_loss_in_another_cluster_names_no_backup():
    new = after_loss(7, backup(5))
    assert Catalog([backup(1, "xyz"), new]).before_losses(new) == []


def test_a_manifest_keeps_its_loss_epoch():
    assert Manifest.decode(after_loss(7, backup(1)).encode()).loss_epoch == 7


@pytest.mark.parametrize(("nodes", "is_foreign"), [("abc", False), ("", False), ("xyz", True)])
def test_exact_restore_calls_a_backup_foreign_only_if_its_node_ids_show_that(capsys, nodes, is_foreign):
    _confirm(backup(1, nodes), "the backup", "kv", SimpleNamespace(node_ids=tuple("abc")), True, {})
    assert ("another cluster" in capsys.readouterr().err) == is_foreign
