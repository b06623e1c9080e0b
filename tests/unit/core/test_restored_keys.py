"""The list of the keys that restores may have replaced."""

from functools import reduce

import pytest

from kvbus.core.topology.restores import (
    MAX_RESTORES,
    RestoredKeys,
    may_have_replaced,
    may_have_replaced_tag,
    with_restore,
)


@pytest.mark.parametrize(
    ("keys", "since_epoch", "expected"),
    [([b"b/1", b"a/1"], 4, True), ([b"a/1"], 5, False), ([b"b/1", b"a"], 4, False)],
)
def test_a_restore_concerns_earlier_transactions_with_a_selected_key(keys, since_epoch, expected):
    assert may_have_replaced([RestoredKeys("shop", b"a/", 5)], keys, since_epoch) is expected


@pytest.mark.parametrize(
    ("placement", "prefix", "restored_tag", "since_epoch", "expected"),
    [
        ("tags", b"order/", b"", 4, True),
        ("tags", b"order/", b"", 5, False),
        ("tags", b"order/{anna}", b"", 4, True),
        ("tags", b"order/{ben}", b"", 4, False),
        ("tags", b"", b"anna", 4, True),
        ("tags", b"", b"ben", 4, False),
        ("one", b"order/{ben}", b"ben", 4, True),
    ],
)
def test_a_restore_concerns_earlier_transactions_whose_tag_it_can_have_selected(
    placement, prefix, restored_tag, since_epoch, expected
):
    restores, tag = [RestoredKeys("shop", prefix, 5, restored_tag)], b"anna" if placement == "tags" else b""
    assert may_have_replaced_tag(restores, placement, tag, since_epoch) is expected


def test_a_restore_keeps_one_entry_of_another_keyspace():
    other, new = RestoredKeys("bank", b"b/", 2), RestoredKeys("shop", b"a/", 5)
    assert with_restore([other], new) == (other, new)


def test_a_restore_replaces_only_the_entries_that_it_covers():
    other, wider = RestoredKeys("bank", b"a/1", 2), RestoredKeys("shop", b"a", 3)
    covered, new = RestoredKeys("shop", b"a/1", 4), RestoredKeys("shop", b"a/", 5)
    assert with_restore([other, wider, covered], new) == (other, wider, new)


def test_a_full_list_joins_its_oldest_entries():
    entries = [RestoredKeys("shop", b"tenant/%03d/" % epoch, epoch) for epoch in range(MAX_RESTORES + 1)]
    assert reduce(with_restore, entries[:-1], ()) == tuple(entries[:-1])
    assert reduce(with_restore, entries, ()) == (RestoredKeys("shop", b"", 1), *entries[2:])
