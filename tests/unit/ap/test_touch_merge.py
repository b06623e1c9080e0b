"""The merge of touched records, checked on seeded random histories of one key.

Three replicas put, delete, touch and exchange records while time passes. Messages are delayed, reordered and
duplicated. The oracle knows only which values each write had seen.
"""

from functools import reduce
from itertools import permutations
from random import Random

import pytest

from kvbus_modes.ap.versions import siblings
from kvbus_modes.ap.versions.expiry import dead_since, remaining_ttls
from kvbus_modes.ap.versions.incoming import accept
from kvbus_modes.ap.versions.record import decode_record, without_values
from kvbus_modes.ap.versions.siblings import LOGICAL_BITS, EpochLease, coordinate, merge, read
from kvbus_modes.ap.versions.touches import touch

pytestmark = pytest.mark.tier("data")


SEEDS = range(300)
EMPTY = b"\x01\x00\x00"


def write(record, value, expiry_ms, now_ms, lease, context=None):
    return coordinate(record, context, value, expiry_ms, now_ms << LOGICAL_BITS, lease, 100)[0]


def values_of(record):
    return {sibling.value for sibling in decode_record(record)} - {None}


class History:
    """One random history. ``states`` holds every record that a replica had since the last garbage collection."""

    def __init__(self, seed, newest, touch=touch):
        self.rng, self.newest, self.touch = Random(seed), newest, touch
        self.now_ms = 1000
        self.leases = [EpochLease(server, 1, 1 << 20) for server in range(3)]
        self.records = [EMPTY] * 3
        self.states, self.in_flight = [EMPTY], []
        self.replaced = set()
        # The expiry times that a put or a touch gave to each value.
        self.expiries = {}
        self.collections = 0
        for _ in range(40):
            self.now_ms += self.rng.randint(1, 60)
            steps = (self.put, self.delete, self.touch_value, self.deliver, self.collect)
            self.rng.choices(steps, (2, 1, 6, 6, 1))[0](self.rng.randrange(3))

    def store(self, node, record):
        self.records[node] = record
        self.states.append(record)
        self.in_flight.append(record)

    def put(self, node):
        value, expiry_ms = b"%d" % self.now_ms, self.rng.choice((None, self.now_ms + self.rng.randint(1, 600)))
        self.expiries[value] = {expiry_ms}
        self.replace(node, value, expiry_ms)

    def delete(self, node):
        self.replace(node, None, None)

    def replace(self, node, value, expiry_ms):
        self.replaced |= values_of(self.records[node])
        self.store(node, write(self.records[node], value, expiry_ms, self.now_ms, self.leases[node]))

    def touch_value(self, node):
        before, ttl_ms = self.records[node], self.rng.randint(1, 600)
        values, context = read(before, self.now_ms, self.newest)
        after = merge(self.touch(before, self.now_ms + ttl_ms, self.now_ms, self.newest), before)
        assert read(after, self.now_ms, self.newest) == (values, context), "a touch changed what a get returns"
        assert remaining_ttls(after, self.now_ms, self.newest) == [ttl_ms] * len(values), "a touch had no effect"
        for value in values:
            self.expiries[value].add(self.now_ms + ttl_ms)
        self.store(node, after)

    def deliver(self, node):
        if self.in_flight:
            self.store(node, accept(self.rng.choice(self.in_flight), self.records[node]))

    def collect(self, _node):
        """Deliver all messages, as the two rounds of a collection do, and purge the record if it is dead everywhere."""
        self.settle()
        if self.records[0] != EMPTY and dead_since(self.records[0]) <= self.now_ms:
            self.records, self.states = [EMPTY] * 3, [EMPTY]
            self.collections += 1
            for lease in self.leases:
                lease.end()

    def settle(self):
        for node in range(3):
            self.rng.shuffle(self.in_flight)
            for record in self.in_flight:
                self.records[node] = accept(record, self.records[node])
        self.in_flight = []
        assert len(set(self.records)) == 1, "the replicas diverged"
        assert not values_of(self.records[0]) & self.replaced, "a deleted or overwritten value came back"
        for sibling in decode_record(self.records[0]):
            assert sibling.value is None or sibling.expiry_ms in self.expiries[sibling.value]


@pytest.mark.parametrize("newest", [False, True])
def test_replicas_converge_and_no_replaced_value_returns(newest):
    histories = [History(seed, newest) for seed in SEEDS]
    for history in histories:
        history.settle()
    assert sum(history.collections for history in histories) > 20


def test_merge_is_commutative_associative_and_idempotent():
    for seed in SEEDS:
        history = History(seed, newest=False)
        for _ in range(10):
            a, b, c = history.rng.choices(history.states, k=3)
            both = merge(a, b)
            assert both == merge(b, a) == merge(both, a) == siblings._merge_any(a, b), seed
            assert merge(both, c) == merge(a, merge(b, c)), seed


def test_the_model_rejects_a_touch_that_writes_a_new_version():
    lease = EpochLease(9, 1, 1 << 20)

    def rewrite(record, expiry_ms, now_ms, newest):
        values, _ = read(record, now_ms, newest)
        return write(record, values[0], expiry_ms, now_ms, lease) if values else record

    with pytest.raises(AssertionError, match="a touch changed what a get returns"):
        History(0, newest=False, touch=rewrite)


@pytest.mark.parametrize(
    ("original", "sides", "expected"),
    [
        (500, [[0x2FF], [0x300]], 0x300),
        (500, [[600, 700, 800], [900]], 900),
        (500, [[400], [900]], 400),
        (500, [[400], [300]], 400),
        (500, [[400, 200], [300]], 200),
        (500, [[400, 800], [900]], 800),
        (None, [[400], [900], []], 900),
    ],
)
def test_concurrent_touches_yield_the_documented_expiry(original, sides, expected):
    record = write(None, b"v", original, 1, EpochLease(1, 1, 9))
    copies = [reduce(lambda copy, expiry_ms: touch(copy, expiry_ms, 0), side, record) for side in sides]
    for order in permutations(copies):
        assert remaining_ttls(reduce(merge, order), 0) == [expected]


@pytest.mark.parametrize("expiry_ms", [400, 900])
def test_last_write_wins_keeps_a_later_delete_that_had_not_seen_the_value(expiry_ms):
    value = write(None, b"v", 500, 1, EpochLease(1, 1, 9))
    tombstone = write(None, None, None, 2, EpochLease(2, 1, 9))
    assert read(merge(touch(value, expiry_ms, 3, newest=True), tombstone), 3, newest=True)[0] == []


def test_the_history_in_an_acknowledgement_does_not_replace_a_touched_value():
    record = touch(write(None, b"v", 500, 1, EpochLease(1, 1, 9)), 400, 1)
    assert merge(without_values(record), record) == record
