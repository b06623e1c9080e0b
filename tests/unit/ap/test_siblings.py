"""The version algebra: merge laws on reachable records, a naive model of sets, and the classic scenarios."""

from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvbus.errors import BadRequest
from kvbus_modes.ap.versions import siblings
from kvbus_modes.ap.versions.context import ENTRY, VECTOR_OF_ONE, Context, Dot, join_all
from kvbus_modes.ap.versions.record import Sibling, decode_record, encode_record, spans
from kvbus_modes.ap.versions.siblings import LOGICAL_BITS, EpochLease, coordinate, merge, read, read_column
from tests.unit.ap.versions import CAP, context_of, copy_of, put

pytestmark = pytest.mark.tier("data")


NOW_MS = 1_000
SX, SY, SZ = 1, 2, 3

type NaiveRecord = dict[Dot, tuple[frozenset[Dot], bytes | None]]
type Step = tuple[str, int, int]

KINDS = [
    "blind put",
    "put",
    "put",
    "plain put",
    "expiring put",
    "delete",
    "blind delete",
    "plain delete",
    "get",
    "send",
]
KINDS += ["send", "new lease"]
histories = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(0, 2), st.integers(0, 999)), max_size=25)


def supersedes(new: bytes, old: bytes) -> bool:
    return merge(new, old) == new


def clock(record: bytes) -> dict[int, int]:
    return Context.from_bytes(read(record, NOW_MS)[1]).clock()


def dots_of(context: Context) -> frozenset[Dot]:
    return frozenset((actor, n) for actor, first, last in context.dots() for n in range(first, last + 1))


# ── a naive model: the design's rules, implemented with Python sets ──


def naive_merge(a: NaiveRecord, b: NaiveRecord) -> NaiveRecord:
    union = {**a, **b}
    return {dot: union[dot] for dot in union if not any(dot in context for context, _ in union.values())}


def naive_join(record: NaiveRecord) -> frozenset[Dot]:
    return frozenset(record).union(*(context for context, _ in record.values()))


def naive_view(record: bytes | None) -> NaiveRecord:
    """Convert ``record`` to the model's representation, using the strict decoder."""
    found = decode_record(record) if record is not None else []
    return {sibling.dot: (dots_of(sibling.context), sibling.value) for sibling in found}


def naive_dot(record: NaiveRecord, seen: frozenset[Dot], lease: EpochLease) -> Dot:
    """Choose the dot that the rules prescribe. ``lease`` is in its state from before the put."""
    known = naive_join(record)
    mine = [(epoch, n) for (server, epoch), n in known if server == lease.server and epoch >= lease.floor]
    if mine:
        epoch, counter = max(mine)
        if ((lease.server, epoch), counter + 1) not in seen:
            return ((lease.server, epoch), counter + 1)
    return ((lease.server, lease.next_epoch), 1)


@dataclass
class Replicas:
    """Three replicas of one key that run alongside the naive model, with all records and contexts they produced."""

    records: list[bytes | None] = field(default_factory=lambda: [None, None, None])
    naive: list[NaiveRecord] = field(default_factory=lambda: [{}, {}, {}])
    leases: list[EpochLease] = field(default_factory=lambda: [EpochLease(server, 1, 10_000) for server in (SX, SY, SZ)])
    tokens: list[tuple[bytes, frozenset[Dot]]] = field(default_factory=lambda: [(b"", frozenset())])
    pool: list[bytes] = field(default_factory=list)
    dead: set[Dot] = field(default_factory=set)
    written: int = 0

    def play(self, steps: list[Step]) -> Replicas:
        for kind, node, pick in steps:
            self.step(kind, node, pick)
        return self

    def step(self, kind: str, node: int, pick: int) -> None:
        current = self.records[node]
        if kind == "new lease":
            self.leases[node].end()
        elif kind == "get" and current is not None:
            values, context = read(current, NOW_MS)
            live = sorted(item for item in self.naive[node].items() if item[0] not in self.dead)
            assert values == [value for _, (_, value) in live]
            self.tokens.append((context, naive_join(self.naive[node])))
        elif kind == "send":
            self.send(pick % 3, node)
        elif kind not in ("get", "send"):
            self.write(kind, node, self.tokens[0] if "blind" in kind else self.tokens[pick % len(self.tokens)])

    def send(self, source: int, target: int) -> None:
        sent, current = self.records[source], self.records[target]
        if sent is not None:
            self.keep(target, sent if current is None else merge(current, sent))
            self.naive[target] = naive_merge(self.naive[target], self.naive[source])
            assert naive_view(self.records[target]) == self.naive[target]

    def write(self, kind: str, node: int, token: tuple[bytes, frozenset[Dot]]) -> None:
        lease, (context, seen) = self.leases[node], token
        self.written += 1
        value = None if "delete" in kind else b"%d" % self.written
        expiry_ms = NOW_MS + self.written % 3 - 1 if kind == "expiring put" else None
        args = (self.records[node], None if "plain" in kind else context, value, expiry_ms, NOW_MS << LOGICAL_BITS)
        replaced = {dot: version for dot, version in self.naive[node].items() if "plain" in kind or dot in self.dead}
        seen = naive_join(replaced) if "plain" in kind else seen | naive_join(replaced)
        dot = naive_dot(self.naive[node], seen, lease)
        if value is None or (expiry_ms or NOW_MS + 1) <= NOW_MS:
            self.dead.add(dot)
        general = siblings._coordinate_any(*args, copy_of(lease), CAP)
        record, reply = coordinate(*args, lease, CAP)
        assert (record, reply) == general
        self.naive[node] = naive_merge(self.naive[node], {dot: (seen, value)})
        assert naive_view(record) == self.naive[node]
        assert dots_of(Context.from_bytes(reply)) == seen | {dot}
        self.keep(node, record)
        self.tokens.append((reply, seen | {dot}))

    def keep(self, node: int, record: bytes) -> None:
        self.records[node] = record
        self.pool.append(record)


@settings(deadline=None)
@given(histories)
def test_the_byte_algebra_equals_the_naive_model_of_sets(steps: list[Step]) -> None:
    Replicas().play(steps)


# ── merge laws ──


@settings(deadline=None)
@given(histories, st.data())
def test_merge_is_commutative_associative_and_idempotent(steps: list[Step], data: st.DataObject) -> None:
    pool = Replicas().play([("blind put", 0, 0), *steps]).pool
    a, b, c = (data.draw(st.sampled_from(pool)) for _ in range(3))
    assert merge(a, b) == merge(b, a)
    assert merge(merge(a, b), c) == merge(a, merge(b, c))
    assert merge(a, a) == a
    assert merge(merge(a, b), b) == merge(a, b)


@settings(deadline=None)
@given(histories)
def test_merge_gives_canonical_bytes(steps: list[Step]) -> None:
    for record in Replicas().play(steps).pool:
        assert encode_record(decode_record(record)) == record


@settings(deadline=None)
@given(histories, st.data())
def test_fast_merge_supersede_and_read_equal_the_general_path(steps: list[Step], data: st.DataObject) -> None:
    pool = Replicas().play([("blind put", 0, 0), *steps]).pool
    a, b = data.draw(st.sampled_from(pool)), data.draw(st.sampled_from(pool))
    assert merge(a, b) == siblings._merge_any(a, b)
    assert supersedes(a, b) == (siblings._merge_any(a, b) == a)
    for wall_ms in (NOW_MS - 2, NOW_MS - 1, NOW_MS, NOW_MS + 1):
        assert read(a, wall_ms) == siblings._read_any(a, wall_ms)


def one(dot: Dot, *seen: Dot, value: bytes = b"v", expiry_ms: int | None = None) -> bytes:
    return encode_record([Sibling(dot, join_all((), seen), 5, expiry_ms, value)])


A, B = (SX, 1), (SY, 1)


@pytest.mark.parametrize("expiry_ms", [None, 9])
@pytest.mark.parametrize(
    ("new", "old"),
    [
        pytest.param(((A, 5), (A, 1), (A, 2)), ((A, 2), (A, 5)), id="later dot claimed as a single dot"),
        pytest.param(((A, 1), (A, 3)), ((A, 3), (A, 1)), id="the older dot claims the newer"),
        pytest.param(((B, 1), (A, 1)), ((A, 1), (B, 1)), id="two actors claim each other"),
        pytest.param(((B, 2), (A, 1)), ((A, 1), (B, 1), (B, 2)), id="two actors, the newer counter is larger"),
        pytest.param(((B, 2), (A, 1), (A, 3)), ((A, 3), (B, 1), (B, 2)), id="longer contexts claim each other"),
    ],
)
def test_siblings_that_claim_each_other_supersede_neither(
    new: tuple[Dot, ...], old: tuple[Dot, ...], expiry_ms: int | None
) -> None:
    a, b = one(*new, expiry_ms=expiry_ms), one(*old)
    assert not supersedes(a, b)
    assert not supersedes(b, a)
    assert merge(a, b) == merge(b, a) == encode_record([])


def test_value_that_looks_like_a_context_supersedes_nothing() -> None:
    old = one((A, 1))
    new = one((B, 1), value=VECTOR_OF_ONE + old[3:23])
    assert not supersedes(new, old)
    assert len(spans(merge(new, old))) == 2


few_dots: st.SearchStrategy[Dot] = st.tuples(st.sampled_from([(SX, 1), (SX, 2), (SY, 1)]), st.integers(1, 4))


@st.composite
def forged_records(draw: st.DrawFn) -> bytes:
    """Generate a well-formed record with one sibling whose context may claim any dot, even its actor's later ones."""
    dot = draw(few_dots)
    seen = join_all((), draw(st.lists(few_dots.filter(lambda other: other != dot), max_size=6)))
    value = draw(st.none() | st.sampled_from([b"", b"v", VECTOR_OF_ONE + ENTRY.pack(SX, 1, 1)]))
    expiry_ms = draw(st.none() | st.just(9)) if value is not None else None
    return encode_record([Sibling(dot, seen, 5, expiry_ms, value)])


@settings(deadline=None, max_examples=300)
@given(forged_records(), forged_records())
def test_the_fast_paths_are_exact_on_forged_contexts_too(a: bytes, b: bytes) -> None:
    assert merge(a, b) == siblings._merge_any(a, b) == merge(b, a)
    assert supersedes(a, b) == (siblings._merge_any(a, b) == a)
    assert read(a, 5) == siblings._read_any(a, 5)


@settings(deadline=None, max_examples=300)
@given(forged_records(), st.none() | st.lists(few_dots, max_size=4), st.integers(1, 4), st.integers(0, 2))
def test_coordinate_equals_its_general_path_on_any_record(
    current: bytes, seen: list[Dot] | None, floor: int, issued: int
) -> None:
    lease = EpochLease(SX, floor + issued, 1_000)
    lease.floor = floor
    context = read(current, 5)[1] if seen is None else context_of(*seen)
    before = copy_of(lease)
    try:
        expected = siblings._coordinate_any(current, context, b"w", None, 6, before, CAP)
    except BadRequest:
        with pytest.raises(BadRequest):
            put(current, lease, context)
        return
    record, reply = coordinate(current, context, b"w", None, 6, lease, CAP)
    assert (record, reply) == expected
    assert lease.next_epoch == before.next_epoch
    assert b"w" in read(record, 5)[0], "the new version was obsolete from the start"


def test_merge_rejects_malformed_records() -> None:
    record, _ = put(None, EpochLease(SX, 1, 9))
    with pytest.raises(ValueError, match="cut short"):
        merge(record, b"\x01\x02\x00" + record[3:])


# ── scenarios ──


def test_classic_scenario_of_siblings_and_their_reconciliation() -> None:
    sx, sy, sz = EpochLease(SX, 1, 9), EpochLease(SY, 1, 9), EpochLease(SZ, 1, 9)
    d1, c1 = put(None, sx, value=b"D1")
    d2, c2 = put(d1, sx, c1, b"D2")
    d3, _ = put(d2, sy, c2, b"D3")
    d4, _ = put(d2, sz, c2, b"D4")
    assert [clock(d) for d in (d1, d2, d3, d4)] == [{SX: 1}, {SX: 2}, {SX: 2, SY: 1}, {SX: 2, SZ: 1}]
    assert supersedes(d2, d1)
    assert supersedes(d3, d2)
    assert supersedes(d4, d2)

    both = merge(d3, d4)
    values, seen = read(both, NOW_MS)
    assert values == [b"D3", b"D4"]
    d5, _ = put(both, sx, seen, b"D5")
    assert clock(d5) == {SX: 3, SY: 1, SZ: 1}
    assert read(d5, NOW_MS)[0] == [b"D5"]
    assert supersedes(d5, d3)
    assert supersedes(d5, d4)


def test_overwriting_ones_own_blind_put_keeps_the_blind_put_of_another() -> None:
    lease = EpochLease(SX, 1, 9)
    first, _ = put(None, lease, b"", b"first")
    both, own = put(first, lease, b"", b"second")
    assert read(both, NOW_MS)[0] == [b"first", b"second"]
    after, _ = put(both, lease, own, b"second, again")
    assert read(after, NOW_MS)[0] == [b"first", b"second, again"]


def test_delete_removes_the_versions_it_saw_and_appears_in_the_context() -> None:
    lease = EpochLease(SX, 1, 9)
    record, context = put(None, lease)
    deleted, reply = put(record, lease, context, None)
    assert read(deleted, NOW_MS) == ([], reply)
    assert len(spans(deleted)) == 1
    assert supersedes(deleted, record)


def test_blind_delete_is_concurrent_with_existing_versions() -> None:
    lease = EpochLease(SX, 1, 9)
    record, _ = put(None, lease)
    deleted, _ = put(record, lease, b"", None)
    assert read(deleted, NOW_MS)[0] == [b"v"]
    assert len(spans(deleted)) == 2


def test_an_expired_value_reads_as_deleted_but_stays_in_the_context() -> None:
    lease = EpochLease(SX, 1, 9)
    record, context = coordinate(None, None, b"v", 500, 5, lease, CAP)
    assert read(record, 499) == ([b"v"], context)
    assert read(record, 500) == ([], context)
    both, _ = put(record, lease, b"", b"w")
    assert read(both, 499)[0] == [b"v", b"w"]
    assert read(both, 500)[0] == [b"w"]
    assert read(both, 499)[1] == read(both, 500)[1]


def test_column_read_matches_record_reads_and_absent_records_are_empty() -> None:
    lease = EpochLease(SX, 1, 9)
    one, context = put(None, lease)
    two, _ = put(one, lease, value=b"w")
    three, _ = put(one, lease, context)
    expected = [read(one, 5), read(two, 5), ([], b""), read(three, 5)]
    values, contexts = read_column([one, two, None, three], 5)
    assert list(zip(values, contexts, strict=True)) == expected


def test_write_without_context_replaces_all_of_the_coordinators_versions() -> None:
    lease = EpochLease(SX, 1, 9)
    one, _ = put(None, lease, value=b"1")
    two, seen = put(one, lease, value=b"2")
    three, reply = put(two, lease, None, b"3")
    assert read(three, NOW_MS) == ([b"3"], reply)
    assert supersedes(three, two)
    assert dots_of(Context.from_bytes(seen)) < dots_of(Context.from_bytes(reply))
    assert read(put(three, lease, None, None)[0], NOW_MS)[0] == []


def test_deleted_and_expired_versions_do_not_count() -> None:
    lease, now = EpochLease(SX, 1, 999), NOW_MS << LOGICAL_BITS
    record: bytes | None = None
    for number in range(3 * CAP):
        record, _ = coordinate(record, b"", b"x", NOW_MS - number % 2, now, lease, 1)
        record, _ = coordinate(record, b"", None, None, now, lease, 1)
    assert record is not None
    assert len(spans(record)) == 1
    live, _ = coordinate(record, b"", b"new", None, now, lease, 1)
    assert read(live, NOW_MS)[0] == [b"new"]


def test_replacing_a_tombstone_also_replaces_the_versions_it_deleted() -> None:
    sx, sy = EpochLease(SX, 1, 9), EpochLease(SY, 1, 9)
    old, context = put(None, sx, value=b"old")
    deleted, _ = put(old, sx, context, None)
    new, _ = put(deleted, sy, b"", b"new")
    assert read(merge(new, old), NOW_MS)[0] == [b"new"]


def test_equal_values_are_deduplicated() -> None:
    lease = EpochLease(SX, 1, 9)
    once, _ = put(None, lease, value=b"same")
    twice, _ = put(once, lease, value=b"same")
    assert len(spans(twice)) == 2
    assert read(twice, NOW_MS)[0] == [b"same"]


def test_last_write_wins_even_if_it_is_a_tombstone() -> None:
    sx, sy = EpochLease(SX, 1, 9), EpochLease(SY, 1, 9)
    late, _ = coordinate(None, b"", b"late", None, 9, sx, CAP)
    early, _ = coordinate(None, b"", b"early", None, 8, sy, CAP)
    removed, _ = coordinate(None, b"", None, None, 10, sy, CAP)
    assert read(merge(late, early), 0) == ([b"late", b"early"], read(merge(late, early), 0, newest=True)[1])
    assert read(merge(late, early), 0, newest=True)[0] == [b"late"]
    assert read(merge(late, removed), 0, newest=True)[0] == []
    same_time, _ = coordinate(None, b"", b"same time", None, 9, sy, CAP)
    assert read(merge(late, same_time), 0, newest=True)[0] == [b"same time"], "the larger dot decides"
