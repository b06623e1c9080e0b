"""Watermarks in contexts, and the cases of pruning that its model reaches rarely or never."""

from random import Random

import pytest

from kvbus.core.typed.values import ABSENT
from kvbus.core.typed.writes import Edit, Increment
from kvbus.errors import BadRequest
from kvbus_modes.ap.versions.context import EMPTY, ENTRY, Context, covers, join_all
from kvbus_modes.ap.versions.incoming import accept
from kvbus_modes.ap.versions.pruning import find_retired, keys_to_prune
from kvbus_modes.ap.versions.record import encode_one
from kvbus_modes.ap.versions.seals import seal_all, unseal
from kvbus_modes.ap.versions.siblings import EpochLease, coordinate, joined_vector, merge, read
from kvbus_modes.ap.versions.typed import fold
from kvbus_modes.ap.versions.typed_writes import WriteContext, apply_writes

NOW = 1000


def lease(server, start):
    return EpochLease(server, start * 100, start * 100 + 99)


def put(record, value, writer, context=None):
    return coordinate(record, context, value, None, NOW << 16, writer, 10)[0]


def change(record, write, writer, now=NOW, expiry_ms=None):
    return apply_writes(record, [write], WriteContext(writer, now << 16, now, expiry_ms))[0]


def restarts(count, write=lambda record, writer: put(record, b"v", writer)):
    """Return the record after each of ``count`` starts of server 1."""
    records = [None]
    for start in range(1, count + 1):
        records.append(write(records[-1], lease(1, start)))
    return records[1:]


def counted(count):
    return restarts(count, lambda record, writer: change(record, Increment(1), writer))


def pruned(record, *, is_typed=False):
    return find_retired(record, is_typed=is_typed).pruned()


def test_watermark_covers_the_earlier_epochs_of_its_server_only():
    random = Random(1)
    actors = [(server, epoch) for server in (0, 1, 257) for epoch in (1, 2, 256, 0xFF << 56)]
    for _ in range(100):
        dots = [(random.choice(actors), random.randint(1, 3)) for _ in range(random.randrange(6))]
        watermarks = dict(random.sample(actors, random.randint(1, 2)))
        context = join_all([], dots).with_watermarks(watermarks)
        data = context.to_bytes()
        assert Context.from_bytes(data).watermarks == watermarks
        for actor in actors:
            expected = (actor, 2) in dots or actor[1] <= watermarks.get(actor[0], 0)
            assert context.contains((actor, 2)) == expected
            assert covers(data, 0, len(data), ENTRY.pack(*actor, 2)[:12], 2) == expected


def test_debug_output_leaves_out_watermarks():
    context = Context.from_bytes(read(pruned(restarts(5)[-1]), NOW)[1])
    assert (context.clock(), context.dots()) == ({1: 1}, [((1, 500), 1, 1)])


def test_pruned_record_wins_over_every_earlier_record_and_stays_on_the_fast_path():
    records = restarts(30)
    short = pruned(records[-1])
    assert len(short) == 66
    assert all(merge(short, old) == merge(old, short) == short for old in records)
    assert joined_vector(short) == read(short, NOW)[1]
    assert find_retired(short, is_typed=False) is None


def test_keys_are_noted_at_the_threshold():
    assert keys_to_prune(enumerate(restarts(8), 1), 4) == [7, 8]


def test_context_from_before_the_pruning_replaces_the_value_and_keeps_the_watermark():
    long = restarts(30)[-1]
    record = put(pruned(long), b"new", lease(2, 1), read(long, NOW)[1])
    assert read(record, NOW)[0] == [b"new"]
    assert len(record) < 100


@pytest.mark.parametrize("is_present", [False, True])
def test_record_whose_watermark_covers_its_own_dot_is_rejected(is_present):
    present = pruned(restarts(5)[-1])
    record = encode_one(ENTRY.pack(1, 150, 1), joined_vector(present), 1, None, b"v")
    with pytest.raises(ValueError, match="obsolete"):
        accept(record, present if is_present else None)


def test_forged_watermark_fails_the_put_instead_of_losing_it():
    record = put(None, b"v", lease(2, 1), EMPTY.with_watermarks({1: 1 << 60}).to_bytes())
    with pytest.raises(BadRequest, match="forged ctx"):
        put(record, b"new", lease(1, 1))


def test_sibling_that_a_retired_actor_may_have_replaced_is_not_pruned():
    base = restarts(3)[-1]
    older, newer = put(base, b"older", lease(2, 1)), put(base, b"newer", lease(1, 4))
    assert find_retired(merge(older, newer), is_typed=False) is None


def test_summary_shows_a_delete_of_a_part_of_the_retired_increments():
    records = counted(5)
    delete = change(records[1], ABSENT, lease(2, 1))
    informed = change(merge(records[-1], delete), Increment(1), lease(2, 1))
    ours, theirs = (find_retired(record, is_typed=True) for record in (informed, records[-1]))
    assert ours.watermarks == theirs.watermarks
    assert ours.summary != theirs.summary
    assert find_retired(merge(informed, change(records[-1], Increment(1), lease(3, 1))), is_typed=True) is None


@pytest.mark.parametrize("is_coordinator_pruned", [False, True])
def test_delete_removes_increments_that_only_one_side_has_pruned(is_coordinator_pruned):
    records = counted(6)
    long, short = records[-1], pruned(records[-1], is_typed=True)
    local, read = (short, long) if is_coordinator_pruned else (records[1], short)
    record = change(merge(local, read), ABSENT, lease(2, 1))
    assert not fold(merge(merge(record, long), short), NOW).exists


def test_pruning_keeps_the_members_of_retired_actors_and_their_removal():
    def add(record, writer):
        return change(record, Edit(False, {b"%d" % writer.floor: b""}), writer)

    records = restarts(4, add)
    short = pruned(records[-1], is_typed=True)
    removal = change(records[0], Edit(False, {b"100": None}), lease(2, 1))
    assert fold(merge(short, removal), NOW).typed_value().members == {b"200", b"300", b"400"}


def test_pruned_counter_expires():
    records = restarts(5, lambda record, writer: change(record, Increment(1), writer, expiry_ms=2000))
    short = pruned(records[-1], is_typed=True)
    assert fold(short, 1999).number == 5
    again = change(short, Increment(1), lease(2, 1), now=2000)
    assert all(fold(merge(again, old), 2000).number == 1 for old in records)


def test_seal_becomes_a_watermark_again_only_for_its_own_key():
    random = Random(2)
    actors = [(server, epoch) for server in (0, 1, 255) for epoch in (1, 2, 0xFF << 56, (1 << 64) - 1)]
    for _ in range(100):
        dots = [(random.choice(actors), random.randint(1, 4)) for _ in range(random.randrange(6))]
        context = join_all([], dots).with_watermarks(dict(random.sample(actors, random.randrange(3))))
        sealed, absent, empty = seal_all([b"key", b"a", b"b"], [context.to_bytes(), None, b""])
        assert (absent, empty) == (None, b"")
        assert not Context.from_bytes(sealed).watermarks
        assert unseal(b"key", sealed) == context.to_bytes()
        rest = {actor: found for actor, found in context.events.items() if actor not in context.watermarks.items()}
        assert unseal(b"other", sealed) == Context(rest).to_bytes()


def test_made_up_entry_just_below_a_watermark_is_rejected():
    """The actor's next write would turn the entry into a watermark."""
    with pytest.raises(BadRequest, match="read the key again"):
        unseal(b"key", Context({(1, 100): ((1 << 64) - 2, ())}).to_bytes())


def test_delete_of_a_part_of_a_merged_share_leaves_the_share_until_the_next_delete():
    records = counted(6)
    record = merge(pruned(records[-1], is_typed=True), change(records[1], ABSENT, lease(2, 1)))
    assert fold(record, NOW).number == 6
    assert not fold(change(record, ABSENT, lease(3, 1)), NOW).exists
