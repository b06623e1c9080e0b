"""``kvbus load`` with exports from etcd and Consul."""

import json

import pytest

from kvbus.errors import ConfigError
from kvbus.transfer.csv_tables import Columns
from kvbus.transfer.file_formats import entries
from kvbus.transfer.records import BadRecord, Record, Version

HEADER = {"cluster_id": 14841639068965178418, "member_id": 10276657743932975437, "revision": 4, "raft_term": 2}
CART = {"key": "Y2FydA==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "YXBwbGU="}
EMPTY = {"key": "/w==", "create_revision": 3, "mod_revision": 4, "version": 2}
STORED = [Record(b"cart", (Version(b"apple", None),)), Record(b"\xff", (Version(b"", None),))]


def read(text: str) -> tuple[list[Record | BadRecord], list[str]]:
    notes: list[str] = []
    return [entry for _, entry in entries(text.splitlines(keepends=True), note=notes.append)], notes


@pytest.mark.parametrize("indent", [None, 2])
def test_an_export_of_etcd_is_loaded(indent: int | None) -> None:
    found, notes = read(json.dumps({"header": HEADER, "kvs": [CART, EMPTY], "count": 2}, indent=indent) + "\n")
    assert (found, notes) == (STORED, [])
    assert read(json.dumps({"header": HEADER})) == ([], [])


def test_incomplete_etcd_export_is_reported() -> None:
    found, _ = read(json.dumps({"header": HEADER, "kvs": [CART], "more": True, "count": 9}))
    assert found[0] == STORED[0]
    assert "etcd had 9 keys, but the file has only 1" in str(found[1])
    [problem], _ = read(json.dumps({"header": HEADER, "kvs": [{"key": "Y2FydA=="}], "count": 1}))
    assert "--keys-only" in str(problem)


@pytest.mark.parametrize("indent", [None, "\t"])
def test_an_export_of_consul_is_loaded(indent: str | None) -> None:
    exported = [
        {"key": "cart", "flags": 0, "value": "YXBwbGU="},
        {"key": "shop/", "flags": 0, "value": "", "namespace": "default", "partition": "default"},
    ]
    found, notes = read(json.dumps(exported, indent=indent))
    assert found == [STORED[0], Record(b"shop/", (Version(b"", None),))]
    assert "Consul" in notes[0]


def test_etcd_export_with_only_empty_values_needs_an_option() -> None:
    text = json.dumps({"header": HEADER, "kvs": [EMPTY], "more": True, "count": 2})
    assert "--empty-values" in str(read(text)[0][0])
    record, problem = (entry for _, entry in entries([text], empty_values=True))
    assert record == STORED[1]
    assert "--limit" in str(problem)


@pytest.mark.parametrize(("fields", "dropped"), [({}, []), ({"Flags": 42}, ["flags"])])
def test_dropped_consul_metadata_is_reported(fields, dropped) -> None:
    found, notes = read(json.dumps([{"Key": "cart", "Flags": 0, "Value": "YXBwbGU=", **fields}]))
    assert found == STORED[:1]
    assert [word for word in ("flags",) if word in " ".join(notes)] == dropped


@pytest.mark.parametrize("without_flags", [0, 1])
def test_consul_entry_without_flags_is_decoded_like_the_others(without_flags) -> None:
    exported = [{"key": "cart", "flags": 0, "value": "YXBwbGU="} for _ in range(2)]
    del exported[without_flags]["flags"]
    assert read(json.dumps(exported))[0] == [STORED[0]] * 2


@pytest.mark.parametrize("entry", [CART, {"key": "cart", "flags": 0, "value": "YXBwbGU="}])
def test_lines_do_not_mix_plain_and_encoded_values(entry) -> None:
    lines = [json.dumps(entry) + "\n", '{"key": "a", "value": "blue", "ttl_ms": 5}\n']
    assert "has other fields" in str(read("".join(lines))[0][1])
    assert "stored as plain text" in str(read("".join(reversed(lines)))[0][1])


@pytest.mark.parametrize(
    "export",
    [
        {"header": HEADER, "kvs": [{**CART, "lease": 7587869}, EMPTY]},
        [{"Key": "cart", "Flags": 0, "Value": "YXBwbGU=", "Session": "a"}, {"Key": "b", "Flags": 0, "Value": None}],
    ],
)
def test_leased_key_is_loaded_only_with_a_ttl(export) -> None:
    (problem, ordinary), _ = read(json.dumps(export))
    assert "--lease-ttl-ms" in str(problem)
    found = [entry for _, entry in entries([json.dumps(export)], lease_ttl_ms=5)]
    assert found == [Record(b"cart", (Version(b"apple", 5),)), ordinary]
    assert ordinary.versions == (Version(b"", None),)


@pytest.mark.parametrize("layout", ["{}\n{}\n", "[{},\n{}]"])
@pytest.mark.parametrize("mark", ["Flags", "ModRevision"])
@pytest.mark.parametrize("plain", ["db-1:5432", 8080])
def test_one_plain_value_shows_that_none_is_base64(layout, mark, plain) -> None:
    listed = ({"Key": "mode", mark: 0, "Value": "prod"}, {"Key": "host", mark: 0, "Value": plain})
    lines = layout.format(*map(json.dumps, listed)).splitlines(keepends=True)
    with pytest.raises(ConfigError, match="--key key --value value"):
        next(entries(lines))
    values = [entry.versions[0].value for _, entry in entries(lines, Columns("key", "value"))]
    assert values == [b"prod", str(plain).encode()]
