"""``kvbus delete --prefix --dry-run`` and ``kvbus touch --rev``."""

import json

from tests.live.single_node import client, kvbus, node

__all__ = ["client", "kvbus", "node"]


def test_dry_run_lists_the_keys_and_deletes_nothing(kvbus, client):
    client.put_many({"dry/a": "1", "dry/b": "2", "dryer": "3"}, raise_on_error=True)
    done = kvbus("delete", "dry/", "--prefix", "--dry-run")
    assert (done.stdout, done.stderr) == ("dry/a\ndry/b\n", "dry run: 2 keys in default would be deleted\n")
    assert json.loads(kvbus("delete", "dry/", "--prefix", "--dry-run", "-o", "json").stdout)["keys"] == [
        "dry/a",
        "dry/b",
    ]
    assert "requires --prefix" in kvbus("delete", "dryer", "--dry-run").stderr
    assert len([*client.scan("dry")]) == 3


def test_touch_with_rev_applies_only_at_that_revision(kvbus, client):
    rev = client.put("touched", "v", keyspace="bank").rev
    done = kvbus("touch", "touched", 60_000, "--rev", rev + 1, "--ks", "bank")
    assert (done.returncode, f"no value at revision {rev + 1}" in done.stderr) == (3, True)
    assert client.get("touched", with_ttl=True, keyspace="bank").ttl_ms is None
    assert kvbus("touch", "touched", 60_000, "--rev", rev, "--ks", "bank").returncode == 0
    assert client.get("touched", with_ttl=True, keyspace="bank").ttl_ms > 0
    assert "no rev in keyspaces of mode ap" in kvbus("touch", "touched", 60_000, "--rev", rev).stderr
