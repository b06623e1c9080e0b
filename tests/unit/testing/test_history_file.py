"""History files round-trip, and an invalid line is reported with the fix."""

import json
from pathlib import Path
from random import Random

import pytest

from kvbus.errors import HistoryError
from kvbus.testing import History, Operation, history_lines, parsed_history, read_history, write_history
from tests.unit.testing.exhaustive_judge import small_history

HEADER = '{"kvbus_history": 1}'


def test_random_histories_round_trip(tmp_path: Path) -> None:
    for seed in range(200):
        history = History(small_history(Random(seed)).operations, {"seed": seed, "mode": "cp"})
        write_history(history, tmp_path / "h.jsonl")
        assert read_history(tmp_path / "h.jsonl") == history


def test_all_fields_round_trip_and_unset_ones_are_omitted() -> None:
    full = Operation(
        client=1, op="get", key="ключ\u2028", start=0.1, end=0.30000000000000004, outcome="ok", found=("é", "\udcff\n"),
        rev=2, degraded=True, error="e", node="n1", final=True,
    )  # fmt: skip
    bare = Operation(client=2, op="remove", key="k", start=5, element="x")
    lines = list(history_lines(History((full, bare))))
    assert parsed_history("\n".join(lines)) == History((full, bare))
    assert json.loads(lines[2]) == {
        "client": 2, "op": "remove", "key": "k", "start": 5, "outcome": "unknown", "element": "x"
    }  # fmt: skip


def test_json_array_is_read_like_json_lines() -> None:
    history = small_history(Random(3))
    lines = list(history_lines(history))
    assert parsed_history(f" [{','.join(lines)}]\n") == history


def test_unicode_line_separators_are_allowed_in_strings() -> None:
    line = '{"client": 1, "op": "get", "key": "a\u2028b\x85c", "start": 0}'
    assert parsed_history(f"{HEADER}\n{line}\n").operations[0].key == "a\u2028b\x85c"


def test_empty_lines_and_crlf_are_accepted() -> None:
    text = f'{HEADER}\r\n\r\n{{"client": 1, "op": "get", "key": "k", "start": 0, "end": null}}\r\n\n'
    assert parsed_history(text.encode()).operations == (Operation(client=1, op="get", key="k", start=0),)


def test_integer_may_be_written_as_a_float() -> None:
    line = '{"client": 1.0, "op": "cas", "key": "k", "start": 0.0, "expected": 2.0}'
    [operation] = parsed_history(f"{HEADER}\n{line}\n").operations
    assert [repr(number) for number in (operation.client, operation.expected)] == ["1", "2"]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("nonsense", "line 3: not JSON (Expecting value: line 1 column 1 (char 0)); write one object per line"),
        ("[" * 100_000, "line 3: not JSON"),
        ("7", "line 3: an operation must be an object, as in {"),
        ('{"client": 1, "op": "get", "start": 0}', "line 3: key is missing; an operation needs at least {"),
        ('{"client": 1, "op": "get", "key": "k", "start": "0"}', 'line 3: start must be a time in seconds, not "0"'),
        ('{"client": true, "op": "get", "key": "k", "start": 0}', "line 3: client must be a whole number, not true"),
        (
            '{"client": 1, "op": "put", "key": "k", "start": 0, "value": 1}',
            "line 3: value must be text, not 1",
        ),
        (
            '{"client": 1, "op": "get", "key": "k", "start": 0, "found": "a"}',
            'line 3: found must be a list of strings, not "a"',
        ),
        (
            '{"client": 1, "op": "get", "key": "k", "start": 0, "found": [1]}',
            "found must be a list of strings, not [1]",
        ),
        (
            '{"client": 1, "op": "get", "key": "k", "start": 0, "final": 1}',
            "line 3: final must be true or false, not 1",
        ),
        (
            '{"client": 1, "op": "get", "key": "k", "start": 0, "ended": 1}',
            "line 3: there is no field 'ended'; the fie",
        ),
        ('{"client": 1, "op": "get", "key": "k", "start": 0, "end": -1}', "line 3: end (-1) must be a time in seconds"),
        ('{"client": 1, "op": "get", "key": "k", "start": NaN}', "line 3: start must be a time in seconds, not nan"),
        ('{"client": 1, "op": "put", "key": "k", "start": 0}', "line 3: a put needs value; record what the client s"),
    ],
)
def test_invalid_line_is_reported_with_the_fix(line: str, message: str) -> None:
    good = '{"client": 1, "op": "get", "key": "k", "start": 0}'
    with pytest.raises(HistoryError) as refused:
        parsed_history(f"{HEADER}\n{good}\n{line}\n{good}\n")
    assert message in str(refused.value)


def test_invalid_array_element_is_reported_by_its_position() -> None:
    with pytest.raises(HistoryError, match="operation 2: an operation must be an object"):
        parsed_history(f'[{HEADER}, {{"client": 1, "op": "get", "key": "k", "start": 0}}, 7]')


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"kvbus_history": 0}', '{"client": 1, "op": "get"}', "7"])
def test_a_history_begins_with_its_header(text: str) -> None:
    with pytest.raises(HistoryError, match=r"the header is missing; begin with .\"kvbus_history\": 1"):
        parsed_history(text)


def test_newer_history_version_is_rejected() -> None:
    with pytest.raises(HistoryError, match="the file has version 2, but this kvbus reads version 1; use a newer kvbus"):
        parsed_history('{"kvbus_history": 2}')


def test_duplicate_field_is_rejected() -> None:
    with pytest.raises(HistoryError, match="line 2: 'key' appears twice"):
        parsed_history(f'{HEADER}\n{{"client": 1, "op": "get", "key": "a", "key": "b", "start": 0}}')


def test_invalid_utf8_is_reported_with_its_offset() -> None:
    with pytest.raises(HistoryError, match="byte 21 is not valid UTF-8; save the file as UTF-8"):
        parsed_history(HEADER.encode() + b"\n\xff")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_windows_encodings_and_line_endings_are_read(encoding: str) -> None:
    text = '{"kvbus_history": 1}\r\n{"client": 1, "op": "get", "key": "é", "start": 1}\r\n'
    assert parsed_history(text.encode(encoding)) == parsed_history(text)
