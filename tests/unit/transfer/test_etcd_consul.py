"""``kvbus load`` with exports from etcd and Consul."""

import json

import pytest

from kvbus.transfer.file_formats import entries
from kvbus.transfer.records import BadRecord, Record, Version

HEADER = {"cluster_id": 14841639068965178418, "member_id": 10276657743932975437, "revision": 4, "raft_term": 2}
CART = {"key": "Y2FydA==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "YXBwbGU="}
EMPTY = {"key": "/w==", "create_revision": 3, "mod_revision": 4, "version": 2, "lease": 7587869}
STORED = [Record(b"cart", (Version(b"apple", None),)), Record(b"\xff", (Version(b"", None),))]


def read(text: str) -> tuple[list[Record | BadRecord], list[str]]:
    notes: list[str] = []
    return [entry for _, entry in entries(text.splitlines(keepends=True), note=notes.append)], notes


@pytest.mark.parametrize("indent", [None, 2])
def test_an_export_of_etcd_is_loaded(indent: int | None) -> None:
    found, notes = read(json.dumps({"header": HEADER, "kvs": [CART, EMPTY], "count": 2}, indent=indent) + "\n")
    assert found == STORED
    assert ["--ttl-ms" in note for note in notes] == [True]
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
        {"key": "bad", "flags": 0, "value": "apple!"},
    ]
    found, notes = read(json.dumps(exported, indent=indent))
    assert found[:2] == [STORED[0], Record(b"shop/", (Version(b"", None),))]
    assert "the value of bad is not Base64" in str(found[2])
    assert "Consul" in notes[0]


def test_etcd_export_with_only_empty_values_needs_an_option() -> None:
    text = json.dumps({"header": HEADER, "kvs": [EMPTY], "more": True, "count": 2})
    assert "--empty-values" in str(read(text)[0][0])
    record, problem = (entry for _, entry in entries([text], empty_values=True))
    assert record == STORED[1]
    assert "--limit" in str(problem)


@pytest.mark.parametrize(
    ("fields", "dropped"), [({}, []), ({"Flags": 42}, ["flags"]), ({"Session": "a"}, ["sessions"])]
)
def test_dropped_consul_metadata_is_reported(fields, dropped) -> None:
    found, notes = read(json.dumps([{"Key": "cart", "Flags": 0, "Value": "YXBwbGU=", **fields}]))
    assert found == STORED[:1]
    assert [word for word in ("flags", "sessions") if word in " ".join(notes)] == dropped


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
