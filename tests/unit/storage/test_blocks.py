"""Data block lookups, Bloom filters and block cache eviction."""

from random import Random
from struct import error as struct_error
from weakref import ref

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus_storage.format_error import FormatError
from kvbus_storage.table.block import DataBlock, encode_block
from kvbus_storage.table.bloom import BITS_PER_KEY, Filter, hash_key
from kvbus_storage.table.cache import BlockCache, Blocks
from kvbus_storage.table.compression import Compression
from kvbus_storage.table.format import decode_data_block, decode_stored, encode_stored
from kvbus_storage.tombstone import TOMBSTONE

LIKE_THE_MARK = b"\0kvbus removed\0"

# A small alphabet and few lengths make keys contain each other and share prefixes and suffixes.
keys_of_a_block = st.lists(st.text("ab", max_size=5).map(str.encode), min_size=1, max_size=12, unique=True).map(sorted)
states = st.one_of(st.just(TOMBSTONE), st.binary(max_size=3), st.sampled_from((LIKE_THE_MARK, b"", b"ab", b"x" * 300)))


def check_block(keys: list[bytes], records: list[bytes], absent: list[bytes]) -> None:
    block = DataBlock(encode_block(keys, records))
    found_keys, found_records = block.entries()
    assert (found_keys, found_records) == (keys, records)
    assert [record is TOMBSTONE for record in found_records] == [record is TOMBSTONE for record in records]
    for key, record in zip(keys, records, strict=True):
        found = block.find(key)
        assert found == record
        assert (found is TOMBSTONE) == (record is TOMBSTONE)
    for key in absent:
        if key not in keys:
            assert block.find(key) is None


@given(keys_of_a_block, st.data())
def test_block_holds_its_keys_and_no_others(keys: list[bytes], data: st.DataObject) -> None:
    records = data.draw(st.lists(states, min_size=len(keys), max_size=len(keys)))
    near = [key[:cut] for key in keys for cut in range(len(key))] + [key + b"a" for key in keys]
    check_block(keys, records, [*near, b"", b"ba", b"abab", b"c", b"bbbbbb"])


@given(
    st.integers(0, 4),
    st.sets(st.text("ab", min_size=3, max_size=3), min_size=1),
    st.sampled_from((b"", b"r", TOMBSTONE)),
)
def test_block_of_equal_lengths_holds_its_keys_and_no_others(cut: int, suffixes: set[str], record: bytes) -> None:
    keys = [b"prefix"[:cut] + suffix.encode() for suffix in sorted(suffixes)]
    others = [b"prefix"[:cut] + number.encode() for number in ("aaa", "aab", "aba", "baa", "bab", "bbb", "ab", "abab")]
    check_block(keys, [record] * len(keys), [*others, b"", b"pref"])


@pytest.mark.parametrize(
    "keys",
    [
        [b""],
        [b"", b"a"],
        [b"key"],
        [b"key", b"key1", b"key11", b"key111"],
        [b"aab", b"aba", b"baa"],
        [b"\0", b"\0\0", b"\0\0\0"],
        [b"p/", b"p/a", b"p/ab", b"p/b"],
    ],
)
@pytest.mark.parametrize("record", [b"", b"r", TOMBSTONE, LIKE_THE_MARK])
def test_nested_keys_and_empty_suffixes_are_distinguished(keys: list[bytes], record: bytes) -> None:
    absent = [b"", b"a", b"ab", b"ba", b"ke", b"key1111", b"\0\0\0\0", b"p", b"p/abb", b"q"]
    check_block(keys, [record] * len(keys), absent)
    uneven = [b"r" * number for number in range(len(keys))]
    check_block(keys, uneven, absent)
    check_block(keys, [TOMBSTONE, *uneven][: len(keys)], absent)


@pytest.mark.parametrize("keys", [[b"a", b"bb", b"ccc"], [b"aa", b"bb", b"cc"]])
def test_truncated_block_is_rejected(keys: list[bytes]) -> None:
    with pytest.raises(struct_error):
        DataBlock(encode_block(keys, [b""] * 3)[:-1]).entries()


@pytest.mark.parametrize("how", ["none", "lz4", "zstd"])
@pytest.mark.parametrize("block", [b"", b"x", b"ab" * 3000, Random(1).randbytes(3000)])
def test_stored_block_round_trips_and_grows_by_at_most_its_trailer(how: Compression, block: bytes) -> None:
    stored = encode_stored(block, how)
    assert decode_stored(stored) == block
    assert len(stored) <= len(block) + 5
    if how != "none" and len(block) == 6000:
        assert len(stored) < 600


def test_filter_has_no_false_negatives_and_the_expected_false_positive_rate() -> None:
    for count in (1, 100, 20_000):
        keys = [b"key/%d" % number for number in range(count)]
        kept = Filter.decode(Filter.of_hashes([hash_key(key) for key in keys]).encode())
        assert all(hash_key(key) in kept.bloom for key in keys)
        assert kept.size_bytes <= count * BITS_PER_KEY / 8 * 1.05 + 16
    wrong = sum(hash_key(b"other/%d" % number) in kept.bloom for number in range(20_000))
    assert wrong / 20_000 < 1.5 * 0.6185**BITS_PER_KEY


def test_filter_bits_match_those_of_existing_tables() -> None:
    """Fail if an rbloom release changes a key's bit positions, because keys in older tables would not be found."""
    keys = [b"key/%d" % number for number in range(20)]
    golden = bytes.fromhex("060000000000000049023fbc6e821b52ad0ad598272a18c3b04008c61db37acabe")
    assert Filter.of_hashes([hash_key(key) for key in keys]).encode() == golden
    assert all(hash_key(key) in Filter.decode(golden).bloom for key in keys)


def test_empty_filter_contains_nothing() -> None:
    kept = Filter.decode(Filter.of_hashes([]).encode())
    assert hash_key(b"") not in kept.bloom


def test_hash_of_a_key_is_the_documented_one() -> None:
    assert hash_key(b"") == 0
    # The hash is a signed 128-bit integer, so half of all hashes are negative.
    assert -(1 << 127) <= min(map(hash_key, (b"%d" % number for number in range(20)))) < 0


def block_of(size: int) -> DataBlock:
    """Return a block with ``size`` bytes of data. The minimum is 20."""
    return DataBlock(encode_block([b""], [bytes(size - 20)]))


class Reader:
    """Reads blocks by number through its own cache, as a table does."""

    def __init__(self, budget_bytes: int) -> None:
        self.cache = BlockCache(budget_bytes)
        self.blocks = Blocks([None] * 20_000)

    def ask(self, number: int, size: int = 640) -> bool:
        """Read a block and return whether it was cached."""
        block = self.blocks[number]
        if block is None:
            self.cache.put(self.blocks, number, number, block_of(size))
            return False
        block.uses += 1
        return True

    def kept(self) -> dict[int, DataBlock]:
        """Return the cached blocks by number."""
        return {number: block for number, block in enumerate(self.blocks) if block is not None}


def test_cache_keeps_its_budget_whatever_comes() -> None:
    random = Random(1)
    reader = Reader(50_000)
    for _ in range(3000):
        reader.ask(random.randrange(300), random.choice((20, 1000, 9000)))
        assert reader.cache.used_bytes <= 50_000
    assert reader.cache.used_bytes > 35_000
    assert reader.cache.used_bytes == sum(block.memory_bytes for block in reader.kept().values())
    reader.cache.resize(5000)
    assert reader.cache.used_bytes <= 5000


def test_block_larger_than_the_budget_is_served_and_not_kept() -> None:
    reader = Reader(1000)
    reader.ask(1, 5000)
    assert (len(reader.cache), reader.cache.used_bytes) == (0, 0)
    reader.ask(2, 100)
    assert reader.ask(2, 100)


@pytest.mark.parametrize("rounds", [1, 3])
def test_scan_of_cold_blocks_leaves_the_hot_ones_in_memory(rounds: int) -> None:
    reader = Reader(100_000)
    hot = range(60)
    for _ in range(4):
        for number in hot:
            reader.ask(number)
    for turn in range(rounds):
        for number in range(1000 + 5000 * turn, 6000 + 5000 * turn):
            reader.ask(number)
        kept = sum(reader.ask(number) for number in hot)
        assert kept >= 54, f"{kept} of 60 hot blocks are left"


def test_blocks_of_a_deleted_table_count_until_they_are_evicted() -> None:
    reader = Reader(10_000)
    reader.ask(1)
    gone = ref(reader.blocks)
    reader.blocks = Blocks([None] * 20_000)
    assert gone() is None
    assert reader.cache.used_bytes > 640
    for number in range(100):
        reader.ask(number)
    assert reader.cache.used_bytes == sum(block.memory_bytes for block in reader.kept().values())


def test_new_hot_blocks_evict_blocks_that_are_no_longer_read() -> None:
    reader = Reader(100_000)
    for _ in range(5):
        for number in range(90):
            reader.ask(number)
    for _ in range(30):
        for number in range(1000, 1060):
            reader.ask(number)
    assert sum(reader.ask(number) for number in range(1000, 1060)) >= 54


def test_inserting_a_block_does_not_scan_the_whole_cache() -> None:
    reader = Reader(4_000_000)
    for number in range(4000):
        reader.ask(number)
        reader.ask(number)
    before = {number: block.uses for number, block in reader.kept().items()}
    reader.ask(5000)
    after = reader.kept()
    changed = [number for number, uses in before.items() if number not in after or after[number].uses != uses]
    assert len(before) > 2000
    assert 0 < len(changed) < 200


def test_skewed_reads_are_served_mostly_from_the_cache() -> None:
    random = Random(2)
    reader = Reader(200_000)
    hits = sum(reader.ask(int(random.paretovariate(1.0)) % 20_000) for _ in range(20_000))
    assert hits > 18_000
    assert reader.cache.misses == 20_000 - hits


def test_large_records_that_are_read_once_are_not_cached() -> None:
    reader = Reader(200_000)
    for number in range(1000):
        reader.ask(number, 10_000)
    assert (reader.cache.used_bytes, reader.cache.misses) == (0, 1000)


def test_large_records_that_fit_are_all_cached_at_their_second_read() -> None:
    reader = Reader(200_000)
    assert [sum(reader.ask(number, 10_000) for number in range(19)) for _ in range(3)] == [0, 0, 19]


def test_large_records_that_are_read_in_a_longer_cycle_fill_the_cache() -> None:
    reader = Reader(200_000)
    hits = [sum(reader.ask(number, 10_000) for number in range(60)) for _ in range(4)]
    assert min(hits[2:]) >= 15


def test_full_cache_admits_a_large_record_at_its_second_read() -> None:
    reader = Reader(200_000)
    for number in range(1000):
        reader.ask(number // 2, 10_000)
    assert len(reader.kept()) == 19
    assert [reader.ask(5000, 10_000) for _ in range(3)] == [False, False, True]
    assert reader.cache.used_bytes <= 200_000


@pytest.mark.parametrize("how", ["none", "lz4"])
@pytest.mark.parametrize("count", [1, 3])
def test_stored_data_block_yields_its_entries_unless_a_byte_is_corrupt(how: Compression, count: int) -> None:
    keys, records = [b"key%d" % number for number in range(count)], [bytes(100 + number) for number in range(count)]
    stored = encode_stored(encode_block(keys, records), how)
    assert decode_data_block(stored).entries() == (keys, records)
    assert decode_data_block(stored).find(keys[-1]) == records[-1]
    for at in range(len(stored)):
        with pytest.raises(FormatError, match="fails its check"):
            decode_data_block(stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :])
