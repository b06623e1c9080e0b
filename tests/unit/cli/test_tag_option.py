"""The option ``--tag``, which selects one tenant's keys in all collections."""

import json
from itertools import count
from uuid import UUID

import pytest
import typer

from kvbus.cli.backup import progress
from kvbus.cli.backup.restore import _no_match_message
from kvbus.cli.key_parts import stored_tag
from kvbus.core.backup.marker import Marker
from kvbus.core.backup.selection import KeySelection
from kvbus.transfer import export
from tests.sim.support.switches import cluster
from tests.unit.cli.simulated_commands import connect_commands, kvbus

TENANTS = {"acme": "acme", "a b": "a b", "42": "42", "[42]": 42, f'[{{"uuid": "{UUID(int=1)}"}}]': UUID(int=1)}


@pytest.fixture
def client(monkeypatch):
    world = cluster("cp", 1, values={}, placement="tags")
    connect_commands(world, monkeypatch)
    client = world.client()
    for prefix in ("order/", "user/"):
        for tenant in TENANTS.values():
            client.collection(prefix, hash_tag=True).put((tenant, 1), str(tenant))
    return client


def test_dump_and_delete_select_one_tenant_in_all_collections(client):
    orders, remaining = client.collection("order/", hash_tag=True), [*TENANTS.values()]
    for tag, tenant in TENANTS.items():
        assert "2 keys of default written" in kvbus("dump", "--tag", tag)
        assert "1 key of default written" in kvbus("dump", "user/", "--tag", tag)
        assert len(json.loads(kvbus("delete", "--tag", tag, "--dry-run", "-o", "json"))["keys"]) == 2
        assert "deleted 2 keys" in kvbus("delete", "--tag", tag)
        remaining.remove(tenant)
        assert {key[0] for key, _ in orders.items()} == set(remaining)
    assert "no key in default has the hash tag {acme}" in kvbus("dump", "--tag", "acme", code=3)


@pytest.mark.parametrize(("text", "spelling"), [("42", "[42]"), (UUID(int=1).hex, [*TENANTS][-1])])
def test_string_tag_fails_if_only_its_integer_or_uuid_has_keys(client, text, spelling):
    assert "deleted 2 keys" in kvbus("delete", "--tag", "42")
    index = client.collection("order/", hash_tag=True).index("text:status")
    index.create()
    commands = (["delete"], ["delete", "--dry-run"], ["dump"], ["index", "query", index.id, "open", "--count"])
    for command in commands:
        assert f"pass --tag '{spelling}'" in kvbus(*command, "--tag", text, code=1)
    assert "no key" in kvbus("delete", "--tag", f'["{text}"]')
    assert "deleted 2 keys" in kvbus("delete", "--tag", spelling)
    assert "no key" in kvbus("delete", "--tag", text)


def test_query_without_matches_succeeds_if_the_string_tag_has_keys(client):
    index = client.collection("order/", hash_tag=True).index("text:status")
    index.create()
    assert kvbus("index", "query", index.id, "open", "--count", "--tag", "42") == "0\n"


def test_dump_dates_a_ttl_by_its_page_and_not_by_the_start_of_the_scan(monkeypatch):
    world = cluster("cp", 1, values={}, placement="one")
    connect_commands(world, monkeypatch)
    world.client().put_many({f"{{other}}{number}": "1" for number in range(5)})
    world.client().put("{tenant}", "1", ttl_ms=60_000)
    monkeypatch.setattr(export, "_PAGE_KEYS", 2)
    monkeypatch.setattr(export, "time_ns", count(step=10**9).__next__)
    assert json.loads(kvbus("dump", "--tag", "tenant").splitlines()[0])["dumped_at_ms"] == 2000


def test_delete_combines_a_tag_with_a_prefix_but_not_with_a_key(client):
    for arguments in (["user/", "--tag", "acme"], ["--tag", ""], ["--prefix", "--tag", "acme"], []):
        kvbus("delete", *arguments, code=2)
    assert "deleted 1 key" in kvbus("delete", "user/", "--prefix", "--tag", "acme")
    assert len([*client.scan()]) == 2 * len(TENANTS) - 1


def test_tag_in_braces_is_taken_as_stored():
    assert (stored_tag("{a b}"), stored_tag("a b")) == (b"a b", b"a%20b")


@pytest.mark.parametrize("text", ["", "{}", "{a", "{a}b}", "[]", "[1, 2]", "[1.5]", "[", "[" * 9999], ids=len)
def test_invalid_tag_is_refused_with_examples(text):
    with pytest.raises(typer.BadParameter, match="such as acme"):
        stored_tag(text)


def test_restore_of_parts_without_a_collection_names_both_remedies():
    message = _no_match_message("", '["acme"]', b"")
    assert "--prefix" in message
    assert "--tag" in message


def test_marker_of_one_tag_does_not_cover_that_of_another():
    anna, ben, everyone = (Marker("backup", {}, KeySelection(tag=tag)) for tag in (b"anna", b"ben", b""))
    assert Marker.decode(anna.encode()) == anna != ben
    assert [anna.covers(ben), anna.covers(everyone), everyone.covers(anna)] == [False, False, True]


def test_long_restore_prints_its_progress_without_a_terminal(monkeypatch, capsys):
    monkeypatch.setattr(progress, "monotonic", iter([0, 9, 10, 10, 19]).__next__)
    with progress.reported_progress("verifying", "objects") as report:
        for done in range(3):
            report(done, 3000)
    assert capsys.readouterr().err == "verifying: 1 of 3,000 objects\n"
