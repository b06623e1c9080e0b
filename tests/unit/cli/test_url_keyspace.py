"""How the keyspace of a cluster URL affects the commands that also work without ``--ks``."""

import json

import pytest

from kvbus.core.keyspace import Keyspace
from tests.sim.support.worlds import settled_world
from tests.unit.cli.simulated_commands import connect_commands, kvbus

NAMES = ("default", "shop", "bank")


@pytest.fixture
def world(monkeypatch):
    keyspaces = {name: Keyspace(name=name, mode="ap" if name == "default" else "cp") for name in NAMES}
    world = settled_world(3, seed=1, partitions=4, keyspaces=keyspaces, run_seconds=3)
    connect_commands(world, monkeypatch)
    monkeypatch.setenv("KVBUS_CONNECT", "kvbus://127.0.0.1:7400/shop")
    return world


def test_a_url_does_not_conflict_with_all_keyspaces(world):
    for name in NAMES:
        world.client(keyspace=name).put("key", name)
    assert "3 keys of bank, default, shop" in kvbus("dump", "--all-keyspaces")
    assert "1 key of shop" in kvbus("dump")
    assert "1 key of bank" in kvbus("dump", "--ks", "bank")
    assert kvbus("get", "key").split()[0] == "shop"
    assert "cannot be combined" in kvbus("dump", "--all-keyspaces", "--ks", "shop", code=2)


@pytest.mark.parametrize("keyspace", ["shop", "default"])
def test_load_writes_only_to_the_keyspace_in_the_url(world, tmp_path, monkeypatch, keyspace):
    monkeypatch.setenv("KVBUS_CONNECT", f"kvbus://127.0.0.1:7400/{keyspace}")
    records = [{"key": "unnamed", "value": "1"}, {"key": "named", "value": "2", "keyspace": "bank"}]
    (file := tmp_path / "records.jsonl").write_text("\n".join(map(json.dumps, records)))
    assert f"line 2 is for keyspace 'bank', but --ks or the URL names '{keyspace}'" in kvbus("load", file, code=1)
    assert [list(world.client(keyspace=name).scan()) for name in NAMES] == [[], [], []]
    monkeypatch.setenv("KVBUS_CONNECT", "kvbus://127.0.0.1:7400/?routing=direct")
    assert "2 keys loaded into bank, default" in kvbus("load", file)


def test_a_dump_raises_the_revisions_of_the_keyspace_in_the_url(world, tmp_path, monkeypatch):
    prepared = []
    monkeypatch.setattr("kvbus.cli.transfer.revisions.Revisions.prepare", lambda _, name, source: prepared.append(name))
    world.client(keyspace="bank").put("key", "value")
    kvbus("dump", "--ks", "bank", "--output", file := tmp_path / "bank.jsonl")
    kvbus("load", file)
    assert prepared == ["shop"]


def test_the_suggested_put_names_the_default_keyspace_if_the_url_has_another(world):
    for value in ("beer", "crisps"):
        world.client().put("cart", value, ctx=b"")
    assert "kvbus put --ks default --ctx" in kvbus("get", "cart", "--ks", "default", code=1)
