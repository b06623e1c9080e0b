"""Importing and exporting data with ``kvbus load`` and ``kvbus dump``."""

from __future__ import annotations

import gzip
import json
import os
import re
import subprocess
import sys
from io import BufferedReader, BytesIO, RawIOBase, TextIOWrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import typer

from kvbus import Client
from kvbus.cli.cluster_options import ClusterOptions
from kvbus.cli.transfer.load import load
from kvbus.transfer.export import open_output
from tests.live.cluster_commands import run_on
from tests.live.command_server import environment
from tests.live.local_cluster import LocalCluster, local_cluster, run_kvbus

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


def as_json(cluster: LocalCluster, *arguments: str, code: int = 0) -> Any:
    """Return a command's parsed output. A load may also write notices to standard error."""
    return json.loads(run_on(cluster, *arguments, "-o", "json", code=code).stdout)


def values_of(cluster: LocalCluster, prefix: str) -> dict[str, list[str]]:
    listing = as_json(cluster, "scan", prefix, "--values")
    return dict(zip(listing["keys"], listing["values"], strict=True))


@pytest.mark.parametrize("hash_tag", [False, True])
def test_collection_finds_every_loaded_document(unharmed_cluster, tmp_path, hash_tag):
    documents = {name: {"name": name, "size": 2.5} for name in [f"a{chr(code)}é" for code in range(128)]}
    file, prefix = tmp_path / "documents.jsonl", f"documents-{hash_tag}/"
    file.write_text("".join(json.dumps(each) + "\n" for each in documents.values()))
    # The second load recognises the hash tag by the existing keys.
    for options in (["--hash-tag"] * hash_tag, []):
        report = as_json(unharmed_cluster, "load", str(file), "--key", "name", "--collection", prefix, *options)
        assert (report["loaded"], report["repeated"]) == (len(documents), 0)
        with Client(unharmed_cluster.addresses) as client:
            assert dict(client.collection(prefix, hash_tag=hash_tag).items()) == documents


def test_corrected_file_can_be_loaded_again(unharmed_cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "pairs.jsonl"
    file.write_text('{"key": "again-a", "value": "1"}\n{"key": "again-b", "value": "2",}\n')
    report = as_json(unharmed_cluster, "load", str(file), code=1)
    assert (report["loaded"], report["bad_lines"]) == (1, [2])
    assert report["problems"][0].startswith("line 2: not JSON")
    file.write_text(file.read_text().replace(",}", "}"))
    for _ in range(2):
        assert as_json(unharmed_cluster, "load", str(file))["loaded"] == 2
        assert values_of(unharmed_cluster, "again-") == {"again-a": ["1"], "again-b": ["2"]}


def test_last_value_of_a_duplicate_key_wins(unharmed_cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "table.csv"
    file.write_text("key,value\n" + "".join(f"twice-{n % 10},{n}\n" for n in range(50)))
    assert as_json(unharmed_cluster, "load", str(file), "--last-wins")["loaded"] == 50
    assert values_of(unharmed_cluster, "twice-") == {f"twice-{n}": [f"{n + 40}"] for n in range(10)}


def test_load_applies_record_ttls(unharmed_cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "ttl.jsonl"
    file.write_text('{"key": "life-1", "value": "x", "ttl_ms": 1}\n{"key": "life-2", "value": "x"}\n')
    assert as_json(unharmed_cluster, "load", str(file))["loaded"] == 2
    assert values_of(unharmed_cluster, "life-") == {"life-2": ["x"]}


def test_load_restores_siblings(unharmed_cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "siblings.jsonl"
    file.write_text('{"key": "both", "siblings": [{"value": "apple"}, {"value": "pear"}]}\n')
    for _ in range(2):
        assert as_json(unharmed_cluster, "load", str(file))["loaded"] == 1
        assert sorted(as_json(unharmed_cluster, "get", "both")["values"]) == ["apple", "pear"]


def test_file_in_an_unknown_format_is_reported(unharmed_cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "notes.txt"
    file.write_text("hello\n")
    error = as_json(unharmed_cluster, "load", str(file), code=1)["error"]
    assert error["message"].startswith(f"{file}: line 1 is neither JSON nor a CSV header")


KEYSPACES = """
[keyspaces.default]
mode = "ap"
[keyspaces.copy]
mode = "ap"
[keyspaces.latest]
mode = "ap"
conflicts = "newest"
[keyspaces.ledger]
mode = "cp"
"""
ODD = """
{"key": "both", "siblings": [{"value": "apple"}, {"value_b64": "AP8=", "ttl_ms": 500000}]}
{"key_b64": "/w==", "value": ""}
{"key": "line\\nend", "value": "a\\u2028b\\r\\n"}
"""


def dumped(cluster: LocalCluster, keyspace: str) -> list[Any]:
    done = run_kvbus("dump", "--plain", "--dir", str(cluster.folder), "--ks", keyspace)
    assert done.returncode == 0, done.stderr
    # The remaining TTL differs between dumps.
    lines = done.stdout.split("\n")[:-1]
    return sorted((json.loads(re.sub(r'("ttl_ms": )[0-9]+', r"\1 500000", line)) for line in lines), key=repr)


def test_a_dump_is_loaded_into_other_keyspaces(tmp_path: Path) -> None:
    file, copy = tmp_path / "odd.jsonl", tmp_path / "dump.jsonl"
    file.write_text(ODD + "".join(f'{{"key": "k{n}", "value": "{n}"}}\n' for n in range(2500)))
    with local_cluster(tmp_path / "cluster", nodes=1, settings=KEYSPACES) as cluster:
        assert as_json(cluster, "load", str(file))["loaded"] == 2503
        assert dumped(cluster, "default") == sorted(map(json.loads, file.read_text().split("\n")[1:-1]), key=repr)
        assert run_kvbus("dump", "--dir", str(cluster.folder), "--output", str(copy)).returncode == 0
        assert as_json(cluster, "load", str(copy), "--ks", "copy")["loaded"] == 2503
        assert dumped(cluster, "copy") == dumped(cluster, "default")
        for keyspace in ("latest", "ledger"):
            report = as_json(cluster, "load", str(copy), "--ks", keyspace, code=1)
            assert (report["loaded"], len(report["bad_lines"])) == (2502, 1)
            assert "both has 2 siblings" in report["problems"][0]
            assert dumped(cluster, keyspace) == [
                each for each in dumped(cluster, "default") if each.get("key") != "both"
            ]
        everything_comes_back(cluster, tmp_path)


def everything_comes_back(cluster: LocalCluster, folder: Path) -> None:
    keyspaces = ("copy", "ledger")
    before = {keyspace: dumped(cluster, keyspace) for keyspace in keyspaces}
    file, where = folder / "all.CSV.gz", ("--dir", str(cluster.folder))
    done = run_kvbus("dump", "--all-keyspaces", "--output", str(file), *where)
    assert (done.returncode, "10,010 keys of copy, default, latest, ledger" in done.stderr) == (0, True)
    for keyspace in keyspaces:
        assert run_kvbus("put", "k1", "changed", "--ks", keyspace, *where).returncode == 0
    assert as_json(cluster, "load", str(file))["loaded"] == 10_010
    assert {keyspace: dumped(cluster, keyspace) for keyspace in keyspaces} == before
    message = as_json(cluster, "load", str(file), "--ks", "copy", code=1)["error"]["message"]
    assert "is for keyspace 'default', but --ks or the URL names 'copy'" in message
    (folder / "other.jsonl").write_text('{"keyspace": "shop", "key": "a", "value": "1"}\n')
    assert as_json(cluster, "load", str(folder / "other.jsonl"), code=1)["error"]["code"] == "unknown_keyspace"


def test_file_without_records_is_reported(unharmed_cluster: LocalCluster, tmp_path: Path) -> None:
    (file := tmp_path / "empty.csv").write_text("key,value\n")
    done = run_kvbus("load", str(file), "--dir", str(unharmed_cluster.folder))
    assert (done.returncode, done.stderr) == (0, "kvbus: the file holds no records\n")


def test_prefix_without_matches_is_reported_with_a_hint(unharmed_cluster: LocalCluster, tmp_path: Path) -> None:
    file, where = tmp_path / "old.jsonl", ("--dir", str(unharmed_cluster.folder))
    file.write_text("old")
    done = run_kvbus("dump", "kv.jsonl", "--output", str(file), *where)
    assert (done.returncode, done.stdout, file.read_text()) == (3, "", "old")
    assert done.stderr == (
        "no key in default begins with 'kv.jsonl'; use --output to name a file and --ks to select a keyspace\n"
    )
    done = run_kvbus("scan", "ca*", *where)
    assert (done.returncode, done.stdout) == (0, "")
    assert "no key in default begins with 'ca*'; wildcards are not supported" in done.stderr


def test_progress_is_shown_on_a_terminal(unharmed_cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "pairs.jsonl"
    file.write_text("".join(f'{{"key": "shown-{n}", "value": ""}}\n' for n in range(5000)))
    for command, doing in ((["load", str(file)], b"loading"), (["dump", "shown-", "--output", str(file)], b"dumping")):
        ours, its = os.openpty()
        done = subprocess.run(
            [sys.executable, "-m", "kvbus", *command, "--dir", str(unharmed_cluster.folder)],
            env={**environment(), "TERM": "xterm"},
            stderr=its,
            check=False,
        )
        assert doing in os.read(ours, 1 << 16)
        os.close(ours)
        os.close(its)
        assert done.returncode == 0
    assert len(file.read_text().splitlines()) == 5000


def test_dump_replaces_its_output_file_only_when_complete(tmp_path: Path) -> None:
    file = tmp_path / "dump.jsonl"
    file.write_text("old")
    with pytest.raises(ZeroDivisionError), open_output(file) as target:
        target.writelines(b"%d" % (1 // n) for n in (1, 0))
    assert (file.read_text(), list(tmp_path.iterdir())) == ("old", [file])
    with open_output(file) as target:
        target.write(b"new")
    assert (file.read_text(), list(tmp_path.iterdir())) == ("new", [file])


def test_a_dumps_output_may_be_compressed_or_standard_output(
    tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    file = tmp_path / "dump.jsonl.gz"
    for path in (file, Path("-")):
        with open_output(path) as target:
            target.write(b"new")
    assert gzip.decompress(file.read_bytes()) == capfdbinary.readouterr().out == b"new"
    assert list(tmp_path.iterdir()) == [file]


class InterruptedInput(RawIOBase):
    """An input stream that raises KeyboardInterrupt after its content."""

    def __init__(self, content: bytes) -> None:
        self._content = BytesIO(content)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        if count := self._content.readinto(buffer):
            return count
        raise KeyboardInterrupt


def test_interrupted_load_reports_its_progress(
    unharmed_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = b"".join(b'{"key": "cut-%d", "value": ""}\n' % n for n in range(5000))
    monkeypatch.setattr("sys.stdin", TextIOWrapper(BufferedReader(InterruptedInput(lines))))
    with pytest.raises(typer.Exit) as left:
        load("-", ClusterOptions(folder=unharmed_cluster.folder))
    assert left.value.exit_code == 130
    out, err = capsys.readouterr()
    assert out.startswith("4,096 keys loaded")
    assert err == (
        "kvbus: stopped: interrupted; all records before line 4096 are stored; the file can be loaded again\n"
    )
