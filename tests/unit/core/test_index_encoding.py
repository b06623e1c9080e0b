"""The derivation of positions is a stored format, and it orders JSON of each kind as Python orders the values."""

import json
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pydantic_core import to_json

from kvbus import BadRequest
from kvbus.client.collection.keys import KeyFormat
from kvbus.cluster.index_changes import with_index_changes
from kvbus.core.indexes.definition import Definition, Field, Level, definition_of
from kvbus.core.indexes.encoding import INVALID, KINDS, MISFIT, NULL, VALUE, parse
from kvbus.core.indexes.query import IndexQuery, position_range
from kvbus.core.keyspace import Keyspace
from kvbus_modes.cp.indexes.records import Index, contents, encode_marker, index_head, marker_key
from kvbus_modes.cp.raft.entries import make_record

# Nodes of different versions must derive the same entries. Never change these; add a version of the definitions.
GOLDEN = [
    ("text", '""', "030001"),
    ("text", r'"a\u0000\u00e9\ud800"', "036100ffc3a9eda0800001"),
    ("text", f'"{"a" * 256}"', f"03{'61' * 256}0001"),
    ("text", f'"{"a" * 257}"', f"03{'61' * 256}29e452ed1a672b027a1cd3f5ac4849c60001"),
    ("number", "0", "0303"),
    ("number", "-0.0e7", "0303"),
    ("number", "120", "03048003313200"),
    ("number", '"1.200E+2"', "03048003313200"),
    ("number", "-0.05", "03028000caff"),
    ("number", "5e-324", "03047ebd3500"),
    ("number", "1" + "0" * 5000, "030493893100"),
    ("number", "1" * 128, f"03048080{'31' * 128}00"),
    ("number", "-Infinity", "0301"),
    ("number", '"Infinity"', "0305"),
    ("time", '"0001-01-01"', "03000000141dd76000"),
    ("time", '"0001-01-01T00:00+23:59"', "030000000003938700"),
    ("time", '"2027-01-31T09:30:00.1234569+01:00"', "0300e3266c8e5d5440"),
    ("time", '"2027-01-31 08:30:00.123456"', "0300e3266c8e5d5440"),
    ("time", '"2027-01-31T03:00:00.123456-0530"', "0300e3266c8e5d5440"),
    ("bool", "false", "0300"),
    ("bool", " true\n", "0301"),
]
MISFITS = {
    "text": ["1", "true", "[]", '"a"x', "'a'", '"\n"', ""],
    "number": [
        "NaN",
        "true",
        '"1 "',
        '"٣"',
        '"1_0"',
        '".5"',
        "01",
        "1" * 129,
        "1e40000",
        "1e-40000",
        "1e" + "1" * 5000,
    ],
    "time": [
        *("1", '"2027-02-30"', '"0000-01-01"', '"20270131"', '"2027-W05-1"', '"2027-01-31T09"', '"2027-01-31t09:30"'),
        *('"2027-01-31T24:00"', '"2027-01-31T23:59:60"', '"2027-01-31T09:30+24:00"', r'"2027-01-31\n"'),
    ],
    "bool": ["0", '"true"'],
}
ZONES = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
NUMBERS = st.integers(-(10**128) + 1, 10**128 - 1) | st.integers(-20, 20) | st.floats(allow_nan=False)
VALUES = {
    "text": st.text(max_size=64) | st.text("\0\1a\xff", max_size=4),
    "number": NUMBERS | st.decimals(-(10**30), 10**30, places=20),
    "time": st.datetimes(timezones=st.none() | ZONES) | st.dates(),
    "bool": st.booleans(),
}


def encoded(kind, text):
    return KINDS[kind](parse(text.encode()))


def comparable(value):
    """Return a value that Python can compare with others of its kind. A float stands for its shortest literal."""
    if isinstance(value, date):
        time = value if isinstance(value, datetime) else datetime.combine(value, datetime.min.time())
        return time if time.tzinfo else time.replace(tzinfo=UTC)
    return Decimal(repr(value)) if isinstance(value, float) else value


def entry(definition, value, key=b"k", expires_at_ms=0):
    """Return the position and the record of the entry for a key of partition 258."""
    entries, record = {}, make_record(7, value.encode(), expires_at_ms)
    Index(b"", definition).add_changes(entries, b"name\1\2" + key, None, contents(record))
    (only,) = entries.items()
    return only


@pytest.mark.parametrize(("kind", "text", "expected"), GOLDEN, ids=lambda value: value[:24])
def test_encoding_never_changes(kind, text, expected):
    assert encoded(kind, text).hex() == expected


def test_definition_and_records_never_change():
    definition = definition_of('{"fields": ["bool:a.b", "text:c"], "per_tag": true, "prefix": "é/{"}')
    assert definition.text == (
        r'{"version":1,"prefix":"\u00e9/{","per_tag":true,"hash_tag":false,"fields":[{"kind":"bool","path":'
        '[{"names":["a"],"default":"null"},{"names":["b"],"default":"null"}]},'
        '{"kind":"text","path":[{"names":["c"],"default":"null"}]}]}'
    )
    assert definition.id == "1f342ffc96b59e45"
    assert definition_of(definition.text).text == definition.text
    assert entry(definition, '{"a": {"b": true}}', "é/{x}/1".encode(), expires_at_ms=0x0405) == (
        b"\3x\0\1" + b"\3\1" + b"\2" + b"\0x}/1",
        bytes.fromhex("0504000000000000 0102 0400 00"),
    )
    index = Index(index_head(marker_key(0x0A0B0C0D, 8), 5), definition, b"\0\x08k")
    assert index.head.hex() == "0a0b0c0d8008ffff0000000000000005"
    assert json.loads(encode_marker([index])) == [[5, definition.text, "00086b"]]


@pytest.mark.parametrize("kind", KINDS)
def test_other_json_is_a_misfit_and_null_is_not(kind):
    assert {text: encoded(kind, text) for text in MISFITS[kind]} == dict.fromkeys(MISFITS[kind], MISFIT)
    assert MISFIT < encoded(kind, "null") == NULL < VALUE


@pytest.mark.parametrize("kind", KINDS)
@given(data=st.data())
def test_order_is_that_of_python(kind, data):
    values = sorted(data.draw(st.lists(VALUES[kind], min_size=2, max_size=8)), key=comparable)
    keys = [KINDS[kind](parse(to_json(value))) for value in values]
    assert all(key.startswith(VALUE) for key in keys)
    for at in range(1, len(values)):
        if comparable(values[at - 1]) == comparable(values[at]):
            assert keys[at - 1] == keys[at]
        else:
            assert keys[at - 1] + b"\xfe" * 300 < keys[at], "no further field can change the order"


def test_long_text_keeps_equality_and_its_place_among_short_text():
    first, second, shorter, later = (encoded("text", f'"{"a" * 256}{end}"') for end in ("x", "y", "", "x"))
    assert shorter < first == later != second < encoded("text", f'"{"a" * 255}b"')


@pytest.mark.parametrize(("levels", "is_valid"), [(64, True), (65, False), (100_000, False)])
def test_nesting_has_a_fixed_limit(levels, is_valid):
    # Brackets and escaped quotes in strings do not count.
    value = b"[" * levels + json.dumps('\\"[[' * 70 + "\\").encode() + b"]" * levels
    assert (parse(value) is not INVALID) == is_valid
    assert parse(b"[%b[]]" % (b"[{}]," * 100)) is not INVALID


@pytest.mark.parametrize(("levels", "is_valid"), [(64, True), (65, False)])
def test_nesting_of_objects_has_the_same_limit(levels, is_valid):
    assert (parse(b'{"a":' * levels + b"1" + b"}" * levels) is not INVALID) == is_valid


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ('{"home": {"zipCode": 1, "zip": 2}}', "1"),
        ('{"home": {"zip": 2}}', "2"),
        ('{"home": {"zip": 2, "zip": 3}}', "3"),
        ("{}", "10"),
        ('{"home": {}}', "missing"),
        ('{"home": null}', "null"),
        ('{"home": [1]}', "missing"),
        ("null", "missing"),
        ('{"home": {"zip": 2}', "missing"),
    ],
)
def test_each_level_has_its_names_and_its_default(value, expected):
    definition = Definition("k", [Field("number", (Level(("home",), "10"), Level(("zipCode", "zip"))))])
    position, record = entry(definition, value)
    assert (position, record[-1]) == (encoded("number", expected) + b"\0", expected == "missing")


def test_definition_without_a_default_can_be_read_back():
    definition = Definition("k", [Field("number", (Level(("rank",)),))])
    assert definition_of(definition.text).fields == definition.fields


def test_hash_tag_covers_a_key_of_a_collection_and_no_foreign_key():
    definition = Definition("t/{", [Field.plain("text:a")], hash_tag=True)
    assert definition.covers(KeyFormat("t/", hash_tag=True).encode(("a", 1)).removeprefix(definition.prefix))
    assert not definition.covers(b"a}/archive")


PARTS = st.text(max_size=3) | st.integers(-(10**20) + 1, 10**20 - 1) | st.uuids()


@given(st.text(max_size=4) | st.lists(PARTS, min_size=1, max_size=3).map(tuple), st.data())
@example("", None)
def test_hash_tag_covers_exactly_the_keys_of_a_collection(key, data):
    keys, definition = KeyFormat("t/", hash_tag=True), Definition("t/{", [Field.plain("text:a")], hash_tag=True)
    rest = keys.encode(key)[3:]
    assert definition.covers(rest)
    for at in range(len(rest) + 1) if data else ():
        inserted = data.draw(st.sampled_from([b"", b"\xff", *(bytes([each]) for each in b"%|#{}027BDdu &")]))
        for changed in (rest[:at] + inserted + rest[at:], rest[:at] + inserted + rest[at + 1 :]):
            assert definition.covers(changed) == (keys.decode_all([b"t/{" + changed]) != [None]), changed


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"prefix": ""}, "a key prefix of 1 to"),
        ({"prefix": 1}, "prefix must be text"),
        ({"per_tag": True}, "only opening brace"),
        ({"prefix": "{a}{", "hash_tag": True}, "only opening brace"),
        ({"per_tag": 1}, "per_tag must be true or false"),
        ({"unique": True}, "no other members than version, prefix"),
        ({"version": 2}, "upgrade kvbus"),
        ({"fields": "text:a"}, "fields must be an array"),
        ({"fields": []}, "1 to 4 fields"),
        ({"fields": ["text:a"] * 5}, "1 to 4 fields"),
        ({"fields": ["status"]}, "choose one of: text, number, time, bool"),
        ({"fields": [None]}, "expected a JSON object"),
        ({"fields": ["text:a..b"]}, "a path of names"),
        ({"fields": [{"kind": "text", "path": []}]}, "a path of names"),
        ({"fields": [{"kind": "text", "path": [{"names": []}]}]}, "a path of names"),
        ({"fields": [{"kind": "text", "path": [{"names": ["a"], "default": "open"}]}]}, "text that contains JSON"),
        ({"fields": ["text:" + "a" * 4096]}, "may have 4096 bytes"),
        ({"fields": ["text:" + "a" * 100_000]}, "may have 4096 bytes"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_invalid_definition_is_refused(members, message):
    with pytest.raises(BadRequest, match=message):
        definition_of(json.dumps({"prefix": "t/", "fields": ["text:a"], **members}))


@pytest.mark.parametrize("field", ["add_index", "drop_index"])
def test_change_of_the_indexes_that_is_no_text_is_refused(field):
    with pytest.raises(BadRequest, match="add_index must be a definition as text"):
        with_index_changes(Keyspace(name="default", mode="cp"), (), {field: 1}, partitions=4)


@pytest.mark.parametrize(
    ("prefix", "bounds"), [(b"t/{", {"start": b'"a"'}), (b"t/{", {"end": b'"a"'}), (b"u/{1}", {}), (b"1}", {})], ids=str
)
def test_query_of_an_index_per_tag_needs_a_tag_under_its_prefix(prefix, bounds):
    definition = Definition("t/{", [Field.plain("text:a")], per_tag=True)
    with pytest.raises(BadRequest, match=r"needs the prefix t/\{TAG\}"):
        position_range(definition, prefix, IndexQuery(definition.id, **bounds))


@pytest.mark.parametrize(
    ("kind", "bound"), [("text", f'"{"a" * 256}"'), ("number", "1" + "0" * 300)], ids=["text", "number"]
)
def test_long_bound_is_accepted_if_its_order_is_exact(kind, bound):
    definition = Definition("t/", [Field.plain(f"{kind}:a")])
    low, _ = position_range(definition, b"t/", IndexQuery(definition.id, start=bound.encode()))
    assert low == encoded(kind, bound)
