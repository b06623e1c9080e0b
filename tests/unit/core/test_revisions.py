"""A cluster that goes back in time issues higher revisions than it has issued since."""

from kvbus.core.backup.revisions import (
    REVISION_GAP,
    next_open_time,
    next_rev_base,
    rev_base_after_copy,
    rev_base_after_loss,
)
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology import Topology
from kvbus.core.topology.changes import finish_adoption, set_keyspace
from tests.unit.core.members import member

NOW_MS, HOUR_MS = 1_800_000_000_000, 3_600_000
FIRST = set_keyspace(
    Topology.first(members=[member("n1")], partitions=1, replicas=1).state, Keyspace(name="bank", mode="cp")
)


def adopt(document, now_ms):
    return finish_adoption(document, f"lineage {now_ms}", document.keyspaces, now_ms)


def base_of(document):
    return document.keyspaces[0].rev_base


def highest_after_losses(rev_base):
    for _ in range(64):
        rev_base, earlier = rev_base_after_loss(rev_base, NOW_MS), rev_base
        assert rev_base >= earlier + REVISION_GAP
    return rev_base + REVISION_GAP


def test_adoption_exceeds_64_decisions_about_lost_data():
    assert base_of(adopt(FIRST, NOW_MS + HOUR_MS)) > highest_after_losses(0)


def test_clock_overtakes_the_adoptions_that_older_snapshots_and_backups_do_not_know():
    once = adopt(FIRST, NOW_MS - 13 * 24 * HOUR_MS)
    twice = adopt(once, NOW_MS)
    assert base_of(adopt(FIRST, NOW_MS + HOUR_MS)) > base_of(twice)
    assert next_rev_base(base_of(once), NOW_MS - HOUR_MS, NOW_MS + HOUR_MS) > base_of(twice)


def test_restore_into_a_new_cluster_exceeds_the_losses_and_an_adoption_since_the_backup():
    restored = next_rev_base(7, NOW_MS - HOUR_MS, NOW_MS + HOUR_MS)
    assert restored > max(highest_after_losses(0), base_of(adopt(FIRST, NOW_MS)))


def test_revisions_stay_exact_in_javascript_after_a_thousand_adoptions():
    document = FIRST
    for hours in range(1000):
        document = adopt(document, NOW_MS + hours * HOUR_MS)
    assert base_of(document) < 1 << 53


def test_copy_exceeds_the_losses_and_the_restores_of_its_original():
    assert rev_base_after_copy(0, NOW_MS + HOUR_MS) > max(highest_after_losses(0), base_of(adopt(FIRST, NOW_MS)))


def test_restore_of_an_earlier_backup_exceeds_any_number_of_moves():
    rev_base = 0
    # Each group decides by itself, on a member whose clock may be a little off.
    for now_ms in [NOW_MS + minutes * 60_000 + skew_ms for minutes in range(100) for skew_ms in (2000, 2000, 0)]:
        rev_base, earlier = rev_base_after_copy(rev_base, now_ms), rev_base
        assert rev_base > earlier
    assert next_rev_base(7, NOW_MS, NOW_MS + 100 * 60_000) > rev_base


def test_moves_of_a_cluster_that_is_beyond_the_clock_leave_gaps_that_fit_into_the_gap_of_a_restore():
    rev_base = backed_up = base_of(adopt(adopt(FIRST, NOW_MS - 1), NOW_MS))
    for _ in range(63):
        rev_base, earlier = rev_base_after_copy(rev_base, NOW_MS), rev_base
        assert rev_base > earlier + 10**10
    assert next_rev_base(backed_up, NOW_MS, NOW_MS) > rev_base + 10**10


def test_each_later_start_of_a_copy_is_higher_even_after_the_clock_has_caught_up():
    rev_base = base_of(adopt(adopt(FIRST, NOW_MS - 1), NOW_MS))
    open_ms = next_open_time(rev_base, None, NOW_MS)
    starts = [rev_base_after_copy(rev_base, NOW_MS + hours * HOUR_MS, open_ms) for hours in range(30 * 24)]
    assert starts == sorted({*starts})
    assert starts[0] > rev_base + 10**10


def test_open_time_follows_the_clock_until_that_has_caught_up_so_a_restore_exceeds_every_copy():
    rev_base, open_ms, times = base_of(adopt(adopt(FIRST, NOW_MS - 1), NOW_MS)), None, []
    for now_ms in range(NOW_MS, NOW_MS + 15 * 24 * HOUR_MS, HOUR_MS):
        times.append(open_ms := next_open_time(rev_base, open_ms, now_ms))
        assert next_rev_base(rev_base, now_ms, now_ms + HOUR_MS) > rev_base_after_copy(rev_base, now_ms, open_ms)
    assert times[-1] is None
    assert 13 <= len({*times}) <= 20
    assert next_open_time(base_of(adopt(FIRST, NOW_MS + 2000)), None, NOW_MS) is None
