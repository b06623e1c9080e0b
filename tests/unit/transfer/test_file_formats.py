"""The input files of ``kvbus load``: formats, encodings and errors."""

import bz2
import gzip
import json
import lzma
import tracemalloc
from compression import zstd
from contextlib import suppress
from io import BufferedReader, BytesIO, StringIO
from itertools import product

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvbus.errors import ConfigError
from kvbus.system.text_files import opened_text
from kvbus.transfer.compression import decompressed
from kvbus.transfer.csv_tables import Columns
from kvbus.transfer.file_formats import bounded_lines, entries
from kvbus.transfer.records import KNOWN, BadRecord, Record, Version, record_line

pytestmark = pytest.mark.tier("data")


PEAR = ("pear", "2.50", None)
PLUM = ("plum", "a, b", 60_000)


def read(content: bytes) -> tuple[list[tuple[str, str, int | None]], dict[int, str]]:
    """Return the file's pairs, and its problems by line."""
    found: list[tuple[str, str, int | None]] = []
    problems: dict[int, str] = {}
    for line, entry in entries(bounded_lines(opened_text(decompressed(BufferedReader(BytesIO(content)))))):
        if isinstance(entry, BadRecord):
            problems[line] = str(entry)
        else:
            found += [(entry.key.decode(), version.value.decode(), version.ttl_ms) for version in entry.versions]
    return found, problems


@pytest.mark.parametrize(
    "text",
    [
        '{"key": "pear", "value": 2.50}\n{"key": "plum", "value": "a, b", "ttl_ms": 60000}\n',
        '{"key": "pear", "value": 2.50}\n\n  \n{"Key": "plum", "VALUE": "a, b", "TTL_ms": 60000}',
        '[{"key": "pear", "value": 2.50}, {"key": "plum", "value": "a, b", "ttl_ms": 60000}]',
        '[\n{"key": "pear", "value": 2.50},\n{"key": "plum", "value": "a, b", "ttl_ms": 60000}\n]\n',
        '{\n  "key": "pear",\n  "value": 2.50\n}\n{\n  "key": "plum", "value": "a, b", "ttl_ms": 60000\n}\n',
        'key,value,ttl_ms\npear,2.50,\nplum,"a, b",60000\n',
        "Key;Value;TTL ms\npear;2.50\n;;\nplum;a, b;60000.0\n",
        "ttl_ms\tvalue\tkey\n\t2.50\tpear\n60000\ta, b\tplum\n",
        'Fruit of May\n\nkey, value, ttl_ms\npear, 2.50,\nplum, "a, b", 60000\n',
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_all_formats_and_encodings_give_the_same_records(text: str, encoding: str) -> None:
    for ends in ("\n", "\r\n"):
        content = text.replace("\n", ends).encode(encoding)
        assert read(content) == read(gzip.compress(content)) == ([PEAR, PLUM], {})


def test_an_object_holds_a_value_for_each_key() -> None:
    for text in (b'{"a": "1", "b": {"c": 2.0}}', b'{\n  "a": "1",\n  "b": {\n    "c": 2.0\n  }\n}\n'):
        assert read(text) == ([("a", "1", None), ("b", '{"c":2.0}', None)], {})


def test_key_value_object_must_be_the_whole_file() -> None:
    objects = '{\n  "name": "pear",\n  "price": 2\n}\n'
    assert read(objects.encode())[0] == [("name", "pear", None), ("price", "2", None)]
    with pytest.raises(ConfigError, match="line 1 begins an object that is not a record, and more data follows"):
        read(objects.encode() * 2)
    record = '{\n  "key": "pear",\n  "value": 2.50\n}\n'
    assert read((record + objects).encode()) == (
        [PEAR],
        {5: 'there is no field \'name\'; write {"key": "…", "value": …}, and add ttl_ms if the value should expire'},
    )


def test_ambiguous_json_object_is_reported() -> None:
    found, problems = read(b'{\n  "colour": "red",\n  "value": "1"\n}\n')
    assert (found, list(problems)) == ([], [1])
    assert "'value' may be a key or the field of a record, which has no field 'colour'" in problems[1]


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        ('"plain"', "plain"),
        ('{"a": [1, null, "é", true]}', '{"a":[1,null,"é",true]}'),
        ("null", "null"),
        ("2.50", "2.50"),
        ("3.14159265358979323846", "3.14159265358979323846"),
        ("[1e400, -0, 1E5]", "[1e400,-0,1E5]"),
        ("9" * 5000, "9" * 5000),
    ],
)
def test_value_is_text_or_compact_json_with_numbers_preserved(value: str, stored: str) -> None:
    assert read(f'{{"key": "k", "value": {value}}}\n'.encode()) == ([("k", stored, None)], {})


def test_siblings_and_bytes_have_fields_of_their_own() -> None:
    content = b'{"key_b64": "/w==", "siblings": [{"value": "x"}, {"value_b64": "AP8=", "ttl_ms": 5}]}'
    [(line, record)] = entries(opened_text(BufferedReader(BytesIO(content))))
    assert (line, record) == (1, Record(b"\xff", (Version(b"x", None), Version(b"\0\xff", 5))))


@given(
    st.binary(min_size=1) | st.text(min_size=1).map(str.encode),
    st.lists(st.tuples(st.binary() | st.text().map(str.encode), st.none() | st.integers(1, 1 << 46)), min_size=1),
)
def test_dump_output_round_trips(key: bytes, versions: list[tuple[bytes, int | None]]) -> None:
    record = Record(key, tuple(Version(*each) for each in versions))
    line = record_line(record)
    assert line.count(b"\n") == 1
    for lines in (1, 2):
        found = list(entries(opened_text(BufferedReader(BytesIO(line * lines)))))
        assert found == [(number, record) for number in range(1, lines + 1)]


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("nope", "not JSON"),
        ("[]", '{"key": "…", "value": …}'),
        ('{"key": "k"}', '{"key": "…", "value": …}'),
        ('{"key": "k", "value": "1",x}', "column 27"),
        ('{"key": 1, "value": 2}', "key must be text"),
        ('{"key": "", "value": 2}', "at least one"),
        ('{"key": "\\ud800", "value": 2}', "surrogate"),
        ('{"key": "k", "value": 2, "tll_ms": 5}', "no field 'tll_ms'"),
        ('{"key": "k", "value": 2, "value": 3}', "'value' appears twice"),
        ('{"key": "k", "value": 2, "Value": 3}', "twice"),
        ('{"key": "k", "value": 2, "value_b64": "AA=="}', "cannot be combined"),
        ('{"key": "k", "value_b64": "§"}', "not Base64"),
        ('{"key": "k", "siblings": []}', "siblings must be"),
        ('{"key": "k", "siblings": ["x"]}', "a sibling must have"),
        ('{"key": "k", "value": "x", "ttl_ms": 0}', "ttl_ms must be .* not 0"),
        ('{"key": "k", "value": "x", "ttl_ms": 1.5}', "ttl_ms must be .* not 1.5"),
        ('{"key": "k", "value": "x", "ttl_ms": "1,000"}', "not 1,000; write only digits"),
        ('{"key": "k", "value": "x", "ttl_ms": "60.000"}', "not 60.000; write only digits"),
        ("[" * 100_000, "nested too deeply"),
    ],
)
def test_a_bad_line_is_named_and_all_others_are_read(line: str, reason: str) -> None:
    found, problems = read(f'{{"key": "a", "value": "1"}}\n{line}\n{{"key": "b", "value": "2"}}\n'.encode())
    assert found == [("a", "1", None), ("b", "2", None)]
    with pytest.raises(BadRecord, match=reason):
        raise BadRecord(problems.pop(2))
    assert not problems


def test_point_in_a_json_number_is_never_a_thousands_separator() -> None:
    assert read(b'{"key": "k", "value": "x", "ttl_ms": 60.000}') == ([("k", "x", 60)], {})


def test_wrong_encoding_is_reported_with_a_suggestion() -> None:
    for text in ('{"key": "a", "value": "1"}\n{"key": "b", "value": "é"}\n', "key,value\na,1\nb,é\n"):
        number = text.count("\n")
        assert read(text.encode("latin-1")) == (
            [("a", "1", None)],
            {
                number: "byte 0xe9 is invalid in the file's encoding; if 'é' looks right, use --encoding "
                "windows-1252; otherwise try another encoding, or save the file as UTF-8"
            },
        )


def test_a_bad_row_of_a_table_is_named_by_its_line() -> None:
    found, problems = read(b'key,value\na,"1\n1"\nb\nc,2,3\n,4\n"d"x,5\ne,6\n')
    assert found == [("a", "1\n1", None), ("e", "6", None)]
    assert list(problems) == [4, 5, 6, 7]
    assert "the row has no value; for an empty value, end the row with the separator" in problems[4]
    assert "'3' has no column header" in problems[5]


def test_truncated_file_is_reported() -> None:
    found, problems = read(b'[{"key": "a", "value": "1"},\n{"key": "b", "value": "2"}\n')
    assert (len(found), problems) == (2, {2: "the array is not closed; the file may be truncated"})
    found, problems = read(b'[{"key": "a", "value": "1"},\n{"key": "b", "va')
    assert (len(found), list(problems)) == (1, [2])
    packed = gzip.compress(b"".join(b'{"key": "%d", "value": "1"}\n' % n for n in range(99_999)))
    found, problems = read(packed[: len(packed) // 2])
    assert found
    assert [reason for reason in problems.values() if "corrupt from this line on" in reason]


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"hello\nworld\n", "line 1 is neither JSON nor a CSV header"),
        (b"key\na\n", "no column value"),
        (b"key,value,colour\na,1,red\n", "unknown column 'colour'"),
        (b"PK\x03\x04" + bytes(99), "save it as CSV"),
        (bytes(8) + b"\x04" + bytes(7) + b"\xed\xda\x0c\xed", "snapshot of etcd.*etcdctl get"),
        (b'{"Items": [], "Count": 0, "ScannedCount": 0}', "wraps a list of documents in 'Items'"),
    ],
)
def test_file_in_an_unknown_format_is_rejected_entirely(content: bytes, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        read(content)


@pytest.mark.parametrize("depth", [400, 100_000])
@pytest.mark.parametrize(
    "template",
    [
        '{"key": "k", "value": VALUE}\n{"key": "j", "value": 1}\n',
        '[{"key": "k", "value": VALUE}]',
        '{"k": VALUE}',
        '{"key": "k", "value": 1, "ttl_ms": VALUE}',
        'key,members\nk,"[VALUE]"\n',
    ],
)
def test_deep_value_is_a_problem_of_its_line(template, depth):
    value = '{"a":' * depth + "1" + "}" * depth
    content = template.replace("VALUE", value.replace('"', '""') if template[0] == "k" else value).encode()
    found = entries(opened_text(BufferedReader(BytesIO(content))))
    problems = [entry for _, entry in found if isinstance(entry, BadRecord)]
    assert len(problems) == 1 or depth == 400


@pytest.mark.timeout(30)
def test_wide_object_and_wide_header_take_linear_time():
    names = "".join(f'"{number}": 1,' for number in range(200_000))
    assert read(f'{{{names} "x": 1, "x": 2}}'.encode())[1][1].startswith("'x' appears twice")
    header = "key,value," + ",".join(f"c{number}" for number in range(200_000))
    assert len(list(entries([header + "," * 200_000 + "\n", "k,v\n"], Columns(skips_others=True)))) == 1


@pytest.mark.parametrize(
    "template",
    ['{"key": "k", "value": WIDE}', '{"key": "k", "value": WIDE}\n{}\n', '[{"value": WIDE}]', 'key,members\nk,"WIDE"'],
)
@pytest.mark.parametrize("item", ["0", "[]", "{}"])
def test_wide_record_is_refused_without_being_decoded(template, item, monkeypatch):
    monkeypatch.setattr("kvbus.transfer.records.MAX_RECORD_ITEMS", 1000)
    records, problems = read(template.replace("WIDE", f"[{','.join([item] * 100_000)}]").encode())
    assert not records
    assert "1000 JSON items" in str(problems)


def test_document_that_does_not_fit_into_memory_is_reported_with_the_remedy(monkeypatch):
    def exhaust_memory(*_):
        raise MemoryError

    monkeypatch.setattr("kvbus.transfer.records.decoder.raw_decode", exhaust_memory)
    records, problems = read(b'{"a": 1, "b": 2}')
    assert not records
    assert "does not fit into memory" in problems[1]


def test_limit_on_items_applies_to_each_record_and_not_to_strings(monkeypatch):
    monkeypatch.setattr("kvbus.transfer.records.MAX_RECORD_ITEMS", 1000)
    listed = [{"key": f"k{number}", "value": '",[{' * (40_000 if number == 0 else 1)} for number in range(2000)]
    for document in (listed, {each["key"]: each["value"] for each in listed}):
        records, problems = read(json.dumps(document).encode())
        assert (len(records), problems) == (2000, {})


_NAMES = st.sampled_from([*sorted(KNOWN), "header", "revision", "kvs", "flags", "mod_revision", "b64", "keyspaces"])
_JSON = st.recursive(
    st.sampled_from([None, True, 1, "", "a", "YQ=="]),
    lambda items: st.lists(items, max_size=3) | st.dictionaries(_NAMES, items, max_size=4),
    max_leaves=8,
)


@given(st.lists(st.dictionaries(_NAMES, _JSON, max_size=4), min_size=1, max_size=2))
@example([{"header": {"revision": 1}, "kvs": True}])
def test_any_json_gives_records_or_a_clear_error(documents):
    with suppress(ConfigError):
        for _, entry in entries(json.dumps(each) + "\n" for each in documents):
            assert isinstance(entry, Record | BadRecord)


@pytest.mark.parametrize("layout", ["{}\n{}\n", "[{},\n{}]"])
@pytest.mark.parametrize("given_id", ['"7"', "7", '{"$oid": "7"}', '{"$numberLong": "7"}'])
def test_key_option_takes_the_keys_of_documents_from_a_field(layout, given_id):
    document = f'{{"_id": {given_id}, "key": "other", "price": 2.50}}'
    lines = layout.format(document, '{"id": 8}').splitlines(keepends=True)
    (_, whole), (_, missing) = entries(lines, Columns("_ID"))
    assert whole == Record(b"7", (Version(document.replace(" ", "").encode(), None),))
    assert str(missing) == "there is no field '_ID'; use --key to select one of: id"
    assert next(entries(lines, Columns("_id", "price")))[1] == Record(b"7", (Version(b"2.50", None),))


@pytest.mark.parametrize("given_id", ["null", "true", '""', "[1]", '{"a": "b"}', '{"$oid": "7", "a": "b"}', "{}"])
def test_single_document_without_a_usable_key_is_not_read_as_a_map_of_keys(given_id):
    ((_, problem),) = entries([f'{{"id": {given_id}}}'], Columns("id"))
    assert "must be text" in str(problem)


@pytest.fixture
def low_limits(monkeypatch):
    monkeypatch.setattr("kvbus.transfer.file_formats.MAX_LINE_CHARACTERS", 50)
    monkeypatch.setattr("kvbus.transfer.file_formats.MAX_DOCUMENT_CHARACTERS", 500)


@pytest.mark.parametrize("position", [0, 1, 2])
def test_oversized_json_line_is_skipped(low_limits, position):
    lines = ['{"key": "a", "value": "1"}'] * 2
    lines.insert(position, json.dumps({"key": "long", "value": "x" * 1000}))
    assert read("\n".join([*lines, "bad"]).encode()) == (
        [("a", "1", None)] * 2,
        {
            position + 1: "the line exceeds 50 characters; store less in one record",
            4: "not JSON (Expecting value at column 1)",
        },
    )


def test_oversized_line_ends_a_table(low_limits):
    assert read(b"key,value\na,1\nb," + b"x" * 99 + b"\nc,3\n") == (
        [("a", "1", None)],
        {3: "the line exceeds 50 characters; nothing after it was read"},
    )
    with pytest.raises(ConfigError, match="line 2: the line exceeds"):
        read(b"title\nkey,value," + b"x" * 99)


def test_document_has_its_own_limit(low_limits):
    for document in ({"a": "x" * 400}, [{"key": "a", "value": "x" * 400}]):
        assert read(json.dumps(document).encode()) == ([("a", "x" * 400, None)], {})
        with pytest.raises(ConfigError, match="exceeds 500 characters in line 1"):
            read(json.dumps(document).replace("x", "xx").encode())


@pytest.mark.parametrize("field", ["value", "value_b64"])
def test_value_that_no_keyspace_accepts_is_a_bad_line(field):
    assert "more than 1 MiB" in read(json.dumps({"key": "a", field: "x" * (2 << 20)}).encode())[1][1]


@pytest.mark.parametrize("module", [gzip, bz2, lzma, zstd])
def test_compression_is_recognised_and_its_corruption_reported(module):
    packed = module.compress(b"".join(b'{"key": "%d", "value": "1"}\n' % number for number in range(10)))
    assert len(read(packed + packed)[0]) == 20
    found, problems = read(packed + packed[:-5])
    assert len(found) >= 10
    assert "corrupt from this line on" in str(problems)
    with pytest.raises(ConfigError, match="cannot be decompressed"):
        read(packed[:11])


@pytest.mark.parametrize("position", [0, 1])
def test_blank_lines_are_counted_but_not_kept(position):
    lines = ['{"key": "a", "value": "1"}\n', '{"key": "b", "value": "2"}\n']
    lines.insert(position, "\r\n" * 50_000)
    content = "".join([*lines, "bad"]).encode()
    tracemalloc.start()
    try:
        found, problems = read(content)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(found), list(problems)) == (2, [50_003])
    assert peak_bytes < 1_000_000


DOCUMENTS = [{"_id": "a", "stock": 3}, {"_id": "b", "stock": 0}]
ITEMS = [{"_id": {"S": "a"}, "stock": 3}, {"_id": {"S": "b"}, "stock": 0}]


@pytest.mark.parametrize(
    ("wrapper", "documents"),
    [
        (
            {"total_rows": 2, "offset": 0, "rows": [{"id": "x", "key": "x", "doc": each} for each in DOCUMENTS]},
            DOCUMENTS,
        ),
        ({"took": 1, "_shards": {"total": 1}, "hits": {"total": {"value": 2}, "hits": DOCUMENTS}}, DOCUMENTS),
        ({"data": DOCUMENTS, "links": [{"href": "next"}]}, DOCUMENTS),
        ({"Items": ITEMS, "Count": 2, "ScannedCount": 2}, ITEMS),
        ({"RequestItems": {"Shop": [{"PutRequest": {"Item": each}} for each in ITEMS]}}, ITEMS),
    ],
)
def test_wrapped_documents_are_no_map_and_load_with_their_key(wrapper, documents):
    lines = json.dumps(wrapper, indent=1).splitlines(keepends=True)
    with pytest.raises(ConfigError, match=r"wraps a list of documents.*--key"):
        next(entries(lines))
    found = {record.key: json.loads(record.versions[0].value) for _, record in entries(lines, Columns("_id"))}
    assert found == dict(zip((b"a", b"b"), documents, strict=True))
    with pytest.raises(ConfigError, match="have no field 'sku'"):
        next(entries(lines, Columns("sku")))


@pytest.mark.parametrize("count", [1, 2])
def test_wrapper_may_have_one_document_on_each_line(count):
    rows = ",\r\n".join(json.dumps({"id": each["_id"], "doc": each}) for each in DOCUMENTS[:count])
    lines = f'{{"total_rows":{count},"offset":0,"rows":[\r\n{rows}\r\n]}}\n'.splitlines(keepends=True)
    with pytest.raises(ConfigError, match="wraps a list of documents in 'rows'"):
        next(entries(lines))
    assert [json.loads(record.versions[0].value) for _, record in entries(lines, Columns("_id"))] == DOCUMENTS[:count]


def test_only_a_count_makes_an_empty_list_the_result_of_a_query():
    assert list(entries(['{"total_rows": 0, "offset": 0, "rows": []}'], Columns("_id"))) == []
    ((_, problem),) = entries(['{"id": 7, "retries": 0, "hosts": []}'], Columns("_id"))
    assert "there is no field '_id'" in str(problem)


def test_list_of_documents_is_never_guessed():
    with pytest.raises(ConfigError, match="several places have the field '_id': users, posts"):
        next(entries([json.dumps({"users": DOCUMENTS, "posts": DOCUMENTS})], Columns("_id")))
    order = json.dumps({"lines": DOCUMENTS}) + "\n"
    assert [type(entry) for _, entry in entries([order, order], Columns("_id"))] == [BadRecord] * 2


@pytest.mark.parametrize(
    "members",
    [
        {"tags": ["a", "b"], "empty": [], "limit": 5},
        {"counter": 0, "retries": 0, "hosts": []},
        {"anna": {"orders": DOCUMENTS}, "bob": {"orders": []}},
        {f"cart/{number}": DOCUMENTS for number in range(21)},
    ],
)
def test_values_of_a_map_may_hold_lists(members):
    assert {key: json.loads(value) for key, value, _ in read(json.dumps(members).encode())[0]} == members


@pytest.mark.parametrize("text", ['{"total_rows":5,"offset":0,"rows":[]}', '{"_rid":"x","Documents":[],"_count":0}'])
def test_metadata_of_an_empty_result_does_not_become_keys(text):
    assert list(entries([text], Columns("_id"))) == []
    with pytest.raises(ConfigError, match="wraps a list of documents"):
        next(entries([text]))


def test_total_rows_without_rows_is_an_ordinary_key():
    assert [key for key, _, _ in read(b'{"total_rows":5,"errors":[]}')[0]] == ["total_rows", "errors"]


def test_wrapped_list_loads_however_its_lines_are_broken():
    tokens = ["{", '"features":', "[", "{", '"id":"a"', "}", ",", '{"id":"b"}', ",", '{"id":"c"}', "]", "}"]
    for breaks in product(("", "\n"), repeat=len(tokens) - 1):
        text = "".join(map(str.__add__, tokens, (*breaks, "\n")))
        found = [entry for _, entry in entries(text.splitlines(keepends=True), Columns("id"))]
        assert [getattr(entry, "key", entry) for entry in found] == [b"a", b"b", b"c"], text


def test_wrapped_list_may_exceed_the_limit_of_a_line(low_limits):
    text = json.dumps({"features": [{"id": number} for number in range(20)]})
    assert [type(entry) for _, entry in entries(bounded_lines(StringIO(text)), Columns("id"))] == [Record] * 20


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("first", ['{"id": "a", "parts": [{"size": 1},', '{"id": "a", "parts":', '{"id": "a'])
def test_json_lines_after_a_truncated_first_line_are_loaded(first, count):
    lines = [f"{first}\n", *['{"id": "b"}\n'] * count]
    assert [type(entry) for _, entry in entries(lines, Columns("id"))] == [BadRecord, *[Record] * count]
