"""The keys of a collection round-trip, keep their order, and never fall under another tuple's prefix."""

from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus import InvalidValue
from kvbus.client.collection.keys import KeyFormat, is_internal, split_key
from kvbus.core.placement.tags import prefix_tag, tag_of
from kvbus.core.request import CountedKeys
from kvbus.wire.counted_keys import uncounted

TEXTS = st.text("\0 !#$%&/07BDadu{|}~é\U0001f600", max_size=4) | st.text(max_size=4)
INTEGERS = st.integers(-12, 12) | st.integers(1 - 10**20, 10**20 - 1)
KINDS = (TEXTS, INTEGERS, st.uuids())
TUPLES = st.lists(st.one_of(KINDS), min_size=1, max_size=3).map(tuple)
FORMATS = st.builds(KeyFormat, st.sampled_from(["", "device/", "a#%"]), hash_tag=st.booleans())
PLAIN, TAGGED = KeyFormat("device/", hash_tag=False), KeyFormat("device/", hash_tag=True)


@given(FORMATS, TUPLES | TEXTS)
def test_keys_round_trip(keys, key):
    assert keys.decode(keys.encode(key)) == key


@given(st.data(), st.lists(st.sampled_from(KINDS), min_size=1, max_size=3))
def test_keys_keep_their_order(data, kinds):
    shortened = st.builds(lambda key, length: key[:length], st.tuples(*kinds), st.integers(1, 3))
    tuples, texts = data.draw(st.lists(shortened, max_size=12)), data.draw(st.lists(TEXTS, max_size=12))
    assert sorted(tuples, key=PLAIN.encode) == sorted(tuples)
    assert sorted(texts, key=PLAIN.encode) == sorted(texts)
    assert sorted(tuples, key=lambda key: TAGGED.encode(("tenant", *key))) == sorted(tuples)


@given(FORMATS, TUPLES, TUPLES | TEXTS)
def test_a_key_is_only_under_the_prefixes_of_its_own_parts(keys, parts, key):
    inner = keys.prefix_of(parts).decode().removeprefix(keys.prefix_of(()).decode())
    for each in (key, inner, (inner,), (*parts, *key), (*parts[:-1], f"{parts[-1]}#", *key)):
        is_under = isinstance(each, tuple) and each[: len(parts)] == parts
        assert keys.encode(each).startswith(keys.prefix_of(parts)) == is_under


@given(TUPLES, TUPLES)
def test_only_the_first_part_decides_the_hash_tag(one, other):
    tags = [tag_of("tags", TAGGED.encode(key)) for key in (one, other)]
    assert (tags[0] == tags[1]) == (one[0] == other[0])
    assert prefix_tag("tags", TAGGED.prefix_of(one[:1])) == tags[0]
    assert prefix_tag("tags", PLAIN.encode(one)) is None


def test_the_stored_form_stays_the_same():
    assert PLAIN.encode("pump-1") == b"device/pump-1"
    assert TAGGED.encode(("acme", 7)) == b"device/{acme}#%d00000000000000000007#"
    assert PLAIN.encode(("a b{", "", -1, UUID(int=1))) == (
        b"device/a%20b|7B#%#%D99999999999999999999#%u00000000-0000-0000-0000-000000000001#"
    )


@pytest.mark.parametrize("key", [7, b"a", (), ["a"], (True,), (1.0,), (None,), (10**20,)])
def test_other_keys_are_refused(key):
    with pytest.raises((TypeError, ValueError), match="key"):
        PLAIN.encode(key)


@given(FORMATS, st.lists(TUPLES | TEXTS, max_size=6), st.data())
def test_a_page_decodes_exactly_the_keys_that_encode_to_the_same_bytes(keys, own, data):
    own += [(*key, 1) for key in own if isinstance(key, tuple)] * 2
    page, start = [*map(keys.encode, own)], len(keys.prefix_of(()))
    assert keys.decode_all(page) == own
    for at, stored in enumerate(page):
        cut = data.draw(st.integers(start, len(stored)))
        added = data.draw(st.sampled_from([b"", *(bytes([each]) for each in b"#%|{}dDu0_ +-A\xff")]))
        page[at] = stored[:cut] + added + stored[cut + data.draw(st.integers(0, 1)) :]
    for stored, key in zip(page, keys.decode_all(page), strict=True):
        assert key is None or keys.encode(key) == stored
        assert [key] == keys.decode_all([stored])


@given(FORMATS, st.sampled_from(["a", ("a",), ("é", 7), (7, UUID(int=10), "x")]), st.data())
def test_columns_and_the_count_of_a_node_agree_with_single_keys(keys, usual, data):
    page, start = [keys.encode(usual)] * 20, len(keys.prefix_of(()))
    counted = CountedKeys(len(keys.prefix.encode()), keys._hash_tag)
    assert (keys._decode_columns(page), uncounted(page, counted)) == ([usual] * 20, [])
    at, cut = data.draw(st.sampled_from([0, 9, 19])), data.draw(st.integers(start, len(page[0])))
    added = data.draw(st.sampled_from([b"", b"\n" + page[0], *(bytes([each]) for each in b"#%|{}du0 A\n\x7f\xff")]))
    page[at] = page[at][:cut] + added + page[at][cut + data.draw(st.integers(0, 1)) :]
    singles = [keys.decode_all([stored])[0] for stored in page]
    assert keys.decode_all(page) == singles
    assert uncounted(page, counted) in ([[page[at]]] if singles[at] is None else [[], [page[at]]])


@pytest.mark.parametrize("stored", [b"a b", b"a#b", b"%d7#", b"%ux#", b"\xff", b"{a}#", b""])
def test_a_key_of_another_program_is_named(stored):
    with pytest.raises(InvalidValue) as error:
        PLAIN.decode(b"device/" + stored)
    assert error.value.key == b"device/" + stored


@given(st.sampled_from(["", "device/", "app/v1/device/", "my app/"]), st.booleans(), TUPLES | TEXTS)
def test_a_key_splits_without_its_collection(prefix, hash_tag, key):
    stored = KeyFormat(prefix, hash_tag=hash_tag).encode(key)
    first = key if isinstance(key, str) else key[0]
    if hash_tag or not isinstance(first, str) or not {"/", ":"} & set(first):
        assert split_key(stored) == (prefix, key)


@given(st.lists(st.sampled_from([*b"a / : # { } % %20 %d %d00000000000000000007 |7B \xff".split()])).map(b"".join))
def test_a_split_key_encodes_to_the_same_bytes(stored):
    if split := split_key(stored):
        prefix, key = split
        assert stored in [KeyFormat(prefix, hash_tag=tag and "{" not in prefix).encode(key) for tag in (False, True)]


@pytest.mark.parametrize(
    ("stored", "split"),
    [
        (b"user:ann#", ("user:", ("ann",))),
        (b"log/05:30#", ("log/", ("05:30",))),
        (b"n%d00000000000000000007#", ("n", (7,))),
        (b"{acme}/a%20b#", ("{acme}/", ("a b",))),
        (b"page#top", None),
        (b"50%", None),
        (b"\xff/a#", None),
    ],
)
def test_the_end_of_the_prefix_is_guessed(stored, split):
    assert split_key(stored) == split


def test_a_stored_result_is_internal_unless_a_prefix_asks_for_it():
    assert is_internal(b"\0kvbus-result/{a}/1", b"")
    assert not is_internal(b"\0kvbus-result/{a}/1", b"\0")
    assert not is_internal(b"\0mine", b"")
