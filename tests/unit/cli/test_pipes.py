"""A pipe gets keys, members and values as they are stored, or the command fails."""

import pytest
from typer.testing import CliRunner

from kvbus.cli.main import app
from kvbus.core.keyspace import Keyspace
from tests.sim.support.worlds import settled_world
from tests.unit.cli.simulated_commands import connect_commands, kvbus

NAMES = [b"\xff", *(name.encode() for name in ("北\u3000南", "10\u00a0km", "\U0001f469\u200d\U0001f4bb", "a\\nb"))]
LISTINGS = [
    ("scan",),
    ("delete", "tag/", "--prefix", "--dry-run"),
    ("members", "set", "--ks", "shop"),
    ("get", "set", "--ks", "shop"),
]


@pytest.fixture
def client(monkeypatch):
    keyspaces = {
        "default": Keyspace(name="default"),
        "shop": Keyspace(name="shop", mode="cp", placement="one", typed=True),
    }
    world = settled_world(1, seed=1, partitions=4, keyspaces=keyspaces, run_seconds=3)
    connect_commands(world, monkeypatch)
    return world.client()


def store(client, names):
    client.put_many(dict.fromkeys(names, "1")), client.add("set", *names, keyspace="shop")


@pytest.mark.parametrize("words", LISTINGS, ids=" ".join)
def test_each_line_is_a_stored_name(client, words):
    store(client, names := [b"tag/" + name for name in NAMES])
    assert sorted(CliRunner().invoke(app, words).stdout_bytes.split(b"\n")) == [b"", *sorted(names)]


@pytest.mark.parametrize("words", LISTINGS, ids=" ".join)
def test_a_name_that_would_be_two_lines_is_refused_before_any_output(client, words):
    store(client, [b"tag/a", b"tag/b\ntag/c"])
    done = CliRunner().invoke(app, words)
    assert (done.exit_code, done.stdout, "-o json" in done.stderr) == (1, "", True)


def test_a_field_is_written_as_it_is_stored_unless_its_name_has_a_tab(client):
    client.set_fields("map", {"10\u00a0km": "a\tb"}, keyspace="shop")
    assert kvbus("fields", "map", "--ks", "shop") == "10\u00a0km\ta\tb\n"
    client.set_fields("map", {"a\tb": "c"}, keyspace="shop")
    assert "-o json" in kvbus("fields", "map", "--ks", "shop", code=1)


def test_a_get_of_siblings_fails_unless_a_format_is_named(client):
    client.put("host", "db1", ctx=b""), client.put("host", "db2", ctx=b"")
    done = CliRunner().invoke(app, ["get", "host"])
    assert (done.exit_code, done.stdout, "2 siblings" in done.stderr) == (1, "", True)
    assert "db2" in kvbus("get", "host", "-o", "table")


@pytest.mark.parametrize(
    "other", [("--expect", "day=4/owner=0"), ("--get", "day=4/owner"), ("--delete", "day=4/owner")]
)
def test_a_transaction_does_not_split_one_key_in_two_places(client, other):
    assert "kvbus cas" in kvbus("txn", "--ks", "shop", "--put", "day=4/owner=anna", *other, code=2)
    kvbus("txn", "--ks", "shop", "--put", "day=4/owner=anna", "--expect", "day=0")
    assert client.get("day", keyspace="shop").value == b"4/owner=anna"
