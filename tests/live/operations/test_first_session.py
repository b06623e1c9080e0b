"""The Dynamo paper's versioning scenario (D1 to D5), run on a real cluster through the CLI.

Source: DeCandia et al., "Dynamo" (2007), figure 3.
"""

import json
from typing import cast

import pytest

from tests.live.local_cluster import LocalCluster, run_kvbus

pytestmark = pytest.mark.tier("quick")


class Person:
    """A CLI user who connects to a single node."""

    def __init__(self, cluster: LocalCluster, node: str) -> None:
        self._address = cluster.node(node).client

    def run(self, *arguments: str) -> dict[str, object]:
        """Run a command and return its parsed JSON output."""
        done = run_kvbus(*arguments, "--connect", self._address, "-o", "json")
        assert done.returncode == 0, done.stdout + done.stderr
        return cast("dict[str, object]", json.loads(done.stdout))

    def put(self, key: str, value: str, ctx: object = None) -> dict[str, object]:
        """Write to all three replicas, so that the next read sees the value."""
        return self.run("put", key, value, "--w", "3", *(() if ctx is None else ("--ctx", str(ctx))))

    def get(self, key: str) -> dict[str, object]:
        """Read from all three replicas."""
        return self.run("get", key, "--r", "3")


def test_dynamo_scenario_produces_the_clocks_of_the_paper(cluster: LocalCluster) -> None:
    x, y, z = (Person(cluster, name) for name in ("n1", "n2", "n3"))
    first = x.put("cart", "D1")
    assert first["clock"] == [["n1", 1]]
    second = x.put("cart", "D2", first["ctx"])
    assert second["clock"] == [["n1", 2]]
    found = y.get("cart")
    assert (found["values"], found["clock"]) == (["D2"], [["n1", 2]])

    seen_by_z = z.get("cart")["ctx"]
    third = y.put("cart", "D3", found["ctx"])
    fourth = z.put("cart", "D4", seen_by_z)
    assert third["clock"] == [["n1", 2], ["n2", 1]]
    assert fourth["clock"] == [["n1", 2], ["n3", 1]]
    for person in (x, y, z):
        found = person.get("cart")
        assert sorted(cast("list[str]", found["values"])) == ["D3", "D4"]
        assert found["clock"] == [["n1", 2], ["n2", 1], ["n3", 1]]

    fifth = x.put("cart", "D5", found["ctx"])
    assert fifth["clock"] == [["n1", 3], ["n2", 1], ["n3", 1]]
    for person in (x, y, z):
        found = person.get("cart")
        assert (found["values"], found["clock"]) == (["D5"], [["n1", 3], ["n2", 1], ["n3", 1]])
        assert found["degraded"] is False


def test_overwrite_with_a_puts_context_keeps_unseen_siblings(cluster: LocalCluster) -> None:
    """Both blind puts use one coordinator. A reply with the record's whole clock would cover the first put too."""
    one, other = Person(cluster, "n1"), Person(cluster, "n1")
    one.put("wish", "a bicycle", "")
    mine = other.put("wish", "a boat", "")
    assert mine["clock"] == [["n1", 1]], "the reply covers its own write only"
    other.put("wish", "a bigger boat", mine["ctx"])
    for name in cluster.names:
        found = Person(cluster, name).get("wish")
        assert sorted(cast("list[str]", found["values"])) == ["a bicycle", "a bigger boat"]


def test_delete_removes_only_the_versions_that_were_read(cluster: LocalCluster) -> None:
    one, other = Person(cluster, "n1"), Person(cluster, "n2")
    seen = one.put("note", "read")["ctx"]
    other.put("note", "unread", "")
    one.run("delete", "note", "--ctx", str(seen), "--w", "3")
    assert other.get("note")["values"] == ["unread"]
    one.run("delete", "note", "--ctx", str(other.get("note")["ctx"]), "--w", "3")
    gone = run_kvbus("get", "note", "--connect", cluster.node("n3").client, "-o", "json")
    assert gone.returncode == 3
    assert json.loads(gone.stdout)["values"] == []
