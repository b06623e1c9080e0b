"""``kvbus inspect`` and ``kvbus verify``: their output, their exit codes, and that they are read-only."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from kvbus.cli.main import app
from kvbus.errors import ConfigError
from kvbus.identity.node_file import IdentityFile, NodeIdentity
from kvbus.runtime.disk.os_disk import OfflineFolder, OsDisk
from kvbus.sim.disk import MemoryDisk
from tests.unit.storage.lsm_files import flip_file_byte
from tests.unit.storage.storage_directory import Files, stored_files

LOG, MANIFEST, TABLE = "log-00000004", "manifest-00000001", "table-00000006"


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """Put the stored files into a node's data directory."""
    return written(tmp_path / "data", stored_files())


def identity() -> bytes:
    disk = MemoryDisk()
    IdentityFile(disk, "data").save(NodeIdentity(cluster="kv", name="n1", layout="", node_id="1", incarnation=1))
    return disk.read("node.json")


def written(folder: Path, files: Files) -> Path:
    folder.mkdir()
    for name, data in {**files.contents, "node.json": identity(), "LOCK": b""}.items():
        (folder / name).write_bytes(data)
    return folder


def kvbus(*arguments: str | Path) -> Result:
    return CliRunner().invoke(app, [str(each) for each in arguments], env={"COLUMNS": "80"})


def as_json(*arguments: str | Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(kvbus(*arguments, "-o", "json").stdout)
    return found


def lines(result: Result) -> list[str]:
    return [" ".join(line.split()) for line in result.stdout.splitlines()]


def test_log_is_listed_record_by_record(data_dir: Path) -> None:
    result = kvbus("inspect", data_dir / LOG)
    assert result.exit_code == 0
    said = lines(result)
    assert said[0] == "log-00000004: log segment, version 1, 472 bytes"
    assert "newest LSN before 6" in said
    assert "ends at byte 472, with a seal, at the end of the file" in said
    assert "offset LSN kind keys bytes synced holds" in said
    assert "157 9 RECORD 3 93 107 00000001/2/key 008" in said
    assert "107 8 PURGE 1 21 107 00000001/2/key 007" in said
    assert any(line.startswith("279 10 RAFT_ENTRY 0 54 279 group 1, entries") for line in said)
    assert "443 11 SEAL 0 0 443" in said
    (dropped,) = (row for row in as_json("inspect", data_dir / LOG)["listings"][0]["rows"] if row["offset"] == 40)
    assert (dropped["kind"], dropped["holds"]) == ("DROP_RANGE", "00000001/2/key 003 up to 00000001/2/key 005")


def test_blank_file_for_the_next_segment_is_not_corruption(data_dir: Path) -> None:
    blank = data_dir / "log-00000005"
    blank.write_bytes(bytes(4096))
    result = kvbus("inspect", blank)
    assert result.exit_code == 0
    assert "holds only zeros, which is normal for the last log file" in lines(result)
    assert "1 leftover" in kvbus("verify", data_dir).stdout
    (data_dir / LOG).unlink()
    (missing,) = (file for file in as_json("verify", data_dir)["files"] if file["name"] == LOG)
    assert missing["damage"]
    blank.rename(data_dir / LOG)
    assert kvbus("verify", data_dir).exit_code == 1


def test_table_is_listed_block_by_block(data_dir: Path) -> None:
    result = kvbus("inspect", data_dir / TABLE)
    said = lines(result)
    assert "entries 20" in said
    assert "removed keys 1" in said
    assert "first key 00000001/2/key 020" in said
    assert any(line.startswith("filter ") and line.endswith("per key, 6 probes") for line in said)
    assert "offset stored as bytes entries removed up to" in said
    found = as_json("inspect", data_dir / TABLE, "--keys", "--limit", "1000")
    blocks, keys = found["listings"]
    assert (blocks["of"], blocks["total"], sum(row["entries"] for row in blocks["rows"])) == ("blocks", 8, 20)
    assert sum(row["removed"] for row in blocks["rows"]) == 1
    assert {row["as"] for row in blocks["rows"]} <= {"plain", "lz4"}
    assert [row["key"] for row in keys["rows"]] == [f"00000001/2/key {number:03}" for number in range(20, 40)]
    assert [row["bytes"] for row in keys["rows"]].count("removed") == 1


def test_manifest_lists_its_edits_and_then_the_live_tables(data_dir: Path) -> None:
    result = kvbus("inspect", data_dir / MANIFEST)
    text = " ".join(result.stdout.split())
    assert "table 6 is in level 0, run 7: 20 entries in 803 bytes, 00000001/2/key 020 to" in text
    assert "table 1 is removed" in text
    assert "the log starts at segment 4; flushed up to LSN 6" in text
    (_, tables) = as_json("inspect", data_dir / MANIFEST)["listings"]
    assert [(row["level"], row["run"], row["table"]) for row in tables["rows"]] == [(0, 7, 6), (1, 0, 5)]


def test_several_files_are_listed_in_order(data_dir: Path) -> None:
    result = kvbus("inspect", data_dir / TABLE, data_dir / MANIFEST)
    heads = [line for line in lines(result) if ", version 1, " in line]
    assert [head.partition(":")[0] for head in heads] == [TABLE, MANIFEST]
    flip_file_byte(data_dir / TABLE, 100)
    assert kvbus("inspect", data_dir / TABLE, data_dir / MANIFEST).exit_code == 1


def test_limited_listing_shows_the_total_count(data_dir: Path) -> None:
    said = lines(kvbus("inspect", data_dir / LOG, "--limit", "2"))
    assert "records: the first 2 of 6, --limit shows more" in said
    assert not [line for line in said if line.startswith("157 ")]
    found = as_json("inspect", data_dir / LOG, "--limit", "0", "--keys")
    assert [(listing["of"], listing["total"], listing["rows"]) for listing in found["listings"]] == [
        ("records", 6, []),
        ("keys", 5, []),
    ]


@pytest.mark.parametrize("name", [LOG, MANIFEST, TABLE, "table-00000005"])
def test_nothing_is_wider_than_the_terminal(data_dir: Path, name: str) -> None:
    flip_file_byte(data_dir / name, 50)
    for result in (kvbus("inspect", data_dir / name, "--keys"), kvbus("verify", data_dir)):
        assert result.exit_code == 1
        assert max(map(len, result.stdout.splitlines())) <= 80


def test_corruption_does_not_hide_the_rest_of_a_file(data_dir: Path) -> None:
    flip_file_byte(data_dir / LOG, 160)
    result = kvbus("inspect", data_dir / LOG)
    assert result.exit_code == 1
    said = lines(result)
    assert "ends at byte 157, at a damaged record" in said
    assert "records: 2" in said
    assert "records after the end: 3" in said
    assert any(line.startswith("279 10 RAFT_ENTRY 0 54 279 group 1, entries") for line in said)
    assert as_json("inspect", data_dir / LOG)["damage"] == [
        {"offset": 157, "what": "the record fails its check, and the one at byte 279 says it was durable"}
    ]
    flip_file_byte(data_dir / TABLE, 0)
    (blocks,) = as_json("inspect", data_dir / TABLE)["listings"]
    assert [row["as"] for row in blocks["rows"]].count("damaged") == 1
    assert blocks["total"] == 8
    flip_file_byte(data_dir / MANIFEST, 60)
    _, after, _ = as_json("inspect", data_dir / MANIFEST)["listings"]
    assert (after["of"], after["total"]) == ("changes after the damage", 7)


@pytest.mark.parametrize("name", [LOG, MANIFEST, TABLE])
def test_file_type_is_detected_by_either_name_or_magic(data_dir: Path, name: str) -> None:
    renamed = data_dir / "somefile"
    renamed.write_bytes((data_dir / name).read_bytes())
    assert as_json("inspect", renamed)["damage"] == []
    kind = as_json("inspect", renamed)["kind"]
    flip_file_byte(data_dir / name, 0 if name != TABLE else (data_dir / name).stat().st_size - 72)
    found = as_json("inspect", data_dir / name)
    assert found["kind"] == kind
    assert found["damage"][0]["offset"] in (0, (data_dir / name).stat().st_size - 72)


def test_empty_or_corrupt_file_is_reported_without_a_traceback(tmp_path: Path) -> None:
    for name in (LOG, MANIFEST, TABLE, "log-base"):
        zeros = [b"\0", bytes(500)] if name != LOG else []
        for data in (b"", b"KVBUS", b"\xff" * 500, *zeros):
            (tmp_path / name).write_bytes(data)
            result = kvbus("inspect", tmp_path / name)
            assert result.exit_code == 1, result.output
            assert "damage:" in result.stdout


def test_non_engine_file_is_rejected_with_a_hint(data_dir: Path) -> None:
    for path in (data_dir / "node.json", data_dir / "nothing", data_dir):
        result = kvbus("inspect", path)
        assert result.exit_code == 2
        assert "name a" in result.stderr or "name one" in result.stderr
    result = kvbus("inspect", data_dir / LOG, "--engine", "rose")
    assert result.exit_code == 2
    assert "'rose'" in result.stderr


def test_intact_directory_passes_and_is_not_modified(data_dir: Path) -> None:
    before = {path.name: (path.read_bytes(), path.stat().st_mtime_ns) for path in data_dir.iterdir()}
    result = kvbus("verify", data_dir)
    assert result.exit_code == 0
    said = lines(result)
    assert said[0] == "ok manifest-00000001 534 5 edits: 2 tables, log from segment 4"
    assert said[3] == "ok log-00000004 472 6 records, LSN 7 to 11, sealed"
    assert "4 ok, 0 damaged, 0 leftover; 2,799 bytes" in said
    assert "not engine files: node.json" in said
    assert {path.name: (path.read_bytes(), path.stat().st_mtime_ns) for path in data_dir.iterdir()} == before


def test_corruption_is_reported_with_its_offset_and_the_fix(data_dir: Path) -> None:
    flip_file_byte(data_dir / TABLE, 0)
    (data_dir / "table-00000099").write_bytes(b"half")
    result = kvbus("verify", data_dir)
    assert result.exit_code == 1
    said = lines(result)
    at = said.index("damaged table-00000006 803 level 0, 20 entries in 8 blocks")
    assert said[at + 1] == "byte 0: block 0 fails its check"
    assert "leftover table-00000099 4 no manifest names it" in said
    assert "3 ok, 1 damaged, 1 leftover; 2,803 bytes" in said
    assert "The node starts with these corrupt tables" in result.stdout
    found = as_json("verify", data_dir)
    assert (found["passes"], found["files"][2]["damage"]) == (False, [{"offset": 0, "what": "block 0 fails its check"}])


def test_directory_locked_by_a_node_is_rejected(data_dir: Path) -> None:
    holder = OsDisk(data_dir)
    result = kvbus("verify", data_dir)
    assert result.exit_code == 2
    assert "stop the node first" in result.stderr
    holder.close()
    assert kvbus("verify", data_dir).exit_code == 0


def test_verify_locks_out_nodes_but_not_other_readers(data_dir: Path) -> None:
    first, second = OfflineFolder(data_dir), OfflineFolder(data_dir)
    first.close()
    with pytest.raises(ConfigError, match="used by another process"):
        OsDisk(data_dir)
    second.close()
    OsDisk(data_dir).close()


def test_verify_does_not_create_a_missing_lock_file(tmp_path: Path) -> None:
    folder = written(tmp_path / "copy", stored_files())
    (folder / "LOCK").unlink()
    assert kvbus("verify", folder).exit_code == 0
    assert not (folder / "LOCK").exists()


def test_unrelated_directory_is_rejected_and_a_new_nodes_passes(tmp_path: Path) -> None:
    (tmp_path / "letter.txt").write_text("dear")
    for path in (tmp_path, tmp_path / "nothing", tmp_path / "letter.txt"):
        result = kvbus("verify", path)
        assert result.exit_code == 2
        assert "data_dir" in result.stderr
    (tmp_path / "node.json").write_bytes(identity())
    assert kvbus("verify", tmp_path).exit_code == 0
