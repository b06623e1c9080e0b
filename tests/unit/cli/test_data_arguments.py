"""A word on the command line names the same key in each command, locale and version of Python."""

import json

import pytest

from kvbus.core.keyspace import Keyspace
from tests.sim.support.worlds import settled_world
from tests.unit.cli.simulated_commands import connect_commands, kvbus

# Python 3.15 passes the Latin-1 byte of an accented letter as a surrogate.
CAFE = "caf\udce9"


@pytest.fixture
def client(monkeypatch):
    keyspaces = {"default": Keyspace(name="default", mode="cp", typed=True)}
    world = settled_world(1, seed=1, partitions=4, keyspaces=keyspaces, run_seconds=3)
    connect_commands(world, monkeypatch)
    monkeypatch.setattr("locale.getencoding", lambda: "iso-8859-1")
    return world.client()


@pytest.mark.parametrize(
    ("words", "value"),
    [
        (("put", CAFE, CAFE), "café"),
        (("cas", CAFE, CAFE, "--rev", "0"), "café"),
        (("txn", "--put", f"{CAFE}={CAFE}"), "café"),
        (("incr", CAFE), "1"),
    ],
)
def test_key_and_value_are_stored_as_utf_8(client, words, value):
    kvbus(*words)
    assert client.get("café").value == value.encode()
    kvbus("touch", CAFE, "60000")
    assert json.loads(kvbus("get", CAFE, "-o", "json"))["key"] == "café"
    assert "café" in kvbus("scan", CAFE)
    assert "café" in kvbus("dump", CAFE)


def test_members_and_parts_are_stored_as_utf_8(client):
    kvbus("add", CAFE, CAFE)
    assert "café".encode() in client.members("café")
    kvbus("put", f"{CAFE}/", "1", "--parts", f'["{CAFE}"]')
    assert client.collection("café/").get(("café",)) == 1
