"""The commands for keys show a collection's data as its author wrote it, and scripts get the stored form."""

import json
import sys
from contextlib import nullcontext
from types import SimpleNamespace
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.cli.data import watch
from kvbus.cli.key_parts import decoded_key
from kvbus.cli.main import app
from kvbus.cli.whole_values import value_lines
from tests.sim.support.worlds import settled_world
from tests.unit.cli.simulated_commands import connect_commands, kvbus

FLAG = {"enabled": True, "percent": 78, "rules": {"country": ["DE", "NO"], "plan": ["pro"]}, "version": 90}
STORED = "audit/{acme}#new%20checkout#%d00000000000000000088#"
JSON = st.recursive(
    st.none() | st.integers() | st.text('a ,:"\\{}[]'),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text('a,:"'), inner, max_size=3),
)


@pytest.fixture
def world(monkeypatch):
    world = settled_world(1, partitions=4)
    connect_commands(world, monkeypatch)
    kvbus("keyspace", "add", "app", "--mode", "cp", "--placement", "tags")
    return world


@pytest.fixture
def client(world):
    return world.client(keyspace="app")


@pytest.fixture
def terminal(capsys, monkeypatch):
    def shown(*arguments, ks="app"):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        monkeypatch.setenv("COLUMNS", "80")
        monkeypatch.setenv("TERM", "dumb")
        assert not app([*arguments, "--ks", ks], standalone_mode=False)
        return capsys.readouterr().out

    return shown


def scanned(*arguments):
    return json.loads(kvbus("scan", *arguments, "--ks", "app", "-o", "json"))["keys"]


def store_results(client, count):
    for number in range(count):
        client.transact(lambda transaction: transaction.put("{acme}/a", "1") or 1, id=f"{number}", result_type=int)


@pytest.mark.parametrize(
    ("stored", "decoded"),
    [
        (STORED, ("audit/", '("acme", "new checkout", 88)')),
        ("a%22b#", ("", r'("a\"b",)')),
        (f"job/%u{UUID(int=1)}#", ("job/", f'(UUID("{UUID(int=1)}"),)')),
        ("flag/new%20checkout", ("flag/", '"new checkout"')),
        ("flag/checkout", None),
        ("flag/{acme}", None),
        ("page#top", None),
    ],
)
def test_only_encoded_keys_are_decoded(stored, decoded):
    assert decoded_key(stored.encode()) == decoded


@given(st.lists(JSON, max_size=3))
def test_json_is_indented_as_usual(value):
    assert value_lines(json.dumps(value).encode()) == json.dumps(value, indent=2).splitlines()


def test_indenting_changes_no_token():
    assert value_lines(b'{"a":1.10,"a":1e999}') == ["{", '  "a": 1.10,', '  "a": 1e999', "}"]


@pytest.mark.parametrize("value", ["", "{broken", ' "text" ', "[" * 100_000])
def test_other_values_stay_on_one_line(value):
    assert value_lines(value.encode()) == [value]


def test_a_terminal_gets_decoded_keys_and_whole_values(client, terminal):
    client.collection("audit/", hash_tag=True).put(("acme", "new checkout", 88), FLAG)
    label, indented = 'audit/ ("acme", "new checkout", 88)', json.dumps(FLAG, indent=2).replace("\n", "\n  ")
    assert terminal("scan") == f"{label}\n"
    assert terminal("scan", "--values") == f"{label}\n  {indented}\n"
    assert terminal("get", STORED) == f"{label}   rev {client.get(STORED).rev}\n  {indented}\n"
    assert terminal("delete", "audit/", "--prefix", "--dry-run") == f"{label}\n"


def test_a_terminal_gets_long_text_and_long_siblings_in_full(world, terminal):
    for values in (["a" * 200], ["a" * 200, "b" * 200]):
        world.client().put("note", values[-1], ctx=b"")
        shown = terminal("get", "note", ks="default")
        assert [value for value in values if value in shown] == values


def test_decoded_keys_and_indented_values_contain_no_controls(client, terminal):
    client.collection("a/").put(("\x1b\x9b\u202e\n",), ["\x9b\u202e"])
    shown = terminal("get", "a/", "--parts", json.dumps(["\x1b\x9b\u202e\n"]))
    assert [line.isprintable() for line in shown.splitlines()] == [True] * 4


def test_keys_that_would_look_alike_stay_encoded(client, terminal):
    client.put_many({"a/{b}#": "1", "a/b#": "1", "a/c#": "1"})
    assert sorted(terminal("scan").splitlines()) == ['a/ ("c",)', "a/b#", "a/{b}#"]


def test_scripts_get_stored_keys_and_values(client):
    client.put(STORED, '{"a":1}')
    assert kvbus("scan", "--ks", "app") == f"{STORED}\n1 key\n"
    assert kvbus("get", STORED, "--ks", "app") == '{"a":1}'
    for command in (("scan", "--values"), ("get", STORED, "-o", "table")):
        assert kvbus(*command, "--ks", "app").splitlines()[2].split()[:2] == [STORED, '{"a":1}']


def test_scan_omits_stored_results_unless_they_are_requested(client):
    store_results(client, 3)
    client.put("{acme}/b", "1")
    assert scanned() == scanned("--limit", 2) == ["{acme}/a", "{acme}/b"]
    assert scanned("--limit", 1) == ["{acme}/a"]
    assert len(scanned("--internal")) == 5


def test_watch_omits_stored_results_on_a_terminal(client, terminal, monkeypatch):
    store_results(client, 1)
    client.put("{acme}#", "2")
    changes = [SimpleNamespace(key=each.key, values=each.values) for each in client.scan(with_values=True)]
    connection = SimpleNamespace(client=SimpleNamespace(watch=lambda prefix, initial: changes))
    monkeypatch.setattr(watch, "connected", lambda *_: nullcontext(connection))
    assert terminal("watch") == '("acme",)  2\n{acme}/a  1\n'
    assert "kvbus-result" in kvbus("watch")


@pytest.mark.parametrize("hash_tag", [False, True])
@pytest.mark.parametrize("ks", ["app", "default"])
def test_parts_name_the_keys_of_an_existing_collection(world, hash_tag, ks):
    log = world.client(keyspace=ks).collection("log/", hash_tag=hash_tag)
    log.put(("acme2", 1), 1)
    parts = ["log/", "--parts", json.dumps(["acme", -88, {"uuid": str(UUID(int=1))}]), "--ks", ks]
    kvbus("put", *parts, "2")
    assert log.get(("acme", -88, UUID(int=1))) == 2
    assert kvbus("get", *parts) == "2"
    assert kvbus("scan", "log/", "--parts", '["acme"]', "--ks", ks).endswith("\n1 key\n")
    kvbus("delete", *parts)
    log.put(("acme", 1), 3)
    assert kvbus("delete", "log/", "--parts", '["acme"]', "--prefix", "--ks", ks) == "deleted 1 key\n"
    assert [*log.items()] == [(("acme2", 1), 1)]


@pytest.mark.parametrize(
    ("arguments", "stored"),
    [
        (["a/", "--ks", "app"], "a/{b%20c}"),
        (["a/", "--ks", "app", "--no-hash-tag"], "a/b%20c"),
        (["", "--ks", "app"], "{b%20c}"),
        (["{t}/", "--ks", "app"], "{t}/b%20c"),
        (["a/"], "a/b%20c"),
        (["a/", "--hash-tag"], "a/{b%20c}"),
    ],
)
def test_the_placement_or_an_option_decides_the_hash_tag_of_an_empty_collection(world, arguments, stored):
    assert json.loads(kvbus("put", *arguments, "1", "--parts", '"b c"', "-o", "json"))["key"] == stored


def test_the_bounds_of_a_scan_with_parts_are_parts(client):
    for number in range(5):
        client.collection("log/", hash_tag=True).put(("a", number), 1)
    keys = scanned("log/", "--parts", '["a"]', "--start", '["a", 1]', "--end", '["a", 3]')
    assert [key[-2] for key in keys] == ["1", "2"]


@pytest.mark.parametrize(
    "arguments",
    [
        *(
            ["--parts", parts]
            for parts in ("acme", "[]", "7", "[1.5]", "[true]", "[{}]", '[{"uuid": 1}]', r'["\ud800"]')
        ),
        ["--parts", '"acme"', "--prefix"],
        ["--hash-tag"],
    ],
)
def test_invalid_parts_are_usage_errors(arguments):
    assert "--parts" in kvbus("delete", "log/", *arguments, code=2)
