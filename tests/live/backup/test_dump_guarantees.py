"""A load keeps expiry times and modes, detects a truncated dump, and reports the guarantees that it cannot keep."""

import json
import re
import shlex
from itertools import pairwise
from time import sleep

import pytest

from kvbus import Conflict
from kvbus.cli.cluster_options import ClusterOptions
from kvbus.cli.output import EXIT_NOT_FOUND
from kvbus.cli.transfer.load import load
from kvbus.client.machine.retrying_machine import RetryingMachine
from kvbus.transfer.export import open_output
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.single_node import client, kvbus, node

pytestmark = pytest.mark.tier("data")


__all__ = ["client", "kvbus", "node"]


@pytest.mark.parametrize("name", ["dump.jsonl", "dump.csv"])
def test_truncated_dump_is_reported(kvbus, client, tmp_path, name):
    client.put_many({f"cut/{number}": "v" for number in range(1500)}, raise_on_error=True)
    kvbus("dump", "cut/", "--output", file := tmp_path / name)
    lines = file.read_bytes().splitlines(keepends=True)
    assert (kvbus("load", file).stderr, len(lines)) == ("", 1500 + name.endswith("csv"))
    file.write_bytes(b"".join(lines[:-1]))
    done = kvbus("load", file)
    assert (done.returncode, "the dump is incomplete" in done.stderr) == (1, True)
    assert kvbus("load", file, "--partial").returncode == 0
    file.write_bytes(b"".join([lines[0], *reversed(lines[1:5] + lines[6:])]))
    done = kvbus("load", file, "--ks", "default")
    assert (done.returncode, "it had 1,500 records and the file has only 1,499" in done.stderr) == (1, True)
    assert kvbus("load", file, "--partial", "--ks", "default").returncode == 0


@pytest.mark.parametrize("name", ["dump.jsonl", "dump.csv"])
def test_expired_values_stay_expired(kvbus, client, tmp_path, name):
    client.put("ttl/long", "v", ttl_ms=600_000)
    client.put("ttl/both", "stays")
    client.put("ttl/both", "expires", ctx=b"", ttl_ms=1500)
    client.put("ttl/short", "v", ttl_ms=1500)
    kvbus("dump", "ttl/", "--output", file := tmp_path / name)
    sleep(1.5)
    summary = json.loads(kvbus("load", file, "-o", "json").stdout)
    assert (client.get("ttl/short").values, client.get("ttl/both").values) == ([], [b"stays"])
    assert (summary["loaded"], summary["expired"]) == (2, 1)
    assert 500_000 < client.get("ttl/long", with_ttl=True).ttl_ms <= 598_500
    assert json.loads(kvbus("load", file, "--restart-ttls", "-o", "json").stdout)["loaded"] == 3


@pytest.mark.parametrize("keyspace", ["bank", "latest"])
def test_advice_recreates_a_keyspace_with_its_mode_and_settings(kvbus, client, tmp_path, keyspace):
    client.put(f"{keyspace[0]}/only", "v", keyspace=keyspace)
    dumped = kvbus("dump", f"{keyspace[0]}/", "--all-keyspaces").stdout
    (file := tmp_path / "dump.jsonl").write_text(dumped.replace(f'"{keyspace}"', f'"{keyspace}2"'))
    assert kvbus(*shlex.split(re.search(r"kvbus (keyspace add [^);]*)", kvbus("load", file).stderr)[1])).returncode == 0
    assert kvbus("load", file).returncode == 0
    keyspaces = client.hello()["keyspaces"]
    keyspaces[f"{keyspace}2"].pop("rev_base", None)
    assert keyspaces[f"{keyspace}2"] == keyspaces[keyspace]


def test_load_into_a_used_keyspace_leaves_other_revisions_and_warns(kvbus, client, tmp_path):
    client.put("rev/a", "v", keyspace="bank")
    held = client.put("lock", "me", keyspace="bank").rev
    kvbus("dump", "rev/", "--ks", "bank", "--output", file := tmp_path / "dump.jsonl")
    done = kvbus("load", file, "--ks", "bank")
    assert (done.returncode, "is not empty" in done.stderr, "kvbus restore" in done.stderr) == (0, True, True)
    assert client.get("lock", keyspace="bank").rev == held
    assert "of mode cp are now in default, which has mode ap" in kvbus("load", file, "--ks", "default").stderr


@pytest.mark.parametrize("suffix", ["jsonl", "csv"])
def test_revisions_keep_growing_through_successive_loads(kvbus, client, tmp_path, suffix):
    names = [f"{suffix}{number}" for number in range(3)]
    for name in names:
        kvbus("keyspace", "add", name, "--mode", "cp")
    # This base is far ahead of the clock, as after many restores.
    client.admin("keyspace", {"name": names[0], "rev_base": 1 << 52})
    seen = client.put("account", "100", keyspace=names[0]).rev
    for source, target in pairwise(names):
        kvbus("dump", "--ks", source, "--output", file := tmp_path / f"{source}.{suffix}")
        later = client.put("account", "50", keyspace=source).rev
        done = kvbus("load", file, "--ks", target)
        assert (done.returncode, "fencing token" in done.stderr, "incr" in done.stderr) == (0, False, True)
        assert client.get("account", keyspace=target).rev > later
        with pytest.raises(Conflict):
            client.cas("account", "110", rev=seen, keyspace=target)


def test_revisions_are_raised_if_a_dump_is_described_after_its_first_chunk(kvbus, client, tmp_path):
    for name in ("unsorted", "sorted"):
        kvbus("keyspace", "add", name, "--mode", "cp")
    client.admin("keyspace", {"name": "unsorted", "rev_base": 1 << 52})
    client.put_many({f"k{number}": "v" for number in range(4200)}, keyspace="unsorted", raise_on_error=True)
    lines = kvbus("dump", "--ks", "unsorted").stdout.splitlines(keepends=True)
    (file := tmp_path / "dump.jsonl").write_text("".join(reversed(lines)))
    assert kvbus("load", file, "--ks", "sorted").returncode == 0
    key = json.loads(lines[-1])["key"]
    assert client.get(key, keyspace="sorted").rev > client.put(key, "later", keyspace="unsorted").rev


def test_cp_writes_of_a_load_have_ids(monkeypatch, node, tmp_path):
    """Only a write with an id can be repeated, and a transaction carries the id."""
    sent, start = [], RetryingMachine._start_call
    monkeypatch.setattr(
        RetryingMachine,
        "_start_call",
        lambda self, calls: (sent.extend(each.key for each in calls), start(self, calls)),
    )
    (file := tmp_path / "file").write_text('{"with an id": "v"}')
    load(str(file), ClusterOptions(folder=node.folder), "bank")
    assert b"with an id" in sent


def test_restart_revisions_leaves_the_keyspace_settings_alone(kvbus, client, tmp_path):
    client.put("restart/a", "v", keyspace="bank")
    kvbus("dump", "restart/", "--ks", "bank", "--output", file := tmp_path / "dump.jsonl")
    kvbus("keyspace", "add", "restarted", "--mode", "cp")
    done = kvbus("load", file, "--ks", "restarted", "--restart-revisions")
    assert (done.returncode, "fencing token" in done.stderr) == (0, True)
    assert "rev_base" not in client.hello()["keyspaces"]["restarted"]


def test_load_stops_before_an_empty_keyspace_whose_revisions_it_cannot_raise(tmp_path):
    keys, file = tmp_path / "c" / "keys", tmp_path / "dump.jsonl"
    for arguments in ([], ["shop", "--role", "write"], ["other", "--role", "write", "--ks", "default"]):
        assert run_kvbus("keygen", *arguments, "--keys", str(keys)).returncode == 0
    with local_cluster(tmp_path / "c", secure=True) as cluster:
        address = cluster.node("n1").client

        def run(*arguments, key="admin", status=0):
            done = run_kvbus("--key", str(keys / f"{key}.key"), *map(str, arguments), "--connect", address)
            assert done.returncode == status, done.stderr
            return done.stdout + done.stderr

        for name in ("source", "raised", "restarted"):
            run("keyspace", "add", name, "--mode", "cp")
        old = json.loads(run("put", "account", "100", "--ks", "source", "-o", "json"))["rev"]
        run("dump", "--ks", "source", "--output", file)
        assert "admin credentials" in run("load", file, "--ks", "raised", key="shop", status=1)
        assert "not the keyspace 'raised'" in run("load", file, "--ks", "raised", key="other", status=1)
        run("load", file, "--ks", "restarted", "--restart-revisions", key="shop")

        # The records before the refused keyspace fill more than one chunk, so some of them are already stored.
        earlier = "".join(f'{{"key": "k{number}", "value": "v", "keyspace": "default"}}\n' for number in range(5000))
        (joined := tmp_path / "joined.jsonl").write_text(earlier + file.read_text().replace('"source"', '"raised"'))
        summary = json.loads(run("load", joined, "-o", "json", key="shop", status=1))
        assert f"all records before line {summary['loaded'] + 1} are stored" in summary["problems"][-1]

        cluster.stop("n3")
        assert "no reply from n3" in run("load", file, "--ks", "raised", status=1)
        run("get", "account", "--ks", "raised", status=EXIT_NOT_FOUND)
        cluster.restore()
        run("load", file, "--ks", "raised")
        assert json.loads(run("get", "account", "--ks", "raised", "-o", "json"))["rev"] > old + 1000


@pytest.mark.parametrize("field", ['"dumped_at_ms": 1.5', '"dump_info": 3', '"dump_info": {"keyspaces": {"a": []}}'])
def test_malformed_dump_field_is_a_bad_line(kvbus, tmp_path, field):
    (file := tmp_path / "dump.jsonl").write_text(f'{{"key": "bad", "value": "v", {field}}}\n' * 2)
    done = kvbus("load", file, "--ks", "default")
    assert (done.returncode, done.stderr.count("remove the field")) == (1, 2)


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o400])
def test_dump_keeps_the_mode_of_the_file_that_it_replaces(tmp_path, mode):
    (file := tmp_path / "dump.jsonl").touch(mode)
    with open_output(file) as target:
        target.write(b"secret")
        assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {mode}
    assert (file.stat().st_mode & 0o777, file.read_text()) == (mode, "secret")


def test_dump_warns_if_the_node_cannot_confirm_the_time(tmp_path):
    with local_cluster(tmp_path / "c", nodes=2) as cluster:
        dump = ("dump", "--cl", "one", "--connect", cluster.node("n1").client)
        assert "cannot confirm the time" not in run_kvbus(*dump).stderr
        for name in cluster.names:
            cluster.kill(name)
        cluster.start("n1")
        assert "cannot confirm the time" in run_kvbus(*dump).stderr
