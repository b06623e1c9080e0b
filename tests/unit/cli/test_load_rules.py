"""Where ``kvbus load`` writes, what a collection reads afterwards, and when the command fails."""

import gzip
import json
from dataclasses import dataclass

import pytest

from kvbus.core.keyspace import Keyspace
from tests.sim.support.worlds import settled_world
from tests.unit.cli.simulated_commands import connect_commands, kvbus

NAMES = ("default", "shop", "bank")


@pytest.fixture
def world(monkeypatch):
    keyspaces = {name: Keyspace(name=name) for name in NAMES}
    world = settled_world(3, seed=1, partitions=4, keyspaces=keyspaces, run_seconds=3)
    connect_commands(world, monkeypatch)
    return world


@pytest.fixture
def load(world, tmp_path):
    def run(text, *options, code=0):
        (file := tmp_path / "file").write_text(text)
        return kvbus("load", file, *options, code=code)

    return run


@pytest.fixture
def dumps(world, tmp_path):
    """Return the lines of a dump of each keyspace. The keyspaces are empty again."""
    lines = {}
    for name in NAMES:
        client, file = world.client(keyspace=name), tmp_path / f"{name}.jsonl"
        client.put_many(dict.fromkeys("abc", json.dumps(name)))
        kvbus("dump", "--ks", name, "--output", file)
        client.delete_many([*"abc"])
        lines[name] = file.read_text().splitlines(keepends=True)
    return lines


@pytest.fixture
def old_dumps(dumps):
    """Return the lines of dumps as releases up to 0.11 wrote them, in which only the first line names the keyspace."""
    return {name: [line.replace(f', "dumped_from": "{name}"', "") for line in lines] for name, lines in dumps.items()}


def counts(world):
    return [len(list(world.client(keyspace=name).scan())) for name in NAMES]


@pytest.mark.parametrize("fixture", ["dumps", "old_dumps"])
def test_each_dump_goes_to_the_keyspace_that_it_names(world, load, request, fixture):
    dumps = request.getfixturevalue(fixture)
    load("".join(dumps["shop"]))
    assert counts(world) == [0, 3, 0]
    load("".join(dumps["bank"] + dumps["default"] + dumps["shop"]))
    assert [json.loads(world.client(keyspace=name).get("b").value) for name in NAMES] == [*NAMES]


@pytest.mark.parametrize("name", ["dump.jsonl", "dump.csv"])
def test_each_record_of_a_dump_returns_to_its_keyspace(world, load, tmp_path, name):
    (client := world.client(keyspace="shop")).put_many({"a": "1", "b": "2", "c": b"\xff", "d": "4"})
    kvbus("dump", "--ks", "shop", "--output", tmp_path / name)
    client.delete_many([*"abcd"])
    lines = (tmp_path / name).read_text().splitlines(keepends=True)
    header, lines = "".join(lines[:-4]), lines[-4:]
    for line in lines:
        load(header + line, "--partial")
    assert counts(world) == [0, 4, 0]
    load(header + lines[1], "--ks", "bank")
    assert counts(world) == [0, 4, 1]


def test_sorted_dumps_return_to_their_keyspaces(world, load, dumps):
    load("".join(sorted(dumps["shop"] + dumps["default"] + dumps["bank"], reverse=True)))
    assert [json.loads(world.client(keyspace=name).get("b").value) for name in NAMES] == [*NAMES]


def test_added_record_belongs_only_to_a_dump_that_surrounds_it(world, load, dumps):
    first, middle, last = dumps["shop"]
    added = '{"key": "x", "value": "1"}\n'
    for text in (middle + added, added + middle, first + middle + last + added):
        assert "--ks" in load(text, code=1)
    load(first + middle + added + last)
    assert counts(world) == [0, 4, 0]


def test_plain_dump_names_no_keyspace(world):
    world.client(keyspace="shop").put("a", "1")
    assert kvbus("dump", "--ks", "shop", "--plain").startswith('{"key": "a", "value": "1"}\n')


def test_records_whose_dump_is_uncertain_need_a_keyspace(world, load, old_dumps):
    shop, bank, plain = old_dumps["shop"], old_dumps["bank"], ['{"key": "x", "value": "1"}\n']
    for lines in (shop[::-1], shop[1:], bank[:1] + shop, bank + plain, bank + shop[1:], ["x" + shop[0], *shop[1:2]]):
        for options in ((), ("--partial",)):
            assert "--ks" in load("".join(lines), *options, code=1)
    assert "--ks" in load(shop[1], "--partial", code=1)
    assert "stored in the keyspace default" in load("".join(shop[1:]), code=1)
    assert counts(world) == [0, 0, 0]
    load("".join(shop[::-1]), "--ks", "bank")
    assert counts(world) == [0, 0, 3]


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_large_dump_without_its_first_line_writes_nothing(world, old_dumps, tmp_path, monkeypatch, pack):
    monkeypatch.setattr("kvbus.transfer.bulk_writer._CHUNK_RECORDS", 1)
    (file := tmp_path / "file").write_bytes(pack("".join(old_dumps["shop"][1:]).encode()))
    assert "--ks" in kvbus("load", file, code=1)
    assert counts(world) == [0, 0, 0]
    file.write_bytes(pack(b'{"key": "a", "value": "dump_info"}\n{"key": "b", "value": ""}\n'))
    kvbus("load", file)
    assert counts(world) == [2, 0, 0]


@pytest.mark.parametrize("lost", [0, 1, 2])
def test_dump_that_lacks_any_line_needs_partial(load, dumps, lost):
    del dumps["shop"][lost]
    assert "the dump is incomplete" in load("".join(dumps["shop"]), "--ks", "shop", "--last-wins", code=1)
    load("".join(dumps["shop"]), "--ks", "shop", "--partial")


def test_strings_of_a_dump_are_never_encoded_again(world, load, dumps):
    assert "omit --strings" in load("".join(dumps["shop"]), "--collection", "c/", "--strings", "text", code=1)
    assert counts(world) == [0, 0, 0]


def test_a_field_that_only_shares_the_name_of_consuls_flags_decides_no_encoding(world, load):
    load(json.dumps([{"key": "a", "value": "test"}, {"key": "b", "value": {}, "flags": ["beta"]}]), code=1)
    assert world.client().get("a").value == b"test"


def test_repeated_key_needs_last_wins(world, load):
    table = "key,value\na,1\nb,2\na,3\n"
    (problem,) = json.loads(load(table, "--partial", "--ks", "default", "-o", "json", code=1))["problems"]
    assert "earlier value: 1; the first is a in line 4" in problem
    assert load(table, "--last-wins").startswith("3 records loaded")
    assert world.client().get("a").value == b"3"


@pytest.mark.parametrize(
    ("options", "code", "expected"),
    [
        ((), 1, {"word": "dark", "number": 1}),
        (("--strings", "text"), 0, {"word": "dark", "number": 1, "digits": "10115", "quoted": '"dark"'}),
        (("--strings", "json"), 1, {"number": 1, "digits": 10115, "quoted": "dark"}),
    ],
)
def test_collection_gets_a_string_only_in_the_form_that_was_meant(world, load, options, code, expected):
    settings = {"word": "dark", "number": 1, "digits": "10115", "quoted": '"dark"'}
    assert ("--strings text" in load(json.dumps(settings), "--collection", "c/", *options, code=code)) == bool(code)
    assert dict(world.client().collection("c/").items()) == expected


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("key,value\na,1\nb,dark\n", "--strings text"),
        ("key,value\na,1\nb,null\n", "cannot hold null"),
        ('{"a": 1, "b": null}', "cannot hold null"),
        ('[{"key": "a", "value": 1}, {"key": "b", "value_b64": "/w=="}]', "without --collection"),
        ('[{"key": "a", "value": 1}, {"key": "b", "members": ["x"]}]', "without --collection"),
    ],
)
def test_value_that_a_collection_cannot_read_is_skipped(world, load, text, reason):
    assert reason in load(text, "--collection", "c/", code=1)
    assert [entry.key for entry in world.client().scan()] == [b"c/a"]


@pytest.mark.parametrize(("option", "expiring"), [("--lease-ttl-ms", [False, True]), ("--ttl-ms", [True, True])])
def test_leased_key_is_never_stored_without_a_ttl(world, load, option, expiring):
    entries = [{"key": "YQ==", "value": "eA==", "mod_revision": 2}, {"key": "Yg==", "mod_revision": 2, "lease": 7}]
    export = json.dumps({"header": {"revision": 2}, "kvs": entries})
    assert "--lease-ttl-ms" in load(export, code=1)
    assert counts(world) == [1, 0, 0]
    load(export, option, "60000")
    assert [world.client().get(key, with_ttl=True).ttl_ms is not None for key in "ab"] == expiring


@pytest.mark.parametrize("header", ["key,value", "key,value,ttl_ms"])
@pytest.mark.parametrize(
    ("strings", "code", "expected"), [("text", 0, {"a": "dark", "b": "100"}), ("json", 1, {"b": 100})]
)
def test_strings_applies_to_cells(world, load, header, strings, code, expected):
    rows = "a,dark\nb,100\n" if header == "key,value" else "a,dark,60000\nb,100,60000\n"
    load(f"{header}\n{rows}", "--collection", "c/", "--strings", strings, code=code)
    assert dict(world.client().collection("c/").items()) == expected


def test_dump_keeps_its_values_in_the_collection_of_its_keyspace(world, load, dumps):
    collection = world.client(keyspace="shop").collection("c/", hash_tag=True)
    collection.put("a", "old")
    load("".join(dumps["shop"]), "--collection", "c/")
    assert dict(collection.items()) == dict.fromkeys("abc", "shop")


def test_a_collection_converts_the_texts_of_a_table(world, load):
    @dataclass
    class Product:
        sku: str
        price: float
        stock: int = 0

    load("sku,price,stock\n0017,2.50,3\ngreen tea,4,\n", "--key", "sku", "--collection", "product/")
    products = dict(world.client().collection("product/", Product).items())
    assert products == {"0017": Product("0017", 2.5, 3), "green tea": Product("green tea", 4.0)}


def test_the_summary_counts_the_lines_that_stray_quotes_have_cost(load):
    output = load("key,value\n" + 'a,"fan\nb,plain\nc,12" pipe\n' * 12, "--ks", "shop", code=1)
    assert "not loaded: 12, which span 36 lines" in " ".join(output.split())
